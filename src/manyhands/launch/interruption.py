"""End a run early on Ctrl-C or SIGTERM: both raise `KeyboardInterrupt`, and go through the same clean-up.

A run with a folder writes a checkpoint first, for which its workers have to end at the same step. They may be at
different ones, and one that simply stopped would leave the others waiting in an exchange. So each worker is asked which
step it has begun, and begins no other until it learns where the run ends: at the first step that none has begun.
Meanwhile no worker waits for another's training, and a run that is not asked pays nothing.

The supervisor of ``--hosts`` asks for the same with SIGUSR1, in order to restart the run on more hosts.
"""

import contextlib
import logging
import signal
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence

from manyhands.launch.hosts.events import is_supervised
from manyhands.launch.supervision.signals import StopRequest

log = logging.getLogger(__name__)

#: How long a run that is asked to halt may take to its last step; then it is ended where it is. Job schedulers kill
#: some 10 to 30 s after their SIGTERM, and the checkpoint has to be written by then, too.
HALT_TIMEOUT_S = 5.0
#: The exit status of a rank that has stopped at a checkpoint to be restarted (``EX_TEMPFAIL`` of sysexits.h).
EXIT_PAUSED = 75


class Terminated(KeyboardInterrupt):
    """Raised on SIGTERM, which, unlike Ctrl-C, asks the whole program to exit."""


@contextlib.contextmanager
def interrupt_on_sigterm() -> Iterator[None]:
    """Make SIGTERM raise `KeyboardInterrupt` in the block; no effect outside the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def interrupt(*_: object) -> None:
        raise Terminated

    old_handler = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, old_handler)


@contextlib.contextmanager
def halt_on_signal(halt: Callable[[], bool], *, once_s: float = 0.0) -> Iterator[Callable[[], None]]:
    """Within the block, call ``halt`` on the first SIGTERM or Ctrl-C, and raise `KeyboardInterrupt` on the second.

    The first raises it too if ``halt`` returns False, or if the run does not reach its last step within
    `HALT_TIMEOUT_S`; the run reports that step by calling what this yields. Signals within ``once_s`` of the first
    count as one. After the first, the block always ends with `KeyboardInterrupt`, however the run ends. Without effect
    off the main thread.

    In a rank of ``--hosts``, SIGUSR1 calls ``halt`` too, but sets no deadline. If the run then reports its last step,
    the process exits with `EXIT_PAUSED`.
    """
    arrived = threading.Event()
    if threading.current_thread() is not threading.main_thread():
        yield arrived.set
        return
    main = threading.main_thread()
    watchdog: threading.Thread | None = None
    is_finished = is_pausing = False

    def wait(number: int) -> None:
        log.warning("the run ends with a checkpoint; another Ctrl-C or SIGTERM ends it at once")
        if arrived.wait(HALT_TIMEOUT_S) or main.ident is None:
            return
        if hasattr(signal, "pthread_kill"):
            signal.pthread_kill(main.ident, number)  # a real signal: it ends whatever the main thread waits in
        else:
            signal.raise_signal(number)

    def begin(number: int) -> bool:
        nonlocal watchdog
        if can_halt := is_pausing or halt():
            watchdog = threading.Thread(target=wait, args=(number,), daemon=True, name="halting")
            watchdog.start()
        return can_halt

    def interrupt(number: int, _: object) -> None:
        if not is_finished:
            stop.handle(number)

    def pause(*_: object) -> None:
        nonlocal is_pausing
        if not (is_finished or is_pausing or watchdog is not None):
            is_pausing = True
            halt()

    stop = StopRequest(begin, debounce_s=once_s)
    if is_supervised():
        signal.signal(signal.SIGUSR1, pause)  # it stays, because a request that comes too late must not kill the rank
    old_handlers = {signal.SIGTERM: signal.signal(signal.SIGTERM, interrupt)}
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:  # else it is ignored, or the caller's own
        old_handlers[signal.SIGINT] = signal.signal(signal.SIGINT, interrupt)
    try:
        yield arrived.set
    except Exception as e:
        if watchdog is None:
            raise
        raise KeyboardInterrupt from e  # a job scheduler's signal may have ended workers, too
    finally:
        is_finished = True
        has_paused = is_pausing and arrived.is_set()
        arrived.set()
        if watchdog is not None:
            watchdog.join()
        for number, handler in old_handlers.items():
            signal.signal(number, handler)
    if watchdog is not None:
        raise KeyboardInterrupt
    if has_paused:
        raise SystemExit(EXIT_PAUSED)


#: The value of `HaltState.begun` before the first step.
NO_STEP_BEGUN = -1
#: A step that no run reaches: if one worker has done all steps, the others go on to the end.
UNREACHABLE_STEP = 2**62


class HaltState:
    """One worker's state in the protocol that stops all workers at the same step.

    The run's loop calls `due`; another thread or a signal handler calls `ask` and then `settle`. ``begun`` is the last
    step that this worker has begun. ``pauses``: the run does not end there, but is handed to another group.
    """

    def __init__(self) -> None:
        self.begun = NO_STEP_BEGUN
        self.pauses = False
        self._asked = False
        self._step = 0
        self._settled = threading.Event()

    def due(self, step: int) -> bool:
        """Return whether the run stops before ``step``; if not, that step counts as begun."""
        self.begun = step  # set before `_asked` is read: `ask` does both in the opposite order
        if not self._asked:
            return False
        self._settled.wait()  # whoever asked answers at once, or ends this process
        return step >= self._step

    def ask(self) -> int:
        """Return the last step that this worker has begun, and block it from starting another until `settle`."""
        self._settled.clear()
        self._asked = True
        return self.begun

    def settle(self, step: int, *, pauses: bool = False) -> None:
        """Set the step before which this worker stops and unblock it; `UNREACHABLE_STEP` lets it go on."""
        self._step, self.pauses = step, pauses
        self._settled.set()


def halt_together(workers: Sequence[HaltState]) -> bool:
    """Make all in-process workers stop before the same step; return False if none has begun a step."""
    step = find_halt_step([worker.ask() for worker in workers])
    for worker in workers:
        worker.settle(0 if step is None else step)
    return step is not None


def find_halt_step(begun: Iterable[int]) -> int | None:
    """Return the first step that no worker has begun, given the last step of each; None if none has begun any."""
    last = max(begun)
    return None if last == NO_STEP_BEGUN else last + 1
