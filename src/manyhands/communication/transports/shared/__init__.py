"""Workers are processes of one host that share memory: the default, and the fastest transport between processes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from manyhands._internal.host import futex, memory_file
from manyhands.communication.transport import Rendezvous, StartMethod, Transport, UnavailableReason, WorkerSlot
from manyhands.errors import BadInput, Problem

if TYPE_CHECKING:
    from manyhands.communication.communicator import Communicator


class Shared(Transport):
    """An anonymous memory file that all workers map: no port, no name, nothing left behind."""

    name = "shared"
    start = StartMethod.FORKED
    shares_memory = True
    measurable = True

    @classmethod
    def find_problem(cls, workers: int, *, gpus: int, shared_memory: bool) -> Problem | None:
        if shared_memory:
            return None
        reason = (cls.get_unavailable_reason() or UnavailableReason(futex.REQUIREMENT)).reason
        return Problem("transport=shared", f"{reason}.", "Use transport=gloo.")

    @classmethod
    def get_unavailable_reason(cls) -> UnavailableReason | None:
        reason = memory_file.find_memfd_error() if futex.AVAILABLE else futex.REQUIREMENT
        return None if reason is None else UnavailableReason(reason, "gloo is used instead")

    @classmethod
    def rendezvous(cls, size: int) -> Rendezvous:
        if (missing := cls.get_unavailable_reason()) is not None:
            raise BadInput(f"transport shared: {missing.reason}. Use transport=gloo.")
        return _MemoryFile(size)

    @classmethod
    def join(cls, seat: WorkerSlot) -> Communicator:
        from manyhands.communication.transports.shared.communicator import SharedCommunicator
        from manyhands.communication.transports.shared.segment import FIRST_REGION_B, Segment

        segment = Segment(seat.memory_fd)
        return SharedCommunicator(segment, FIRST_REGION_B, seat.rank, seat.size, timeout_s=seat.timeout_s)


class _MemoryFile(Rendezvous):
    """The launcher's handle on the shared-memory file that all workers map, which begins with their control data."""

    def __init__(self, size: int) -> None:
        from manyhands.communication.transports.shared.communicator import SharedCommunicator
        from manyhands.communication.transports.shared.segment import FIRST_REGION_B, Segment

        self._segment = Segment.create()
        self._size = size
        self.memory_fd = self._segment.fd
        offset = self._segment.reserve(SharedCommunicator.control_B(size))
        assert offset == FIRST_REGION_B

    def report_lost_rank(self, rank: int) -> bool:
        self._segment.report_dead(rank)
        return True

    def fail(self, rank: int) -> None:
        self._segment.report_failure(rank)

    def get_step(self, rank: int) -> int | None:
        from manyhands.communication.transports.shared.communicator import SharedCommunicator

        return SharedCommunicator.read_step(self._segment, rank, self._size)

    def close(self) -> None:
        self._segment.close()
