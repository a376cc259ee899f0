"""Show the output of the ranks: rank 0's as it is, and the others' by whole lines.

Each line of their standard error appears once: as rank 0 writes it, or else with the rank that has written it.
"""

import contextlib
import errno
import logging
import math
import re
import sys
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence

log = logging.getLogger(__name__)

#: How long a line of another worker waits for the same line of worker 0.
HOLD_S = 5.0
#: How many of worker 0's lines the launcher remembers.
MAX_LINES = 10_000
#: A line without an end, such as a progress bar, is shown once it is this long.
MAX_LINE_B = 2**16
#: How long the other ranks' lines wait for rank 0 to end its own. An unbuffered `print` writes a line in pieces.
MAX_WAIT_S = 2.0
#: torch's store looks up the names of its clients only to log them, and warns on every network without reverse DNS.
_HARMLESS_WARNING = re.compile(rb"(?m)^.*\[c10d\] The hostname of the client socket cannot be retrieved.*\n")
_CLOCK_TIME = re.compile(r"\d\d:\d\d:\d\d([.,]\d+)?")


class StderrDeduplicator:
    """Delays the stderr lines of workers other than 0, and drops those that worker 0 also writes. Flushes on exit."""

    def __init__(self, label: Callable[[int], str] = "worker {}".format) -> None:
        self._label = label
        self._written: dict[str, None] = {}  # by worker 0, oldest first
        self._held: deque[tuple[int, str]] = deque()
        self._due = 0  # the number of held lines that have waited for a whole period
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._release_periodically, daemon=True, name="held-lines")

    def __enter__(self) -> StderrDeduplicator:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join(HOLD_S)
        self.release()
        self.release()

    def add(self, rank: int, line: str) -> None:
        """Remember a stderr line that worker 0 has written, or queue a line from another worker for printing."""
        with self._lock:
            if rank:
                self._held.append((rank, line))
                return
            self._written[_CLOCK_TIME.sub("", line)] = None
            if len(self._written) > MAX_LINES:
                del self._written[next(iter(self._written))]

    def release(self) -> None:
        """Print the lines that were held at the previous call, unless worker 0 has written them."""
        with self._lock:
            due = [self._held.popleft() for _ in range(self._due)]
            self._due = len(self._held)
            own = [(rank, line) for rank, line in due if _CLOCK_TIME.sub("", line) not in self._written]
        for rank, line in own:
            with contextlib.suppress(OSError):  # the terminal was closed
                sys.stderr.write(f"[{self._label(rank)}] {line}\n")

    def _release_periodically(self) -> None:
        while not self._stopped.wait(HOLD_S):
            self.release()


class RankOutputPrinter:
    """Writes to this process's standard streams. ``host_of`` has the host of each rank."""

    def __init__(self, host_of: Sequence[str], *, shows_all: bool) -> None:
        #: A context that shows the other ranks' standard error, except what rank 0 has written, too.
        self.held_lines = StderrDeduplicator(self._label)
        #: Set after a failure: standard error is then kept back, since most of it is about the consequences.
        self.is_holding = False
        self._host_of = host_of
        self._shows_all = shows_all
        self._unfinished: dict[tuple[int, int], bytes] = defaultdict(bytes)  # by rank and stream
        self._after_failure: dict[int, list[str]] = defaultdict(list)
        self._open_streams: set[int] = set()  # in which rank 0 has begun a line
        self._waiting: dict[int, tuple[float, bytearray]] = {}  # by stream, with their deadline

    def write(self, rank: int, stream: int, data: bytes) -> None:
        """Show a rank's output, or keep it until its line is complete."""
        data = _HARMLESS_WARNING.sub(b"", data) if stream == 2 and b"[c10d]" in data else data
        is_direct = rank == 0 and not (stream == 2 and self.is_holding and not self._shows_all)
        if is_direct:
            self._write_directly(stream, data)
        *lines, rest = (self._unfinished[rank, stream] + data).split(b"\n")
        if len(rest) > MAX_LINE_B:
            lines, rest = [*lines, rest], b""
        self._unfinished[rank, stream] = rest
        for line in lines:
            if rank and (stream == 1 or self._shows_all):
                _, waiting = self._waiting.setdefault(stream, (time.monotonic() + MAX_WAIT_S, bytearray()))
                waiting += (f"[{self._label(rank)}] ".encode() if stream == 2 else b"") + line + b"\n"
            elif stream == 2 and not self._shows_all:
                self.add_line(rank, line.decode(errors="replace"))
        self.show_waiting_lines(time.monotonic())

    def _write_directly(self, stream: int, data: bytes) -> None:
        if end := data.rfind(b"\n") + 1:
            write_stream(stream, data[:end])
            self._open_streams.discard(stream)
            self.show_waiting_lines(time.monotonic())
        if data[end:]:
            write_stream(stream, data[end:])
            self._open_streams.add(stream)

    def show_waiting_lines(self, now: float) -> None:
        """Show the other ranks' lines if rank 0 has ended its line, or if they have waited long enough."""
        for stream, (deadline, lines) in list(self._waiting.items()):
            if stream not in self._open_streams or now >= deadline:
                write_stream(stream, b"\n" * (stream in self._open_streams) + lines)
                self._open_streams.discard(stream)
                del self._waiting[stream]

    def add_line(self, rank: int, line: str) -> None:
        """Take a line of a rank's standard error."""
        if self.is_holding:
            self._after_failure[rank].append(line)
        elif line.strip():
            self.held_lines.add(rank, line)

    def finish(self, failed_rank: int | None) -> None:
        """Show unfinished lines, and what the rank that has caused a failure has written since."""
        for (rank, stream), rest in list(self._unfinished.items()):
            if rank and rest:
                self.write(rank, stream, b"\n")
        self.show_waiting_lines(math.inf)
        if failed_rank is not None:
            for line in self._after_failure[failed_rank]:
                write_stream(2, f"[{self._label(failed_rank)}] {line}\n".encode())

    def _label(self, rank: int) -> str:
        return f"worker {rank} on {self._host_of[rank]}"


def write_stream(stream: int, data: bytes) -> None:
    """Write to standard output (1) or standard error (2), even if nothing reads that any more."""
    file = sys.stdout if stream == 1 else sys.stderr
    try:
        file.flush()
        if (buffer := getattr(file, "buffer", None)) is None:
            file.write(data.decode(errors="replace"))
        else:
            buffer.write(data)
            buffer.flush()
    except OSError as e:  # the ranks may be saving, and their files have yet to be fetched
        if e.errno not in (errno.EIO, errno.EPIPE):  # a closed terminal or pipe: Ctrl-C also ends `tee`
            log.warning("the workers' output cannot be written (%s); the run continues", e.strerror or e)
