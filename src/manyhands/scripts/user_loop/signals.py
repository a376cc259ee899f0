"""Signals under `manyhands run`: each worker's script gets them once, and may save before it ends.

Every worker leads a process group. So the terminal's signals reach only the launcher, which passes them on, and the
launcher can end the processes that a failed script has started. On Windows the console sends Ctrl-C to all of them.
"""

import contextlib
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from greenlet import getcurrent

from manyhands._internal.host import process_control
from manyhands.launch.groups.base import WorkerGroup
from manyhands.launch.supervision.orphans import guard_groups
from manyhands.launch.supervision.processes import signal_workers
from manyhands.launch.supervision.signals import SCRIPT_GRACE_S, STOP_SIGNALS, StopRequest, relay_signals
from manyhands.scripts.user_loop.held_interrupt import held_interrupt

#: The signals that end a script under torchrun, and so here.
ENDING_SIGNALS = *STOP_SIGNALS, "SIGQUIT"
#: Without a launcher, a worker takes a second to notice that and to remove its group's folder.
_ORPHAN_GRACE_S = 2.0
#: The modules through which a script enters calls that communicate.
_COLLECTIVE_MODULES = {
    f"manyhands.scripts.user_loop.{name}"
    for name in (
        "worker",
        "prepare",
        "coordination.coordinator",
        "step.optimizer_step",
        "step.partitioned_model",
        "step.torch_hooks",
    )
}
#: Set once Ctrl-C has reached this worker, and so all. It was raised between two calls, where the state can be saved.
interrupted = threading.Event()


@contextlib.contextmanager
def forward_signals(group: WorkerGroup, workers: int, started: Callable[[], bool]) -> Iterator[None]:
    """Forward the launcher's signals to the workers. After Ctrl-C or SIGTERM, always raise `KeyboardInterrupt`."""
    pids = group.pids[:workers]

    def begin(number: int) -> bool:
        if is_running := started():
            group.end_within(SCRIPT_GRACE_S)
            signal_workers(pids, signal.Signals(number).name)
        return is_running

    stop = StopRequest(begin)
    with guard_groups(grace_s=_ORPHAN_GRACE_S) as guard, stop.listen(ENDING_SIGNALS), relay_signals(lambda: pids):
        for pid in pids:
            guard(pid)
        try:
            yield
        except BaseException:
            signal_workers(pids, "SIGKILL")
            if not stop.is_made():
                raise
    if stop.is_made():
        raise KeyboardInterrupt


def install_worker_handlers() -> None:
    """Set up a worker's signals, so that Ctrl-C raises `KeyboardInterrupt` in its script."""
    signal.signal(signal.SIGINT, _interrupt)
    process_control.lead_process_group()


def find_collective_caller(frame: FrameType | None) -> FrameType | None:
    """Return the frame that made the outermost collective call in which ``frame`` runs, or None if there is none."""
    caller, parent = None, getcurrent().parent
    while frame is not None:
        if frame.f_globals.get("__name__") in _COLLECTIVE_MODULES:
            caller = frame.f_back
        frame = frame.f_back
        if frame is None and parent is not None:  # a strategy's step has a stack of its own
            frame, parent = parent.gr_frame, parent.parent
    return caller


def _interrupt(_: int, frame: FrameType | None) -> None:
    """Raise `KeyboardInterrupt`, deferred until any running collective call ends: the script may catch it and call
    ``worker.save``. A loop that is saved first finishes its update.
    """

    def interrupt(*_: Any) -> None:
        raise KeyboardInterrupt  # which also ends the tracing

    interrupted.set()
    if held_interrupt.hold():
        return
    if (caller := find_collective_caller(frame)) is None:
        raise KeyboardInterrupt
    caller.f_trace = interrupt
    sys.settrace(lambda *_: None)
    # That instruments only the code on this greenlet's stack. Switching this on and off instruments the caller's.
    caller.f_trace_opcodes = True
    caller.f_trace_opcodes = False
