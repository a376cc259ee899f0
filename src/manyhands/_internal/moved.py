"""Keep old import paths working: the import hook that reads the table in ``moved.txt``.

An old path gives the very same module or object as the new one, and imports it on first use.
"""

import functools
import importlib
import importlib.util
import os
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any


def _read_table() -> dict[str, str]:
    with open(os.path.join(os.path.dirname(__file__), "moved.txt"), encoding="utf-8") as file:
        paths = ["manyhands." + path for line in file for path in line.partition("#")[0].split()]
    return dict(zip(paths[::2], paths[1::2], strict=True))


#: Old path → new path.
MOVED = _read_table()


class MovedFinder:
    """An import finder for `sys.meta_path` that redirects old import paths to new ones, by a table like `MOVED`."""

    def __init__(self, table: Mapping[str, str]) -> None:
        self._modules = {old: new for old, new in table.items() if ":" not in old}
        self._names: dict[str, dict[str, str]] = {}
        resolve = functools.cache(self.resolve)  # many lines have the same module
        for old, new in table.items():
            # A moved module is also an attribute that has left its package.
            module, _, name = old.rpartition(":" if ":" in old else ".")
            self._names.setdefault(resolve(module), {})[name] = new

    def install(self) -> None:
        """Add this finder to `sys.meta_path`, so that old import paths are redirected from now on."""
        # First, because the path finder would load a second copy of a moved package's modules under their old names.
        sys.meta_path.insert(0, self)
        for module in self._names.keys() & sys.modules.keys():
            self.patch(sys.modules[module])

    def resolve(self, module: str) -> str:
        """Return the current name of a module."""
        prefix = module
        while prefix and prefix not in self._modules:
            prefix = prefix.rpartition(".")[0]
        return self.resolve(self._modules[prefix] + module.removeprefix(prefix)) if prefix else module

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the import spec of a moved module, or of a module that names were moved out of; otherwise None."""
        current = self.resolve(name)
        if current != name:
            if importlib.util.find_spec(current) is None:
                return None
            return ModuleSpec(name, _AliasLoader(self, current))  # type: ignore[arg-type]
        if name not in self._names:
            return None
        specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, specs), None)
        if spec is not None:
            spec.loader = _PatchingLoader(self, spec)  # type: ignore[assignment]
        return spec

    def patch(self, module: ModuleType) -> None:
        """Make a module forward the names moved out of it, and keep module aliases from overwriting its attributes."""
        names = self._names.get(module.__name__, {})
        was_package = any(":" not in new for new in names.values())

        class PatchedModule(ModuleType):
            def __getattr__(self, name: str) -> Any:
                if name == "__path__" and was_package:
                    return []  # without it, Python asks no finder for the old submodules
                if name not in names:
                    raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
                new_module, _, new_name = names[name].partition(":")
                target = importlib.import_module(new_module)
                return getattr(target, new_name) if new_name else target

            def __reduce__(self) -> tuple[Any, ...]:
                # Ray and joblib send the modules that a function uses by name, but only those of the plain type.
                return importlib.import_module, (self.__name__,)

            def __setattr__(self, name: str, value: Any) -> None:
                # Python binds an imported alias in its package, which may export a function of the same name.
                if not (isinstance(value, ModuleType) and name in vars(self) and _has_alias(value, name)):
                    super().__setattr__(name, value)

        if type(module) is ModuleType:
            module.__class__ = PatchedModule


FINDER = MovedFinder(MOVED)


def update_paths(text: str) -> str:
    """Return a stored text, such as the name of an optimizer's class, with today's paths of our modules."""
    import re  # it would make `import manyhands` a seventh slower

    return re.sub(r"(?<![\w.])manyhands(\.\w+)+", lambda path: FINDER.resolve(path[0]), text)


def _has_alias(module: ModuleType, last_part: str) -> bool:
    paths = [path for path, loaded in sys.modules.copy().items() if loaded is module and path != module.__name__]
    return any(path.endswith(f".{last_part}") for path in paths)


class _AliasLoader:
    """An import loader that registers a moved module in `sys.modules` under its old name."""

    def __init__(self, finder: MovedFinder, current: str) -> None:
        self._finder = finder
        self._current = current

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def get_code(self, name: str) -> CodeType:
        # For `python -m`, as in the script of a job that waits in Slurm's queue.
        code: CodeType = importlib.util.find_spec(self._current).loader.get_code(self._current)  # type: ignore[union-attr]
        return code

    def exec_module(self, placeholder: ModuleType) -> None:
        # An import returns whatever `sys.modules` holds afterwards.
        sys.modules[placeholder.__name__] = importlib.import_module(self._current)
        package, _, name = placeholder.__name__.rpartition(".")
        if package and name in vars(sys.modules[package]):
            self._finder.patch(sys.modules[package])


class _PatchingLoader:
    """An import loader that runs a module's own loader, then makes the module forward the names moved out of it."""

    def __init__(self, finder: MovedFinder, spec: ModuleSpec) -> None:
        self._finder = finder
        self._spec = spec
        self._loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._spec.loader = self._loader
        self._loader.exec_module(module)
        self._finder.patch(module)
