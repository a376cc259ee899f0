"""Routes the large matrix products of single layers to the native kernel, in steps that torch computes.

These products are most of a transformer's step, and the kernel is twice as fast as torch's BLAS on AMD processors with
AVX-512. A layer is recognized by what it does, not by its class: it has no submodules, and passes its own weight to
`F.linear`, `torch.addmm` or `F.embedding`.

A weight's gradient can be added to ``.grad`` in place. That saves a temporary of the weight's size for each use, and
autograd would keep that of a tied embedding through the whole backward pass.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from manyhands._internal.arguments import are_defaults
from manyhands._internal.patching import wrap_module_call
from manyhands._internal.torch_compat import (
    call_override,
    gradient_hooks,
    is_backward_for_all_leaves,
    is_in_backward,
    own_children,
    saved_tensors_hooks,
)
from manyhands.engines.patches.operators import MIN_LINEAR_WEIGHTS
from manyhands.engines.tape.executable import run_kernel
from manyhands.engines.tape.rules.products import MIN_ROWS_PER_THREAD, ProductSplit
from manyhands.operators.bindings.kernels import can_compute, count_threads, get_address, is_torch_tracing

#: Called in backward with a weight; returns the tensor that its gradient is added to, or None to leave it to autograd.
GradientLookup = Callable[[Tensor], Tensor | None]


class _Routing(NamedTuple):
    multiply: Callable[..., Tensor]  # as `_multiply`
    find_gradient: GradientLookup | None
    get_hooks: Callable[[], object]  # those for saved tensors, under which products are routed


def find_unhooked_gradient(weight: Tensor) -> Tensor | None:
    """Return the ``grad`` of a weight, unless a hook has to see what is added to it."""
    return None if gradient_hooks(weight) else weight.grad


def use_native_products(
    model: nn.Module,
    find_gradient: GradientLookup | None = None,
    *,
    native: bool = True,
    skip: Collection[nn.Module] = (),
    for_one_call: bool = False,
) -> contextlib.ExitStack:
    """Route the products with a model's large float32 weights to the native kernel until the result is closed.

    Results equal torch's up to the order of summation. Layers whose call is already replaced are skipped. A weight
    whose gradient is added in place passes an empty sparse gradient to its hooks. ``native=False`` leaves the
    products to torch, and only adds gradients in place. ``for_one_call`` skips checkpoints that begin later, since they
    are recomputed after the result is closed.
    """
    hooks = saved_tensors_hooks()
    get_hooks = (lambda: hooks) if for_one_call else saved_tensors_hooks
    routing = _Routing(_multiply if native else _multiply_by_torch, find_gradient, get_hooks)
    with contextlib.ExitStack() as stack:
        for layer in model.modules():
            weights = [p for p in layer.parameters(recurse=False) if p.dim() == 2 and p.numel() >= MIN_LINEAR_WEIGHTS]
            if weights and not own_children(layer) and call_override(layer) is None and layer not in skip:
                stack.enter_context(wrap_module_call(layer, functools.partial(_call_layer, weights, routing)))
        return stack.pop_all()


def _call_layer(
    weights: Sequence[Tensor], routing: _Routing, call: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    if is_torch_tracing():
        return call(*args, **kwargs)
    # Whoever calls a layer during backward may ask `torch.autograd.grad` for its gradients.
    with _ProductMode(weights, routing._replace(find_gradient=None) if is_in_backward() else routing):
        return call(*args, **kwargs)


class _ProductMode(TorchFunctionMode):
    """Replaces the supported uses of ``weights`` during one call of their layer."""

    def __init__(self, weights: Sequence[Tensor], routing: _Routing) -> None:
        super().__init__()
        self._weights = weights
        self._routing = routing
        self._hooks = routing.get_hooks()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = None
        if func is F.linear and len(args) <= 3 and not kwargs:
            result = self._multiply(*args, transposes=True)
        elif func is torch.addmm and len(args) == 3 and not kwargs and args[1].dim() == 2:
            result = self._multiply(args[1], args[2], args[0], transposes=False)
        elif func is F.embedding:  # torch passes all its options by keyword
            result = self._look_up(*args, **kwargs)
        return func(*args, **(kwargs or {})) if result is None else result

    def _supports_weight(self, weight: Tensor) -> bool:
        # Other hooks mean a checkpoint within the layer, which is recomputed without this mode.
        is_own = any(weight is own for own in self._weights) and saved_tensors_hooks() == self._hooks
        return is_own and can_compute(weight) and weight.dim() == 2 and weight.is_contiguous()

    def _multiply(self, x: Tensor, weight: Tensor, bias: Tensor | None = None, *, transposes: bool) -> Tensor | None:
        if not self._supports_weight(weight) or not can_compute(x, bias):
            return None
        depth, columns = reversed(weight.shape) if transposes else weight.shape
        if x.shape[-1:] != (depth,) or (bias is not None and bias.shape != (columns,)):
            return None
        rows = x.reshape(-1, depth)
        result: Tensor = _ProductFunction.apply(rows, weight, bias, transposes, self._routing)  # type: ignore[no-untyped-call]
        return result.view(*x.shape[:-1], columns)

    def _look_up(
        self, indices: Tensor, weight: Tensor, *args: Any, padding_idx: int | None, **kwargs: Any
    ) -> Tensor | None:
        is_plain = are_defaults(F.embedding, args, kwargs)
        if self._routing.find_gradient is None or not is_plain or not self._supports_weight(weight):
            return None
        if type(indices) is not Tensor or indices.is_nested:
            return None
        result: Tensor = _LookupFunction.apply(indices, weight, padding_idx, self._routing)  # type: ignore[no-untyped-call]
        return result


class _ProductFunction(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None, transposes: bool, routing: _Routing
    ) -> Tensor:
        """Compute the output. As in torch, each factor is saved only if the other needs a gradient."""
        ctx.save_for_backward(x if ctx.needs_input_grad[1] else None, weight if ctx.needs_input_grad[0] else None)
        ctx.weight = weight
        ctx.transposes = transposes
        ctx.routing = routing
        return routing.multiply(x, weight.T if transposes else weight, None if bias is None else bias.contiguous())

    @staticmethod
    def backward(ctx: Any, dy: Tensor) -> tuple[Tensor | None, ...]:
        """Compute the gradients; with torch if they need a graph."""
        x, weight = ctx.saved_tensors
        is_native = not torch.is_grad_enabled() and can_compute(dy, x, weight)
        multiply: Callable[[Tensor, Tensor], Tensor] = ctx.routing.multiply if is_native else torch.mm
        dy = dy.contiguous()
        dx = None if weight is None else multiply(dy, weight if ctx.transposes else weight.T)
        dw = None
        if x is not None:
            a, b = (dy.T, x) if ctx.transposes else (x.T, dy)
            if is_native and (gradient := _find_gradient(ctx)) is not None:
                dw = _make_empty_gradient(ctx.routing.multiply(a, b, gradient, out=gradient))
            else:
                dw = multiply(a, b)
        return dx, dw, dy.sum(0) if ctx.needs_input_grad[2] else None, None, None


class _LookupFunction(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, indices: Tensor, weight: Tensor, padding_idx: int | None, routing: _Routing) -> Tensor:
        """Look up rows of an embedding. It saves what torch saves, which recomputes it under a checkpoint."""
        ctx.save_for_backward(indices)
        ctx.weight = weight
        ctx.shape = weight.shape
        ctx.padding_idx = padding_idx
        ctx.routing = routing
        return F.embedding(indices, weight, padding_idx)

    @staticmethod
    def backward(ctx: Any, dy: Tensor) -> tuple[Tensor | None, ...]:
        """Add the gradient to the rows that were looked up, except that of padding."""
        indices, rows = ctx.saved_tensors[0].reshape(-1), dy.reshape(-1, ctx.shape[1])
        if ctx.padding_idx is not None:
            is_kept = indices != ctx.padding_idx % ctx.shape[0]
            indices, rows = indices[is_kept], rows[is_kept]
        gradient = None if torch.is_grad_enabled() else _find_gradient(ctx)
        if gradient is None:
            return None, dy.new_zeros(ctx.shape).index_add_(0, indices, rows), None, None
        return None, _make_empty_gradient(gradient.index_add_(0, indices, rows)), None, None


def _find_gradient(ctx: Any) -> Tensor | None:
    """Return the contiguous tensor to which a function adds its weight's gradient in place, if there is one."""
    find_gradient = ctx.routing.find_gradient if is_backward_for_all_leaves() else None
    gradient: Tensor | None = None if find_gradient is None else find_gradient(ctx.weight)
    return gradient if gradient is not None and gradient.is_contiguous() else None


def _make_empty_gradient(like: Tensor) -> Tensor:
    """Return zeros without memory. Unlike None, they let autograd call the hooks that follow accumulation."""
    return torch.zeros(like.shape, dtype=like.dtype, layout=torch.sparse_coo)


def _multiply_by_torch(a: Tensor, b: Tensor, addend: Tensor | None = None, *, out: Tensor | None = None) -> Tensor:
    return torch.mm(a, b) if addend is None else torch.addmm(addend, a, b, out=out)


def _multiply(a: Tensor, b: Tensor, addend: Tensor | None = None, *, out: Tensor | None = None) -> Tensor:
    """Return ``a @ b + addend``. The factors have any strides; ``addend`` is a contiguous row, or ``out`` itself."""
    (rows, depth), columns, threads = a.shape, b.shape[1], count_threads()
    out = a.new_empty((rows, columns)) if out is None else out
    split = ProductSplit.ROWS if rows >= min(columns, MIN_ROWS_PER_THREAD * threads) else ProductSplit.COLUMNS
    arguments = [
        *(1, rows, columns, depth),
        *(a.data_ptr(), 0, *a.stride()),
        *(b.data_ptr(), 0, *b.stride()),
        *(out.data_ptr(), 0, columns),
        *(get_address(addend), 0, columns if addend is out else 0),
        *(1.0, split, None, 0),
    ]
    run_kernel("matrix_product", arguments, threads)
    return out
