"""Notices the imports of a script, and keeps its modules from being mistaken for those that we import."""

from __future__ import annotations

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any


class ImportWatcher:
    """A finder that calls ``begin`` and ``end`` of a ``listener`` around each module for which that ``is_watched``."""

    def __init__(self, listener: Any) -> None:
        self.listener = listener
        self._searching: set[str] = set()  # other finders may delegate as well

    def __repr__(self) -> str:
        return f"<manyhands' finder for {type(self.listener).__name__}>"

    def find_spec(self, name: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the module's spec with a loader that tells the listener, or None if it is not watched."""
        if name in self._searching or not self.listener.is_watched(name):
            return None
        self._searching.add(name)
        try:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if hasattr(finder, "find_spec"))
            spec = next(filter(None, specs), None)
        finally:
            self._searching.discard(name)
        if spec is not None and spec.has_location:
            vars(spec)["loader"] = _WatchedLoader(spec, self.listener)
        return spec


class _WatchedLoader:
    """Takes the place of a module's loader until the module is executed."""

    def __init__(self, spec: ModuleSpec, listener: Any) -> None:
        self._spec = spec
        self._loader: Any = spec.loader
        self._listener = listener

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_loader"), name)

    def exec_module(self, module: ModuleType) -> None:
        self._spec.loader = module.__loader__ = self._loader
        self._listener.begin(module)
        try:
            self._loader.exec_module(module)
        except BaseException as error:
            self._listener.end(module, has_succeeded=False)
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # without this frame
            raise
        self._listener.end(module, has_succeeded=True)


class TorchImport:
    """Calls ``before`` as torch begins to load, and ``on_import`` once it and any module of ours around it have."""

    def __init__(self, before: Callable[[], None], on_import: Callable[[], None]) -> None:
        self._before = before
        self._on_import = on_import
        self.watcher = ImportWatcher(self)
        self._loading: set[int] = set()

    def is_watched(self, name: str) -> bool:
        """Return whether `begin` and `end` have to be called for a module."""
        return name == "torch" or name.startswith("manyhands.")

    def begin(self, module: ModuleType) -> None:
        """Note that a module begins to load."""
        self._loading.add(id(module))
        if module.__name__ == "torch":
            self._before()

    def end(self, module: ModuleType, *, has_succeeded: bool) -> None:
        """Note that it has loaded, or failed to."""
        self._loading.discard(id(module))
        if has_succeeded and not self._loading and "torch" in sys.modules and self.watcher in sys.meta_path:
            sys.meta_path.remove(self.watcher)
            self._on_import()


def call_by_name(function: str, settings: str) -> Any:
    """Import ``module:function``, and call it with the keyword arguments in a JSON text."""
    import json
    from importlib import import_module

    module, _, name = function.partition(":")
    return getattr(import_module(module), name)(**json.loads(settings))


class StandardLibrary:
    """Remembers the import path before Python has added the script's folder."""

    def __init__(self) -> None:
        self._path = list(sys.path)

    def call(self, function: Callable[[], object]) -> None:
        """Call ``function`` while the user's modules with standard names, such as ``secrets.py``, are out of sight."""
        from importlib.machinery import PathFinder

        def pop_modules() -> dict[str, ModuleType]:
            return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in hidden}

        path = sys.path
        folders = [folder for folder in path if folder not in self._path]
        hidden = {
            name
            for name in sys.stdlib_module_names
            if (spec := PathFinder.find_spec(name, folders)) and spec.origin
            if name not in sys.modules or getattr(sys.modules[name], "__file__", None) == spec.origin
        }
        own = pop_modules()
        sys.path = [*(self._path if hidden else ()), *path]
        try:
            function()
        finally:
            sys.path = path
            pop_modules()
            sys.modules.update(own)
