"""Wraps the functions through which a script reaches files, for dry runs and for the trials of a sweep."""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Callable, Mapping
from types import FunctionType, ModuleType
from typing import Any

from manyhands.autostart.startup.sitecustomize import ImportWatcher

WRITING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
Call = Callable[..., Any]

#: Modules, their functions, the position and keyword of the path, and how they use its file.
_PATH_FUNCTIONS = (
    ("os", "stat lstat access readlink listxattr getxattr", 0, "path", "read"),
    ("os", "chdir", 0, "path", "enter"),
    ("os", "chmod lchmod chown lchown chflags utime truncate setxattr removexattr", 0, "path", "update"),
    ("os", "mkfifo mknod", 0, "path", "create"),
    ("os", "symlink", 1, "dst", "create"),
    ("torch", "save", 1, "f", "save"),
    ("torch", "load", 0, "f", "read"),
    ("torch.jit", "save", 1, "f", "save"),
    ("torch.jit", "load", 0, "f", "read"),
    ("pyarrow", "memory_map", 0, "path", "read"),  # Hugging Face's datasets read their cache with it
    ("numpy", "savetxt", 0, "fname", "save"),  # NumPy keeps the first `open` in a table
    ("numpy", "loadtxt genfromtxt", 0, "fname", "read"),
    ("safetensors", "serialize_file", 1, "filename", "save"),
    ("safetensors", "safe_open", 0, "filename", "read"),
    ("sqlite3", "connect", 0, "database", "connect"),
)


def is_within(path: str, folder: str) -> bool:
    """Return whether ``path`` is ``folder`` or lies below it; both are absolute."""
    return (path + os.sep).startswith(folder.rstrip(os.sep) + os.sep)


class _FileFunction(staticmethod):  # type: ignore[type-arg]
    """Like a built-in function, it is not bound when a class keeps it, and a pool's workers get it by its name."""

    place: str

    def __reduce__(self) -> tuple[Any, ...]:
        import pkgutil

        return pkgutil.resolve_name, (self.place,)


class FileFunctions:
    """Replaces functions permanently. For each use, a resolver gets a path and a ``dir_fd``, and returns the path."""

    def __init__(self, resolvers: Mapping[str, Call]) -> None:
        self._rows = [(*row[:-1], resolvers[row[-1]]) for row in _PATH_FUNCTIONS if row[-1] in resolvers]
        self._wrappers: dict[int, Call] = {}  # by the id of the original function
        self._thread = threading.local()

    def install(self) -> None:
        """Wrap the functions that have a resolver, as their modules are imported. Call it after any `wrap`."""
        for name in list(filter(self.is_watched, sys.modules)):
            self.end(sys.modules[name], has_succeeded=True)
        sys.meta_path.insert(0, ImportWatcher(self))

    def is_watched(self, name: str) -> bool:
        """Return whether a module that is being imported has file functions."""
        return any(name == row[0] for row in self._rows)

    def begin(self, module: ModuleType) -> None:
        """Let a module load as it is."""

    def end(self, module: ModuleType, *, has_succeeded: bool) -> None:
        """Replace the file functions of a module that has been imported."""
        for module_name, names, position, keyword, resolve in self._rows:
            for name in names.split():
                if module_name == module.__name__ and hasattr(module, name):  # not on every system
                    self.wrap(module, name, functools.partial(self.call_with_path, position, keyword, resolve))
        self._rebind()

    def _rebind(self) -> None:
        """Replace references to unpatched file functions that modules took at import, e.g. ``tarfile.bltn_open``."""
        wrappers = self._wrappers
        for name, module in list(sys.modules.items()):
            if issubclass(type(module), ModuleType) and name not in sys.builtin_module_names:
                names = object.__getattribute__(module, "__dict__")  # a lazy module must not load
                names.update({key: wrappers[id(x)] for key, x in list(names.items()) if id(x) in wrappers})
        # The classes of these keep os.unlink as a default argument, and os.scandir as a static method.
        for owner in [
            x for name in {"tempfile", "glob"} & sys.modules.keys() for x in vars(sys.modules[name]).values()
        ]:
            for key, method in list(vars(owner).items()) if isinstance(owner, type) else ():
                if isinstance(method, FunctionType) and method.__defaults__:
                    method.__defaults__ = tuple(wrappers.get(id(x), x) for x in method.__defaults__)
                elif isinstance(method, staticmethod) and id(method.__func__) in wrappers:
                    setattr(owner, key, wrappers[id(method.__func__)])

    def wrap(self, module: Any, name: str, handler: Call) -> None:
        """Replace a function by a handler, which gets the original first. Its own calls reach the originals."""
        original = getattr(module, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            if getattr(self._thread, "inside", False):
                return original(*args, **kwargs)
            self._thread.inside = True
            try:
                return handler(original, *args, **kwargs)
            finally:
                self._thread.inside = False

        wrapper = _FileFunction(functools.wraps(original)(call))
        vars(wrapper).update(vars(call), place=f"{module.__name__}:{name}")
        setattr(module, name, wrapper)
        self._wrappers[id(original)] = wrapper
        if original in os.supports_follow_symlinks:
            os.supports_follow_symlinks.add(wrapper)

    def call_as_script(self, call: Call, /, *args: Any, **kwargs: Any) -> Any:
        """End a handler with a call whose own use of files is handled again, since it may run the script's code."""
        self._thread.inside = False
        return call(*args, **kwargs)

    def call_with_path(
        self, position: int, keyword: str, resolve: Call, call: Call, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Call a file function after resolving its path argument, given by position or keyword."""
        if len(args) > position:
            args = (*args[:position], resolve(args[position], kwargs.get("dir_fd")), *args[position + 1 :])
        elif keyword in kwargs:
            kwargs[keyword] = resolve(kwargs[keyword], kwargs.get("dir_fd"))
        return self.call_as_script(call, *args, **kwargs)
