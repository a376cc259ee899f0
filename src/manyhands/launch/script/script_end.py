"""Lets code from the start-up hook see how the script ends. Python runs the script, so no ``try`` can enclose it.

The status of ``sys.exit`` is seen, but not that of ``raise SystemExit``. A launcher gets that from the process.
"""

import atexit
import builtins
import ctypes
import dis
import os
import sys
import threading
import traceback
from contextlib import AbstractContextManager
from types import FrameType, TracebackType
from typing import Any, NoReturn


class ExitWatcher:
    """Notes the calls of ``sys.exit`` from now on."""

    def __init__(self) -> None:
        self._exits: list[tuple[Any, FrameType]] = []  # the last status, and the script's outermost frame
        self._plain_exit, sys.exit = sys.exit, self._exit
        vars(builtins).update(exit=self._exit, quit=self._exit)

    def __reduce__(self) -> tuple[Any, ...]:
        return ExitWatcher, ()

    def _exit(self, code: Any = None) -> NoReturn:
        if threading.current_thread() is threading.main_thread():
            self._exits = [(code, frame) for frame, _ in traceback.walk_stack(sys._getframe()) if _is_outermost(frame)]
        self._plain_exit(code)

    def take_error(self) -> BaseException | None:
        """Return the exception that has ended the script, or None if it has returned."""
        exits, self._exits = self._exits, []  # a frame would keep the script's files from being closed
        if has_ended_script(getattr(sys, "last_traceback", None)):
            return sys.last_value
        return next((SystemExit(code) for code, frame in exits if _has_raised(frame)), None)


def has_ended_script(entry: TracebackType | None) -> bool:
    """Return whether a traceback is that of an error which nothing has caught."""
    return entry is not None and _is_outermost(entry.tb_frame) and _has_raised(entry.tb_frame)


def count_enclosing_frames(error: BaseException) -> int:
    """Return how many frames `enclose_script` has put before the script's own in a traceback."""
    return next((i for i, (frame, _) in enumerate(traceback.walk_tb(error.__traceback__)) if _is_outermost(frame)), 0)


def _is_outermost(frame: FrameType) -> bool:
    return frame.f_back is None and frame.f_code.co_name in ("<module>", "_run_module_as_main")


def _has_raised(frame: FrameType) -> bool:
    is_running = any(frame is caller for caller, _ in traceback.walk_stack(sys._getframe()))
    return not is_running and not dis.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN")


def enclose_script(context: AbstractContextManager[object]) -> None:
    """Enter a context now, and leave it with whatever ends the script. The context has to report that.

    A failure leaves it at once. Otherwise the script's threads and exit handlers come first.
    """
    context.__enter__()
    _Enclosure(context)


class _Enclosure:
    def __init__(self, context: AbstractContextManager[object]) -> None:
        self._open = [context]
        self._end = ExitWatcher()
        self._error: BaseException | None = None
        self._plain_show, sys.excepthook = sys.excepthook, self._show
        vars(threading)["_register_atexit"](self._leave_if_failed)  # before Python waits for other threads
        atexit.register(self._leave)
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._disown)

    def _disown(self) -> None:
        """Keep a forked child from leaving the context, which collecting it would do, too."""
        while self._open:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._open.pop()))

    def _show(self, kind: type[BaseException], error: BaseException, entry: TracebackType | None) -> None:
        if self._open and has_ended_script(entry):
            self._leave_if_failed()
        else:
            self._plain_show(kind, error, entry)

    def _leave_if_failed(self) -> None:
        self._error = error = self._end.take_error()
        if error is not None and (not isinstance(error, SystemExit) or error.code):
            self._leave()

    def _leave(self) -> None:
        error, self._error = self._error, None
        if self._open:
            details = (None, None, None) if error is None else (type(error), error, error.__traceback__)
            self._open.pop().__exit__(*details)
