"""Keeps torch's compiler from loading until something uses it. That takes seconds, and most scripts never compile.

Optimizers, checkpointing, DistributedDataParallel and torchvision import it only to exclude their own functions from
compilation, or to read a setting. While it is not loaded, nothing is compiled, and the settings are the defaults. Any
other import of it ends all this.
"""

import builtins
import contextlib
import functools
import importlib
import importlib.util
import inspect
import sys
from collections.abc import Callable, Collection, Sequence
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils import checkpoint

from manyhands._internal.grouping import group_by
from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.torch_compat.compiler import (
    COMPILER_MODULE,
    EXCLUDED_FORM,
    LOADED_WITH_COMPILER,
    SAFE_GLOBALS_ENTRY,
    disable_compiler_lazily,
    is_compiler_loaded,
)
from manyhands._internal.torch_lookup import FASTER_START, explain_missing
from manyhands._internal.torch_patches import ABSENT, exchange_attribute, intercept_torch, patch_torch

#: The modules of torchvision that import a function of the compiler, and that call `torch.compiler.disable`.
_IMPORTING, _DISABLING = "torchvision.ops.roi_align", "torchvision.tv_tensors"
DEFAULT_DDP_MODE = "ddp_optimizer"


class _Forwarding(SimpleNamespace):
    """Has some attributes of its own, and the others of a ``module``."""

    def __getattr__(self, name: str) -> Any:
        return getattr(importlib.import_module(self.module), name)


def _call_compiler(module: str, name: str, /, *args: Any, **kwargs: Any) -> Any:
    return getattr(importlib.import_module(module), name)(*args, **kwargs)


def _list_safe_globals(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    importlib.import_module(COMPILER_MODULE)  # which allows further classes, such as those of jagged tensors
    return original(*args, **kwargs)


def _get_ddp_mode() -> Any:
    return _call_compiler(_UTILS.module, "get_optimize_ddp_mode") if is_compiler_loaded() else DEFAULT_DDP_MODE


_UTILS = _Forwarding(module=f"{COMPILER_MODULE}.utils", get_optimize_ddp_mode=_get_ddp_mode)
_COMPILER = _Forwarding(module=COMPILER_MODULE, graph_break=lambda: None, utils=_UTILS)
_TORCH = _Forwarding(module="torch", is_grad_enabled=torch.is_grad_enabled, set_grad_enabled=torch.set_grad_enabled)
vars(_TORCH)[COMPILER_MODULE.removeprefix("torch.")] = _COMPILER


def _import(name: str, scope: Any = None, own: Any = None, names: Sequence[str] | None = (), level: int = 0) -> Any:
    """Do what ``__import__`` does, but put off loading the compiler."""
    if not level and not is_compiler_loaded():
        if name == COMPILER_MODULE and not names:
            return _TORCH
        if name == f"{COMPILER_MODULE}.utils" and names == ("is_compile_supported",):
            return SimpleNamespace(is_compile_supported=functools.partial(_call_compiler, name, *names))
    return builtins.__import__(name, scope, own, names, level)


def _copy_builtins() -> dict[str, Any]:
    return vars(builtins) | {"__import__": _import}


def _defer_own_import(function: Any, **replaced: Any) -> Any:
    """Return a copy of a function, with the same code, whose ``import`` statements put off loading the compiler."""
    scope = function.__globals__ | {"__builtins__": _copy_builtins()} | replaced
    copy = FunctionType(function.__code__, scope, None, function.__defaults__, function.__closure__)
    copy.__kwdefaults__ = function.__kwdefaults__
    functools.update_wrapper(copy, function)
    vars(copy).update(vars(function))
    return copy


class CompilerImport:
    """Puts off the import, unless it has happened. The owner has to tell it of all later imports."""

    def __init__(self) -> None:
        self._undo = contextlib.ExitStack()
        self._during_import = contextlib.ExitStack()
        self._is_enabled = is_enabled("compiler_import") and not explain_missing(FASTER_START)
        if is_compiler_loaded() or not self._is_enabled:
            return
        self._undo.enter_context(intercept_torch(*SAFE_GLOBALS_ENTRY, _list_safe_globals))
        lazy_code = getattr(disable_compiler_lazily(lambda: None), "__code__", None)
        for function in (x for owner in (Optimizer, checkpoint, DistributedDataParallel) for x in vars(owner).values()):
            if isinstance(function, FunctionType):
                inner = inspect.unwrap(function, stop=lambda x: getattr(x, "__code__", None) is lazy_code)
                if getattr(inner, "__code__", None) is lazy_code:
                    self._skip_exclusion(vars(inner)["__wrapped__"])
        defer_import = functools.partial(_defer_own_import, torch=_TORCH)
        self._undo.enter_context(patch_torch(DistributedDataParallel, "__init__", defer_import))
        for kind in vars(torch.optim).values():
            step = vars(kind).get("step") if isinstance(kind, type) else None
            if isinstance(step, FunctionType) and COMPILER_MODULE in step.__code__.co_names:
                exchange_attribute(kind, "step", _defer_own_import(step))
        for package, modules in group_by(LOADED_WITH_COMPILER, lambda name: name.rpartition(".")[0]).items():
            if package in sys.modules:
                self._import_on_access(sys.modules[package], modules)

    def _skip_exclusion(self, function: Callable[..., Any]) -> None:
        exchange_attribute(function, EXCLUDED_FORM, function)
        self._undo.callback(exchange_attribute, function, EXCLUDED_FORM, ABSENT)

    def _import_on_access(self, package: ModuleType, modules: Collection[str]) -> None:
        """Serve a script that uses a module without importing it, since its optimizer has done that in plain torch."""
        earlier = vars(package).get("__getattr__")

        def get_attribute(name: str) -> Any:
            if (module := f"{package.__name__}.{name}") in modules and importlib.util.find_spec(module):
                return importlib.import_module(module)
            if earlier is not None:
                return earlier(name)
            raise AttributeError(f"module {package.__name__!r} has no attribute {name!r}")

        exchange_attribute(package, "__getattr__", get_attribute)
        self._undo.callback(exchange_attribute, package, "__getattr__", earlier or ABSENT)

    def is_watched(self, name: str) -> bool:
        """Note that a module is about to be imported; return whether `begin` and `end` should be called for it."""
        if name == COMPILER_MODULE:
            self._undo.close()
        return name in (_IMPORTING, _DISABLING) and self._is_enabled and not is_compiler_loaded()

    def begin(self, module: ModuleType) -> None:
        """Prepare a module of torchvision for its execution."""
        if module.__name__ == _IMPORTING:
            vars(module)["__builtins__"] = _copy_builtins()
        else:
            self._during_import.enter_context(patch_torch(torch.compiler, "disable", self._wrap_disable))

    def end(self, module: ModuleType, *, has_succeeded: bool) -> None:
        """Undo that."""
        if module.__name__ == _DISABLING:
            self._during_import.close()

    def _wrap_disable(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def disable(*args: Any, **kwargs: Any) -> Any:
            if kwargs or len(args) != 1 or not isinstance(args[0], FunctionType) or is_compiler_loaded():
                return original(*args, **kwargs)
            self._skip_exclusion(args[0])
            return disable_compiler_lazily(args[0])

        return disable if disable_compiler_lazily is not original else original
