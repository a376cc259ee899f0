"""Check that collective calls match: before workers communicate, each announces what it is about to do.

A user's loop may take another branch on every worker. Collectives match by order alone, so that would hang or mix up
data. After the announcement all workers know what the others want: they take part in it, or stop with the same message.
So workers may have different numbers of batches, and worker 0 may evaluate alone.

Payload: `ROW_WIDTH` numbers for each worker.
"""

import contextlib
import logging
import struct
import time
from collections.abc import Callable, Sequence
from typing import Any, cast, overload

import numpy as np
import torch

from manyhands.communication.communicator import Communicator, GatherRows
from manyhands.errors import BadInput, OutOfStep
from manyhands.scripts.user_loop.coordination.messages import (
    MESSAGE_TYPES,
    EmptyMessage,
    Event,
    decode_messages,
    encode_message,
)

log = logging.getLogger(__name__)

#: Numbers in a row: the event, the model or optimizer that it concerns, and its message.
ROW_WIDTH = 24
_PACK_ROW = [struct.Struct(f"{length}d").pack_into for length in range(ROW_WIDTH + 1)]
_HEADER_WIDTH = 2
_NO_MESSAGE = EmptyMessage()


class AnnouncementChannel:
    """Gathers one short row of numbers from every worker. Creating it is collective."""

    def __init__(self, comm: Communicator, fast_gather: GatherRows | None) -> None:
        self._comm = comm
        self._fast_gather = fast_gather
        self._bounds = [(rank * ROW_WIDTH, (rank + 1) * ROW_WIDTH) for rank in range(comm.size)]
        # Two alternating tables: in shared memory a worker may write its next row while another still reads.
        tables = [comm.allocate(comm.size * ROW_WIDTH, torch.float64, common=True).cpu() for _ in range(2)]
        self._is_common = comm.is_common(tables[0])
        self._tables = [(table, table.numpy().reshape(comm.size, ROW_WIDTH).data) for table in tables]

    def gather_rows(self, row: Sequence[float]) -> list[list[float]]:
        """All-gather a short list of numbers from each worker, in rank order. Entries past a list's own length are
        undefined. Collective.
        """
        comm = self._comm
        if comm.size == 1:
            return [list(map(float, row))]
        self._tables.reverse()
        table, numbers = self._tables[0]
        _PACK_ROW[len(row)](numbers, comm.rank * ROW_WIDTH * 8, *row)  # several times as fast as numpy
        if self._fast_gather is not None:
            own = numbers[comm.rank : comm.rank + 1].tobytes()
            began = time.perf_counter()
            numbers = np.frombuffer(self._fast_gather(own)).reshape(comm.size, ROW_WIDTH).data
            comm.context.counters.wait_s += time.perf_counter() - began
        else:
            purpose, comm.context.purpose = comm.context.purpose, "control"  # `counting` costs as much as the barrier
            try:
                comm.barrier() if self._is_common else comm.all_gather(table, self._bounds).wait()
            finally:
                comm.context.purpose = purpose
        return cast("list[list[float]]", numbers.tolist())

    def gather_values(self, value: float) -> list[float]:
        """All-gather one number from each worker, in rank order. Collective."""
        return [first for first, *_ in self.gather_rows([value])]

    def gather_messages[MessageT: tuple[Any, ...]](
        self, kind: type[MessageT], message: MessageT | None
    ) -> list[MessageT | None]:
        """Return all workers' messages in rank order; None for a worker that has none. Collective."""
        rows = self.gather_rows([False] if message is None else [True, *encode_message(message)])
        return decode_messages(kind, rows, header=[True])


class CallArbiter:
    """Brings the collective calls of all workers' loops into one order. Creating it is collective.

    A worker that waits for one call takes part in what others still have to do, without samples of its own.
    """

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        #: Whether the loop is inside `LoopWorker.main_first`.
        self.alone = False
        #: How this worker takes part in an event that only others have called; each gets the index and the messages.
        self.idle_handlers: dict[Event, Callable[[int, list[Any]], object]] = {}
        self._channels = contextlib.ExitStack()
        self._announcements = AnnouncementChannel(comm, self._channels.enter_context(comm.open_small_gather()))
        #: Whether a worker has stayed away from this one's last call.
        self.has_missed_worker = False
        self._pending_event = Event.END
        self._missed_an_epoch = False
        self._warned: set[str] = set()

    @overload
    def announce(self, event: Event, index: int = 0) -> list[EmptyMessage | None]: ...

    @overload
    def announce[MessageT: tuple[Any, ...]](
        self, event: Event, index: int = 0, message: MessageT = ...
    ) -> list[MessageT | None]: ...

    def announce(self, event: Event, index: int = 0, message: Any = _NO_MESSAGE) -> list[Any]:
        """Announce this worker's next collective call and wait for the others, taking part in their calls meanwhile.

        ``index`` identifies the optimizer or loader that the event concerns. Returns each worker's ``message``, or None
        for a worker that only takes part.
        """
        if self.alone:
            raise BadInput(
                f"The script {event!s} inside `with worker.main_first():`, which workers do not run at the same time. "
                "Move that call after the block."
            )
        assert type(message) is MESSAGE_TYPES[event]
        self._pending_event = event
        self._missed_an_epoch = self.has_missed_worker = False
        own = [event, index]
        own_row = [*own, *encode_message(message)]
        while True:
            self._before_announcement()
            rows = self._announcements.gather_rows(own_row)
            first = min(rows)[:_HEADER_WIDTH]
            first_event, first_index = (event, index) if first == own else _decode_header(first)
            calls = decode_messages(MESSAGE_TYPES[first_event], rows, header=first)
            if None not in calls:
                return calls
            if first_event not in self.idle_handlers:
                raise self._make_mismatch_error(first_event, rows)
            if first == own:
                self.has_missed_worker = True
                return calls
            self._missed_an_epoch |= first_event is Event.SHUFFLE
            self.idle_handlers[first_event](first_index, calls)

    def announce_within(self, event: Event) -> None:
        """Announce a part of the call that is under way, in which this worker may only be taking part."""
        before = self._pending_event, self._missed_an_epoch
        self.announce(event)
        self._pending_event, self._missed_an_epoch = before

    def _before_announcement(self) -> None:
        """Do nothing; subclasses override this hook, which runs before each announcement of a collective call."""

    def _make_mismatch_error(self, first: Event, rows: list[list[float]]) -> OutOfStep:
        rule = "All workers have to make these calls, equally often and in the same order"
        if first <= Event.FORWARD:
            rule = "Each worker holds a part of the model or its update, so all have to make the same calls"
        return OutOfStep(
            f"At step {self.comm.step}, {describe_calls(rows)}. {rule}. Move the call out of `if worker.is_main:`, and "
            "decide together with `if worker.any(…):`."
        )

    def _note_idle_step(self) -> None:
        """Warn that this worker joins the others' step without samples; raise if it has missed a whole epoch."""
        where = f"worker {self.comm.rank} {self._pending_event!s} at step {self.comm.step}"
        if self._missed_an_epoch and self._pending_event > Event.SHUFFLE:
            raise OutOfStep(
                f"{where.capitalize()}, but the others train another epoch. All workers have to make that call, and to "
                "stop together: move it out of `if worker.is_main:`, and leave a loop by `if worker.any(…): break`."
            )
        if self._pending_event is not Event.INTERRUPTED:
            self.warn_once("idle", f"{where} while others still train; they go on without samples from it")

    def warn_once(self, kind: str, message: str) -> None:
        """Log a warning, unless one of its kind was logged before."""
        if kind not in self._warned:
            self._warned.add(kind)
            log.warning("%s", message)

    def warn_main(self, kind: str, message: str) -> None:
        """Call `warn_once` on worker 0 only, for a problem that all workers detect."""
        if self.comm.rank == 0:
            self.warn_once(kind, message)


def _decode_header(row: Sequence[float]) -> tuple[Event, int]:
    """Return the event and its optimizer or loader index from a worker's encoded announcement."""
    event, index = row[:_HEADER_WIDTH]
    return Event(int(event)), int(index)


def describe_calls(rows: Sequence[Sequence[float]]) -> str:
    """Describe each call that workers are about to make, with the first worker that makes it.

    >>> describe_calls([[Event.MEAN, 0], [Event.END, 0], [Event.MEAN, 0]])
    'worker 0 calls worker.mean(), but worker 1 has ended its script'
    """
    first: dict[tuple[Event, int], int] = {}
    for rank, row in enumerate(rows):
        first.setdefault(_decode_header(row), rank)
    return ", but ".join(f"worker {rank} {event!s}" for (event, _), rank in first.items())
