"""Sends what a script writes to a scratch folder, so that a dry run cannot replace a real model, log or checkpoint.

The script reads its own version of a file if it has written one, else the real file. What it removes is only hidden.
This covers Python's file functions, torch's and safetensors' files, and SQLite. It guards against accidents; it is no
sandbox for scripts that you do not trust.
"""

from __future__ import annotations

import builtins
import contextlib
import errno
import os
import shutil
import urllib.parse
from collections.abc import Iterator, Sequence
from typing import Any

from manyhands._internal.host import system
from manyhands.autostart.file_functions import WRITING_FLAGS, Call, FileFunctions, is_within


class ScratchFiles:
    """Redirects this process's file writes to copies under ``root``. Paths below ``exempt`` are not redirected, unless
    they are also below ``not_exempt``.
    """

    def __init__(self, root: str, *, exempt: Sequence[str], not_exempt: Sequence[str] = ()) -> None:
        self._root = root
        self._exempt = exempt
        self._not_exempt = [folder for folder in not_exempt if not is_within(root, folder)]
        self._hidden: set[str] = set()
        self._functions = FileFunctions(
            dict.fromkeys(("read", "enter"), self._resolve_for_read)
            | dict.fromkeys(("create", "save"), self._resolve_for_replace)
            | {"update": self._resolve_for_update, "connect": self._database}
        )
        os.makedirs(root, exist_ok=True)

    def install(self) -> None:
        """Replace the file functions of this process, permanently."""
        self._functions.wrap(builtins, "open", self._open)
        handlers: dict[str, Call] = {
            "open": self._open_descriptor,
            "mkdir": self._make_folder,
            "listdir": self._list,
            "scandir": self._scan,
            **dict.fromkeys(("remove", "unlink", "rmdir"), self._remove),
            **dict.fromkeys(("rename", "replace"), self._move),
            "link": lambda _, src, dst, **__: shutil.copy(self._resolve_for_read(src), self._resolve_for_replace(dst)),
        }
        for name, handler in handlers.items():
            self._functions.wrap(os, name, handler)
        self._functions.wrap(shutil, "rmtree", self._remove_tree)
        self._functions.install()

    # -- which file a path means -----------------------------------------------------------------------------------

    def _get_real_path(self, path: Any, dir_fd: int | None = None) -> str | None:
        """Return the absolute path of the real file; None if the argument is exempt or not a path."""
        if not isinstance(path, str | bytes | os.PathLike) or not path:
            return None
        base = "" if dir_fd is None else system.read_descriptor_path(dir_fd)
        real = os.path.abspath(os.path.join(base, os.fsdecode(path)))
        if is_within(real, self._root):
            return real.removeprefix(self._root) or os.sep
        is_exempt = any(is_within(real, folder) for folder in self._exempt)
        return None if is_exempt and not any(is_within(real, folder) for folder in self._not_exempt) else real

    def _follow(self, path: Any, dir_fd: int | None = None) -> Any:
        """Resolve an exempt path that leads to a real file through a link, as one in the temporary folder may."""
        if (
            dir_fd is not None
            or not isinstance(path, str | bytes | os.PathLike)
            or self._get_real_path(path) is not None
        ):
            return path
        target = os.path.realpath(path)
        return target if path and self._get_real_path(target) is not None else path

    def _get_real_entry(self, path: Any, dir_fd: int | None) -> str | None:
        """Return the absolute real path as `_get_real_path` does, following symlinks only in the parent folders."""
        folder, name = os.path.split(os.fsdecode(path))
        return self._get_real_path(os.path.join(self._follow(folder, dir_fd), name), dir_fd)

    def _is_hidden(self, real: str) -> bool:
        return any(is_within(real, path) for path in tuple(self._hidden))

    def _resolve_for_read(self, path: Any, dir_fd: int | None = None) -> Any:
        if (real := self._get_real_path(path, dir_fd)) is None:
            return path
        own = self._root + real
        if self._is_hidden(real) or (os.path.lexists(own) and not os.path.isdir(real)):
            return own
        as_written = dir_fd is None and os.path.abspath(path) == real and os.path.lexists(path)
        return path if as_written else real

    def _resolve_for_replace(self, path: Any, dir_fd: int | None = None) -> Any:
        path = self._follow(path, dir_fd)
        if (real := self._get_real_path(path, dir_fd)) is None:
            return path
        own = self._root + real
        if not is_within(target := os.path.realpath(own), self._root):  # through a link that the script has made
            return self._resolve_for_replace(target)
        if os.path.isdir(self._resolve_for_read(os.path.dirname(real))):
            os.makedirs(os.path.dirname(own), exist_ok=True)
        return own

    def _resolve_for_change(self, path: Any, dir_fd: int | None = None) -> Any:
        source, own = (
            self._resolve_for_read(self._follow(path, dir_fd), dir_fd),
            self._resolve_for_replace(path, dir_fd),
        )
        if source != own and not os.path.lexists(own):
            if os.path.isdir(source):
                os.makedirs(own, exist_ok=True)
            elif os.path.isfile(source):
                shutil.copy(source, own)
        return own

    def _resolve_for_update(self, path: Any, dir_fd: int | None = None) -> Any:
        """Return the path of a file's writable scratch copy, and raise if the file does not exist. Under `seccomp`,
        calls such as ``chmod`` would not notice a missing file.
        """
        own = self._resolve_for_change(path, dir_fd)
        if not isinstance(own, int):
            os.lstat(own, dir_fd=dir_fd)
        return own

    def _database(self, path: Any, _: int | None) -> Any:
        name, query = os.fsdecode(path), ""
        is_uri = name.startswith("file:")
        if is_uri:
            parts = urllib.parse.urlsplit(name)
            name, query = urllib.parse.unquote(parts.path), parts.query
        if name in ("", ":memory:") or "mode=memory" in query:
            return path
        if not os.path.lexists(self._resolve_for_replace(name)):
            self._resolve_for_change(f"{name}-wal")  # it has the newest rows
        own = self._resolve_for_change(name)
        return f"file:{urllib.parse.quote(own)}?{query}" if is_uri else own

    # -- the file functions ----------------------------------------------------------------------------------------

    def _open(self, call: Call, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("opener"):  # it decides on the file, and calls os.open
            return self._functions.call_as_script(call, file, mode, *args, **kwargs)
        choose = (
            self._resolve_for_replace
            if "w" in mode
            else self._resolve_for_change
            if set(mode) & set("ax+")
            else self._resolve_for_read
        )
        return call(choose(file), mode, *args, **kwargs)

    def _open_descriptor(self, call: Call, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        choose = self._resolve_for_change if flags & WRITING_FLAGS else self._resolve_for_read
        return call(choose(path, kwargs.get("dir_fd")), flags, *args, **kwargs)

    def _make_folder(self, call: Call, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        if os.path.lexists(self._resolve_for_read(path, dir_fd)) and dir_fd is None:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        call(self._resolve_for_replace(path, dir_fd), mode, dir_fd=dir_fd)

    def _remove(self, call: Call, path: Any, *, dir_fd: int | None = None) -> None:
        if (real := self._get_real_entry(path, dir_fd)) is None:
            call(path, dir_fd=dir_fd)
            return
        os.lstat(self._resolve_for_read(real))
        if call.__name__ == "rmdir" and self._list(os.listdir, real):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        self._forget(real, call)

    def _remove_tree(self, call: Call, path: Any, *args: Any, **kwargs: Any) -> None:
        if (real := self._get_real_entry(path, kwargs.get("dir_fd"))) is None:
            call(path, *args, **kwargs)
        else:
            self._forget(real, call)

    def _forget(self, real: str, remove: Call) -> None:
        own = self._root + real
        if os.path.lexists(own) and is_within(os.path.realpath(os.path.dirname(own)), self._root):
            remove(own)
        if os.path.lexists(real):
            self._hidden.add(real)

    def _move(self, call: Call, src: Any, dst: Any, **descriptors: int | None) -> None:
        src_fd = descriptors.get("src_dir_fd")
        real = self._get_real_entry(src, src_fd)
        source = self._resolve_for_read(real or src, src_fd)
        own = src if real is None else self._resolve_for_change(real)
        if real is not None and source != own and os.path.isdir(source):
            shutil.copytree(
                source, own, copy_function=lambda file, _: self._resolve_for_change(file), dirs_exist_ok=True
            )
        call(own, self._resolve_for_replace(dst, descriptors.get("dst_dir_fd")), **descriptors)
        if real is not None and os.path.lexists(real):
            self._hidden.add(real)

    def _list(self, _: Call, path: Any = ".") -> list[Any]:
        with self._scan(os.scandir, path) as entries:
            return [entry.name for entry in entries]

    def _scan(self, call: Call, path: Any = ".") -> Any:
        if (real := self._get_real_path(path)) is None:
            return call(path)
        own, source = self._root + real, self._resolve_for_read(path)
        spell = os.fsencode if isinstance(path, bytes) else os.fsdecode
        entries = {e.name: e for e in call(spell(source)) if not self._is_hidden(f"{real}/{os.fsdecode(e.name)}")}
        if os.path.isdir(own):
            entries = {e.name: e for e in call(spell(own))} | entries
        return _ScandirEntries(iter(entries.values()))


class _ScandirEntries(Iterator[Any], contextlib.ExitStack):
    """What `os.scandir` returns: an iterator that can be closed."""

    def __init__(self, entries: Iterator[Any]) -> None:
        super().__init__()
        self._entries = entries

    def __next__(self) -> Any:
        return next(self._entries)
