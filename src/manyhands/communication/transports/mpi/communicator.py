"""One worker's communicator on MPI.

The weights of a mean are gathered first. That costs one MPI latency (2 µs on one host) and makes the factor exactly 1
for a rank that alone has weight. Tensors are moved as bytes; half precision is summed in float32.

`polling` has the waits, and the thread that moves buckets between hosts during the backward pass. `window`
has the memory that ranks access one-sidedly, with locks and boards made of it.
"""

import contextlib
import ctypes
import sys
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.host.process_memory import list_file_mappings
from manyhands.communication.communicator import (
    Board,
    Lock,
    OneSidedWindow,
    Received,
    Relay,
    Work,
    make_length_error,
)
from manyhands.communication.reduction import compute_slice_bounds, normalize_weights
from manyhands.communication.transports.external import PendingWork
from manyhands.communication.transports.mpi import Mpi
from manyhands.communication.transports.mpi.polling import FAILED_TAG, PollingCommunicator, ProgressThread
from manyhands.communication.transports.mpi.window import (
    WORD_B,
    MpiBoard,
    MpiLock,
    MpiWindow,
    WindowRequest,
    check_capacity,
    make_request,
)
from manyhands.errors import BadInput, CommunicationError


class MpiCommunicator(PollingCommunicator):
    """One MPI process's communicator. On one host, operations progress only while some rank waits in a call."""

    transport: ClassVar[str] = Mpi.name
    one_sided: ClassVar[bool] = Mpi.one_sided
    _world: MpiCommunicator

    def __init__(
        self,
        mpi_comm: Any,
        control: Any,
        *,
        timeout_s: float = 60.0,
        within: tuple[MpiCommunicator, Sequence[int]] | None = None,
    ) -> None:
        super().__init__(mpi_comm.rank, mpi_comm.size, timeout_s=timeout_s, within=within)
        self._mpi = _mpi()
        self._engine = mpi_comm
        self._control = control
        self._parent = None if within is None else within[0]
        self._split_off: list[MpiCommunicator] = []
        self._windows: list[Any] = []  # MPI windows, in the order in which all ranks of the group made them
        self._failed = False
        self._relays = 0
        self._progress = ProgressThread(self._mpi.Exception) if within is None else within[0]._progress
        self.overlaps = within is not None and within[0].overlaps
        self._sums = {
            torch.float32: self._mpi.FLOAT,
            torch.float64: self._mpi.DOUBLE,
            torch.int64: self._mpi.INT64_T,
        }
        self._highest_tag = mpi_comm.Get_attr(self._mpi.TAG_UB)

    @classmethod
    def join(cls, *, timeout_s: float = 60.0) -> MpiCommunicator:
        """Create a communicator over all processes that mpiexec or srun started; without a launcher it has one rank."""
        comm = cls.wrap(_mpi().COMM_WORLD, timeout_s=timeout_s)
        comm._barrier()
        _unlink_segments()
        hosts = comm._gather_number(zlib.crc32(comm._mpi.Get_processor_name().encode()), torch.int64, "join")
        comm.overlaps = len(set(hosts)) > 1 and comm._mpi.Query_thread() == comm._mpi.THREAD_MULTIPLE
        return comm

    @classmethod
    def wrap(cls, mpi_comm: Any, *, timeout_s: float = 60.0) -> MpiCommunicator:
        """Create a communicator from an mpi4py communicator, which is duplicated for data and control. Collective."""
        return cls(mpi_comm.Dup(), mpi_comm.Dup(), timeout_s=timeout_s)

    # -- memory ----------------------------------------------------------------------------------------------------

    def window(self, size_B: int) -> OneSidedWindow:
        return MpiWindow(self, self._open_window(size_B))

    def locks(self, count: int) -> list[Lock]:
        """Create locks that are 64-bit words in an MPI window, distributed round-robin over the ranks. Collective."""
        words = self._open_window(WORD_B * len(range(self.rank, count, self.size)))
        return [MpiLock(self, words, i) for i in range(count)]

    def board(self) -> Board:
        """Create per-rank progress counters, stored in an MPI window on rank 0. Collective."""
        return MpiBoard(self, self._open_window(WORD_B * self.size if self.rank == 0 else 0))

    def _open_window(self, size_B: int) -> Any:
        """Allocate an MPI window of ``size_B`` zeroed bytes on this rank, open to all ranks until freed. Collective."""
        self._barrier()  # all ranks are here, so the collective MPI calls that follow do not wait long
        self._check_room(size_B)
        with self._translate_errors("window"):
            # A window uses up one of MPI's communicators. MPICH 5.0.2 crashes if none is left, unless one is duplicated
            # first.
            self._comm.Dup().Free()
            window = self._mpi.Win.Allocate(size_B, 1, self._mpi.INFO_NULL, self._comm)
            self._windows.append(window)
            window.Lock_all(self._mpi.MODE_NOCHECK)
            np.frombuffer(window.tomemory(), np.uint8).fill(0)
            window.Sync()
        self._barrier()
        return window

    def _check_room(self, size_B: int) -> None:
        own = np.array(make_request(self._mpi.Get_processor_name(), size_B), np.int64)
        requests = np.empty((self.size, len(own)), np.int64)
        self._await(self._comm.Iallgather(own, requests), "window")
        check_capacity([WindowRequest(*row) for row in requests.tolist()])

    def _free_windows(self, keep: int = 0) -> None:
        """Free all windows but the first ``keep``. Collective; MPI frees none by itself."""
        freed = self._windows[keep:]
        del self._windows[keep:]
        if freed and not self._world._failed:
            self._barrier()
            with self._translate_errors("release"):
                for window in freed:
                    window.Unlock_all()
                    window.Free()

    def mark(self) -> int:
        """Return the number of open MPI windows, as a marker after which `release` frees newer ones."""
        return len(self._windows)

    def release(self, mark: int) -> None:
        """Free groups and windows made since ``mark``; accessing such a window is an error from now on."""
        super().release(mark)
        self._free_windows(mark)

    # -- collectives -----------------------------------------------------------------------------------------------

    def _all_reduce(self, x: Tensor, weight: float | None) -> Work:
        summand = self._summand(x, weight, "all_reduce")
        request = self._keep_moving(self._comm.Iallreduce(self._mpi.IN_PLACE, self._numbers(summand)))
        return PendingWork(self, "all_reduce", request, None if summand is x else lambda: x.copy_(summand))

    def _keep_moving(self, request: Any) -> Any:
        if self.overlaps and self.context.purpose == "buckets":  # others are awaited at once
            self._progress.watch(request)
        return request

    def _reduce_scatter(self, x: Tensor, weight: float | None) -> None:
        summand = self._summand(x, weight, "reduce_scatter")
        bounds = compute_slice_bounds(x.numel(), self.size)
        lo, hi = bounds[self.rank]
        result = torch.empty(hi - lo, dtype=summand.dtype)
        lengths = [b - a for a, b in bounds]
        request = self._comm.Ireduce_scatter(self._numbers(summand), self._numbers(result), lengths)
        self._await(request, "reduce_scatter")
        x[lo:hi].copy_(result)

    def _summand(self, x: Tensor, weight: float | None, doing: str) -> Tensor:
        """Return this rank's weighted input to a reduction: ``x`` scaled in place, or a float32 copy for half
        precision.
        """
        wide = x if x.dtype in self._sums else x.to(torch.float32)
        if weight is None:
            return wide
        factor = (normalize_weights(self._gather_number(weight, torch.float64, doing)) or [])[self.rank]
        if factor == 0:
            wide.zero_()  # whatever it holds
        elif factor != 1:
            wide.mul_(factor)
        return wide

    def _gather_number(self, value: float, dtype: torch.dtype, doing: str) -> list[float]:
        values = torch.full((self.size,), value, dtype=dtype)
        own = values[:1].clone()
        self._await(self._comm.Iallgather(self._numbers(own), self._numbers(values)), doing)
        return values.tolist()

    def _all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]]) -> Work:
        width = x.element_size()
        lengths = [(hi - lo) * width for lo, hi in bounds]
        starts = [lo * width for lo, _ in bounds]
        whole = [_bytes(x), lengths, starts, self._mpi.BYTE]
        return PendingWork(self, "all_gather", self._keep_moving(self._comm.Iallgatherv(self._mpi.IN_PLACE, whole)))

    def _all_to_all(self, x: Tensor) -> Tensor:
        result = torch.empty_like(x)
        self._await(self._comm.Ialltoall(self._raw(x), self._raw(result)), "all_to_all")
        return result

    def _broadcast(self, x: Tensor, root: int) -> Work:
        return PendingWork(self, "broadcast", self._comm.Ibcast(self._raw(x), root))

    def _barrier(self) -> None:
        self._await(self._comm.Ibarrier(), "barrier")

    # -- messages --------------------------------------------------------------------------------------------------

    def _send(self, x: Tensor, to: int, tag: int) -> Work:
        self._check_tag(tag)
        return PendingWork(self, "send", self._comm.Isend(self._raw(x), to, tag), peer=to)

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        self._check_tag(tag)
        status = self._mpi.Status()
        request = self._comm.Irecv(self._raw(like), self._mpi.ANY_SOURCE if frm is None else frm, tag)
        self._await(request, "recv", frm, status)  # MPI itself rejects a longer message
        source = status.Get_source()
        sent_B = status.Get_count(self._mpi.BYTE)
        if sent_B != like.nbytes:
            raise make_length_error(self._names[self.rank], self._names[source], tag, sent_B, like)
        return Received(source, like)

    def _arrived(self, tag: int) -> bool:
        with self._translate_errors("arrived"):
            return bool(self._comm.Iprobe(self._mpi.ANY_SOURCE, tag))

    def open_relay(self) -> Relay | None:
        if self._mpi.Query_thread() != self._mpi.THREAD_MULTIPLE:
            return None
        self._world._relays += 1
        return MpiRelay(self._mpi, self._control, self._names, FAILED_TAG + self._world._relays)

    def _check_tag(self, tag: int) -> None:
        if not 0 <= tag <= self._highest_tag:
            raise BadInput(f"tag {tag}: this MPI's tags are integers from 0 to {self._highest_tag}.")

    # -- groups and ends -------------------------------------------------------------------------------------------

    def _split(self, color: int) -> MpiCommunicator:
        colors = self._gather_number(color, torch.int64, "split")
        members = [r for r, c in enumerate(colors) if c == color]
        # MPI needs a color of at least 0: the lowest member's rank serves.
        return self._group(lambda: self._comm.Split(members[0], self.rank), members)

    def _alone(self) -> MpiCommunicator:
        return self._group(self._mpi.COMM_SELF.Dup, [self.rank])

    def _group(self, make: Callable[[], Any], members: list[int]) -> MpiCommunicator:
        with self._translate_errors("split"):
            engine = make()
        group = MpiCommunicator(engine, self._control, timeout_s=self.timeout_s, within=(self, members))
        self._split_off.append(group)
        return group

    def close(self) -> None:
        """Free this group's MPI windows and subgroups, and the group itself if it is a subgroup. Collective over each.

        MPI has a limited number of groups (MPICH: 2048) and frees none by itself. If an exception is being handled
        (this runs in a ``finally``), it stays the one that is raised, and a failure to free windows is added to it as a
        note.
        """
        earlier_error = sys.exception()
        self._progress.end()
        super().close()
        while self._split_off:
            self._split_off[-1].close()
        try:
            self._free_windows()
        except CommunicationError as e:
            if earlier_error is None:
                raise
            earlier_error.add_note(f"MPI windows could not be freed: {e}")
        if self._parent is not None and self in self._parent._split_off:
            self._parent._split_off.remove(self)
            if not self._world._failed:
                self._engine.Free()
            self._engine = None

    @property
    def _comm(self) -> Any:
        if self._engine is None:
            raise CommunicationError(f"rank {self._names[self.rank]} has left this group: it was closed")
        return self._engine

    def fail(self) -> None:
        """Notify all other ranks of the job that this rank has failed, so that their waits raise `PeerLost`."""
        self._world._failed = True
        self._progress.end()
        for rank in range(self._control.size):
            if rank != self._control.rank:
                self._control.Isend([b"", self._mpi.BYTE], rank, FAILED_TAG)

    # -- tensors as MPI sees them ----------------------------------------------------------------------------------

    def _numbers(self, x: Tensor) -> list[Any]:
        return [_bytes(x), self._sums[x.dtype]]

    def _raw(self, x: Tensor) -> list[Any]:
        return [_bytes(x), self._mpi.BYTE]


def _bytes(x: Tensor) -> Any:
    """Return a tensor's memory. ``numpy()`` would mark it for good as one that the engine has to copy in each step."""
    memory: Any = (ctypes.c_char * x.nbytes).from_address(x.data_ptr())
    memory.owner = x
    return memory


def _unlink_segments() -> None:
    """Remove the names of MPICH's shared memory files, which every rank has mapped by now.

    MPICH removes them when it ends, but not when it is killed: then 4 MB would stay in /dev/shm.
    """
    with contextlib.suppress(OSError):
        for mapping in list_file_mappings():
            path = Path(mapping.path)
            if path.parent == Path("/dev/shm") and path.name.startswith("mpich_shm_"):
                path.unlink(missing_ok=True)


def _mpi() -> Any:
    try:
        from mpi4py import MPI
    except (ImportError, RuntimeError) as e:  # RuntimeError: mpi4py is installed without an MPI library
        raise BadInput(f"transport mpi: there is no usable MPI ({e}). Install one: pip install mpi4py mpich") from e
    return MPI


class MpiRelay:
    """A `communicator.Relay` for ranks whose numbers in ``control`` are ``names``. It needs ``MPI_THREAD_MULTIPLE``."""

    def __init__(self, mpi: Any, control: Any, names: list[int], tag: int) -> None:
        self._mpi = mpi
        self._control = control
        self._names = names
        self._tag = tag
        self._sending: list[Any] = []  # requests, each of which keeps its message alive
        self._newest: dict[int, bytes] = {}

    def post(self, message: bytes) -> None:
        self._sending = [request for request in self._sending if not request.Test()]
        self._sending.append(self._control.Isend([message, self._mpi.BYTE], self._names[0], self._tag))

    def flush(self) -> None:
        self._mpi.Request.Waitall(self._sending)  # MPI sends a short message without waiting for its receiver

    def collect(self) -> dict[int, bytes]:
        status = self._mpi.Status()

        def probe() -> Any:
            return self._control.Improbe(self._mpi.ANY_SOURCE, self._tag, status)

        while arrived := probe() or probe():  # the first probe may only make MPI read the network
            message = bytearray(status.Get_count(self._mpi.BYTE))
            arrived.Recv([message, self._mpi.BYTE])
            self._newest[self._names.index(status.Get_source())] = bytes(message)
        return self._newest
