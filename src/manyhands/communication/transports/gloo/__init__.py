"""CPU tensors over TCP; GPU tensors go through the host's memory. On one host it listens on loopback only."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from manyhands.communication.rendezvous_folder import TeamFolder
from manyhands.communication.transport import Missing, Rendezvous
from manyhands.communication.transports.gloo.notices import Notices
from manyhands.communication.transports.torch_distributed import MEETING, TorchTransport

if TYPE_CHECKING:
    from manyhands.communication.transports.gloo.communicator import GlooCommunicator


class Gloo(TorchTransport):
    """Workers on one host or several."""

    name = "gloo"
    devices = ("cpu", "cuda")
    serves = True
    copies_gradients = True
    measurable = True

    @classmethod
    def communicator(cls) -> type[GlooCommunicator]:
        from manyhands.communication.transports.gloo.communicator import GlooCommunicator

        return GlooCommunicator

    @classmethod
    def notes(cls, workers: int, device: str, *, launched: bool) -> Iterator[str]:
        if device == "cuda":
            yield "gloo copies GPU tensors through the host's memory; this has not been tested on GPUs yet"

    @classmethod
    def missing(cls) -> Missing | None:
        import torch

        if torch.distributed.is_available() and torch.distributed.is_gloo_available():
            return None
        return Missing("this torch was built without gloo", "install torch from PyPI or pytorch.org", broken=True)

    @classmethod
    def rendezvous(cls, size: int) -> Rendezvous:
        return _Folder()


class _Folder(TeamFolder):
    """The rendezvous folder, in which the launcher also reports which workers have died."""

    def __init__(self) -> None:
        super().__init__()
        self._notices = Notices(self.path / MEETING)

    def lose(self, rank: int) -> bool:
        self._notices.post("gone", rank)
        return True

    def fail(self, rank: int) -> None:
        self._notices.post("failed", rank)
