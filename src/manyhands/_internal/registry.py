"""Registries, which map names to importable objects, and references to the publications behind them.

A package's ``__init__`` holds one `Registry` for each kind of object: the command line, the documentation tables and
the contract test iterate it. An entry is imported only when it is asked for, so listing names does not import torch.
Classes outside this project are named ``my_pkg.module:Class``.
"""

import importlib
import sys
import traceback
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

from manyhands.errors import BadInput, UnknownName


@dataclass(frozen=True)
class Reference:
    """The publication an idea comes from."""

    authors: str
    title: str
    year: int
    where: str = ""
    survey: str = ""  # the section of the survey that treats it, e.g. "VI-A"

    def __str__(self) -> str:
        return ". ".join(x for x in (f"{self.authors} ({self.year})", self.title, self.where) if x)


class Registry(Mapping[str, str]):
    """A mapping from names to ``module:attribute`` import paths, in the survey's order; `load` imports one entry."""

    def __init__(self, kind: str, entries: Mapping[str, str]) -> None:
        self.kind = kind
        self._entries = dict(entries)

    def __getitem__(self, name: str) -> str:
        return self._entries[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)

    def load(self, name: str) -> Any:
        """Import the class or factory called ``name``, or the one at ``my_pkg.module:attribute``."""
        if ":" in name:
            return import_object(name, kind=self.kind)
        if name not in self._entries:
            raise UnknownName(self.kind, name, self._entries, also="Name your own as my_pkg.module:Name.")
        return import_object(self._entries[name], kind=self.kind)


def get_module_name(value: Any) -> str:
    """Return the name of the module in which `import_object` finds ``value``.

    Workers that had to run the main script again know it as ``__mp_main__``, a name that other processes do not have.
    """
    name: str = value.__module__
    return "__main__" if name == "__mp_main__" else name


def get_registry_name(obj: Any) -> str:
    """Return the name by which a spec string refers to an object: its ``name`` if built in, else
    ``my_pkg.module:Name``.
    """
    kind = type(obj)
    if kind.__module__.partition(".")[0] == "manyhands":
        return str(obj.name)
    return f"{get_module_name(kind)}:{kind.__qualname__}"


def import_object(path: str, *, kind: str = "object") -> Any:
    """Import ``pkg.module:attribute``; the current folder is searched too, as with ``python -m``."""
    module_name, _, attribute = path.partition(":")
    if not module_name or not attribute:
        raise BadInput(f"{kind} {path!r}: write an object of your own as my_pkg.module:name, e.g. my_models:build.")
    if not module_name.startswith("manyhands.") and str(Path.cwd()) not in sys.path and "" not in sys.path:
        sys.path.insert(0, str(Path.cwd()))
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as e:
        if e.name is None or not (module_name == e.name or module_name.startswith(e.name + ".")):
            raise BadInput(f"{kind} {path!r}: importing {module_name} failed: {e}{_format_error_location(e)}") from e
        raise BadInput(
            f"{kind} {path!r}: there is no module {e.name!r} on the path or in {Path.cwd()}. Run from the folder that "
            "contains it, or install the package."
        ) from e
    except Exception as e:
        raise BadInput(
            f"{kind} {path!r}: importing {module_name} failed: {type(e).__name__}: {e}{_format_error_location(e)}"
        ) from e
    try:
        target: Any = module
        for part in attribute.split("."):
            target = getattr(target, part)
        return target
    except AttributeError:
        own_members = {n: v for n, v in vars(module).items() if getattr(v, "__module__", module_name) == module_name}
        names = [n for n, value in own_members.items() if not n.startswith("_") and not isinstance(value, ModuleType)]
        raise UnknownName(f"{kind} in {module_name}", attribute, names) from None


def _format_error_location(error: Exception) -> str:
    """Format the file and line where an import failed: the innermost frame outside the import machinery."""
    if isinstance(error, SyntaxError):  # its message names the place
        return ""
    frames = [f for f in traceback.extract_tb(error.__traceback__) if "importlib" not in f.filename]
    last = frames[-1] if frames else None
    return "" if last is None or last.filename == __file__ else f" ({last.filename}, line {last.lineno})"
