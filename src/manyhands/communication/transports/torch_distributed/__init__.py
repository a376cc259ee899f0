"""The base class of `gloo` and `nccl`, which both use the backends of torch.distributed."""

from __future__ import annotations

from abc import abstractmethod
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.communication.rendezvous_folder import RendezvousFolder
from manyhands.communication.transport import Rendezvous, StartMethod, Transport, WorkerSlot

if TYPE_CHECKING:
    from manyhands.communication.communicator import Communicator
    from manyhands.communication.transports.torch_distributed.communicator import TorchCommunicator

#: The file in the rendezvous folder through which workers find each other.
RENDEZVOUS_FILE = "rendezvous"


class TorchTransport(Transport):
    """Base class of the transports built on torch.distributed. Workers rendezvous through a file if manyhands starts
    them, else as torchrun or srun specifies.
    """

    start = StartMethod.FORKED
    overlaps = True
    launchers = ("torchrun", "slurm")

    @classmethod
    @abstractmethod
    def communicator(cls) -> type[TorchCommunicator]:
        """Return the class of one worker's communicator."""

    @classmethod
    def rendezvous(cls, size: int) -> Rendezvous:
        return RendezvousFolder()

    @classmethod
    def join(cls, seat: WorkerSlot) -> Communicator:
        file = Path(seat.folder) / RENDEZVOUS_FILE
        return cls.communicator().join_file(file, seat.rank, seat.size, timeout_s=seat.timeout_s)

    @classmethod
    def join_launcher(cls, *, timeout_s: float) -> Communicator:
        return cls.communicator().join_launcher(timeout_s=timeout_s)
