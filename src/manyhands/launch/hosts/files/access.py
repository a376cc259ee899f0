"""Watches which files a rank's script uses, so that none is stale or stranded without a word.

Before the script reads a file of which another host has closed a later version, this host fetches that. What it writes
where no other machine will get it is named. This covers Python's file functions, torch, safetensors and SQLite.
"""

import builtins
import contextlib
import functools
import importlib
import io
import json
import math
import os
import pkgutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from typing import Any

from manyhands.launch.hosts.events import is_supervised, notify_supervisor
from manyhands.launch.hosts.files import names
from manyhands.launch.hosts.files.barrier import AGENT_VARIABLE, AgentLink

#: The `FolderSettings.kind` of a rank's working folder.
FOLDER_KIND_VARIABLE = "MANYHANDS_FOLDER_KIND"
#: Asking the other hosts takes at most this share of the time, after a reserve. In between, their last answer counts.
ASKING_LOAD, ASKING_RESERVE_S = 0.02, 1.0
#: The module and name of each function, the position and keyword of its path, and whether it writes there.
_FUNCTIONS = (
    *(("os", name, 0, "path", False) for name in ("stat", "listdir", "scandir")),
    *(("os", name, 1, "dst", True) for name in ("rename", "replace")),
    ("torch", "save", 1, "f", True),
    ("safetensors", "safe_open", 0, "filename", False),
    ("safetensors.torch", "safe_open", 0, "filename", False),
    ("safetensors.torch", "serialize_file", 1, "filename", True),
    ("sqlite3", "connect", 0, "database", True),
)
_SYSTEM_FOLDERS = "/dev/", "/proc/", "/sys/"
_LIBRARIES = sys.stdlib_module_names | {"safetensors", "numpy"}


class _WatchedFunction:
    """Calls ``note`` with the arguments first. Like a built-in function, it is not bound when a class keeps it."""

    def __init__(self, module: Any, name: str, note: Callable[..., None]) -> None:
        self._call, self._note, self._name = getattr(module, name), note, f"{module.__name__}:{name}"
        functools.update_wrapper(self, self._call, updated=())
        for supported in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
            supported.update([self] * (self._call in supported))
        setattr(module, name, self)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        self._note(*args, **kwargs)
        return self._call(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (self._name,)


class FileAccess:
    """The file functions of a rank whose run has the folder ``out``."""

    def __init__(self, out: str | None) -> None:
        self._folder = os.getcwd()
        self._out = out and os.path.normpath(out)
        self._kind = os.environ.get(FOLDER_KIND_VARIABLE, "current")
        self._ignored = (*_SYSTEM_FOLDERS, f"{tempfile.gettempdir()}/", f"{sys.prefix}/")
        self._agent = AgentLink(*json.loads(os.environ[AGENT_VARIABLE])) if AGENT_VARIABLE in os.environ else None
        self._thread: int | None = threading.get_ident()  # None while it is being watched
        self._stale: dict[str, str] = {}  # with the host that has written it
        self._stale_folders: set[str] = set()
        self._reported: set[str] = set()
        self._ask_at = -math.inf

    def install(self) -> None:
        """Replace the functions for the rest of this process."""
        if self._agent is None and self._kind == "current":
            return
        vars(builtins)["open"] = _WatchedFunction(io, "open", self._note_open)
        for module, name, *where in _FUNCTIONS:
            with contextlib.suppress(ImportError, AttributeError):
                _WatchedFunction(importlib.import_module(module), name, functools.partial(self._note_call, *where))

    def _note_open(self, file: Any = None, mode: Any = "r", *_: Any, **__: Any) -> None:
        self._note(file, reads="w" not in str(mode), writes=not set(str(mode)).isdisjoint("wax+"))

    def _note_call(self, position: Any, keyword: Any, writes: Any, /, *args: Any, **kwargs: Any) -> None:
        path = args[position] if len(args) > position else kwargs.get(keyword, os.curdir)
        if not any(name.endswith("dir_fd") and x is not None for name, x in kwargs.items()):
            self._note(path, reads=not position, writes=writes)

    def _note(self, path: Any, *, reads: bool, writes: bool) -> None:
        if threading.get_ident() != self._thread or not isinstance(path, str | os.PathLike):
            return
        self._thread = None
        try:
            whole = os.path.abspath(given := os.fsdecode(path))
            name = os.curdir if whole == self._folder else whole.removeprefix(f"{self._folder}/")
            is_inside = name != whole or name == self._out or names.is_below(name, self._out)
            if (is_inside or writes) and given != ":memory:" and is_supervised() and not _is_own_call():
                if is_inside and reads and self._agent is not None:
                    self._refresh(self._agent, name)
                if writes:
                    self._share(name) if is_inside else self._report_stray(given, whole)
        except OSError:  # the function itself reports a missing folder, and the supervisor a lost agent
            pass
        finally:
            self._thread = threading.get_ident()

    def _refresh(self, agent: AgentLink, name: str) -> None:
        if (began := time.monotonic()) >= self._ask_at:
            self._stale = agent.call("list_stale")
            self._stale_folders = {os.curdir, *(x for stale in self._stale for x in names.iter_parents(stale))}
            spent_s = time.monotonic() - began
            self._ask_at = max(self._ask_at, began - ASKING_RESERVE_S / ASKING_LOAD) + spent_s / ASKING_LOAD
        if name in self._stale or (self._stale and name in self._stale_folders):
            wanted = [x for x in self._stale if name in (x, x.removesuffix("-wal"), os.curdir, *names.iter_parents(x))]
            authors = {x: self._stale.pop(x) for x in wanted}
            for failed in agent.call("fetch_stale", wanted=wanted):
                why = "it keeps changing" if self._takes(failed) else "only --out is copied into a folder of yours"
                if failed == name or self._takes(failed):
                    self._report(f"reads {failed} as it was before {authors[failed]} wrote it, since {why}")

    def _takes(self, name: str) -> bool:
        return self._kind == "default" or names.is_below(name, self._out)

    def _share(self, name: str) -> None:
        if self._agent is not None and not self._takes(name) and name not in self._reported:
            self._reported.add(name)
            self._agent.call("add_single", name=name)

    def _report_stray(self, given: str, whole: str) -> None:
        is_cache = os.path.isabs(given) and (whole.startswith(self._ignored) or "/." in whole)
        if self._kind != "current" and not is_cache and (folder := os.path.dirname(whole)) not in self._reported:
            self._reported.add(folder)
            notify_supervisor("stray", path=whole, given=given)

    def _report(self, text: str) -> None:
        notify_supervisor("remark", text=f"the script on {os.environ['MANYHANDS_HOST']} {text}")


def _is_own_call() -> bool:
    """Return whether manyhands uses the file. Its checkpoints and logs have a way of their own to other hosts."""
    frame: Any = sys._getframe()
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module != __name__ and module.partition(".")[0] not in _LIBRARIES:
            return module.startswith("manyhands.")
        frame = frame.f_back
    return False
