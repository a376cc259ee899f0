"""Tells an outage of the supervisor's own machine, which its hosts outlast, from the loss of a host.

If no host is heard, this machine is taken to be offline or to have slept. A host that is silent alone is lost.
"""

from __future__ import annotations

import logging
import math
import threading
import time

log = logging.getLogger(__name__)

#: An outage begins when no host has been heard for this long.
MIN_OUTAGE_S = 5.0
#: How long the other hosts get to answer after the first has, and all hosts after Ctrl-C.
RETURN_S, LAST_TRY_S = 30.0, 5.0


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
