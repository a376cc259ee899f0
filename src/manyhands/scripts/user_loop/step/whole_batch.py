"""Implements `mh.gather` for a user's loop. `replica.whole_batch` has the mathematics.

All workers have the weight 1 there: once it is used, a backward pass carries its worker's whole weight itself.
"""

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from manyhands.errors import PeerLost
from manyhands.parallel.replica import whole_batch
from manyhands.parallel.replica.whole_batch import WholeBatch
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.coordination.messages import Event

UNAVAILABLE_REASON = (
    "these workers do not run whole models together. Use strategy=synchronous with shard=1 at most, or one worker."
)


class LoopBatch(WholeBatch):
    """Gives `mh.gather` access to all workers' rows of the loop's current batch."""

    def __init__(self, coordinator: Coordinator) -> None:
        super().__init__(nn.Module(), coordinator.comm, micro_batches=1, in_step=True)
        self._coordinator = coordinator

    def gather(self, x: Tensor) -> Tensor:
        if not torch.is_grad_enabled():  # an evaluation, which a worker may run alone
            return x
        coordinator = self._coordinator
        coordinator.announce(Event.WHOLE_BATCH)
        coordinator.losses.gathers = True
        if lost := (comm := coordinator.comm).lost_ranks:  # whose rows would repeat worker 0's
            raise PeerLost(comm.rank, lost[0], comm.step, "mh.gather")
        share = coordinator.loaders.current
        has_filler = share is not None and not share.own
        return super().gather(x[:0] if has_filler and x.dim() else x)


@contextlib.contextmanager
def provide_whole_batch(coordinator: Coordinator) -> Iterator[LoopBatch | None]:
    """Enable `mh.gather` inside the block, if the plan allows it. Yields None if not, and on a single worker."""
    plan = coordinator.plan
    if coordinator.comm.size == 1:
        yield None
    elif plan.strategy.aggregates_gradients and not (coordinator.split and plan.shard):
        batch = LoopBatch(coordinator)
        with whole_batch.use_gather_source(batch):
            yield batch
    else:
        with whole_batch.use_gather_source(UNAVAILABLE_REASON):
            yield None
