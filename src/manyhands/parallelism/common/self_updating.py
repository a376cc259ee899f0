"""What PipeDream and AMPNet have in common: the parts of a cut model update by themselves, within a step."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Protocol

from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.interfaces import Batch, Replica, Strategy, Traffic, Worker


class SelfUpdating(Strategy):
    """A strategy whose `cut` makes the updates."""

    bears_cuts: ClassVar[bool] = True

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """No traffic of its own: the cut counts what it sends."""
        return Traffic()

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return SelfUpdatingWorker(replica, comm)


class SelfUpdatingReplica(Replica, Protocol):
    """A replica that has updated when `gradients` returns."""

    #: The number of this rank's updates, by the number of updates that their stalest gradient lacked.
    staleness: Mapping[int, int]

    def update_state(self) -> dict[str, Any]:
        """What its updates keep between steps, beside the optimizer's state."""

    def load_update_state(self, state: Mapping[str, Any]) -> None:
        """Restore an `update_state` of the same rank."""


class SelfUpdatingWorker(Worker):
    """Leaves the step to the replica."""

    replica: SelfUpdatingReplica

    def step(self, batch: Batch) -> Tensor:
        return self.replica.gradients(batch)[0]

    @property
    def staleness(self) -> Mapping[int, int]:
        return self.replica.staleness

    def state_dict(self) -> dict[str, Any]:
        return self.replica.update_state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.replica.load_update_state(state)
