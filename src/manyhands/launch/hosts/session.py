"""The messages between the supervisor and one agent, which arrive once and in order over successive connections.

Each message is numbered, and kept until the other side has confirmed it. A new connection begins with those.
"""

import contextlib
import logging
import math
import threading
import time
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
log = logging.getLogger(__name__)

#: An outage begins when no host has been heard for this long.
MIN_OUTAGE_S = 5.0
#: How long the other hosts get to answer after the first has, and all hosts after Ctrl-C.
RETURN_S, LAST_TRY_S = 30.0, 5.0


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


# -- outage ------------------------------------------------------------------------------------------------------------
# Tells an outage of the supervisor's own machine, which its hosts outlast, from the loss of a host.
#
# If no host is heard, this machine is taken to be offline or to have slept. A host that is silent alone is lost.


class OutageWatch:
    """Knows when the hosts of one command were last heard. Any thread may use it."""

    def __init__(self, grace_s: float) -> None:
        #: How long an outage may last, not counting sleep.
        self.grace_s = grace_s
        self._heard_at = time.time()  # unlike the monotonic clock, this one runs on during sleep
        self._returned_at = -math.inf
        self._give_up_at = math.inf
        self._noticed_at: float | None = None  # the present outage
        self._lock = threading.Lock()

    def note_message(self) -> None:
        """Record that some host has been heard."""
        with self._lock:
            if time.time() - self._heard_at > MIN_OUTAGE_S:
                self._returned_at = time.monotonic()
            if self._noticed_at is not None:
                log.warning("this machine is in touch with its hosts again")
            self._heard_at, self._noticed_at = time.time(), None

    def excuses_silence(self) -> bool:
        """Return whether a host that does not answer may still be at work. Announces each outage once."""
        with self._lock:
            now = time.monotonic()
            if self.is_given_up or not self.grace_s:
                return False
            if time.time() - self._heard_at <= MIN_OUTAGE_S:
                return now - self._returned_at < RETURN_S
            if self._noticed_at is None:
                self._noticed_at = now
                limit = f" for up to {self.grace_s:g} s (--grace)" * math.isfinite(self.grace_s)
                log.warning("no host answers. If this machine is offline, they go on%s; reconnecting", limit)
            return now - self._noticed_at < self.grace_s

    @property
    def is_given_up(self) -> bool:
        """Whether the user has stopped the run some time ago."""
        return time.monotonic() > self._give_up_at

    def give_up_soon(self) -> None:
        """Leave time for one more try to reconnect, since the user wants to stop."""
        self._give_up_at = min(self._give_up_at, time.monotonic() + LAST_TRY_S)
