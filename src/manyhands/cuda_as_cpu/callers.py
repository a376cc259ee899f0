"""Tells a script's requests from those of libraries, and counts what has been translated.

A script is told that there is a GPU, since it may insist on one. Torch and installed libraries are told the truth, so
that they take their own ways for the CPU.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

from torch.compiler import is_compiling, is_dynamo_compiling

from manyhands._internal.call_stack import CodeOwner, get_module_name, get_owner
from manyhands._internal.cuda_requests import counts
from manyhands._internal.torch_patches import Patch

#: As the main module, these start the script and are not it.
_LAUNCHERS = frozenset({"accelerate", "lightning", "lightning_fabric"})


def count(label: str) -> None:
    """Note a translation for the report."""
    if not is_compiling():
        counts[label] += 1


def find_caller() -> CodeOwner:
    """Return whose code has called this package. A library whose module or command was started is the user's."""
    if is_dynamo_compiling():
        return CodeOwner.USER
    frame = sys._getframe(1)
    while frame.f_globals.get("__package__") == __package__ and frame.f_back is not None:
        frame = frame.f_back
    owner = get_owner(frame)
    if owner is CodeOwner.LIBRARY and get_module_name(frame).partition(".")[0] in _list_main_packages():
        return CodeOwner.USER
    return owner


def _list_main_packages() -> set[str]:
    scope = vars(sys.modules["__main__"])
    names = "__main__", scope.get("__package__"), getattr(scope.get("main"), "__module__", "")
    return {str(name).partition(".")[0] for name in names} - _LAUNCHERS


def answer(label: str, compute: Callable[[], Any] = lambda: None, *, to_others: Any = ...) -> Patch:
    """Return a patch that ignores its arguments. With ``to_others``, only the script gets the computed answer."""

    def patch(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if find_caller() is CodeOwner.USER:
                count(label)
            elif to_others is not ...:
                return to_others
            return compute()

        return wrapper

    return patch


def handle(function: Callable[..., Any]) -> Patch:
    """Return a patch that passes each call to ``function(original, …)``."""

    def patch(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return function(original, *args, **kwargs)

        return wrapper

    return patch


def convert(label: str, **converters: Callable[[Any], Any]) -> Patch:
    """Return a patch that converts these arguments of a Python function, or their defaults."""

    def patch(original: Callable[..., Any]) -> Callable[..., Any]:
        parameters = inspect.signature(original).parameters
        places = {name: n for n, (name, x) in enumerate(parameters.items()) if x.kind is x.POSITIONAL_OR_KEYWORD}

        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            given = list(args)
            for name in converters.keys() & parameters.keys():
                is_positional = places.get(name, len(args)) < len(args)
                old = args[places[name]] if is_positional else kwargs.get(name, parameters[name].default)
                if old is not inspect.Parameter.empty and (new := converters[name](old)) != old:
                    count(label)
                    given.__setitem__(places[name], new) if is_positional else kwargs.update({name: new})
            return original(*given, **kwargs)

        return wrapper

    return patch
