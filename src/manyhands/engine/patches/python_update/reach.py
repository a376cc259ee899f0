"""Tells whether all that an optimizer's step can do to a tensor goes through calls that a function mode sees.

A collective, TorchScript, compiled code, an extension or another thread would miss a write that is put off. Code
reaches only what it names, so this follows every name in every object that has been reached.
"""

import builtins
import collections
import dis
import gc
import inspect
import numbers
import sys
from collections.abc import Iterator
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from manyhands._internal.torch_compat.optimizers import SEEN_MODULES, UNSEEN_MODULES

_VALUES = Tensor, numbers.Number, np.generic, np.ufunc, str, bytes, type(None), torch.dtype, torch.device
_KNOWN_PACKAGES = sys.stdlib_module_names | {"torch", "numpy"}
_UNSEEN = (
    *UNSEEN_MODULES,
    *("threading", "_thread", "concurrent", "multiprocessing", "queue", "asyncio", "ctypes", "importlib"),
)
_UNSEEN_FUNCTIONS = "eval", "exec", "globals", "__import__", "compile"
_UNSEEN_TYPES = torch.ScriptFunction, torch.ScriptMethod, torch.jit.ScriptModule, np.ndarray, memoryview
#: Python calls these without naming them.
_IMPLICIT_NAMES = "init", "call", "enter", "exit", "iter", "next", "getitem", "setitem", "getattr"
#: The most objects that are followed.
MAX_OBJECTS = 100_000


def find_unseen_code(optimizer: Optimizer, step: Any) -> str:
    """Return the name of something that ``step`` may use, and whose work no mode would see; else nothing."""
    names = {f"__{name}__" for name in _IMPLICIT_NAMES}
    reached: dict[int, Any] = {}
    owners: list[Any] = []
    waiting = [optimizer, step]
    while waiting:
        while waiting:
            if isinstance(x := waiting.pop(), _VALUES) or id(x) in reached:
                continue
            reached[id(x)] = x
            is_other = isinstance(x, Optimizer) and x is not optimizer  # which may have a native update of its own
            if is_other or _is_unseen(x) or len(reached) > MAX_OBJECTS:
                name = getattr(x, "__name__", type(x).__name__)
                return next(filter(_get_module(x).startswith, _UNSEEN), name).removesuffix("._")
            waiting += _iter_parts(x, names)
            owners += [x] * hasattr(x, "__dict__")
        for owner in owners:
            if isinstance(owner, ModuleType) or not _is_known(owner) or owner is optimizer:
                is_own = owner is optimizer or any(owner is kind for kind in type(optimizer).__mro__)
                # The optimizer exists already, and its two methods have our wrappers.
                found = names & vars(owner).keys() - ({"__init__", "zero_grad"} if is_own else set())
                found -= {"step"} if owner is optimizer or owner is type(optimizer) else set()
                waiting += [
                    x for x in map(vars(owner).get, found) if id(x) not in reached and not isinstance(x, _VALUES)
                ]
    return ""


def _get_module(x: Any) -> str:
    if isinstance(x, FunctionType):  # its ``__module__`` may be copied from what it wraps
        return str(x.__globals__.get("__name__"))
    if isinstance(x, ModuleType):
        return x.__name__
    if inspect.isbuiltin(x) and not x.__module__:
        return _get_module(x.__self__)
    return str((x if isinstance(x, type) or inspect.isbuiltin(x) else type(x)).__module__)


def _is_known(x: Any) -> bool:
    return _get_module(x).partition(".")[0] in _KNOWN_PACKAGES


def _is_unseen(x: Any) -> bool:
    name = getattr(x, "__name__", "") if inspect.isroutine(x) else ""
    if isinstance(x, ModuleType) or (isinstance(x, type) and issubclass(x, Tensor)):
        return False
    if _is_known(x):
        is_hidden = _get_module(x).startswith(_UNSEEN) and not name.startswith("is_")
        is_hidden = is_hidden or (bool(name) and _may_bypass_modes(x, name))
        return is_hidden or name in _UNSEEN_FUNCTIONS or isinstance(x, _UNSEEN_TYPES)
    if isinstance(x, FunctionType):
        moves_memory = any("set_" in code.co_names for code in _iter_code(x.__code__))  # no mode sees `Tensor.set_`
        return moves_memory or not all(name in sys.modules for name in _list_imports(x))
    # What is left is an extension, unless Python defines it.
    path = getattr(sys.modules.get(_get_module(x)), "__file__", None) or ".py"
    return bool(name) or not path.endswith((".py", ".pyc"))


def _may_bypass_modes(function: Any, name: str) -> bool:
    """Return whether a function of torch may do so. Only operators, questions and a few packages are known not to."""
    module = _get_module(function)
    if module.partition(".")[0] != "torch" or module.startswith(SEEN_MODULES) or isinstance(function, MethodType):
        return False
    is_operator = module == "torch" and not isinstance(getattr(function, "__self__", None), ModuleType)
    return not (is_operator or name.lstrip("_").startswith(("is", "get_", "set_grad", "group_tensors")))


def _list_imports(function: FunctionType) -> list[str]:
    steps = (step for code in _iter_code(function.__code__) for step in dis.get_instructions(code))
    return [step.argval for step in steps if step.opname == "IMPORT_NAME"]


def _iter_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _iter_code(inner)


def _iter_parts(x: Any, names: set[str]) -> Iterator[Any]:
    """Yield what an object leads to without a name. A function adds its own to ``names``."""
    if isinstance(x, FunctionType):
        own = {y for code in _iter_code(x.__code__) for y in (*code.co_names, *code.co_consts) if isinstance(y, str)}
        if not _is_known(x) or _get_module(x).startswith("torch.optim"):
            names |= own
        yield from () if _is_known(x) else (x.__globals__.get(name, vars(builtins).get(name)) for name in own)
        yield from () if _is_known(x) else map(sys.modules.get, _list_imports(x))
        yield x.__defaults__, x.__kwdefaults__, gc.get_referents(*x.__closure__ or ())
    elif isinstance(x, type):
        yield x.__bases__
    elif isinstance(x, MethodType):
        yield x.__func__, x.__self__
    elif not isinstance(x, ModuleType):
        yield type(x)
        if isinstance(x, dict | list | tuple | set | frozenset | collections.deque):
            yield from x.values() if isinstance(x, dict) else x
        # These are the parts of properties, static methods, partial functions and caches.
        parts = "fget", "__func__", "__wrapped__", "func", "args", "keywords", *getattr(type(x), "__slots__", ())
        yield from (getattr(x, name, None) for name in parts if inspect.getattr_static(x, name, None) is not None)
