"""Runs in each Python of a trial, and replaces a link of its `workspace` before the script writes through it.

A linked file becomes a copy, and a linked folder a real one with links in it. A file outside the workspace belongs to
the first trial that writes it. Every trial imports this before its first line, so it imports little.
"""

from __future__ import annotations

import builtins
import contextlib
import errno
import functools
import os
import shutil
from collections.abc import Sequence
from typing import Any

from manyhands.autostart.file_functions import WRITING_FLAGS, Call, FileFunctions, is_within

#: The targets of our links begin with this, which tells them from the script's own.
LINK_MARK = "/."
#: Compilers and downloads write thousands of files outside, which a process stops claiming after so many.
MAX_CLAIMS = 200
_MAX_LINK_DEPTH = 40


def choose_target(original: str, *, root: str, current: str, shared: Sequence[str]) -> str:
    """Return where the link for one of the user's entries leads. The user's own links keep their meaning."""
    if os.path.islink(original):
        real = os.path.realpath(original)
        if any(is_within(real, os.path.realpath(path)) for path in shared):
            return original
        if is_within(real, current):
            return root + real
    return LINK_MARK + original


def separate_writes(**places: Any) -> None:
    """Replace this process's file functions, given the arguments of `OwnWrites`."""
    OwnWrites(**places).install()


class OwnWrites:
    """The workspace at ``root``. ``claims`` is a folder of all trials, and ``notes`` a file for this one's warnings."""

    def __init__(
        self, *, trial: str, root: str, current: str, out: str, shared: Sequence[str], claims: str, notes: str
    ) -> None:
        self._trial = trial
        self._root = root
        self._out = out
        self._choose_target = functools.partial(choose_target, root=root, current=current, shared=shared)
        self._common = ["/dev", "/proc", out, *map(os.path.realpath, shared)]
        self._claims = claims
        self._notes = notes
        self._claimed: set[str] = set()
        self._functions = FileFunctions(
            {
                "enter": self._before_change,
                "update": self._before_change,
                "create": self._before_naming,
                "save": functools.partial(self._before_overwrite, is_result=True),
                "connect": self._before_connect,
            }
        )

    def install(self) -> None:
        """Replace the file functions of this process, permanently."""
        open(self._notes, "ab").close()  # which tells the keeper that this has run
        wrap, call_with_path = self._functions.wrap, self._functions.call_with_path
        wrap(builtins, "open", self._open)
        wrap(os, "open", self._open_descriptor)
        wrap(os, "scandir", self._scan)
        wrap(os.path, "realpath", self._resolve)
        for name in "rename", "replace", "link":
            wrap(os, name, self._move)
        for name in "remove", "unlink":
            wrap(os, name, functools.partial(call_with_path, 0, "path", self._before_naming))
        for module, name in (os, "mkdir"), (os, "rmdir"), (shutil, "rmtree"):
            wrap(module, name, functools.partial(call_with_path, 0, "path", self._before_change))
        self._functions.install()

    # -- links ---------------------------------------------------------------------------------------------------------

    def _find_original(self, path: str) -> str | None:
        """Return the target of one of our links; None for anything else."""
        with contextlib.suppress(OSError, ValueError):
            if is_within(path, self._root) and (target := os.readlink(path)).startswith(f"{LINK_MARK}/"):
                return target.removeprefix(LINK_MARK)
        return None

    def _locate(self, path: Any, dir_fd: int | None, *, follows: bool, depth: int = 0) -> str:
        """Make the folders on a path the trial's own, and return where it ends; nothing if it is no path."""
        if not isinstance(path, str | bytes | os.PathLike) or depth > _MAX_LINK_DEPTH:
            return ""
        if dir_fd is not None:
            from manyhands._internal.host.system import read_descriptor_path

            path = os.path.join(read_descriptor_path(dir_fd), os.fsdecode(path))
        place = "/" if os.path.isabs(path) else os.getcwd()
        parts = os.fsdecode(path).split("/")
        for count, part in enumerate(parts, 1):
            self._detach(place)
            place = os.path.normpath(os.path.join(place, part))
            if (follows or count < len(parts)) and os.path.islink(place) and not self._find_original(place):
                target = os.path.join(os.path.dirname(place), os.readlink(place))
                if is_within(place, "/proc") or not (
                    place := self._locate(target, None, follows=True, depth=depth + 1)
                ):
                    return ""  # a standard stream, or a circle
        return place

    def _detach(self, path: str, *, keeps_content: bool = True) -> None:
        """Replace one of our links by the trial's own file or folder."""
        if not self._find_original(path):
            return
        import fcntl

        from manyhands._internal.host.system import replace_link

        with open(self._notes, "ab") as lock:
            with contextlib.suppress(OSError):  # a file system without locks
                fcntl.flock(lock, fcntl.LOCK_EX)  # the trial may have several processes
            original, new = self._find_original(path), os.path.join(self._root, f".new-{os.urandom(8).hex()}")
            if original and os.path.isdir(original):
                os.mkdir(new)
                for name in os.listdir(original):
                    if (entry := os.path.join(original, name)) != self._out:
                        os.symlink(self._choose_target(entry), os.path.join(new, name))
                replace_link(path, new)
            elif original and os.path.isfile(original) and keeps_content:
                os.replace(shutil.copy2(original, new), path)
            elif original and (os.path.isfile(original) or not os.path.exists(original)):
                os.unlink(path)

    def _claim(self, path: str, *, is_result: bool) -> None:
        """Notice that another trial has written the same file outside. That is an error unless it may be a cache."""
        is_minor = "/." in path or path.endswith(".lock") or len(self._claimed) >= MAX_CLAIMS
        is_cache = "/.cache/" in path or (is_minor and not is_result)
        if not path or is_cache or path in self._claimed or any(is_within(path, x) for x in self._common):
            return
        import hashlib

        claim = os.path.join(self._claims, hashlib.sha256(os.fsencode(path)).hexdigest()[:32])
        with contextlib.suppress(FileExistsError):
            os.symlink(f"{self._trial} {path}", claim)
        if (owner := os.readlink(claim).partition(" ")[0]) != self._trial:
            advice = "Use a relative path, put {trial} into it, or allow that with --shared"
            if is_result:
                raise PermissionError(errno.EACCES, f"The trial {owner} writes {path} too. {advice}")
            with open(self._notes, "ab") as file:
                file.write(os.fsencode(f"Several trials have overwritten {path}. {advice}.\0"))
        self._claimed.add(path)

    # -- the file functions --------------------------------------------------------------------------------------------

    def _before_naming(self, path: Any, dir_fd: int | None = None) -> Any:
        self._locate(path, dir_fd, follows=False)
        return path

    def _before_change(self, path: Any, dir_fd: int | None = None) -> Any:
        self._detach(self._locate(path, dir_fd, follows=True))
        return path

    def _before_overwrite(self, path: Any, dir_fd: int | None = None, *, is_result: bool = False) -> Any:
        self._detach(place := self._locate(path, dir_fd, follows=True), keeps_content=False)
        self._claim(place, is_result=is_result)
        return path

    def _before_connect(self, path: Any, _: int | None) -> Any:
        import urllib.parse

        name, query = os.fsdecode(path), ""
        if name.startswith("file:"):
            parts = urllib.parse.urlsplit(name)
            name, query = urllib.parse.unquote(parts.path), parts.query
        for suffix in () if "mode=ro" in query else ("", "-wal", "-shm", "-journal"):
            self._before_change(name + suffix)
        return path

    def _open(self, call: Call, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if not kwargs.get("opener") and set(mode) & set("wax+"):  # an opener decides on the file, and calls os.open
            self._before_overwrite(file) if "w" in mode else self._before_change(file)
        return self._functions.call_as_script(call, file, mode, *args, **kwargs)

    def _open_descriptor(self, call: Call, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        if flags & WRITING_FLAGS:
            self._before_change(path, kwargs.get("dir_fd"))
        return self._functions.call_as_script(call, path, flags, *args, **kwargs)

    def _move(self, call: Call, src: Any, dst: Any, **options: Any) -> None:
        self._detach(self._locate(src, options.get("src_dir_fd"), follows=False))
        if os.path.isdir(target := self._locate(dst, options.get("dst_dir_fd"), follows=False)):
            self._detach(target)
        self._claim(target, is_result=False)
        call(src, dst, **options)

    def _scan(self, call: Call, path: Any = None) -> Any:
        """List a folder without links to others, into which `os.walk` and ``rglob`` would not descend."""
        folder = "" if isinstance(path, int) else os.path.realpath(os.fsdecode(path or os.curdir))
        for name in os.listdir(folder) if is_within(folder, self._root) and os.path.isdir(folder) else ():
            original = self._find_original(entry := os.path.join(folder, name))
            if original and os.path.isdir(original) and not os.path.islink(original):
                with contextlib.suppress(PermissionError):
                    self._detach(entry)
        return call(path)

    def _resolve(self, call: Call, filename: Any, **options: Any) -> Any:
        """Resolve a path without following our links, since the script may write to the result."""
        resolved, own = call(filename, **options), os.path.abspath(filename)
        place = os.fsdecode(own)
        while is_within(place, self._root) and not is_within(os.fsdecode(resolved), self._root):
            if self._find_original(place):
                return own
            place = os.path.dirname(place)
        return resolved
