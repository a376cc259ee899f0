"""Stale synchronous parallel: workers may be at most ``staleness`` steps apart.

    a worker at clock c (it has completed c steps):
    read     use the cached θ_p if it has all updates stamped ≤ c − s − 1, else pull once every clock is ≥ c − s
    compute  δ = w_p (u(θ_p, g) − θ_p);   θ_p ← θ_p + δ        it sees its own writes at once
    write    the servers' θ ← θ + δ;   c ← c + 1

s = ``staleness``, w_p is the worker's part of the global batch, and u the user's optimizer on the worker. A fast worker
waits only for one that is s steps behind. So random delays, each of which would make all workers wait in lockstep,
even out. s = 0 is lockstep, s = ∞ asynchronous. Each read asserts that no clock which the worker sees is below c − s,
and records the staleness. (The gap between *completed* steps may reach s + 1, because the fast worker may finish the
step that it was allowed to begin.)

A worker that took fewer steps would stop the others s steps later, because its clock would not advance. This cannot
happen in a run. All workers take equally many steps; one whose share is empty adds 0 and advances its clock. And no
worker passes a `synchronize` (after the last step, or at an evaluation or checkpoint), which is an all_gather,
before all have reached it. Only the clock of a killed worker is ∞, see `communicator.FAILED_RANK_COUNTER`.

``compress`` compresses δ for the write, and keeps the rest for the next (`parameter_server.strategy`). Until its next
read a worker sees the whole of its own δ.

Payload per rank and step: n elements pushed, or what the compressor makes of δ; at most n pulled, and only once in
s + 1 steps if workers keep pace.
Approximation for s > 0; results differ from run to run. s = 0 equals one worker on the combined batch up to summation
order where the update is stateless (plain SGD). A resume restores clocks, own parameters and optimizer state.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from manyhands._internal.number_checks import is_int_at_least
from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import Batch, Parameters, PlanContext, Reference, Replica, Worker
from manyhands.parallel.strategies.common.independent import IndependentWorker, copy_all_
from manyhands.parallel.strategies.parameter_server.strategy import ShardedServerStrategy


def get_required_clock(clock: int, staleness: int) -> int:
    """Return how many steps all workers must have completed before a worker that has done ``clock`` may go on."""
    return clock - staleness


def must_read(seen: int, clock: int, staleness: int) -> bool:
    """Return whether cached parameters, which include all updates of the first ``seen`` steps, are too stale to use."""
    return seen < get_required_clock(clock, staleness)


@dataclass(frozen=True)
class StaleSynchronous(ShardedServerStrategy):
    """Workers may be at most ``staleness`` steps apart; with ``cached`` they pull parameters only when that bound
    requires it, else in every step.
    """

    name: ClassVar[str] = "ssp"
    supports_uneven_shares: ClassVar[bool] = True
    supports_adding_workers: ClassVar[bool] = True
    servers_only_add: ClassVar[bool] = True
    paper: ClassVar[Reference] = Reference(
        "Ho, Cipar, Cui, Kim, Lee, Gibbons, Gibson, Ganger & Xing",
        "More effective distributed ML via a stale synchronous parallel parameter server",
        2013,
        "NeurIPS 26",
        survey="VI-A",
    )
    divergence_hint: ClassVar[str] = "with ssp, a smaller staleness="
    payload_description: ClassVar[str] = "changes of parameters are"

    staleness: int = 3
    cached: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if not is_int_at_least(self.staleness, 0):
            raise ValueError(
                f"staleness={self.staleness!r}: it must be an integer of at least 0 (lockstep), the "
                "steps that workers may be apart"
            )

    @property
    def traffic_is_upper_bound(self) -> bool:
        """Whether the declared traffic is only an upper bound: true with ``cached``, which skips unneeded pulls."""
        return self.cached

    def exact(self, setting: PlanContext) -> bool:
        """Return whether training equals one worker on the combined batch: with staleness=0, a stateless optimizer, no
        clipping and lossless compression.
        """
        sums = self.staleness == 0 and setting.stateless and not setting.clip
        return setting.workers == 1 or (sums and self.compressor.lossless)

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return StaleSynchronousWorker(replica, comm, self)


class StaleSynchronousWorker(IndependentWorker):
    """Reads parameters within the staleness bound, and adds its changes to the servers' parameters."""

    def __init__(self, replica: Replica, comm: Communicator, strategy: StaleSynchronous) -> None:
        super().__init__(replica, comm)
        self._bound, self._cached = strategy.staleness, strategy.cached
        self.store = strategy.open_store(replica, comm)
        self._clocks = self.store.create_board()
        self._reads = self.store.create_board() if strategy.staleness == 0 else None  # who has read for which step
        self._offset = 0  # the step of the last resume, from which clocks count
        self._seen = 0  # the cache has every update stamped below this
        self._before = self.clone_parameters()
        self._staleness: Counter[int] = Counter()

    def step(self, batch: Batch) -> Tensor:
        if self.comm.size == 1:
            return self.local_step(batch)
        clock = self.steps - self._offset
        self._read(clock)
        copy_all_(self._before, self.flats)
        loss = self.local_step(batch)
        fraction = self.replica.share(batch)
        changes = []
        for before, flat in zip(self._before, self.flats, strict=True):
            change = (flat - before).mul_(fraction)
            flat.copy_(before).add_(change)
            changes.append(change)
        if self._reads is not None:
            self._reads.wait(clock + 1, "ssp (until all have read)")
        self.store.add(changes)
        self._clocks.post(clock + 1)
        return loss

    def _read(self, clock: int) -> None:
        bound = self._bound
        if not self._cached or must_read(self._seen, clock, bound):
            doing = f"ssp (until no worker is more than {bound} steps behind)"
            self._seen = self._clocks.wait(get_required_clock(clock, bound), doing)
            assert not must_read(self._seen, clock, bound), "what a worker reads is never staler than the bound"
            self.store.pull()
        self._staleness[max(clock - self._seen, 0)] += 1
        if self._reads is not None:
            self._reads.post(clock + 1)

    @property
    def staleness(self) -> Mapping[int, int]:
        """A histogram of parameter staleness: by how many steps each read may lag the others; never above the bound."""
        return self._staleness

    def consensus(self) -> Parameters:
        """Return the servers' parameters."""
        return super().consensus() if self.comm.size == 1 else self.store.snapshot()

    def regroup(self, comm: Communicator) -> None:
        """Continue with the surviving workers, no longer waiting for the progress of lost ones."""
        super().regroup(comm)
        self.store.regroup(comm)

    def reset_derived_state(self) -> None:
        """Overwrite the servers' parameters with those of the workers' model."""
        self.store.rebase()

    def state_dict(self) -> dict[str, Any]:
        """Return the state: the cached parameters with this worker's changes, and the age of the cache."""
        age = {"behind": self.steps - self._offset - self._seen}
        return super().state_dict() | age | self.store.residuals()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore this rank's `state_dict`. Progress counters restart at 0, and cached parameters keep their age."""
        super().load_state_dict(state)
        self._offset = self.steps
        self._seen = -state["behind"]
        self.store.load_residuals(state)

    def restore_after_join(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Restore the state after a worker was added; progress counters restart at 0, with freshly
        cached parameters.
        """
        super().restore_after_join(state, is_new=is_new)
        self._offset = self.steps
