"""The messages between the supervisor and one agent, which arrive once and in order over successive connections.

Each message is numbered, and kept until the other side has confirmed it. A new connection begins with those.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterable

from manyhands.launch.hosts.channel import HEARTBEAT_INTERVAL_S, Channel, HostMessage

#: Tells an agent, as JSON, the ``token`` of its session, whether it ``resumes`` that, the ``grace_s``, and
#: whether it ``may_detach``.
SESSION_VARIABLE = "MANYHANDS_SESSION"
#: The most that is kept of messages which may be dropped.
MAX_BACKLOG_B = 64 * 10**6
#: What keeping a message costs besides its raw bytes.
_OVERHEAD_B = 400


class HostSession:
    """One end of a session. Any thread may send, and one receives. The arguments continue a stored session."""

    def __init__(self, received: int = 0, confirmed: int = 0, backlog: Iterable[HostMessage] = ()) -> None:
        #: How many messages have arrived here, and how many are known to have arrived at the other side.
        self.received, self.confirmed = received, confirmed
        #: The messages after the confirmed ones.
        self.backlog = deque(backlog)
        self._backlog_B = sum(map(_measure, self.backlog))
        self._written = confirmed
        self._channel: Channel | None = None
        self._changed = threading.Condition()

    def attach(self, channel: Channel, close: Callable[[], None]) -> threading.Thread:
        """Send messages and heartbeats over ``channel`` from a new thread, which calls ``close`` when it ends."""
        with self._changed:
            self._channel, self._written = channel, self.confirmed
            self._changed.notify_all()
        thread = threading.Thread(target=self._write, args=(channel, close), daemon=True, name="host session")
        thread.start()
        return thread

    def adopt(self, first: HostMessage) -> None:
        """Take the place of the other side's earlier partner, given the heartbeat with which a connection begins."""
        self.received, self.confirmed = first["confirmed"], first["received"]

    def detach(self) -> None:
        """Stop sending, and keep further messages for the next connection."""
        with self._changed:
            self._channel = None
            self._changed.notify_all()

    def send(self, message: HostMessage) -> None:
        """Queue a message; never blocks."""
        with self._changed:
            self.backlog.append(message)
            self._backlog_B += _measure(message)
            self._changed.notify_all()

    def wait_for_room(self) -> bool:
        """Wait while the backlog is full and a connection may empty it; return whether there is room."""
        with self._changed:
            self._changed.wait_for(lambda: self._backlog_B < MAX_BACKLOG_B or self._channel is None)
            return self._backlog_B < MAX_BACKLOG_B

    def flush(self, timeout_s: float) -> None:
        """Wait until all messages are written, if there is a connection."""
        with self._changed:
            self._changed.wait_for(lambda: self._channel is None or not self._has_unwritten(), timeout_s)

    def receive(self, channel: Channel) -> HostMessage:
        """Return the next message, as `Channel.receive` does. One that has arrived before counts as a heartbeat."""
        message = channel.receive()
        confirmed, index = message.pop("received"), message.pop("index", None)
        message.pop("confirmed", None)
        with self._changed:
            while self.confirmed < confirmed:
                self._backlog_B -= _measure(self.backlog.popleft())
                self.confirmed += 1
            self._written = max(self._written, self.confirmed)
            self._changed.notify_all()
            if index != self.received:
                return {"kind": "heartbeat"}
            self.received += 1
        return message

    def _has_unwritten(self) -> bool:
        return self._written < self.confirmed + len(self.backlog)

    def _write(self, channel: Channel, close: Callable[[], None]) -> None:
        message: HostMessage = {"kind": "heartbeat"}
        with contextlib.suppress(OSError):  # the receiving thread finds out why
            while True:  # the last heartbeat confirms all that has arrived, so that a successor does not repeat it
                is_last = self._channel is not channel
                channel.send(message | {"received": self.received, "confirmed": self.confirmed})
                if is_last:
                    break
                with self._changed:
                    if self._channel is channel:
                        self._written = max(self._written, message.get("index", -1) + 1)
                        self._changed.notify_all()
                    self._changed.wait_for(
                        lambda: self._channel is not channel or self._has_unwritten(), HEARTBEAT_INTERVAL_S
                    )
                    message = {"kind": "heartbeat"}
                    if self._channel is channel and self._has_unwritten():
                        message = self.backlog[self._written - self.confirmed] | {"index": self._written}
        close()


def _measure(message: HostMessage) -> int:
    return _OVERHEAD_B + len(message.get("data", b""))
