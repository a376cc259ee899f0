"""Let a module export names that are imported on first use (PEP 562)."""

import importlib
import sys
from collections.abc import Iterable
from typing import Any


def export_lazily(module_name: str, paths: Iterable[str]) -> None:
    """Make a module export the given paths (``module:name`` or a module), each imported on first use, by setting its
    ``__all__``, ``__getattr__`` and ``__dir__``.

    Type checkers cannot follow this, so the module also imports these names under ``TYPE_CHECKING``.
    """
    path_by_name = {path.replace(":", ".").rpartition(".")[2]: path for path in paths}
    namespace = vars(sys.modules[module_name])

    def get_attribute(name: str) -> Any:
        if name not in path_by_name:
            raise AttributeError(f"module {module_name!r} has no attribute {name!r}")
        source, _, attribute = path_by_name[name].partition(":")
        module = importlib.import_module(source)
        return getattr(module, attribute) if attribute else module

    namespace["__all__"] = list(path_by_name)
    namespace["__getattr__"] = get_attribute
    namespace["__dir__"] = lambda: sorted({*namespace, *path_by_name})
