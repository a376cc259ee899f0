"""The exit status of a worker's script, and how an exit handler sets it under another launcher."""

import argparse
import atexit
import contextlib
import gc
import io
import os
import sys
from collections.abc import Callable, Iterator
from typing import NoReturn

from manyhands._internal.host.exit_codes import EXIT_INTERRUPTED
from manyhands.errors import BadInput, WorkerFailed
from manyhands.launch.script.script_end import ExitWatcher

#: Files that only closing completes or removes. By name, because Python may be built without their modules.
_FILE_TYPES_TO_CLOSE = ("GzipFile", "BZ2File", "LZMAFile", "ZipFile", "_TemporaryFileWrapper")


class ScriptExitHook:
    """Calls ``handle`` at exit with the error that has ended the script, or None.

    If that returns a status, the process ends with it after the last exit handler, without taking Python down: there
    MPI would wait for all ranks. The status of ``sys.exit`` is seen, but not that of ``raise SystemExit``.
    """

    def __init__(self, handle: Callable[[BaseException | None], int | None]) -> None:
        self._handle = handle
        self._pid = os.getpid()
        self._end = ExitWatcher()
        atexit.register(self._at_exit, _DeferredExit())

    def _at_exit(self, status: _DeferredExit) -> None:
        if self._pid == os.getpid():
            error = self._end.take_error()
            flush_files()
            status.code = self._handle(error if not isinstance(error, SystemExit) or error.code else None)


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
    return EXIT_INTERRUPTED if isinstance(error, KeyboardInterrupt) else getattr(error, "exit_code", 1)


def describe_exit(error: BaseException) -> str:
    """Describe in one line why a script has ended."""
    if not isinstance(error, SystemExit):
        return f"{type(error).__name__}: {error}".removesuffix(": ")
    return f"its script exited with status {error.code:d}" if isinstance(error.code, int) else str(error.code)


@contextlib.contextmanager
def check_exit(
    rank: int, get_step: Callable[[], int | None], on_exit: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Turn a script's ``sys.exit`` into the error that it stands for, or call ``on_exit`` if its status is 0.

    The message of argparse becomes `BadInput`, so that the launcher prints it once instead of every worker.
    """

    def reject(parser: argparse.ArgumentParser, message: str) -> NoReturn:
        status = _UsageStatus(BadInput.exit_code)
        status.message = f"{parser.prog}: error: {message}\n{parser.format_usage().rstrip()}"
        sys.exit(status)

    argparse.ArgumentParser.error = reject  # type: ignore[method-assign, assignment]
    try:
        yield
    except SystemExit as ending:
        if isinstance(ending.code, _UsageStatus):
            raise BadInput(ending.code.message) from None
        if ending.code:
            error = WorkerFailed(rank, get_step(), describe_exit(ending))
            error.exit_code = get_exit_status(ending)
            raise error from None
        if ending.code is not None:  # as after --help
            on_exit()


class _UsageStatus(int):
    message = ""


def flush_files(*, last: bool = False) -> None:
    """Flush all open files, since the garbage collector may close a file before its buffer and lose the data."""
    objects = [*gc.get_objects(), sys.stdout, sys.stderr]
    buffered = io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom
    flushes = [x.flush for x in objects if issubclass(type(x), buffered)]
    closes = [x.close for x in objects if type(x).__name__ in _FILE_TYPES_TO_CLOSE] if last else []
    for call in (*flushes, *closes, *flushes):
        with contextlib.suppress(OSError, ValueError):  # it is closed already
            call()
