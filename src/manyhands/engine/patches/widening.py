"""Computes single products, convolutions and attention of half precision in float32, and rounds each result once.

Without instructions for such a type, torch takes several times as long as for float32, and with AVX2 dozens of times.
These kernels lie below autograd, so they serve backward passes, custom functions and optimizers, and all tensors keep
their dtypes. They also see those operators' calls in float32, and so are registered only once half precision appears.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.operator_hooks import OperatorHooks
from manyhands._internal.torch_compat.operators import CPU_FLASH_ATTENTION
from manyhands._internal.torch_compat.tensors import storage_id
from manyhands._internal.torch_patches import patch_torch
from manyhands.engine.kernels.bindings.kernels import count_threads
from manyhands.engine.operators import half_precision
from manyhands.engine.tape.compile.encoding import run_kernel
from manyhands.engine.tape.ir.sizes import can_broadcast
from manyhands.engine.tape.ir.switches import count_block
from manyhands.engine.tape.lower.builder import MIN_PARALLEL_FLOPS
from manyhands.engine.tape.lower.rules.products import ProductSplit

#: Torch computes a product of fewer multiplications sooner than Python can hand it over.
MIN_PRODUCT_WORK = 2**14


@contextlib.contextmanager
def use_widening() -> Iterator[None]:
    """Widen half precision inside the context, from its first use on."""
    try:
        with half_precision.allow_widening(_hooks.register), patch_torch(torch.autocast, "__enter__", _wrap_entry):
            yield
    finally:
        # If the kernels stay, as they do while other threads exist, they pass all calls on.
        if not any(map(half_precision.is_widened, half_precision.HALF_DTYPES)):
            _hooks.remove()


def _wrap_entry(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def enter(self: torch.autocast) -> Any:
        if torch.compiler.is_compiling():
            return original(self)
        count_block()
        result = original(self)
        if torch.is_autocast_enabled("cpu"):
            half_precision.note_use(torch.get_autocast_dtype("cpu"))
        return result

    return enter


def _multiply(ndim: int, _: Any, /, *operands: Tensor, beta: Any = 1, alpha: Any = 1, out: Tensor | None = None) -> Any:
    *addends, a, b = operands
    if a.dim() != ndim or b.dim() != ndim or b.shape[:-1] != (*a.shape[:-2], a.shape[-1]):
        return NotImplemented
    shape, work = (*a.shape[:-1], b.shape[-1]), a.numel() * b.shape[-1]
    if work < MIN_PRODUCT_WORK or not alpha or not {type(alpha), type(beta)} <= {int, float}:
        return NotImplemented
    if any(x.dtype is not a.dtype for x in operands) or not all(can_broadcast(x.shape, shape) for x in addends):
        return NotImplemented
    if shape[-2] == 1 and b.stride(-2) == 1:  # torch's scalar products widen in registers
        return NotImplemented
    if out is not None and (
        (out.shape, out.dtype) != (shape, a.dtype) or storage_id(out) in (storage_id(a), storage_id(b))
    ):
        return NotImplemented
    result = out if out is not None and out.is_contiguous() else a.new_empty(shape)
    bias = None
    for x in addends if beta else ():
        bias = x.float().mul_(beta).expand(*x.shape[:-1], shape[-1]).contiguous().expand(shape)
    words: list[Any] = [*(1, *shape)[-3:], a.shape[-1]]
    for x in a, b, result:
        words += x, half_precision.FORMATS.index(a.dtype), *(0, *x.stride())[-3:]
    words[-1:] = (None, 0, 0) if bias is None else (bias, *(0, *bias.stride())[-3:-1])
    words += alpha, ProductSplit.COLUMNS if ndim == 2 and shape[0] < shape[1] else ProductSplit.ROWS, None, 0, None
    run_kernel("matrix_product", words, min(count_threads(), 1 + 2 * work // MIN_PARALLEL_FLOPS))
    return result if out is None or out is result else out.copy_(result)


def _add_product(ndim: int, run: Any, out: Tensor, /, *factors: Tensor, **options: Any) -> Any:
    return _multiply(ndim, run, out, *factors, **options, out=out)


def _run_in_float32(run: Callable[..., Any], /, *args: Any, operands: int, rounded: int = 3, **kwargs: Any) -> Any:
    """Run an operator whose first ``operands`` have one dtype, as its first ``rounded`` results do."""
    dtype = args[0].dtype
    if any(x is not None and x.dtype is not dtype for x in args[:operands]):
        return NotImplemented

    def widen(x: Any) -> Any:
        if not isinstance(x, Tensor) or x.dtype is not dtype:
            return x
        return x[tuple(slice(None if step else 1) for step in x.stride())].float().expand(x.shape)

    result = run(*map(widen, args), **{name: widen(x) for name, x in kwargs.items()})
    if isinstance(result, Tensor):
        return result.to(dtype)
    return tuple(x if x is None or index >= rounded else x.to(dtype) for index, x in enumerate(result))


#: Each gets a function that runs torch's kernel, and the operator's arguments. It may return `NotImplemented`.
_KERNELS: dict[str, Callable[..., Any]] = {
    **dict.fromkeys(("mm", "mm.out", "addmm", "addmm.out"), functools.partial(_multiply, 2)),
    **dict.fromkeys(("bmm", "bmm.out", "baddbmm", "baddbmm.out"), functools.partial(_multiply, 3)),
    "addmm_": functools.partial(_add_product, 2),
    "baddbmm_": functools.partial(_add_product, 3),
    **dict.fromkeys(("convolution", "convolution_backward"), functools.partial(_run_in_float32, operands=3)),
    CPU_FLASH_ATTENTION: functools.partial(_run_in_float32, operands=3, rounded=1),
    f"{CPU_FLASH_ATTENTION}_backward": functools.partial(_run_in_float32, operands=5),
}


def _handle(kernel: Callable[..., Any], run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    result = kernel(run, *args, **kwargs) if half_precision.is_widened(args[0].dtype) else NotImplemented
    return run(*args, **kwargs) if result is NotImplemented else result


_hooks = OperatorHooks({name: functools.partial(_handle, kernel) for name, kernel in _KERNELS.items()})
