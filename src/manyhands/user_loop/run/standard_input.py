"""Gives worker 0 the standard input of `manyhands run`.

A worker cannot read the terminal, because it leads a process group in the background. So the launcher reads for it, and
only when it asks: a script that never reads leaves the input to the next command. On Windows worker 0 reads itself.
"""

from __future__ import annotations

import contextlib
import io
import os
import select
import socket
import threading
from collections.abc import Iterator
from typing import Any, TextIO

from manyhands._internal.host import socket_paths, system
from manyhands.communication.rendezvous_folder import RendezvousFolder

#: The most that the launcher reads for one request.
CHUNK_B = 4096


@contextlib.contextmanager
def serve() -> Iterator[str]:
    """Serve this process's standard input at a socket in a private folder, and yield its address."""
    if system.IS_WINDOWS:
        yield ""
        return
    with contextlib.ExitStack() as stack:
        folder = RendezvousFolder(socket_paths.find_socket_dir())
        stack.callback(folder.close)
        address = str(folder.path / ("terminal" if os.isatty(0) else "input"))
        listener = stack.enter_context(socket.create_server(address, family=socket.AF_UNIX))
        stopped, stop = map(stack.enter_context, socket.socketpair())
        thread = threading.Thread(target=_answer_requests, args=(listener, stopped), daemon=True, name="standard-input")
        thread.start()
        stack.callback(thread.join, 1.0)
        stack.callback(stop.send, b"\0")
        yield address


def _answer_requests(listener: socket.socket, stopped: socket.socket) -> None:
    """Answer each connection with the next chunk of input; an empty answer is the end of the input."""
    while stopped not in select.select([listener, stopped], [], [])[0]:
        with contextlib.suppress(OSError), listener.accept()[0] as connection:
            # The worker closes the connection if Ctrl-C interrupts its read; the input is then kept for the next one.
            if select.select([0, stopped.fileno(), connection.fileno()], [], [])[0] == [0]:
                connection.sendall(os.read(0, CHUNK_B))


def open_worker_stdin(rank: int, address: str) -> TextIO:
    """Return the standard input of worker ``rank``."""
    if rank == 0 and not address:
        with contextlib.suppress(OSError):
            return open(0, errors="surrogateescape", closefd=False)
        return io.StringIO()
    return io.TextIOWrapper(io.BufferedReader(_LauncherInput(rank, address), CHUNK_B), errors="surrogateescape")


class _LauncherInput(io.RawIOBase):
    """A worker's standard input: reads from the launcher on worker 0, and raises `EOFError` on other workers."""

    name = "<stdin>"

    def __init__(self, rank: int, address: str) -> None:
        self._rank = rank
        self._address = address
        self._unread = b""
        self._pipe: tuple[int, int] | None = None

    def fileno(self) -> int:
        """Return a descriptor that never has input, so that a script which polls for a key does not block."""
        self._pipe = self._pipe or os.pipe()
        return self._pipe[0]

    def readable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return self._rank == 0 and self._address.endswith("terminal")

    def readinto(self, buffer: Any) -> int:
        if self._rank:
            raise EOFError(
                f"Worker {self._rank} reads standard input, but only worker 0 has it. Read under `if worker.is_main:`, "
                "and share the answer: `answer = worker.gather(input() if worker.is_main else '')[0]`."
            )
        if not self._unread:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect(self._address)
                self._unread = b"".join(iter(lambda: connection.recv(CHUNK_B), b""))
        size = min(len(buffer), len(self._unread))
        buffer[:size] = self._unread[:size]
        self._unread = self._unread[size:]
        return size
