"""One worker's communicator on NCCL: collectives go from GPU to GPU, single messages over gloo through the host.

NCCL's own single messages cannot keep the promises of a `Communicator`. They have no tags. Those of two ranks run one
after the other, so ranks that both send first wait forever once a message exceeds NCCL's buffer. And the first one
blocks the host, without a deadline, until the peer connects, so a backend for each direction would hang as well. The
cost of gloo is a copy to the host and back for what pipelines, gossip and some tensor schemes send.
"""

import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, ClassVar

import torch
from torch import Tensor

from manyhands._internal.torch_compat.distributed import end_coalescing, set_options_timeout, start_coalescing
from manyhands.communication.communicator import Received, Work
from manyhands.communication.gpus import select_gpu
from manyhands.communication.transports.gloo.communicator import GlooCommunicator
from manyhands.communication.transports.nccl import Nccl
from manyhands.communication.transports.torch_distributed.communicator import TorchCommunicator, dist
from manyhands.errors import BadInput

#: torch's watchdog aborts the process at its deadline, so it gets one that never comes; `_await` keeps ours.
WATCHDOG_TIMEOUT = timedelta(days=365)
#: A wait polls without a pause for this long. torch's own sleeps 1 ms at a time, longer than most exchanges take.
SPIN_S = 0.01
#: Later it pauses for this fraction of the time waited so far, which also bounds the added delay.
PAUSE_FRACTION = 0.01


class NcclCommunicator(TorchCommunicator):
    """A communicator over NCCL with one GPU per rank. NCCL listens on the interface it picks (NCCL_SOCKET_IFNAME).

    Waiting blocks the CPU thread, which is the cost of a deadline. It has run only against a mock of NCCL.
    """

    transport: ClassVar[str] = Nccl.name
    _gloo: GlooCommunicator | None = None  # None in a group of one
    _used = False  # whether NCCL has been asked for anything

    @classmethod
    def _select_device(cls, local_rank: int) -> torch.device:
        if not (torch.cuda.is_available() and dist.is_nccl_available()):
            raise BadInput("transport nccl: it needs a CUDA build of torch and one GPU for each rank. Else use gloo.")
        return torch.device("cuda", select_gpu(local_rank))

    def _connect(self) -> Any:
        self.context.gpu = self._device.index
        if self._world is self:
            self._check_own_gpus()
        self._gloo = GlooCommunicator(
            dist.PrefixStore("messages", self._store),
            self.rank,
            self.size,
            timeout_s=self.timeout_s,
            one_host=self._one_host,
            address=self._address,
            within=(self, range(self.size)),
        )
        options = dist.ProcessGroupNCCL.Options()
        set_options_timeout(options, WATCHDOG_TIMEOUT)
        connects_at_once = dist.ProcessGroupNCCL is getattr(dist, "ProcessGroupNCCL2", None)
        if not connects_at_once:
            return dist.ProcessGroupNCCL(self._store, self.rank, self.size, options)
        # As in torch 2.16. Without a device, it would guess one from the rank in this group.
        self._wait_before_connecting()
        return dist.ProcessGroupNCCL(self._store, self.rank, self.size, options, device_id=self._device)

    def _wait_before_connecting(self) -> None:
        """Wait for all ranks once, with our deadline. NCCL waits for them without one while it connects."""
        if not self._used:
            self._used = True
            self._barrier()

    def _check_own_gpus(self) -> None:
        """Raise on all ranks if two have the same GPU. Compare UUIDs, as ranks may number their GPUs differently."""
        self._store.set(f"gpu/{self.rank}", str(torch.cuda.get_device_properties(self._device).uuid))
        keys = [f"gpu/{rank}" for rank in range(self.size)]
        self._store.wait(keys, timedelta(seconds=self.timeout_s))
        owners: dict[bytes, int] = {}
        for rank, uuid in enumerate(self._store.multi_get(keys)):
            if (owner := owners.setdefault(bytes(uuid), rank)) != rank:
                raise BadInput(
                    f"transport nccl with ranks {owner} and {rank} on the same GPU: NCCL needs one GPU for each rank. "
                    "Start fewer ranks on that host, or use transport=gloo, over which ranks can share a GPU."
                )

    @property
    def _host(self) -> GlooCommunicator:
        """A gloo communicator over the same ranks, for messages and barriers, with this group's
        counters and timeout.
        """
        assert self._gloo is not None
        self._gloo.context = self.context
        self._gloo.timeout_s = self.timeout_s
        return self._gloo

    @property
    def _backend(self) -> Any:
        backend = super()._backend
        self._wait_before_connecting()  # in older torch, NCCL connects in its first collective
        return backend

    def _allocate(self, numel: int, dtype: torch.dtype, common: bool) -> Tensor:
        return torch.zeros(numel, dtype=dtype, device=self._device)

    def _barrier(self) -> None:
        self._host._barrier()  # NCCL's own guesses the GPU from the rank

    def _start_messages(
        self, send: Sequence[tuple[Tensor, int, int]], receive: Sequence[tuple[Tensor, int, int]]
    ) -> list[Any]:
        if not send and not receive:
            return []
        start_coalescing(self._backend)  # only the messages of one group proceed together
        super()._start_messages(send, receive)
        return [end_coalescing(self._backend)]

    def _send(self, x: Tensor, to: int, tag: int) -> Work:
        return super()._send(x, to, tag) if self.size == 1 else self._host._send(x, to, tag)

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        if self.size == 1:
            return super()._recv(like, frm, tag)
        message = self._host._recv(torch.empty_like(like, device="cpu"), frm, tag)
        return Received(message.source, like.copy_(message.tensor))

    def _check_peers(self) -> None:
        if self.size > 1:
            self._host._check_peers()

    def _await(self, works: Sequence[Any], doing: str, peer: int | None) -> None:
        start_s = time.perf_counter()
        links = self._world_links
        with self._guard_backend_call(doing, peer):
            for work in works:
                while not work.is_completed():
                    waited_s = time.perf_counter() - start_s
                    if waited_s > self.timeout_s or (links is not None and links.has_lost_host):
                        raise RuntimeError("timed out")
                    time.sleep(0 if waited_s < SPIN_S else waited_s * PAUSE_FRACTION)
                work.wait()  # raises its error, and orders the current stream after it

    def close(self) -> None:
        """Close the connections. After a failure NCCL is aborted, because shutting down waits for peers."""
        backends = list(self._backends)
        if self._gloo is not None:
            self._errors.extend(self._gloo._errors)
            self._gloo._errors[:] = self._errors
        super().close()
        for backend in () if self._errors else backends:
            backend.shutdown()
        if self._gloo is not None:
            self._gloo.close()
