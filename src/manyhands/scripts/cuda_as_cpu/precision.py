"""Translates CUDA's autocast. It is a request for speed, and on a CPU float32 is the fastest way to serve it.

A script that makes tensors of half precision by itself relies on autocast to mix them with others. From the first such
tensor on it gets the CPU's autocast, which then also computes in float32 what CUDA's does.
"""

import functools
import sys
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.compiler import is_dynamo_compiling

from manyhands._internal.call_stack import get_module_name, iter_frames
from manyhands._internal.operator_hooks import OperatorHooks
from manyhands._internal.torch_compat.contexts import is_in_custom_function, saved_tensors_hooks
from manyhands._internal.torch_compat.devices import ANTIALIASED_UPSAMPLINGS, CODE_GENERATOR
from manyhands.engine.operators import half_precision
from manyhands.engine.operators.half_precision import HALF_DTYPES
from manyhands.scripts.cuda_as_cpu.callers import count

#: These overflow in half precision, lose too much, or reject mixed types.
_IN_FLOAT32 = (
    *("layer_norm", "group_norm", "softmax.int", "log_softmax.int", "sum", "sum.dim_IntList", "cumsum", "logsumexp"),
    *("exp", "expm1", "log", "log1p", "log2", "log10", "pow.Tensor_Scalar", "pow.Tensor_Tensor", "reciprocal", "rsqrt"),
    *("softplus", "linalg_vector_norm", "cosine_similarity", "cumprod", "pow.Scalar", "lstm.input", "lstm.data"),
    *(f"{name}.vec" for name in ANTIALIASED_UPSAMPLINGS),
)
#: These reject mixed types.
_IN_WIDEST = "mv", "addmv", "dot", "scatter_add", "index_put", "bilinear", "tensordot", "cross"
_LABEL = "dtypes of CUDA's kernels"
_WITHOUT_HALF = (*ANTIALIASED_UPSAMPLINGS, "avg_pool3d", "multi_margin_loss")


class _State(threading.local):
    has_half = False  # of the class, for all threads

    def __init__(self) -> None:
        #: For each autocast that this thread is in, whether it is CUDA's and enabled.
        self.contexts: list[bool] = []
        #: For each of CUDA's among them, the settings before it. They only answer `torch.is_autocast_enabled`.
        self.cuda_settings: list[tuple[bool, torch.dtype]] = []


_state = _State()


def reset() -> None:
    """Forget what the script has made."""
    _State.has_half = False
    _hooks.remove()


def note_dtype(dtype: Any) -> None:
    """Note an argument that may be the dtype of a new tensor."""
    if (dtype is torch.bfloat16 or dtype is torch.float16) and not is_dynamo_compiling():
        if not _State.has_half and any(
            get_module_name(x).startswith(CODE_GENERATOR) for x in iter_frames(sys._getframe())
        ):
            return
        half_precision.note_use(dtype)
        if not _State.has_half:
            _State.has_half = True
            if saved_tensors_hooks() or is_in_custom_function():  # a checkpoint has noted that autocast is off
                _state.contexts.clear()
            _apply_innermost()


def create(
    original: Callable[..., None], self: Any, /, device_type: Any, dtype: Any = None, *args: Any, **kwargs: Any
) -> None:
    """Initialize a `torch.autocast`."""
    if isinstance(device_type, str) and device_type.partition(":")[0] == "cuda":
        device_type, dtype = "cpu", dtype or torch.get_autocast_dtype("cuda")
        self.stands_for_cuda = dtype
        if dtype not in half_precision.HALF_DTYPES:
            dtype, args, kwargs = None, (), {"enabled": False}
    original(self, device_type, dtype, *args, **kwargs)


def create_for_trainer(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Return a trainer's autocast, which it would have made for CUDA."""
    context = original(*args, **kwargs)
    context.stands_for_cuda = getattr(context, "fast_dtype", None)
    return context


def enter(original: Callable[..., Any], self: Any, /) -> Any:
    """Enter one."""
    if is_dynamo_compiling():
        return original(self)
    result = original(self)
    if hasattr(self, "stands_for_cuda"):
        _state.cuda_settings.append((torch.is_autocast_enabled("cuda"), torch.get_autocast_dtype("cuda")))
        _set_for_cuda(torch.is_autocast_enabled("cpu"), self.stands_for_cuda)
    _state.contexts.append(hasattr(self, "stands_for_cuda") and torch.is_autocast_enabled("cpu"))
    _apply_innermost()
    return result


def _set_for_cuda(is_enabled: bool, dtype: torch.dtype) -> None:
    torch.set_autocast_enabled("cuda", is_enabled)
    torch.set_autocast_dtype("cuda", dtype)


def leave(original: Callable[..., Any], self: Any, /, *args: Any) -> Any:
    """Leave one."""
    result = original(self, *args)
    if not is_dynamo_compiling():
        if hasattr(self, "stands_for_cuda") and _state.cuda_settings:
            _set_for_cuda(*_state.cuda_settings.pop())
        del _state.contexts[-1:]
        _apply_innermost()
    return result


def _apply_innermost() -> None:
    if any(_state.contexts[-1:]):
        count("autocast" if _State.has_half else "autocast (as float32)")
        torch.set_autocast_enabled("cpu", _State.has_half)
        if _State.has_half:
            _hooks.register()


def widen(x: Any) -> Any:
    """Return an argument with its tensors of half precision in float32."""
    if isinstance(x, list):
        return list(map(widen, x))
    return x.float() if isinstance(x, Tensor) and x.dtype in half_precision.HALF_DTYPES else x


def _run_in_float32(run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with torch.autocast("cpu", enabled=False):
        return run(*(map(widen, args) if _State.has_half else args), **kwargs)


def _run_in_widest(run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    is_mixed = len({x.dtype for x in args if isinstance(x, Tensor) and x.is_floating_point()}) > 1
    if is_mixed:
        return _run_in_float32(run, *args, **kwargs)
    with torch.autocast("cpu", enabled=False):  # the compiler's dispatcher would come back here
        return run(*args, **kwargs)


_hooks = OperatorHooks(
    dict.fromkeys(_IN_FLOAT32, _run_in_float32) | dict.fromkeys(_IN_WIDEST, _run_in_widest), "AutocastCPU"
)


def _run_widened(run: Callable[..., Tensor], x: Tensor, /, *args: Any, **kwargs: Any) -> Tensor:
    if x.dtype not in HALF_DTYPES:
        return run(x, *args, **kwargs)
    count(_LABEL)
    return run(*widen([x, *args]), **kwargs).to(x.dtype)


def count_values(original: Callable[..., Tensor], /, input: Tensor, *args: Any, out: Any = None, **kwargs: Any) -> Any:
    """Do what `torch.histc` does. The compiler rejects integers before a hook could see them."""
    if type(input) is not Tensor or input.is_floating_point():
        return original(input, *args, **kwargs) if out is None else original(input, *args, out=out, **kwargs)
    count(_LABEL)
    counts = original(input.double(), *args, **kwargs).to(input.dtype)
    return counts if out is None else out.resize_as_(counts).copy_(counts)


def _multiply(product: Callable[..., Tensor], _: Any, /, *args: Any, **kwargs: Any) -> Tensor:
    count(_LABEL)
    *factors, dtype = args
    with torch.autocast("cpu", enabled=False):
        return product(*widen(factors), **kwargs).to(dtype)


hooks = OperatorHooks(
    {name: _run_widened for forward in _WITHOUT_HALF for name in (forward, f"{forward}_backward")}
    | {
        f"{x.__name__}.dtype": functools.partial(_multiply, x)
        for x in (torch.mm, torch.bmm, torch.addmm, torch.baddbmm)
    }
)
