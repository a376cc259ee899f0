"""Workers are processes of one host that share memory: the default, and the fastest transport between processes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from manyhands._internal.host import futex, memory_file
from manyhands.communication.transport import Missing, Rendezvous, Seat, Start, Transport
from manyhands.errors import Problem

if TYPE_CHECKING:
    from manyhands.communication.communicator import Communicator

_OTHER_SYSTEM = "it needs Linux on x86-64"


class Shared(Transport):
    """An anonymous memory file that all workers map: no port, no name, nothing left behind."""

    name = "shared"
    start = Start.FORKED
    shares_memory = True
    measurable = True

    @classmethod
    def problem(cls, workers: int, *, gpus: int, shared_memory: bool) -> Problem | None:
        if shared_memory:
            return None
        reason = (cls.missing() or Missing(_OTHER_SYSTEM)).reason
        return Problem("transport=shared", f"{reason}.", f"Use transport={cls._substitute()}.")

    @classmethod
    def missing(cls) -> Missing | None:
        reason = memory_file.refusal() if futex.AVAILABLE else _OTHER_SYSTEM
        return None if reason is None else Missing(reason, f"{cls._substitute()} is used instead")

    @classmethod
    def _substitute(cls) -> str:
        return "threads" if cls.unstartable() else "gloo"

    @classmethod
    def rendezvous(cls, size: int) -> Rendezvous:
        return _MemoryFile(size)

    @classmethod
    def join(cls, seat: Seat) -> Communicator:
        from manyhands.communication.transports.shared.communicator import SharedCommunicator
        from manyhands.communication.transports.shared.segment import FIRST_B, Segment

        segment = Segment(seat.memory_fd)
        return SharedCommunicator(segment, FIRST_B, seat.rank, seat.size, timeout_s=seat.timeout_s)


class _MemoryFile(Rendezvous):
    """The launcher's side of the memory file, whose first region is the control region of all workers."""

    def __init__(self, size: int) -> None:
        from manyhands.communication.transports.shared.communicator import SharedCommunicator
        from manyhands.communication.transports.shared.segment import FIRST_B, Segment

        self._segment = Segment.create()
        self._size = size
        self.memory_fd = self._segment.fd
        offset = self._segment.reserve(SharedCommunicator.control_B(size))
        assert offset == FIRST_B

    def lose(self, rank: int) -> bool:
        self._segment.report_gone(rank)
        return True

    def fail(self, rank: int) -> None:
        self._segment.report_failure(rank)

    def step_of(self, rank: int) -> int | None:
        from manyhands.communication.transports.shared.communicator import SharedCommunicator

        return SharedCommunicator.step_of(self._segment, rank, self._size)

    def close(self) -> None:
        self._segment.close()
