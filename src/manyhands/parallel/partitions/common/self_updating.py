"""Base classes for PipeDream and AMPNet, in which the parts of a model update their own parameters within a step."""

from collections.abc import Mapping
from typing import Any, ClassVar, Protocol

from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import Batch, Replica, Strategy, Traffic, Worker


class SelfUpdatingStrategy(Strategy):
    """A strategy whose parameter updates are applied by the partitioned model itself, during the backward pass."""

    supports_model_parallel: ClassVar[bool] = True

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Return zero traffic, because the model partition, not the strategy, accounts for the bytes sent."""
        return Traffic()

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return SelfUpdatingWorker(replica, comm)


class SelfUpdatingReplica(Replica, Protocol):
    """A replica that has already updated its parameters when `gradients` returns."""

    #: Histogram of this rank's updates by the staleness of their oldest gradient.
    staleness: Mapping[int, int]

    def get_update_state(self) -> dict[str, Any]:
        """Return the update state to checkpoint, such as update counts, excluding the optimizer's own state."""

    def load_update_state(self, state: Mapping[str, Any]) -> None:
        """Restore the update state that `get_update_state` returned on the same rank."""


class SelfUpdatingWorker(Worker):
    """A worker that delegates the whole step, including the update, to its replica."""

    replica: SelfUpdatingReplica

    def step(self, batch: Batch) -> Tensor:
        return self.replica.gradients(batch)[0]

    @property
    def staleness(self) -> Mapping[int, int]:
        return self.replica.staleness

    def state_dict(self) -> dict[str, Any]:
        return self.replica.get_update_state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.replica.load_update_state(state)
