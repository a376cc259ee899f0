"""MPI one-sided communication: windows that other ranks read and write, and locks and progress counters in windows.

    window   MPI_Win_allocate, opened to all ranks for its whole life by one MPI_Win_lock_all; each access ends with a
             flush
    lock     a word: compare-and-swap 0 → rank + 1 takes it, and rank + 1 → 0 releases it. Only operations of one kind
             need be atomic to each other (MPI's accumulate_ops). Attempts are polled like all waits of `mpi`
    board    one word per rank, all on rank 0, read and replaced by accumulates, which are atomic word by word

Guarantee: what was put under a lock is what the lock's next holder gets.

The rank that owns the memory takes no part (passive target). But it depends on the MPI *whether that rank must be
inside some MPI call* for an access to end:

- On one host, MPICH keeps windows in shared memory and the accessing rank copies. Measured with MPICH 5.0.2 on 2 cores,
  for a rank that computed for 2 s outside MPI just as for an idle one: 1 MB is read or written in 80 µs, a word in 3
  µs. A compare-and-swap takes 3 to 4 µs of processor time, and 8 to 20 µs of wall time where others use the cores.
- Between hosts (not measured) the same holds for what the network does by itself. Other accesses wait until the target
  communicates, which a training step does, or for a progress thread of the MPI: ``MPIR_CVAR_ASYNC_PROGRESS=1`` for
  MPICH, ``I_MPI_ASYNC_PROGRESS=1`` for Intel's; Open MPI has one over TCP only, ``OMPI_MCA_btl_tcp_progress_thread=1``.

Waits for locks and counters have deadlines, whose error names the missing ranks, and end at once when a rank reports
its failure. An access has no deadline, because MPI has no flush that can be polled.
"""

import math
import zlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.host import quota
from manyhands.communication.communicator import WindowOffset
from manyhands.communication.transports.mpi.polling import PollingCommunicator
from manyhands.errors import BadInput, CommunicationError

WORD_B = 8
#: Room that a large window leaves for each rank's message buffers, which fill later. MPICH 5.0 has 4 MB for two ranks.
BUFFERS_B = 2 * 2**20


class _OneSided:
    """Base class of the objects that access an open MPI window: `MpiWindow`, `MpiLock` and `MpiBoard`."""

    def __init__(self, comm: PollingCommunicator, memory: Any) -> None:
        self._comm = comm
        self._memory = memory
        self._mpi = comm._mpi

    @property
    def _window(self) -> Any:
        if not self._memory:  # MPI would crash
            rank = self._comm._names[self._comm.rank]
            raise CommunicationError(f"rank {rank} accesses a window that has been freed")
        return self._memory

    def _words(self, *values: int) -> tuple[np.ndarray[Any, np.dtype[np.int64]], list[Any]]:
        """Return ``values`` as an int64 array, and as the buffer specification that MPI's functions take."""
        words = np.array(values, np.int64)
        return words, [words, self._mpi.INT64_T]


class MpiWindow(_OneSided):
    """Memory that other ranks read and write with MPI's one-sided Get and Put; a `communicator.OneSidedWindow`."""

    def get(self, frm: int, *parts: tuple[WindowOffset, Tensor]) -> None:
        self._access("get", self._window.Get, frm, parts)

    def put(self, to: int, *parts: tuple[WindowOffset, Tensor]) -> None:
        self._access("put", self._window.Put, to, parts)

    def _access(
        self, operation: str, transfer: Callable[..., None], target: int, parts: tuple[tuple[WindowOffset, Tensor], ...]
    ) -> None:
        comm = self._comm
        byte = self._mpi.BYTE
        types = []
        with comm._translate_errors(operation, target), comm._count_time(operation):
            for at, x in parts:
                if not x.numel():
                    continue
                if target != comm.rank:
                    comm._count(operation, x, 1)
                buffer = [x.view(torch.uint8).numpy(), byte]
                if isinstance(at, int):
                    transfer(buffer, target, [at, x.nbytes, byte])
                else:
                    types.append(byte.Create_hindexed_block(x.nbytes // len(at), at.numpy()).Commit())
                    transfer(buffer, target, [0, 1, types[-1]])
            self._window.Flush(target)
            for rows in types:
                rows.Free()


class MpiLock(_OneSided):
    """A non-reentrant lock among ranks, implemented by compare-and-swap on one 64-bit word of an MPI window."""

    def __init__(self, comm: PollingCommunicator, memory: Any, index: int) -> None:
        super().__init__(comm, memory)
        self._doing = f"lock {index}"
        place, self._target = divmod(index, self._comm.size)
        self._offset_B = place * WORD_B
        self._holder, self._result = self._words(0)  # rank + 1
        _, self._own_number = self._words(self._comm.rank + 1)
        _, self._no_holder = self._words(0)
        #: Always empty: a rank that dies ends all others.
        self.lost: list[int] = []

    def __enter__(self) -> None:
        comm = self._comm
        with comm._translate_errors(self._doing), comm._count_wait_time():
            comm._poll(
                self._take, self._doing, lambda s: comm._make_deadline_error(self._doing, s, [int(self._holder[0]) - 1])
            )

    def _take(self) -> bool:
        window = self._window
        window.Compare_and_swap(self._own_number, self._no_holder, self._result, self._target, self._offset_B)
        window.Flush(self._target)
        return not self._holder[0]

    def __exit__(self, *_: object) -> None:
        window = self._window
        me = self._comm.rank
        with self._comm._translate_errors(self._doing):
            window.Compare_and_swap(self._no_holder, self._own_number, self._result, self._target, self._offset_B)
            window.Flush(self._target)
        if self._holder[0] != me + 1:
            holder = f"rank {self._holder[0] - 1}" if self._holder[0] else "nobody"
            raise CommunicationError(f"rank {me} releases {self._doing}, but {holder} holds it")


class MpiBoard(_OneSided):
    """Per-rank progress counters (a `communicator.Board`) stored in an MPI window on rank 0."""

    def __init__(self, comm: PollingCommunicator, memory: Any) -> None:
        super().__init__(comm, memory)
        self._counters, self._result = self._words(*[0] * comm.size)
        _, self._unused = self._words(*[0] * comm.size)
        self._others = [p for p in range(comm.size) if p != comm.rank]

    def post(self, value: int) -> None:
        (_, new), (_, old) = self._words(value), self._words(0)
        with self._comm._translate_errors("board"):
            self._window.Fetch_and_op(new, old, 0, self._comm.rank * WORD_B, self._mpi.REPLACE)
            self._window.Flush(0)

    def read(self) -> list[int]:
        with self._comm._translate_errors("board"):
            return self._read()

    def wait(self, least: int, doing: str, *, rank: int | None = None) -> int:
        among = self._others if rank is None else [rank]
        self._until(lambda counters: [p for p in among if counters[p] < least], doing)
        return int(self._counters.min())

    def wait_for_one(self, least: int, doing: str) -> None:
        self._until(lambda counters: [] if max(counters) >= least else self._others or [0], doing)

    def _until(self, behind: Callable[[list[int]], list[int]], doing: str) -> None:
        """Poll the progress counters until ``behind(counters)``, the list of ranks still awaited, is empty."""
        comm = self._comm
        with comm._translate_errors(doing), comm._count_wait_time():
            comm._poll(
                lambda: not behind(self._read()),
                doing,
                lambda s: comm._make_deadline_error(doing, s, behind(self._counters.tolist())),
            )

    def _read(self) -> list[int]:
        all_counters = [0, self._comm.size, self._mpi.INT64_T]
        self._window.Get_accumulate(self._unused, self._result, 0, all_counters, self._mpi.NO_OP)
        self._window.Flush(0)
        result: list[int] = self._counters.tolist()
        return result


# -- window capacity ---------------------------------------------------------------------------------------------------
# Check that a window fits into ``/dev/shm``, where MPI keeps the windows of ranks that share a host.
#
# MPI creates the file without reserving its pages. If they do not fit, the first write kills the rank with a bus error.
# Docker gives a container 64 MB by default.


class WindowRequest(NamedTuple):
    """One rank's requested MPI window size, with the total (0: unlimited) and free space of its host's ``/dev/shm``."""

    host: int
    size_B: int
    total_B: int
    free_B: int


def make_request(host: str, size_B: int) -> WindowRequest:
    """Describe this rank's host, requested MPI window size and ``/dev/shm`` space as integers that can be gathered."""
    return WindowRequest(zlib.crc32(host.encode()), size_B, *(quota.get_shm_space() or (0, 0)))


def check_capacity(requests: Sequence[WindowRequest]) -> None:
    """Raise `BadInput` if an MPI window does not fit into some host's ``/dev/shm``. All ranks check the same requests,
    so all raise or none does.
    """
    by_host = defaultdict(list)
    for part in requests:
        by_host[part.host].append(part)
    for parts in by_host.values():
        total_B = parts[0].total_B
        free_B = min(part.free_B for part in parts)
        needed_B = sum(part.size_B for part in parts)
        needed_B += min(needed_B, BUFFERS_B * len(parts))
        if len(parts) > 1 and total_B and needed_B > free_B:
            advised_GiB = math.ceil((total_B - free_B + 4 * needed_B) / 2**30)  # more windows may follow
            raise BadInput(
                f"transport mpi needs {needed_B / 1e6:,.1f} MB for one-sided access between {len(parts)} workers of a "
                f"host: MPI keeps that memory in /dev/shm, which has {free_B / 1e6:,.1f} MB free. Enlarge it (docker "
                f"run --shm-size {advised_GiB}g), or use transport=shared on one machine."
            )
