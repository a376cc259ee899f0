"""Implements `mh.gather` and `nn.SyncBatchNorm` for a user's loop. `replica.whole_batch` has the mathematics.

All workers have the weight 1 there: once either is used, a backward pass carries its worker's whole weight itself.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.patching import patch_attribute, wrap_module_call
from manyhands.errors import PeerLost
from manyhands.replica import whole_batch
from manyhands.replica.whole_batch import WholeBatch
from manyhands.user_loop.coordination.coordinator import Coordinator
from manyhands.user_loop.coordination.messages import Event

UNAVAILABLE_REASON = (
    "these workers do not run whole models together. Use strategy=synchronous with shard=1 at most, or one worker."
)


class LoopBatch(WholeBatch):
    """Gives `mh.gather` and `nn.SyncBatchNorm` access to all workers' rows of the loop's current batch."""

    def __init__(self, coordinator: Coordinator) -> None:
        super().__init__(nn.Module(), coordinator.comm, micro_batches=1, in_step=True)
        self._coordinator = coordinator

    def gather(self, x: Tensor) -> Tensor:
        if not torch.is_grad_enabled():  # an evaluation, which a worker may run alone
            return x
        self._announce_call()
        return super().gather(x[:0] if self._has_filler and x.dim() else x)

    def synchronize(self, norm: nn.SyncBatchNorm) -> contextlib.ExitStack:
        """Return a context in which ``norm`` uses the statistics of all workers' samples while it trains."""

        def forward(x: Tensor) -> Tensor:
            self._announce_call()
            if not self._has_filler:
                return self._normalize(norm, x)
            nothing = self._normalize(norm, x[:0]).sum()  # backward has to reach the exchange, too
            return F.batch_norm(x, x.new_zeros(x.shape[1]), x.new_ones(x.shape[1])) + nothing

        def call_module(call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if not norm.training:
                return call(*args, **kwargs)
            with patch_attribute(norm, "forward", forward):  # only for now, so that copies of the model stay plain
                return call(*args, **kwargs)

        return wrap_module_call(norm, call_module)

    def _announce_call(self) -> None:
        self._coordinator.announce(Event.WHOLE_BATCH)
        self._coordinator.losses.gathers = True
        if lost := (comm := self._coordinator.comm).lost_ranks:  # whose rows would repeat worker 0's
            raise PeerLost(comm.rank, lost[0], comm.step, "mh.gather")

    @property
    def _has_filler(self) -> bool:
        share = self._coordinator.loaders.current
        return share is not None and not share.own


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
