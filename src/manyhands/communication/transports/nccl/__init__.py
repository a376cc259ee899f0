"""One GPU per rank; NCCL opens its own listeners on the interface it picks (NCCL_SOCKET_IFNAME)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from manyhands.communication.transport import UnavailableReason
from manyhands.communication.transports.torch_distributed import TorchTransport
from manyhands.errors import Problem

if TYPE_CHECKING:
    from manyhands.communication.transports.nccl.communicator import NcclCommunicator


class Nccl(TorchTransport):
    """Workers with one GPU each, on one host or several."""

    name = "nccl"
    devices = ("cuda",)
    supports_recv_from_any = False

    @classmethod
    def communicator(cls) -> type[NcclCommunicator]:
        from manyhands.communication.transports.nccl.communicator import NcclCommunicator

        return NcclCommunicator

    @classmethod
    def find_problem(cls, workers: int, *, gpus: int, shared_memory: bool) -> Problem | None:
        if workers <= gpus:
            return None
        return Problem(
            f"transport=nccl with {workers} workers on {gpus} GPUs",
            "NCCL needs one GPU for each worker.",
            "Use fewer workers, or device=cpu and transport=auto.",
        )

    @classmethod
    def get_unavailable_reason(cls) -> UnavailableReason | None:
        import torch

        if not torch.cuda.is_available():
            return UnavailableReason("torch sees no CUDA device here")
        if not torch.distributed.is_nccl_available():
            return UnavailableReason("this torch was built without NCCL", "install torch with CUDA from pytorch.org")
        return None
