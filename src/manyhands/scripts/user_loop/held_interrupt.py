"""Holds Ctrl-C back until an update is over, with all that the loop does after it, such as a scheduler's step.

Only the next batch's backward pass shows that, so `KeyboardInterrupt` is raised at its start.
"""

import signal
import sys
import threading

#: A loop that does not reach another backward pass in this time is interrupted wherever it is.
MAX_HOLD_S = 5.0


class HeldInterrupt:
    """The Ctrl-C that this process has received, and not yet raised in its script."""

    def __init__(self) -> None:
        #: Whether the loop trains on a prepared loader, and is saved if it is interrupted.
        self.is_allowed = False
        self._deadline: threading.Timer | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether a Ctrl-C is being held."""
        return self._deadline is not None

    def hold(self) -> bool:
        """Take a Ctrl-C from the signal's handler. Return False if it is due now, as when it comes again."""
        if self.is_waiting or not self.is_allowed:
            self._clear()
            return False
        self._deadline = threading.Timer(MAX_HOLD_S, _repeat_signal)
        self._deadline.daemon = True
        self._deadline.start()
        return True

    def release(self) -> None:
        """Raise the `KeyboardInterrupt` that is being held."""
        self._clear()
        raise KeyboardInterrupt

    def _clear(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        self._deadline = None


def _repeat_signal() -> None:
    if sys.platform == "win32":
        signal.raise_signal(signal.SIGINT)
    else:  # only a signal to the main thread ends its sleep
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)


#: A process has one handler for each signal, and so one of these.
held_interrupt = HeldInterrupt()
