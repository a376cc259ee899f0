"""Rules for the products and lookups with the large weights of a model that `mh.train` runs layer by layer.

These products are most of a transformer's step, and the kernel is twice as fast as torch's BLAS on Intel's matrix unit
and on AMD processors with AVX-512. A layer is recognized by what it does, not by its class: it has no submodules, and
passes its own weight to `F.linear`, `torch.addmm` or `F.embedding`.

A weight's gradient can be added to ``.grad`` in place. That saves a temporary of the weight's size for each use, and
autograd would keep that of a tied embedding through the whole backward pass.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.arguments import are_defaults
from manyhands._internal.torch_compat.autograd import gradient_hooks
from manyhands._internal.torch_compat.contexts import is_backward_for_all_leaves, is_in_backward, saved_tensors_hooks
from manyhands._internal.torch_compat.kernels import builtin_linear
from manyhands.engine.kernels.bindings.kernels import can_compute
from manyhands.engine.kernels.bindings.kernels import multiply as multiply_natively
from manyhands.engine.tape.follow.single_calls.native_call import CallRule, NativeCall
from manyhands.engine.tape.ir.own_function import OwnFunction

#: A smaller linear layer gains less than the choice of an algorithm costs.
MIN_LINEAR_WEIGHTS = 2**16
#: Called in backward with a weight; returns the tensor that its gradient is added to, or None to leave it to autograd.
GradientLookup = Callable[[Tensor], Tensor | None]


def find_unhooked_gradient(weight: Tensor) -> Tensor | None:
    """Return the ``grad`` of a weight, unless a hook has to see what is added to it."""
    return None if gradient_hooks(weight) else weight.grad


def list_large_weights(module: nn.Module) -> list[Tensor]:
    """Return the matrices of a module whose products are worth a call of the native kernel."""
    return [p for p in module.parameters() if p.dim() == 2 and p.numel() >= MIN_LINEAR_WEIGHTS]


class LargeProducts(NamedTuple):
    """The rules with their options. They also apply under a checkpoint, so they must last through its recomputation."""

    #: A weight whose gradient is added in place passes an empty sparse gradient to its hooks.
    find_gradient: GradientLookup | None = None
    #: If not, torch multiplies, and gradients are only added in place.
    is_native: bool = True
    #: Returns the hooks for saved tensors under which the rules apply; by default, those of a layer's call.
    get_hooks: Callable[[], object] = saved_tensors_hooks
    #: Those of one layer.
    weights: Sequence[Tensor] = ()

    def bind_to_call(self) -> LargeProducts:
        """Return the rules for the call that begins now. They skip a checkpoint inside it, which outlasts them."""
        hooks = self.get_hooks()
        # Whoever calls a layer during backward may ask `torch.autograd.grad` for its gradients.
        return self._replace(get_hooks=lambda: hooks, find_gradient=None if is_in_backward() else self.find_gradient)

    def find_rule(self, func: Any) -> CallRule | None:
        """Return the rule for a torch function, if there is one."""
        if func is builtin_linear:
            return self._choose_linear
        return self._choose_addmm if func is torch.addmm else self._choose_lookup if func is F.embedding else None

    @property
    def multiply(self) -> Callable[..., Tensor]:
        """The function that computes a product."""
        return multiply_natively if self.is_native else _multiply_by_torch

    def _supports_weight(self, weight: Tensor) -> bool:
        is_own = any(weight is own for own in self.weights) and saved_tensors_hooks() == self.get_hooks()
        return is_own and can_compute(weight) and weight.dim() == 2 and weight.is_contiguous()

    def _choose_linear(self, x: Tensor, weight: Tensor, /, bias: Tensor | None = None) -> NativeCall | None:
        return self._choose_product(x, weight, bias, transposes=True)

    def _choose_addmm(self, bias: Tensor, x: Tensor, weight: Tensor, /) -> NativeCall | None:
        return self._choose_product(x, weight, bias, transposes=False) if x.dim() == 2 else None

    def _choose_product(self, x: Tensor, weight: Tensor, bias: Tensor | None, *, transposes: bool) -> NativeCall | None:
        if not self._supports_weight(weight) or not can_compute(x, bias):
            return None
        depth, columns = reversed(weight.shape) if transposes else weight.shape
        if x.shape[-1:] != (depth,) or (bias is not None and bias.shape != (columns,)):
            return None

        def run() -> Tensor:
            result: Tensor = _ProductFunction.apply(x.reshape(-1, depth), weight, bias, transposes, self)
            return result.view(*x.shape[:-1], columns)

        return NativeCall("product", run)

    def _choose_lookup(
        self, indices: Tensor, weight: Tensor, /, *, padding_idx: int | None, **kwargs: Any
    ) -> NativeCall | None:
        if self.find_gradient is None or not are_defaults(F.embedding, (), kwargs) or not self._supports_weight(weight):
            return None
        if type(indices) is not Tensor or indices.is_nested:
            return None
        return NativeCall("lookup", functools.partial(_LookupFunction.apply, indices, weight, padding_idx, self))


class _ProductFunction(OwnFunction):
    @staticmethod
    def forward(
        ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None, transposes: bool, products: LargeProducts
    ) -> Tensor:
        """Compute the output. As in torch, each factor is saved only if the other needs a gradient."""
        factors = x if ctx.needs_input_grad[1] else None, weight if ctx.needs_input_grad[0] else None
        # Torch saves the transposed weight. The marker makes a checkpoint raise if only one of its passes came here.
        ctx.save_for_backward(x.new_empty(0), *factors)
        ctx.weight = weight
        ctx.transposes = transposes
        ctx.products = products
        return products.multiply(x, weight.T if transposes else weight, None if bias is None else bias.contiguous())

    @staticmethod
    def backward(ctx: Any, dy: Tensor) -> tuple[Tensor | None, ...]:
        """Compute the gradients; with torch if they need a graph."""
        _, x, weight = ctx.saved_tensors
        is_native = not torch.is_grad_enabled() and can_compute(dy, x, weight)
        multiply: Callable[[Tensor, Tensor], Tensor] = ctx.products.multiply if is_native else torch.mm
        dy = dy.contiguous()
        dx = None if weight is None else multiply(dy, weight if ctx.transposes else weight.T)
        dw = None
        if x is not None:
            a, b = (dy.T, x) if ctx.transposes else (x.T, dy)
            if is_native and (gradient := _find_gradient(ctx)) is not None:
                dw = _make_empty_gradient(ctx.products.multiply(a, b, gradient, out=gradient))
            else:
                dw = multiply(a, b)
        return dx, dw, dy.sum(0) if ctx.needs_input_grad[2] else None, None, None


class _LookupFunction(OwnFunction):
    @staticmethod
    def forward(ctx: Any, indices: Tensor, weight: Tensor, padding_idx: int | None, products: LargeProducts) -> Tensor:
        """Look up rows of an embedding. It saves what torch saves, which recomputes it under a checkpoint."""
        ctx.save_for_backward(indices)
        ctx.weight = weight
        ctx.shape = weight.shape
        ctx.padding_idx = padding_idx
        ctx.products = products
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
    find_gradient = ctx.products.find_gradient if is_backward_for_all_leaves() else None
    gradient: Tensor | None = None if find_gradient is None else find_gradient(ctx.weight)
    return gradient if gradient is not None and gradient.is_contiguous() else None


def _make_empty_gradient(like: Tensor) -> Tensor:
    """Return zeros without memory. Unlike None, they let autograd call the hooks that follow accumulation."""
    return torch.zeros(like.shape, dtype=like.dtype, layout=torch.sparse_coo)


def _multiply_by_torch(a: Tensor, b: Tensor, addend: Tensor | None = None, *, out: Tensor | None = None) -> Tensor:
    return torch.mm(a, b) if addend is None else torch.addmm(addend, a, b, out=out)
