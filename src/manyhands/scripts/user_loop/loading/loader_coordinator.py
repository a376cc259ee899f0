"""What prepared loaders ask of the other workers."""

from typing import Protocol

from torch import nn

from manyhands.communication.communicator import Communicator


class LoaderCoordinator(Protocol):
    """The members of the `Coordinator` that prepared loaders use."""

    comm: Communicator
    models: list[nn.Module]

    def end_epoch(self) -> None:
        """Synchronize the workers' models at the end of a training epoch."""

    def shuffle(self, index: int) -> None:
        """Start the next epoch of the loader at ``index``, with the same shuffle order on all workers."""

    def reorder(self, index: int) -> bool:
        """Fetch worker 0's shuffle state for a loader iteration that other workers may not start. Return False if the
        other workers cannot be asked.
        """

    def warn_once(self, kind: str, message: str) -> None:
        """Log a warning, unless one of its kind was logged before."""
