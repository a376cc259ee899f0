"""Runs a script in this process as ``python script.py`` would, and does what Python does when a script has ended."""

from __future__ import annotations

import atexit
import codecs
import contextlib
import gc
import io
import logging
import multiprocessing
import os
import sys
import threading
import traceback
import warnings
import weakref
from collections.abc import Iterator, Sequence
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from manyhands.errors import BadInput

#: Files that only closing completes or removes. By name, because Python may be built without their modules.
_FILE_TYPES_TO_CLOSE = ("GzipFile", "BZ2File", "LZMAFile", "ZipFile", "_TemporaryFileWrapper")


class _ScriptLoader(SourceFileLoader):
    """A source loader that neither reads nor writes ``__pycache__``."""

    def get_code(self, fullname: str) -> CodeType:
        return self.source_to_code(self.get_data(self.path), self.path)


def check_script(script: Path) -> None:
    """Raise `BadInput` unless the path is a readable Python script with valid syntax."""
    if not script.is_file():
        raise BadInput(f"There is no script {script}. Name a Python file; options of manyhands stand before it.")
    if script.suffix == ".ipynb":
        raise BadInput(f"{script} is a notebook, but workers run a script. Make one: jupyter nbconvert --to script")
    try:
        if script.read_bytes().startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            raise BadInput(f"The script {script} is saved as UTF-16, which Python does not read. Save it as UTF-8.")
        with warnings.catch_warnings(action="ignore"):  # they come again when it runs
            _ScriptLoader("__main__", str(script)).get_code("__main__")
    except OSError as e:
        raise BadInput(f"The script {script} cannot be read: {e.strerror}.") from None
    except (SyntaxError, ValueError) as e:
        where = "".join(traceback.format_exception_only(e)).rstrip()
        raise BadInput(f"The script {script} is not valid Python:\n{where}") from None


class MainScript:
    """A script with its arguments. Inside ``with``, it is the module ``__main__`` and finds the modules beside it."""

    def __init__(self, script: str, arguments: Sequence[str]) -> None:
        self._loader = _ScriptLoader("__main__", os.path.abspath(script))
        self._module = ModuleType("__main__")
        vars(self._module).update(__file__=self._loader.path, __loader__=self._loader, __cached__=None)
        self._other = self._module, [script, *arguments], [str(Path(script).resolve().parent), *sys.path]

    def __enter__(self) -> MainScript:
        self._swap()
        return self

    def __exit__(self, *_: object) -> None:
        self._swap()

    def run(self) -> SystemExit | None:
        """Run the script; return the exception of its ``sys.exit``, if it calls that."""
        try:
            self._loader.exec_module(self._module)
        except SystemExit as e:
            return e
        return None

    def _swap(self) -> None:
        current = sys.modules["__main__"], sys.argv, list(sys.path)
        sys.modules["__main__"], sys.argv, sys.path[:] = self._other
        sys.modules["__mp_main__"] = sys.modules["__main__"]  # its name in the processes that it spawns
        self._other = current


@contextlib.contextmanager
def emulate_new_process() -> Iterator[None]:
    """Let a worker's process have children and exit handlers. A forked one would end without any clean-up."""
    multiprocessing.current_process().daemon = False
    multiprocessing.set_start_method(None, force=True)
    finalize: Any = weakref.finalize
    atexit._clear()  # those of the fork server
    finalize._registered_with_atexit, inherited = True, set(finalize._registry)
    try:
        yield
    finally:
        flush_files()  # first, because after a failure this process has little time
        atexit._run_exitfuncs()
        for finalizer in reversed(list(finalize._registry)):  # these remove a TemporaryDirectory, for instance
            if finalizer.atexit and finalizer not in inherited:
                with contextlib.suppress(Exception):
                    finalizer()
        atexit.register(finalize._exitfunc)  # for the inherited ones, if this process is not a forked one
        logging.shutdown()
        flush_files(last=True)


def finish_script() -> None:
    """Wait for the script's threads and call its exit handlers, inside `emulate_new_process`."""
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    for child in multiprocessing.active_children():
        if not child.daemon and "Manager" not in child.name:  # a manager runs until this process ends it
            child.join()


def flush_files(*, last: bool = False) -> None:
    """Flush all open files, since the garbage collector may close a file before its buffer and lose the data."""
    objects = [*gc.get_objects(), sys.stdout, sys.stderr]
    buffered = io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom
    flushes = [x.flush for x in objects if issubclass(type(x), buffered)]
    closes = [x.close for x in objects if type(x).__name__ in _FILE_TYPES_TO_CLOSE] if last else []
    for call in (*flushes, *closes, *flushes):
        with contextlib.suppress(OSError, ValueError):  # it is closed already
            call()
