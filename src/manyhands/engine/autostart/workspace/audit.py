"""Runs in each Python of a workspace as an audit hook. It imports little, and the guarantee does not rest on it.

It logs what a trial reads, and notices two trials that write the same file in place. In a copied view it replaces a
link before the script writes through it: a file becomes a copy, and a folder a real one with links in it.
"""

import _thread
import atexit
import contextlib
import errno
import functools
import os
import sys
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from manyhands.engine.autostart.startup.sitecustomize import ImportWatcher
from manyhands.engine.autostart.workspace.paths import (
    COMMON,
    LINK_MARK,
    OWN,
    choose_target,
    find_kind,
    is_source,
    is_within,
    iter_parents,
)

#: The kinds of entries in the log. Each has a text and a number.
STARTED, NOTE, USED_GPU = "started", "note", "gpu"
READ, REPLACED, APPENDED, CLAIMED = "read", "replaced", "appended", "claimed"
#: The most files of one suffix that a process logs, apart from code. Compilers write thousands, and loaders read more.
MAX_LOGGED = 200
_MAX_LINK_DEPTH = 40
_WRITING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
#: These save a model in compiled code, which raises no event: the function, and the keyword of its second argument.
_SAVING = {"torch": ("save", "f"), "torch.jit": ("save", "f"), "safetensors": ("serialize_file", "filename")}
_LIBRARIES = os.path.dirname(os.__file__) + os.sep, os.path.abspath(f"{__file__}/../../../..") + os.sep, "/proc/", "<"


def watch_files(**settings: Any) -> None:
    """Install a `FileAudit` with these arguments, for the rest of this process."""
    FileAudit(**settings).install()


class FileAudit:
    """``root`` is that of a copied view, and empty in an overlay. A dry run has no ``trial`` and no ``claims``."""

    def __init__(
        self,
        *,
        trial: str,
        root: str,
        project: str,
        hidden: str,
        places: Mapping[str, str],
        log: str,
        claims: str,
    ) -> None:
        self._trial = trial
        self._root = root
        self._project = project
        self._hidden = hidden
        self._places = places
        self._log_file = log
        self._claims = claims
        self._logged: dict[tuple[str, str], set[str]] = {}  # by the kind and the suffix
        self._busy: set[int] = set()  # the threads that are inside a handler

    def install(self) -> None:
        """Add the hook, and wrap the few functions for which it is not enough."""
        handlers: dict[str, Callable[..., object]] = {
            "open": self._open,
            "exec": lambda code: self._note_read(getattr(code, "co_filename", "<")),
            "os.rename": self._move,
            "os.remove": self._before_removal,
            "os.truncate": lambda path, _: self._before_change(path),
            "sqlite3.connect": self._connect,
        }
        if self._root:
            handlers |= {
                "import": self._lead_imports,
                "os.link": self._move,
                "os.symlink": lambda _, path, fd: self._locate(path, fd, follows=False),
                "os.mkdir": self._make_folder,
                "os.chdir": lambda path: self._detach(self._locate(path)),
                "os.scandir": self._scan,
                **dict.fromkeys(("os.rmdir", "shutil.rmtree"), self._before_change),
                **dict.fromkeys(("os.chmod", "os.chown", "os.utime"), self._before_metadata),
            }
            os.path.realpath = self._keep_in_view(os.path.realpath)
            self._lead_imports()
        if self._trial:
            self._log(STARTED, "")
            atexit.register(self._note_gpu)

        def notice(event: str, args: tuple[Any, ...]) -> None:
            if event in handlers:
                self._handle(handlers[event], *args)

        sys.addaudithook(notice)
        for name in "rename", "replace":
            setattr(os, name, _allow_other_mounts(getattr(os, name)))
        sys.meta_path.insert(0, ImportWatcher(self))

    def _handle(self, handler: Callable[..., object], *args: Any) -> None:
        if (thread := _thread.get_ident()) not in self._busy:
            try:
                self._busy.add(thread)
                handler(*args)
            except ValueError:  # the call itself reports a bad path
                pass
            finally:
                self._busy.discard(thread)

    def is_watched(self, name: str) -> bool:
        """Return whether a module that is being imported saves models."""
        return name in _SAVING

    def begin(self, module: ModuleType) -> None:
        """Let a module load as it is."""

    def end(self, module: ModuleType, *, has_succeeded: bool) -> None:
        """Let the function of a module that saves models announce its file."""
        name, keyword = _SAVING[module.__name__]
        if original := vars(module).get(name):

            @functools.wraps(original)
            def save(*args: Any, **kwargs: Any) -> Any:
                self._handle(self._before_overwrite, args[1] if len(args) > 1 else kwargs.get(keyword), True)
                return original(*args, **kwargs)

            save.__module__ = module.__name__  # where pickle finds it
            setattr(module, name, save)

    # -- the log -------------------------------------------------------------------------------------------------------

    def _log(self, kind: str, text: str, number: int = 0) -> None:
        with contextlib.suppress(OSError), open(self._log_file, "ab") as file:  # the trial has ended
            file.write(os.fsencode(f"{kind} {number} {text}\0"))

    def _is_new(self, kind: str, path: str) -> bool:
        """Return whether a trial has yet to log a file, and has room for it."""
        logged = self._logged.setdefault((kind, suffix := os.path.splitext(path)[1][:12].rstrip("0123456789")), set())
        if not self._trial or path in logged or (len(logged) >= MAX_LOGGED and suffix != ".py"):
            return False
        logged.add(path)
        return True

    def _note_read(self, path: str) -> None:
        if _is_users(path) and self._is_new(READ, path):
            with contextlib.suppress(OSError):
                self._log(READ, os.path.realpath(path).removeprefix(self._root), os.stat(path).st_mtime_ns)

    def _note_gpu(self) -> None:
        if is_initialized := getattr(sys.modules.get("torch.cuda"), "is_initialized", None):
            self._log(USED_GPU, str(is_initialized()))

    # -- links ---------------------------------------------------------------------------------------------------------

    def _find_original(self, path: str) -> str | None:
        """Return the target of one of our links; None for anything else."""
        with contextlib.suppress(OSError):
            if self._root and is_within(path, self._root) and (target := os.readlink(path)).startswith(f"{LINK_MARK}/"):
                return target.removeprefix(LINK_MARK)
        return None

    def _lead_imports(self, *_: object) -> None:
        """Let the project's folders on the import path lead into the view, also those that the script has added."""
        for index, folder in enumerate(sys.path):
            if is_source(str(folder), self._project) and not is_within(str(folder), self._root):
                sys.path[index] = f"{self._root}{folder}"

    def _keep_in_view(self, resolve: Callable[..., Any]) -> Any:
        """Return a ``realpath`` that does not follow our links, since the script may write to the result."""

        @functools.wraps(resolve)
        def realpath(filename: Any, **options: Any) -> Any:
            resolved, own = resolve(filename, **options), os.path.abspath(filename)
            way = os.fsdecode(own), *iter_parents(os.fsdecode(own))
            return (
                own
                if not is_within(os.fsdecode(resolved), self._root) and any(map(self._find_original, way))
                else resolved
            )

        return realpath

    def _locate(self, path: Any, dir_fd: int | None = None, *, follows: bool = True, depth: int = 0) -> str:
        """Make the folders on a path the script's own, and return where it ends; nothing if it is no path."""
        if not isinstance(path, str | bytes | os.PathLike) or depth > _MAX_LINK_DEPTH:
            return ""
        if dir_fd is not None and dir_fd >= 0:
            from manyhands._internal.host.system import read_descriptor_path

            path = os.path.join(read_descriptor_path(dir_fd), os.fsdecode(path))
        place = "/" if os.path.isabs(path) else os.getcwd()
        parts = os.fsdecode(path).split("/")
        for count, part in enumerate(parts, 1):
            self._detach(place)
            place = os.path.normpath(os.path.join(place, part))
            if (follows or count < len(parts)) and os.path.islink(place) and not self._find_original(place):
                target = os.path.join(os.path.dirname(place), os.readlink(place))
                if is_within(place, "/proc") or not (place := self._locate(target, depth=depth + 1)):
                    return ""  # a standard stream, or a circle
        return place

    def _detach(self, path: str, *, keeps_content: bool = True) -> None:
        """Replace one of our links by the script's own file or folder."""
        if not self._find_original(path):
            return
        import fcntl

        from manyhands._internal.host.system import replace_link
        from manyhands.engine.autostart.workspace.libc import copy_file

        with open(self._log_file, "ab") as lock:
            with contextlib.suppress(OSError):  # a file system without locks
                fcntl.flock(lock, fcntl.LOCK_EX)  # the script may have several processes
            original, new = self._find_original(path), os.path.join(self._root, f".new-{os.urandom(8).hex()}")
            if original and os.path.isdir(original):
                os.mkdir(new)
                for name in os.listdir(original):
                    if (entry := os.path.join(original, name)) != self._hidden:
                        os.symlink(choose_target(entry, root=self._root, places=self._places), os.path.join(new, name))
                replace_link(path, new)
            elif original and os.path.isfile(original) and keeps_content:
                copy_file(original, new)
                os.replace(new, path)
            elif original and (os.path.isfile(original) or not os.path.exists(original)):
                os.unlink(path)

    # -- files that are written in place -------------------------------------------------------------------------------

    def _check(self, path: str) -> str:
        """Raise PermissionError if a change would reach a file of the user's. Return the kind of a real path."""
        kind = find_kind(self._places, path) if path else COMMON
        if kind == COMMON or (is_within(path, self._root) if self._root else kind == OWN):
            return COMMON
        if kind == OWN:
            owner = "a trial" if self._trial else "a dry run"
            raise PermissionError(errno.EACCES, f"Permission denied, since {owner} has no copy of this path", path)
        return kind

    def _claim(self, path: str, *, is_model: bool) -> None:
        """Notice that another trial has written the same file. That is an error unless it may be a cache."""
        if os.path.isdir(path) or self._check(path) == COMMON:  # tempfile announces its folder
            return
        is_minor = "/." in path or "__pycache__" in path or path.endswith(".lock")
        if not is_model and (is_minor or not self._is_new(CLAIMED, path)):
            return
        with contextlib.suppress(FileExistsError):
            os.symlink(f"{self._trial} {path}", claim := name_claim(self._claims, path))
        self._log(CLAIMED, path)
        if (owner := os.readlink(claim).partition(" ")[0]) != self._trial:
            advice = "Use a relative path, put {trial} into it, or allow that with --shared"
            if is_model:
                raise PermissionError(errno.EACCES, f"The trial {owner} writes {path} too. {advice}")
            self._log(NOTE, f"Several trials have overwritten {path}. {advice}.")

    # -- the events ----------------------------------------------------------------------------------------------------

    def _open(self, path: Any, _: str | None, flags: int) -> None:
        if not isinstance(path, str | bytes | os.PathLike):
            return
        if flags & os.O_TRUNC:
            self._before_overwrite(path)
        elif flags & _WRITING_FLAGS:
            self._before_change(path)
            if flags & os.O_APPEND and self._is_new(APPENDED, real := os.path.realpath(os.fsdecode(path))):
                self._log(APPENDED, real.removeprefix(self._root), os.path.getsize(real) if os.path.isfile(real) else 0)
        if not flags & (os.O_TRUNC | os.O_WRONLY):
            self._note_read(os.fsdecode(path))

    def _before_change(self, path: Any, dir_fd: int | None = None) -> None:
        self._detach(place := self._locate(path, dir_fd))
        self._check(place)

    def _before_metadata(self, path: Any, *others: Any) -> None:
        self._before_change(path, others[-1])
        if not self._trial and (place := self._locate(path, others[-1], follows=False)):
            os.lstat(place)  # under `seccomp`, the call would not notice a missing file

    def _make_folder(self, path: Any, _: int, dir_fd: int) -> None:
        self._detach(place := self._locate(path, dir_fd))
        if not os.path.lexists(place):
            self._check(place)

    def _before_removal(self, path: Any, dir_fd: int) -> None:
        self._check(self._locate(path, dir_fd, follows=False))

    def _before_overwrite(self, path: Any, is_model: bool = False) -> None:
        self._detach(place := self._locate(path), keeps_content=False)
        self._note_replaced(place, is_model=is_model)

    def _note_replaced(self, place: str, *, is_model: bool = False) -> None:
        self._claim(place, is_model=is_model)
        if os.path.lexists(real := place.removeprefix(self._root)) and self._is_new(REPLACED, real):
            self._log(REPLACED, real)

    def _move(self, source: Any, target: Any, source_fd: int, target_fd: int) -> None:
        self._detach(place := self._locate(source, source_fd, follows=False))
        self._check(place)
        if os.path.isdir(place := self._locate(target, target_fd, follows=False)):
            self._detach(place)
        self._note_replaced(place)

    def _connect(self, database: Any) -> None:
        import urllib.parse

        name, query = os.fsdecode(database), ""
        if name.startswith("file:"):
            parts = urllib.parse.urlsplit(name)
            name, query = urllib.parse.unquote(parts.path), parts.query
        for suffix in () if "mode=ro" in query else ("", "-wal", "-shm", "-journal"):
            self._detach(self._locate(name + suffix))

    def _scan(self, path: Any) -> None:
        """Let a folder be listed without links to others, into which `os.walk` and ``rglob`` would not descend."""
        folder = "" if isinstance(path, int) else os.path.realpath(os.fsdecode(path or os.curdir))
        for name in os.listdir(folder) if is_within(folder, self._root) and os.path.isdir(folder) else ():
            original = self._find_original(entry := os.path.join(folder, name))
            if original and os.path.isdir(original) and not os.path.islink(original):
                with contextlib.suppress(PermissionError):
                    self._detach(entry)


def name_claim(claims: str, path: str) -> str:
    """Return the link in the folder ``claims`` whose text is the trial that has written a path, and that path."""
    import hashlib

    return os.path.join(claims, hashlib.sha256(os.fsencode(path)).hexdigest()[:32])


def _is_users(path: str) -> bool:
    """Return whether a path lies in no installation."""
    return not (path.startswith(_LIBRARIES) or "-packages" in path or "__pycache__" in path)


def _allow_other_mounts(rename: Callable[..., None]) -> Callable[..., None]:
    """Return a rename that copies where the workspace is in the way: an overlay moves none of the user's folders."""

    @functools.wraps(rename)
    def move(src: Any, dst: Any, **descriptors: int | None) -> None:
        try:
            rename(src, dst, **descriptors)
        except OSError as e:
            if e.errno not in (errno.EXDEV, errno.EBUSY) or any(x is not None for x in descriptors.values()):
                raise
            _move_by_copy(os.fsdecode(src), os.fsdecode(dst), rename)

    move.__module__ = "os"  # where pickle finds it
    return move


def _move_by_copy(source: str, target: str, rename: Callable[..., None]) -> None:
    import shutil

    new = f"{os.path.abspath(target)}.{os.urandom(4).hex()}"
    is_folder = os.path.isdir(source) and not os.path.islink(source)
    shutil.copytree(source, new, symlinks=True) if is_folder else shutil.copy2(source, new, follow_symlinks=False)
    remove: Callable[[str], None] = shutil.rmtree if is_folder else os.unlink
    try:
        rename(new, target)
    except OSError as e:
        remove(new)
        if e.errno != errno.EBUSY or is_folder:
            raise
        shutil.copyfile(source, target)  # a shared file, which is a mount point
    remove(source)
