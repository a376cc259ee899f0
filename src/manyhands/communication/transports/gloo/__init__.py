"""CPU tensors over TCP; GPU tensors go through the host's memory. On one host it listens on loopback only."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from manyhands._internal.host import system
from manyhands.communication.rendezvous_folder import RendezvousFolder
from manyhands.communication.transport import Rendezvous, UnavailableReason
from manyhands.communication.transports.gloo.notices import FailureNotices
from manyhands.communication.transports.torch_distributed import RENDEZVOUS_FILE, TorchTransport

if TYPE_CHECKING:
    from manyhands.communication.transports.gloo.communicator import GlooCommunicator


class Gloo(TorchTransport):
    """Workers on one host or several."""

    name = "gloo"
    devices = ("cpu", "cuda")
    supports_server_ranks = True
    copies_gradients = True
    regroups = not system.GLOO_USES_LIBUV  # where nothing tells a rank of a loss on another host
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
    def get_unavailable_reason(cls) -> UnavailableReason | None:
        import torch

        if torch.distributed.is_available() and torch.distributed.is_gloo_available():
            return None
        return UnavailableReason(
            "this torch was built without gloo", "install torch from PyPI or pytorch.org", broken=True
        )

    @classmethod
    def rendezvous(cls, size: int) -> Rendezvous:
        return _Folder()


class _Folder(RendezvousFolder):
    """The rendezvous folder, in which the launcher also reports which workers have died."""

    def __init__(self) -> None:
        super().__init__()
        self._notices = FailureNotices(self.path / RENDEZVOUS_FILE)

    def report_lost_rank(self, rank: int) -> bool:
        self._notices.post("gone", rank)
        return True

    def fail(self, rank: int) -> None:
        self._notices.post("failed", rank)
