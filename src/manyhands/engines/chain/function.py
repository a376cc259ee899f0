"""Wraps a chain of native layers as one autograd function of the chain's inputs and parameters.

Hooks on parameters, micro-batches and exchanges during backward therefore work as usual. The native library computes
one plain backward pass for each forward pass. For gradients of gradients, batched gradients and further passes, torch
repeats the forward pass.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import has_torch_function

from manyhands.engines.chain.lowering import LoweredModel
from manyhands.operators.bindings.chain import NativeChain, draw_dropout, make_pointer_array
from manyhands.operators.bindings.chain_layers import (
    BatchNormLayer,
    ChainLayer,
    ConvolutionLayer,
    DropoutLayer,
    LinearLayer,
    PoolingLayer,
    PoolingMode,
)
from manyhands.operators.bindings.kernels import can_compute

#: Largest difference from near-ties and rounding, as a fraction of the norm of a chain's outputs or gradients.
CHAIN_TOLERANCE = 0.05


def is_plain_batch(x: Any) -> bool:
    """Return whether native layers can take ``x``: a plain batch of two or more float32 samples, with no torch mode
    active.
    """
    return type(x) is Tensor and not has_torch_function((x,)) and can_compute(x) and x.dim() > 1 and len(x) > 1


class DifferentiableChain:
    """A sequence of native layers, callable as one differentiable autograd operator.

    ``splits_backward``: backward runs twice with the same output gradient, first for the inputs and then for the
    parameters. A chain computes both at once, so the second pass returns what the first one has stored.
    """

    def __init__(self, lowered: LoweredModel, *, splits_backward: bool = False) -> None:
        self.lowered = lowered
        self.splits_backward = splits_backward
        parameters = {id(p): p for layer in lowered.layers for p in (layer.weight, layer.bias) if p is not None}
        self.parameters = list(parameters.values())
        self._free: list[_ChainInstance] = []

    def __call__(self, x: Tensor) -> Tensor:
        """Compute the outputs; gradients flow to the inputs and to the parameters."""
        program = self._free.pop() if self._free else _ChainInstance(self.lowered, self.parameters)
        outputs: Tensor = _ChainFunction.apply(self, program, x, *self.parameters)  # type: ignore[no-untyped-call]
        if not outputs.requires_grad:  # no backward follows
            self.release(program)
        return outputs.log_softmax(1) if self.lowered.logarithms else outputs

    def release(self, program: _ChainInstance) -> None:
        """Return a chain instance to the pool; each is in use from its forward pass to its backward pass."""
        self._free.append(program)

    def matches_torch(self, sequence: nn.Module, x: Tensor) -> bool:
        """Return whether the native outputs and gradients on ``x`` match the torch module's, within a tolerance."""
        generator = torch.get_rng_state()
        results = []
        for compute in (sequence, self):
            torch.set_rng_state(generator)
            inputs = x.clone().requires_grad_()
            with torch.enable_grad():
                y = compute(inputs.clone())  # the first module may overwrite its inputs, which a leaf forbids
                leaves = [inputs, *(p for p in self.parameters if p.requires_grad)]
                results.append([y.detach(), *torch.autograd.grad(y.square().sum(), leaves)])
        # The gradient of a bias before a normalization is nothing but rounding.
        rounding = 1e-6 + 1e-5 * max(float(a.norm()) for a in results[0])
        return all(
            float((a - b).norm()) <= CHAIN_TOLERANCE * float(a.norm()) + rounding for a, b in zip(*results, strict=True)
        )


class _ChainInstance:
    """One instance of a chain of native layers, with its own gradient buffers."""

    def __init__(self, lowered: LoweredModel, parameters: Sequence[Tensor]) -> None:
        self.gradients = [torch.zeros_like(p) if p.requires_grad else None for p in parameters]
        by_id = {id(p): g for p, g in zip(parameters, self.gradients, strict=True) if g is not None}
        self.chain = NativeChain(lowered.layers, lowered.shape, by_id)
        self.dropouts = [layer for layer in lowered.layers if isinstance(layer, DropoutLayer)]


class _ChainFunction(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, run: DifferentiableChain, program: _ChainInstance, x: Tensor, *parameters: Tensor) -> Tensor:
        ctx.run = run
        ctx.program = program
        ctx.dropout_factors = draw_dropout(program.dropouts, len(x))
        ctx.output_gradient = None
        ctx.save_for_backward(x, *parameters)  # torch then notices parameters that are changed before backward
        y = x.new_empty(len(x), *run.lowered.outputs)
        program.chain.forward(x.contiguous(), y, make_pointer_array(ctx.dropout_factors))
        return y

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        (gradient,) = gradients
        is_plain = not torch.is_grad_enabled() and can_compute(gradient)
        if is_plain and ctx.output_gradient is not None and torch.equal(gradient, ctx.output_gradient):
            return None, None, *ctx.results
        if not is_plain or ctx.program is None:
            return None, None, *_differentiate_with_torch(ctx, gradient)
        x = ctx.saved_tensors[0].contiguous()
        input_gradient = torch.empty_like(x) if ctx.needs_input_grad[2] else None
        ctx.program.chain.backward(x, gradient.contiguous(), input_gradient)
        results = [input_gradient, *(None if g is None else g.clone() for g in ctx.program.gradients)]
        ctx.run.release(ctx.program)
        ctx.program = None
        if ctx.run.splits_backward:
            ctx.output_gradient = gradient
            ctx.results = results
        return None, None, *results


def _differentiate_with_torch(ctx: Any, gradient: Tensor) -> list[Tensor | None]:
    """Repeat the forward pass with torch, and return the gradients of inputs and parameters."""
    wanted = ctx.needs_input_grad[2:]
    create_graph = torch.is_grad_enabled()
    with torch.enable_grad(), torch.autocast("cpu", enabled=False):
        aliases = [x.view_as(x) for x in ctx.saved_tensors]  # the inputs may themselves depend on the parameters
        parameters = dict(zip(map(id, ctx.run.parameters), aliases[1:], strict=True))
        outputs = _compute_with_torch(ctx.run.lowered, aliases[0], parameters, ctx.dropout_factors)
        leaves = [alias for alias, is_wanted in zip(aliases, wanted, strict=True) if is_wanted]
        results = iter(torch.autograd.grad(outputs, leaves, gradient, create_graph=create_graph))
    return [next(results) if is_wanted else None for is_wanted in wanted]


def _compute_with_torch(
    lowered: LoweredModel, x: Tensor, parameters: Mapping[int, Tensor], dropout_factors: Sequence[Tensor]
) -> Tensor:
    """Compute a chain of native layers with torch operators, without drawing random numbers or updating running
    statistics. ``parameters`` is keyed by `id`.
    """
    factors = iter(dropout_factors)
    x = x.reshape(len(x), *lowered.shape)  # as in the native library, a vector is an image of one pixel
    for layer in lowered.layers:
        if isinstance(layer, DropoutLayer):
            x = x * next(factors).view(x.shape)
        else:
            x = _compute_layer(layer, x, parameters.get(id(layer.weight)), parameters.get(id(layer.bias)))
    return x.reshape(len(x), *lowered.outputs)


def _compute_layer(layer: ChainLayer, x: Tensor, weight: Any, bias: Tensor | None) -> Tensor:
    match layer:
        case ConvolutionLayer():
            x = F.conv2d(x, weight, bias, stride=layer.stride, padding=layer.padding)
            x = F.max_pool2d(x, layer.pool_size) if layer.pool_size > 1 else x
            return x.relu() if layer.has_relu else x
        case LinearLayer():
            x = F.linear(x.flatten(1), weight, bias)[..., None, None]
            return x.relu() if layer.has_relu else x
        case PoolingLayer(mode=PoolingMode.MAX):
            return F.max_pool2d(x, layer.kernel_size, stride=layer.stride, padding=layer.padding)
        case PoolingLayer():
            counts_padding = layer.mode is PoolingMode.MEAN_WITH_PADDING
            return F.avg_pool2d(
                x, layer.kernel_size, stride=layer.stride, padding=layer.padding, count_include_pad=counts_padding
            )
        case BatchNormLayer():
            return F.batch_norm(x, None, None, weight=weight, bias=bias, training=True, eps=layer.eps)
        case ChainLayer(kind="flatten"):
            return x.reshape(len(x), -1, 1, 1)
        case _:
            return {"relu": torch.relu, "sigmoid": torch.sigmoid, "tanh": torch.tanh, "gelu": F.gelu}[layer.kind](x)
