"""Runs in each Python of a workspace as an audit hook. It imports little, and the guarantee does not rest on it.

It logs what a trial reads and writes. In a copied view it replaces a link before the script writes through it: a file
becomes a copy, and a folder a real one with links in it.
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

from manyhands.launch.script.hook.imports import ImportWatcher
from manyhands.scripts.workspace import paths
from manyhands.scripts.workspace.paths import LINK_MARK, choose_target, is_own, is_source, is_within

#: The kinds of entries in the log. Each has a text and a number.
STARTED, USED_GPU, READ, REPLACED, APPENDED = "started", "gpu", "read", "replaced", "appended"
#: The text of this kind is a value that ``CUDA_VISIBLE_DEVICES`` has had.
VISIBLE_GPUS = "visible"
#: The most files of one suffix that a process logs, apart from code. Of further reads, it logs ``FOLDER/*.SUFFIX``.
MAX_LOGGED = 200
_MAX_LINK_DEPTH = 40
_WRITING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
#: These save a model in compiled code, which raises no event: the function, and the keyword of its second argument.
_SAVING = {"torch": ("save", "f"), "torch.jit": ("save", "f"), "safetensors": ("serialize_file", "filename")}
_LIBRARIES = os.path.dirname(os.__file__) + os.sep, os.path.abspath(f"{__file__}/../../..") + os.sep, "/proc/", "<"


def watch_files(**settings: Any) -> None:
    """Install a `FileAudit` with these arguments, for the rest of this process."""
    FileAudit(**settings).install()


class FileAudit:
    """``root`` is that of a copied view, and empty in an overlay. A dry run has no ``trial``."""

    def __init__(
        self, *, trial: str, root: str, project: str, hidden: str, places: Mapping[str, bool], log: str
    ) -> None:
        self._trial = trial
        self._root = root
        self._project = project
        self._hidden = hidden
        self._places = places
        self._log_file = log
        self._logged: dict[tuple[str, str], set[str]] = {}  # by the kind and the suffix
        self._firsts: dict[str, str] = {}  # beyond those, one file of each folder and suffix
        self._busy: set[int] = set()  # the threads that are inside a handler

    def install(self) -> None:
        """Add the hook, and wrap the few functions for which it is not enough."""
        handlers: dict[str, Callable[..., object]] = {
            "open": self._open,
            "exec": lambda code: self._note_read(getattr(code, "co_filename", "<")),
            "os.rename": self._move,
            "os.putenv": self._note_variable,
        }
        if self._root:
            handlers |= {
                "import": self._lead_imports,
                "os.remove": lambda path, fd: self._check(self._locate(path, fd, follows=False)),
                "os.truncate": lambda path, _: self._before_change(path),
                "sqlite3.connect": self._connect,
                "os.link": self._move,
                "os.symlink": lambda _, path, fd: self._locate(path, fd, follows=False),
                "os.mkdir": self._make_folder,
                "os.chdir": self.make_own,
                "os.scandir": self._scan,
                **dict.fromkeys(("os.rmdir", "shutil.rmtree"), self._before_change),
                **dict.fromkeys(("os.chmod", "os.chown", "os.utime"), self._before_metadata),
            }
            os.path.realpath = self._keep_in_view(os.path.realpath)
            self._lead_imports()
        if self._trial:
            self._log(STARTED, "")
            self._note_variable("CUDA_VISIBLE_DEVICES", os.environ.get("CUDA_VISIBLE_DEVICES", ""))
            atexit.register(self._note_gpu)
            os._exit = self._note_gpu_before(os._exit)  # a forked child runs no handlers of its parent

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
                self._handle(self._before_overwrite, args[1] if len(args) > 1 else kwargs.get(keyword))
                return original(*args, **kwargs)

            save.__module__ = module.__name__  # where pickle finds it
            setattr(module, name, save)

    # -- the log -------------------------------------------------------------------------------------------------------

    def _log(self, kind: str, text: str, number: int = 0) -> None:
        with contextlib.suppress(OSError), open(self._log_file, "ab") as file:  # the trial has ended
            file.write(os.fsencode(f"{kind} {number} {text}\0"))

    def _note(self, kind: str, path: str) -> None:
        """Log a trial's file once, with its time if it is read, and otherwise with its size."""
        suffix = os.path.splitext(path)[1]
        logged = self._logged.setdefault((kind, suffix[:12].rstrip("0123456789")), set())
        if len(logged) >= MAX_LOGGED and suffix != ".py" and path not in logged:
            pattern = os.path.join(os.path.dirname(path), f"*{suffix}")
            path = pattern if self._firsts.setdefault(pattern, path) != path else path
        if self._trial and path not in logged:
            status = os.stat(path) if os.path.exists(path) else None
            if status or kind != READ or "*" in path:  # a missing file may be made later
                logged.add(path)
                number = (status.st_mtime_ns if kind == READ else status.st_size) if status else 0
                self._log(kind, os.path.realpath(path).removeprefix(self._root), number)

    def _note_read(self, path: str) -> None:
        if not (path.startswith(_LIBRARIES) or "-packages" in path or "__pycache__" in path):
            self._note(READ, path)

    def _note_variable(self, name: str | bytes, value: str | bytes) -> None:
        if self._trial and value and os.fsdecode(name) == "CUDA_VISIBLE_DEVICES":
            self._log(VISIBLE_GPUS, os.fsdecode(value))

    def _note_gpu_before(self, end: Callable[[int], Any]) -> Any:
        @functools.wraps(end)
        def note_and_end(status: int) -> None:
            try:
                self._note_gpu()
            finally:
                end(status)

        note_and_end.__module__ = "os"  # where pickle finds it
        return note_and_end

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
            way = os.fsdecode(own), *paths.iter_parents(os.fsdecode(own))
            has_left = not is_within(os.fsdecode(resolved), self._root)
            return own if has_left and any(map(self._find_original, way)) else resolved

        return realpath

    def _locate(self, path: Any, dir_fd: int | None = None, *, follows: bool = True, depth: int = 0) -> str:
        """Make the folders on a path the script's own, and return where it ends; nothing if it is no path."""
        if not isinstance(path, str | bytes | os.PathLike) or depth > _MAX_LINK_DEPTH:
            return ""
        if dir_fd is not None and dir_fd >= 0:
            from manyhands._internal.host.file_system import read_descriptor_path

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

    def make_own(self, path: Any, dir_fd: int | None = None, *, keeps_content: bool = True) -> str:
        """Replace the links on a path and that at its end, and return where it ends."""
        self._detach(place := self._locate(path, dir_fd), keeps_content=keeps_content)
        return place

    def _detach(self, path: str, *, keeps_content: bool = True) -> None:
        """Replace one of our links by the script's own file or folder."""
        if not self._find_original(path):
            return
        import fcntl

        from manyhands._internal.host.file_system import replace_link
        from manyhands.scripts.workspace.libc import copy_file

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

    # -- the events ----------------------------------------------------------------------------------------------------

    def _check(self, path: str) -> None:
        """Raise PermissionError if a change would get past a copied view to a file of the user's."""
        if self._root and path and not is_within(path, self._root) and is_own(self._places, path):
            owner = "a trial" if self._trial else "a dry run"
            raise PermissionError(errno.EACCES, f"Permission denied, since {owner} has no copy of this path", path)

    def _open(self, path: Any, _: str | None, flags: int) -> None:
        if not isinstance(path, str | bytes | os.PathLike):
            return
        if flags & os.O_TRUNC:
            self._before_overwrite(path)
        elif flags & _WRITING_FLAGS:
            self._before_change(path)
            if flags & os.O_APPEND:
                self._note(APPENDED, os.fsdecode(path))
        if not flags & (os.O_TRUNC | os.O_WRONLY):
            self._note_read(os.fsdecode(path))

    def _before_change(self, path: Any, dir_fd: int | None = None) -> None:
        self._check(self.make_own(path, dir_fd))

    def _before_metadata(self, path: Any, *others: Any) -> None:
        self._before_change(path, others[-1])
        if not self._trial and (place := self._locate(path, others[-1], follows=False)):
            os.lstat(place)  # under `seccomp`, the call would not notice a missing file

    def _make_folder(self, path: Any, _: int, dir_fd: int) -> None:
        if not os.path.lexists(place := self.make_own(path, dir_fd)):
            self._check(place)

    def _before_overwrite(self, path: Any) -> None:
        self._note_replaced(self.make_own(path, keeps_content=False))

    def _note_replaced(self, place: str) -> None:
        if not os.path.isdir(place):  # tempfile announces its folder
            self._check(place)
        if place and os.path.lexists(real := place.removeprefix(self._root)):
            self._note(REPLACED, real)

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
            self.make_own(name + suffix)

    def _scan(self, path: Any) -> None:
        """Let a folder be listed without links to others, into which `os.walk` and ``rglob`` would not descend."""
        folder = "" if isinstance(path, int) else os.path.realpath(os.fsdecode(path or os.curdir))
        for name in os.listdir(folder) if is_within(folder, self._root) and os.path.isdir(folder) else ():
            original = self._find_original(entry := os.path.join(folder, name))
            if original and os.path.isdir(original) and not os.path.islink(original):
                with contextlib.suppress(PermissionError):
                    self._detach(entry)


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
