"""The standard streams of workers under `manyhands run`."""

import contextlib
import io
import logging
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, NoReturn, TextIO
from unittest.mock import patch

_REDRAWS_LINE = re.compile(r"\r(?!\n)|\x1b\[\d*A")


# -- standard error ----------------------------------------------------------------------------------------------------
# Shows each line of the workers' standard error once under `manyhands run`.
#
# Worker 0 writes as usual. Other workers drop progress bars and log records below WARNING, and send all other lines to
# the launcher. It prints those that worker 0 has not written, with the worker's rank. Output of C code is not filtered.


@contextlib.contextmanager
def filter_stderr(rank: int, send: Callable[[str], None]) -> Iterator[None]:
    """Filter what the script writes to standard error in this block; ``send`` gives a line to the launcher."""
    stream = _FilteredStream(sys.stderr, rank, send)
    plain_emit = logging.StreamHandler.emit

    def emit(handler: Any, record: logging.LogRecord) -> None:
        """Emit a log record by its level: below WARNING, stderr records appear only on worker 0. Warnings logged to
        standard output go to the launcher too, since other workers would lose them.
        """
        is_warning = record.levelno >= logging.WARNING
        if handler.stream is stream and not is_warning:
            if rank == 0:
                with stream.bypass():
                    plain_emit(handler, record)
            return
        plain_emit(handler, record)
        if handler.stream is sys.__stdout__ and is_warning:
            with contextlib.suppress(Exception):  # logging has reported it
                stream.send_lines(handler.format(record) + "\n")

    try:
        with contextlib.redirect_stderr(stream), patch.object(logging.StreamHandler, "emit", emit):
            yield
    finally:
        stream.stop()


class _FilteredStream(io.TextIOWrapper):
    """A worker's standard error, which forwards lines to the launcher. Where that is impossible, as in a child process,
    it writes them directly.
    """

    def __init__(self, plain: TextIO, rank: int, send: Callable[[str], None]) -> None:
        file = open(plain.fileno(), "wb", 0, closefd=False)  # noqa: SIM115  # unlike FileIO, it knows Windows' console
        super().__init__(file, plain.encoding, plain.errors, write_through=True)
        self._rank = rank
        self._send = send
        self._pid: int | None = os.getpid()
        self._partial_line = ""
        self._lock = threading.RLock()
        self._is_bypassed = False

    def write(self, text: str) -> int:
        is_progress_bar = _REDRAWS_LINE.search(text) is not None
        is_handled = is_progress_bar or self.send_lines(text)
        return len(text) if self._rank and is_handled else super().write(text)

    def send_lines(self, text: str) -> bool:
        """Buffer ``text`` and send each completed line to the launcher; return False if that is not possible."""
        if self._pid != os.getpid():
            return False
        with self._lock:
            if self._is_bypassed:
                return False
            *lines, self._partial_line = (self._partial_line + text).split("\n")
            with contextlib.suppress(OSError), self.bypass():  # a signal handler may write while this sends
                for line in filter(str.strip, lines):
                    self._send(line.encode(errors="backslashreplace").decode())
                return True
        return False

    @contextlib.contextmanager
    def bypass(self) -> Iterator[None]:
        """Write this thread's output directly inside the block, without sending it to the launcher."""
        with self._lock if self._pid == os.getpid() else contextlib.nullcontext():
            before, self._is_bypassed = self._is_bypassed, True
            try:
                yield
            finally:
                self._is_bypassed = before

    def stop(self) -> None:
        """Send any unfinished line to the launcher, and write all later output directly."""
        self.send_lines("\n")
        self._pid = None


# -- standard input ----------------------------------------------------------------------------------------------------


def close_standard_input(reason: str) -> None:
    """Make reading raise `EOFError`, so that a script cannot take piped data for empty."""
    sys.stdin = io.TextIOWrapper(io.BufferedReader(_MissingInput(reason)))


class _MissingInput(io.RawIOBase):
    name = "<stdin>"

    def __init__(self, reason: str) -> None:
        self._reason = reason
        self._pipe: tuple[int, int] | None = None

    def fileno(self) -> int:
        """Return a descriptor that never has input, so that a script which polls for a key does not block."""
        self._pipe = self._pipe or os.pipe()
        return self._pipe[0]

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> NoReturn:
        raise EOFError(self._reason)
