"""Messages over the two pipes of an ssh connection: a line of JSON, followed by as many raw bytes as it announces."""

import json
import os
import select
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from typing import Any

#: Every message has a ``kind``. Its raw bytes are under ``data``.
HostMessage = dict[str, Any]

#: The agent's first line. What comes before it is output of the login shell.
GREETING = b"manyhands-agent-1\n"
HEARTBEAT_INTERVAL_S = 1.0
#: Either side gives up a connection after this many intervals without a byte. Intervals are counted and not timed, so
#: that a process which was itself stalled does not blame the other side.
MAX_SILENT_INTERVALS = 10
#: The most of a file that one message carries: 0.2 s at 20 Mbit/s.
CHUNK_B = 2**19
#: Raised when requests change, since revisions between two releases have the same version.
PROTOCOL = 3
#: How many parts of files are requested or sent before the first is answered.
MAX_CHUNKS_IN_FLIGHT = 16


class Channel:
    """Sends messages from any thread, and receives them in one."""

    def __init__(self, reading: int, writing: int) -> None:
        self._reading = reading
        self._writing = writing
        self._received = bytearray()
        self._lock = threading.Lock()

    def send(self, message: HostMessage) -> None:
        """Send a message, blocking while the pipe is full; raise OSError if it is closed."""
        data = message.get("data", b"")
        unsent = memoryview(json.dumps({**message, "data": len(data)}).encode() + b"\n" + data)
        with self._lock:
            while unsent:
                unsent = unsent[os.write(self._writing, unsent) :]

    def receive(self, patience: int | None = MAX_SILENT_INTERVALS) -> HostMessage:
        """Return the next message, which may be a heartbeat.

        Raises EOFError at the end, TimeoutError after ``patience`` silent intervals, and ValueError for other bytes.
        """
        message = json.loads(self.read_until(b"\n", patience))
        if not (isinstance(message, dict) and isinstance(size_B := message.get("data"), int) and "kind" in message):
            raise ValueError("not a message")
        while len(self._received) < size_B:
            self._read_more(patience)
        message["data"] = self._take(size_B)
        return message

    def read_until(self, end: bytes, patience: int | None) -> bytes:
        """Return the bytes up to and including ``end``."""
        searched = 0
        while (index := self._received.find(end, searched)) < 0:
            searched = max(len(self._received) - len(end), 0)
            self._read_more(patience)
        return self._take(index + len(end))

    def has_unread_bytes(self) -> bool:
        """Return whether a message has begun to arrive that `select` would not report."""
        return bool(self._received)

    def _read_more(self, patience: int | None) -> None:
        if patience is not None:
            waiting = select.poll()
            waiting.register(self._reading, select.POLLIN)
            if not any(waiting.poll(1000 * HEARTBEAT_INTERVAL_S) for _ in range(patience)):
                raise TimeoutError
        if not (data := os.read(self._reading, CHUNK_B)):
            raise EOFError
        self._received += data

    def _take(self, size_B: int) -> bytes:
        data = bytes(self._received[:size_B])
        del self._received[:size_B]
        return data


def answer_request(function: Callable[..., Any], request: HostMessage) -> HostMessage:
    """Call ``function`` with the values of a request, and return a message with its result or what has gone wrong."""
    values = {key: value for key, value in request.items() if key not in ("kind", "number", "data")}
    answer: HostMessage
    try:
        result = function(**values, **({"data": request["data"]} if request["data"] else {}))
        answer = {"data": result, "value": None} if isinstance(result, bytes) else {"value": result}
    except OSError as e:
        answer = {"problem": f"{os.path.abspath(e.filename)}: {e.strerror}." if e.filename else f"{e.strerror or e}."}
    except Exception as e:
        answer = {"problem": str(e) if isinstance(e, ValueError) else f"{type(e).__name__}: {e}"}
    return {"kind": "answer", "number": request["number"], **answer}


def keep_in_flight[T](requests: Iterable[T]) -> Iterator[T]:
    """Yield each of the lazily made ``requests`` once the next `MAX_CHUNKS_IN_FLIGHT` are on their way."""
    started: deque[T] = deque()
    for request in requests:
        started.append(request)
        if len(started) > MAX_CHUNKS_IN_FLIGHT:
            yield started.popleft()
    yield from started


def run_in_background[T](function: Callable[[], T]) -> Future[T]:
    """Call a function in a thread that, unlike those of an executor, does not delay the end of the process."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as e:
            future.set_exception(e)

    threading.Thread(target=run, daemon=True, name="hosts").start()
    return future
