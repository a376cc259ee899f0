"""Torch's compiler, and how to keep it from loading."""

import contextlib
import functools
import inspect
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from manyhands._internal.torch_lookup import (
    COMPILED,
    FASTER_START,
    find,
    find_entry,
    needs,
    require,
)
from manyhands._internal.torch_patches import patch_torch

#: The owner and name of what `torch.load` calls for a class that is not allowed by default.
SAFE_GLOBALS_ENTRY = find_entry("_weights_only_unpickler._get_user_allowed_globals", FASTER_START)
#: `torch.compiler.disable`, except that it loads the compiler only when its result is first called.
disable_compiler_lazily = find("_compile._disable_dynamo", FASTER_START, fallback=torch.compiler.disable)
#: The owner and name of a function that each call of compiled code calls first. Patching it loads no compiler.
COMPILED_CALL_ENTRY = find_entry("_C._functorch.get_dynamic_layer_stack_depth")
#: Returns None outside a call of compiled code. Inside, the compiler takes each Python frame, also at a graph break.
get_frame_compiler: Callable[[], Any] = find("_C._dynamo.eval_frame.get_eval_frame_callback")

_set_frame_strategy = find("_C._dynamo.eval_frame.set_code_exec_strategy", fallback=None)
_FrameStrategy = find("_C._dynamo.eval_frame._FrameExecStrategy", fallback=None)
_SKIP = find("_C._dynamo.eval_frame._FrameAction.SKIP", fallback=None)
_PACKAGE = f"{Path(__file__).parents[2]}{os.sep}"
#: The built-in models are plain torch, and there to be compiled.
_MODELS = f"{_PACKAGE}tasks{os.sep}models{os.sep}"

COMPILER_MODULE = "torch._dynamo"
#: The attribute of a function in which `disable_compiler_lazily` keeps what it calls instead.
EXCLUDED_FORM = "__dynamo_disable"
#: Modules that the compiler imports, and that scripts use as attributes of packages that torch imports. Older
#: releases lack some.
LOADED_WITH_COMPILER = (
    *(f"torch.distributed.{name}" for name in ("fsdp", "functional_collectives", "nn", "tensor")),
    *(f"torch.fx.experimental.{name}" for name in ("dynamic_spec", "recording", "symbolic_shapes")),
    *("torch.fx.passes.graph_transform_observer", "torch._functorch.config", "ctypes.util", "ctypes.wintypes"),
)


def is_compiler_loaded() -> bool:
    """Return whether torch's compiler has been imported, which takes seconds. Until then, nothing is compiled."""
    return COMPILER_MODULE in sys.modules


def is_under_compiler() -> bool:
    """Return whether the compiler is tracing the caller, or would take the frames of the functions that it calls."""
    return torch.compiler.is_compiling() or get_frame_compiler() is not None


def hide_from_compiler[Hidden: Callable[..., Any]](function: Hidden) -> Hidden:
    """Keep the compiler from taking the frame of a function, and of all that it calls. This loads no compiler."""
    if None not in (_set_frame_strategy, _FrameStrategy, _SKIP):
        _set_frame_strategy(function.__code__, _FrameStrategy(_SKIP, _SKIP))
    return function


def skip_own_frames() -> contextlib.ExitStack:
    """Load the compiler, and keep it from taking any frame of this package until the result is closed.

    It would split a frame at each call that it cannot trace, and free the variables in between. It still inlines our
    wrappers of what compiled code calls, as it does torch's layers, and those then only pass the call on.
    """
    return patch_torch(find("_dynamo.trace_rules"), "check", _wrap_skip_rule)


def _wrap_skip_rule(original: Callable[..., bool]) -> Callable[..., bool]:
    @functools.wraps(original)
    def check(x: Any, *args: Any, **kwargs: Any) -> bool:
        code = x.__code__ if inspect.isfunction(x) or (inspect.ismethod(x) and inspect.isfunction(x.__func__)) else x
        is_own = isinstance(code, CodeType) and code.co_filename.startswith(_PACKAGE)
        return (is_own and not code.co_filename.startswith(_MODELS)) or original(x, *args, **kwargs)

    return check


@needs("nn.Module._modules")
def is_compiled_wrapper(module: nn.Module) -> bool:
    """Return whether ``module`` is what `torch.compile` returns for a module."""
    return "_orig_mod" in module._modules


def find_uncompiled(function: Any) -> Callable[..., Any] | None:
    """Return what `torch.compile` has made this very function of, if that was for its default backend."""
    is_entry = getattr(function, "__globals__", {}).get("__name__") == f"{COMPILER_MODULE}.eval_frame"
    if not (is_entry and hasattr(function, "get_compiler_config")):
        return None
    context = inspect.getclosurevars(function.get_compiler_config).nonlocals.get("self")
    backend = getattr(context, "callback", None)
    while (inner := getattr(backend, "_torchdynamo_orig_backend", None)) is not None:
        backend = inner
    has_inductor = getattr(backend, "compiler_name", "") == "inductor"
    return getattr(function, "_torchdynamo_orig_callable", None) if has_inductor else None


def imitate_compiled(wrapper: Any, compiled: Callable[..., Any]) -> None:
    """Let torch take a wrapper for the compiled function inside it, and so unwrap both to compile that again."""
    functools.update_wrapper(wrapper, compiled)
    vars(wrapper)["_torchdynamo_wrapper_id"] = id(wrapper)  # an older torch unwraps it without this mark


def guarding_module_hooks() -> contextlib.AbstractContextManager[Any]:
    """Return a context in which compiled code notices when the hooks of a module change."""
    config = find("_dynamo.config", COMPILED)
    require(config, "skip_nnmodule_hook_guards")
    context: contextlib.AbstractContextManager[Any] = config.patch(skip_nnmodule_hook_guards=False)
    return context


def find_cpp_compiler() -> str:
    """Return the C++ compiler that `torch.compile` uses, or raise torch's error if it finds none."""
    return str(find("_inductor.cpp_builder.get_cpp_compiler", COMPILED)())


@contextlib.contextmanager
def adding_groups_without_compiler() -> Iterator[None]:
    """Keep a new optimizer from loading the compiler when it adds parameter groups inside the context.

    Loading it takes two seconds in every process. `torch.optim.Optimizer` does so only to exclude its own methods from
    compilation. While it is not loaded, nothing is compiled, and nothing needs to be excluded.
    """
    module = getattr(Optimizer.add_param_group, "__globals__", {}).get("__name__", "")
    if is_compiler_loaded() or not module.startswith("torch."):
        yield
        return
    with patch_torch(Optimizer, "add_param_group", _unwrap):
        yield


def _unwrap(method: Any) -> Any:
    return getattr(method, "__wrapped__", method)
