"""Looks up private names of torch for `torch_compat`, so that a missing one disables only what needs it.

A name that exists is returned as it is, and costs nothing afterwards. A missing one is logged, and replaced by its
fallback or by something that raises `BadInput` when it is called. A path begins below ``torch``. ``needed_by`` names
the feature for the warning. If that is `ENGINE`, the default, the native library is not loaded.
"""

import contextlib
import importlib
import inspect
import logging
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import torch

from manyhands.errors import BadInput

log = logging.getLogger(__name__)
AnyContext = Callable[..., "contextlib.AbstractContextManager[Any, None]"]

#: The releases of torch with which all tests have passed.
TESTED_VERSIONS = frozenset({"2.13", "2.16"})
INSTALL_HINT = f"install torch {' or '.join(sorted(TESTED_VERSIONS))}, or a newer manyhands"
ENGINE = "the native engine"
# Other features that need several names.
ANALYSIS = "part of the analysis of models for partitions and predictions"
COMPILED = "engine=compiled"
FASTER_START = "a faster start"
FUSED = "fused updates"
LAZY_COPIES = "copying models without their memory"
LOSS_SCALING = "loss scaling"
_ABSENT = object()

#: Each path that has been looked up and the feature that needs it, with whether torch has it.
lookups: dict[tuple[str, str], bool] = {}


def find(path: str, needed_by: str = ENGINE, *, fallback: Any = _ABSENT) -> Any:
    """Return the object at ``path``, else ``fallback``, else a class that raises when it or a subclass is called."""
    value = _resolve(path)
    if record(path, needed_by, is_present=value is not _ABSENT):
        return value
    return _make_stub(path) if fallback is _ABSENT else fallback


def find_name(path: str, needed_by: str = ENGINE) -> str:
    """Look up ``path`` and return its last part, for code that patches it or compares names."""
    find(path, needed_by)
    return sys.intern(path.rpartition(".")[2])


def find_entry(path: str, needed_by: str = ENGINE) -> tuple[Any, str]:
    """Return the owner and name of what the engine patches."""
    return find(path.rpartition(".")[0], needed_by), find_name(path, needed_by)


def needs[F](*paths: str, needed_by: str = ENGINE) -> Callable[[F], F]:
    """Return a decorator that keeps a function as it is if torch has all ``paths``, and otherwise makes it raise."""
    missing = [path for path in paths if not record(path, needed_by, is_present=_resolve(path) is not _ABSENT)]
    return lambda function: _make_stub(missing[0]) if missing else function


def require(owner: Any, name: str) -> Any:
    """Return an attribute that cannot be looked up on import, or raise `BadInput`."""
    if (value := getattr(owner, name, _ABSENT)) is _ABSENT:
        raise _make_error(f"{getattr(owner, '__name__', type(owner).__name__)}.{name}")
    return value


def record(path: str, needed_by: str = ENGINE, *, is_present: bool) -> bool:
    """Record a lookup, warn of the first name that a feature lacks, and return ``is_present``."""
    if not is_present and not explain_missing(needed_by):
        log.warning("%s, which disables %s; %s.", _describe(f"torch.{path}"), needed_by, INSTALL_HINT)
    lookups[path, needed_by] = is_present
    return is_present


def explain_missing(needed_by: str = ENGINE) -> str:
    """Return which name torch lacks for a feature, or an empty string."""
    missing = [path for (path, user), is_present in lookups.copy().items() if user == needed_by and not is_present]
    return _describe(f"torch.{missing[0]}") if missing else ""


def _make_error(name: str) -> BadInput:
    return BadInput(f"{_describe(name)}, which manyhands needs here; {INSTALL_HINT}.")


def _describe(name: str) -> str:
    return f"torch {torch.__version__} has no {name}"


def _resolve(path: str) -> Any:
    """Follow ``path``. An attribute of a class's instances counts too."""
    value: Any = torch
    for name in path.split("."):
        owner, value = value, getattr(value, name, _ABSENT)
        if value is _ABSENT and isinstance(owner, type):
            value = None if _has_instance_attribute(owner, name) else _ABSENT
        elif value is _ABSENT and isinstance(owner, ModuleType) and "__path__" in vars(owner):
            with contextlib.suppress(ImportError):
                value = importlib.import_module(f"{owner.__name__}.{name}")
        if value is _ABSENT:
            break
    return value


def _has_instance_attribute(kind: type, name: str) -> bool:
    if kind is torch.nn.Conv2d:  # it assigns to ``__annotations__``, and so loses all others
        layer = object.__new__(torch.nn.Conv2d)
        vars(layer)["reset_parameters"] = lambda: None  # which would draw
        torch.nn.Conv2d.__init__(layer, 1, 1, 1, device="cpu")
        return hasattr(layer, name)
    return any(name in inspect.get_annotations(base) for base in kind.__mro__)


def _make_stub(path: str) -> Any:
    def fail(*args: Any, **kwargs: Any) -> None:
        raise _make_error(f"torch.{path}")

    return type(path, (), {"__new__": fail})
