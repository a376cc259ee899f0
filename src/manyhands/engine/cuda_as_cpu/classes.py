"""Intercepts the calls of a class and the attributes of a module, while both stay the objects that they are.

A replacement of `torch.device` would break pickle, TorchScript and each ``type(x) is torch.device``. So the object gets
another class instead, which derives from its present one and adds no field.
"""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from manyhands.engine.cuda_as_cpu.callers import count, is_script


@dataclass(frozen=True)
class ClassSwap:
    """A row's patch that passes a special method's calls to ``handle(original, …)``, for that object alone."""

    method: str
    handle: Callable[..., Any]

    @contextlib.contextmanager
    def apply(self, target: Any) -> Iterator[None]:
        """Swap the class of ``target`` inside the context."""
        before = type(target)
        inherited = getattr(before, self.method)

        def method(own: Any, /, *args: Any, **kwargs: Any) -> Any:
            original = inherited.__get__(own, before)
            return self.handle(original, *args, **kwargs) if own is target else original(*args, **kwargs)

        # A class of classes would otherwise hide these attributes of the target with its own.
        kept = {name: vars(type)[name] for name in ("__module__", "__doc__") if isinstance(target, type)}
        after = type(before.__name__, (before,), {self.method: method} | kept)
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(after))  # the reference that an object has to its class
        # Python rejects an assignment to ``__class__`` of a class. It is the last field of each object's header.
        field = ctypes.c_void_p.from_address(id(target) + object.__basicsize__ - ctypes.sizeof(ctypes.c_void_p))
        field.value = id(after)
        try:
            yield
        finally:
            field.value = id(before)


def handle_creation(function: Callable[..., Any]) -> ClassSwap:
    """Return a patch that passes each call of a class to ``function(original, …)``."""
    return ClassSwap("__call__", function)


def answer_attributes(**answers: Callable[[], Any]) -> ClassSwap:
    """Return a patch of a module that computes these attributes for the script. All others get the module's own."""

    def get_attribute(original: Callable[[str], Any], name: str) -> Any:
        if name in answers and is_script():
            count("queries")
            return answers[name]()
        return original(name)

    return ClassSwap("__getattribute__", get_attribute)
