"""What Ctrl-C and its like mean to every process that supervises others: workers, scripts, hosts or trials.

The first signal asks them to stop, and they get a grace period to save their work. A second one ends them at once.
"""

import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from manyhands.launch.supervision.processes import signal_workers

#: How long a script may take to end after a signal, as under torchrun, and `train` to save and copy a checkpoint.
SCRIPT_GRACE_S, COMMAND_GRACE_S = 30.0, 600.0
#: After a failure, the other ranks get this long to report theirs and to run their exit handlers.
FAILURE_GRACE_S = 2.0
#: Signals within this time count as one: ``timeout`` and ``uv run`` send theirs twice.
DEBOUNCE_S = 0.2
STOP_SIGNALS = "SIGINT", "SIGTERM", "SIGHUP"


def handle_signals(handlers: Mapping[str, Callable[[int, Any], None]]) -> contextlib.ExitStack:
    """Handle those of the named signals that this system has and that are not ignored, until the result is closed."""
    restoring = contextlib.ExitStack()
    for name, handler in handlers.items() if threading.current_thread() is threading.main_thread() else ():
        if (number := getattr(signal, name, None)) and signal.getsignal(number) is not signal.SIG_IGN:
            restoring.callback(signal.signal, number, signal.signal(number, handler))
    return restoring


def relay_signals(list_pids: Callable[[], list[int]]) -> contextlib.ExitStack:
    """Pass Ctrl-Z and the user's own signals on to the workers, until the result is closed."""
    users = dict.fromkeys(("SIGUSR1", "SIGUSR2"), lambda n, _: signal_workers(list_pids(), signal.Signals(n).name))
    return handle_signals({**users, "SIGTSTP": lambda *_: _suspend(list_pids())})


def _suspend(pids: list[int]) -> None:
    """Stop the workers and this process, as Ctrl-Z does, and let them continue together."""
    signal_workers(pids, "SIGSTOP")  # a script may handle SIGTSTP; the kernel drops it for a group in another session
    os.kill(os.getpid(), signal.SIGSTOP)
    signal_workers(pids, "SIGCONT")


class StopRequest:
    """Passes the first signal to ``begin``, and raises `KeyboardInterrupt` on a second one.

    If ``begin`` returns False, nothing can be saved, and the first raises it too. Closing the terminal never counts as
    a second signal.
    """

    def __init__(self, begin: Callable[[int], bool] = lambda _: True, *, debounce_s: float = DEBOUNCE_S) -> None:
        self._begin, self._debounce_s = begin, debounce_s
        self._made_at: float | None = None

    def is_made(self) -> bool:
        """Return whether the supervised processes have been asked to stop."""
        return self._made_at is not None

    def note(self) -> None:
        """Count a stop that has begun without a signal as the first request."""
        self._made_at = self._made_at or time.monotonic()

    def handle(self, number: int, _: object = None) -> None:
        """Take a signal."""
        if self._made_at is None:
            self.note()
            if not self._begin(number):
                raise KeyboardInterrupt
        elif signal.Signals(number).name != "SIGHUP" and time.monotonic() - self._made_at >= self._debounce_s:
            raise KeyboardInterrupt

    def listen(self, names: Iterable[str] = STOP_SIGNALS) -> contextlib.ExitStack:
        """Take these signals until the result is closed."""
        return handle_signals(dict.fromkeys(names, self.handle))


@contextlib.contextmanager
def catch_stop() -> Iterator[Callable[[], bool]]:
    """Yield a function that tells whether a first signal has come, for a supervisor that polls."""
    with (stop := StopRequest()).listen():
        yield stop.is_made
