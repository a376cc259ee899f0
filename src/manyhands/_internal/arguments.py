"""Recognize arguments that a newer torch has added to a function that manyhands wraps.

A wrapper names the parameters that it knows, takes the rest as ``*args, **kwargs``, and passes them on. It may replace
torch's computation only if they ask for nothing. Torch's own callers pass new keywords at their defaults.
"""

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any


def are_defaults(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether a call of ``function`` is certain to be the same without these further arguments.

    >>> def norm(x, dtype=None): ...
    >>> [are_defaults(norm, (), kwargs) for kwargs in ({}, {"dtype": None}, {"dtype": float}, {"other": None})]
    [True, True, False, False]
    """
    if args or not kwargs:
        return not args
    defaults = read_defaults(getattr(function, "__func__", function))
    return all(name in defaults and _is_same(value, defaults[name]) for name, value in kwargs.items())


def read_defaults(function: Callable[..., Any]) -> Mapping[str, Any]:
    """Return the default of each optional parameter of ``function``."""
    return _read_defaults(inspect.unwrap(function))  # a cached wrapper would keep its worker alive


@functools.cache
def _read_defaults(function: Callable[..., Any]) -> Mapping[str, Any]:
    parameters = inspect.signature(function).parameters.values()
    return {p.name: p.default for p in parameters if p.default is not p.empty}


def _is_same(value: Any, default: Any) -> bool:
    return type(value) is type(default) and (value == default) is True
