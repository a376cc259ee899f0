"""Lets an exit handler see how the script has ended, and lets it set the exit status. Python offers neither."""

from __future__ import annotations

import atexit
import dis
import os
import sys
import threading
from collections.abc import Callable
from typing import Any, NoReturn

from manyhands.user_loop.run.interpreter import flush_files


class ScriptExitHook:
    """Calls ``handle`` at exit with the error that has ended the script, or None.

    If that returns a status, the process ends with it after the last exit handler, without taking Python down: there
    MPI would wait for all ranks. The status of ``sys.exit`` is seen, but not that of ``raise SystemExit``.
    """

    def __init__(self, handle: Callable[[BaseException | None], int | None]) -> None:
        self._handle = handle
        self._pid = os.getpid()
        self._code: Any = None
        self._frame = sys._current_frames()[threading.main_thread().ident or 0]
        while self._frame.f_back is not None:
            self._frame = self._frame.f_back
        self._plain_exit, sys.exit = sys.exit, self._exit
        atexit.register(self._at_exit, _DeferredExit())

    def _exit(self, code: Any = None, /) -> NoReturn:
        if threading.current_thread() is threading.main_thread():
            self._code = code
        self._plain_exit(code)

    def _at_exit(self, status: _DeferredExit) -> None:
        if self._pid != os.getpid():
            return
        error = getattr(sys, "last_value", SystemExit(self._code) if self._code else None)
        returned = dis.opname[self._frame.f_code.co_code[self._frame.f_lasti]].startswith("RETURN")
        flush_files()
        status.code = self._handle(None if returned else error)  # if it has returned, it has caught that error


class _DeferredExit:
    """Exits the process with a given status when `atexit` drops its handlers' arguments, after running them all."""

    code: int | None = None

    def __del__(self) -> None:
        if self.code is not None:
            flush_files(last=True)
            os._exit(self.code)


def get_exit_status(error: BaseException) -> int:
    """Return the exit status of a script that ends with ``error``."""
    if isinstance(error, SystemExit):
        return error.code if isinstance(error.code, int) else 1
    return 130 if isinstance(error, KeyboardInterrupt) else getattr(error, "exit_code", 1)


def describe_exit(error: BaseException) -> str:
    """Describe in one line why a script has ended."""
    if not isinstance(error, SystemExit):
        return f"{type(error).__name__}: {error}".removesuffix(": ")
    return f"its script exited with status {error.code:d}" if isinstance(error.code, int) else str(error.code)
