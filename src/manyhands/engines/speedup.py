"""Estimates from layer sizes alone how much faster than eager the native engine computes a model.

For each linear or convolutional layer, forward and backward take

    eager      call + (products + weights + outputs) / threads ** 0.7
    chain      products + weights + outputs, on one core; twice that if the whole batch passes layer by layer
    operator   eager / 1.3 for a convolution, eager for a linear layer

with a cost for each term. The costs are fitted to 26 perceptrons and convolutional networks on one x86-64 core with
AVX-512 and torch 2.13. They are constants, so the estimate is the same on every machine; it only has to tell a gain
from a loss.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from manyhands.engines.lowering import lower
from manyhands.engines.native_loss import native_loss
from manyhands.engines.partly_native import Parts
from manyhands.engines.single_operators import has_layers_that_gain
from manyhands.engines.torch_functions import Unfit
from manyhands.operators.chain import Chain
from manyhands.operators.layer_calls import working_copy
from manyhands.operators.swapping import as_torch, replaceable

#: Torch's Python, dispatch and autograd for a layer and its activation function.
CALL_S = 200e-6
#: Torch's costs for a multiply-add of the forward pass and for a weight.
EAGER_PRODUCT_S, EAGER_WEIGHT_S = 0.065e-9, 4e-9
#: Torch's cost for an output. Those of a convolution are also reordered and pooled.
EAGER_LINEAR_OUTPUT_S, EAGER_CONVOLUTION_OUTPUT_S = 6e-9, 20e-9
#: A chain's costs for a weight and for an output.
CHAIN_WEIGHT_S, CHAIN_OUTPUT_S = 2e-9, 3e-9
#: A chain's cost for a multiply-add, in a layer of up to `MAX_CACHED_WEIGHTS` (512 kB) and in a larger one.
CACHED_PRODUCT_S, UNCACHED_PRODUCT_S, MAX_CACHED_WEIGHTS = 0.07e-9, 0.12e-9, 2**17
#: A chain's slowdown when activations leave the cache: with batch normalisation, or as a part of a model.
WHOLE_BATCH_SLOWDOWN = 2.0
#: Two threads make torch about 1.6 times as fast.
THREAD_EXPONENT = 0.7
#: The convolutions of common networks gain 1.15 to 3.1 as operators (docs/results.md).
OPERATOR_SPEEDUP = 1.3


@dataclass(frozen=True)
class LayerSize:
    """One call of a linear or convolutional layer. Products and outputs are those of one sample."""

    is_convolution: bool
    weights: int
    products: float
    outputs: float
    in_chain: bool

    def estimate_eager_s(self, samples: int, threads: int) -> float:
        """Estimate torch's time for forward and backward."""
        output_s = EAGER_CONVOLUTION_OUTPUT_S if self.is_convolution else EAGER_LINEAR_OUTPUT_S
        sample_s = self.products * EAGER_PRODUCT_S + self.outputs * output_s
        return CALL_S + (self.weights * EAGER_WEIGHT_S + samples * sample_s) / float(threads**THREAD_EXPONENT)

    def estimate_chain_s(self, samples: int) -> float:
        """Estimate a chain's time for forward and backward."""
        product_s = CACHED_PRODUCT_S if self.weights <= MAX_CACHED_WEIGHTS else UNCACHED_PRODUCT_S
        return self.weights * CHAIN_WEIGHT_S + samples * (self.products * product_s + self.outputs * CHAIN_OUTPUT_S)


@dataclass(frozen=True)
class ModelSize:
    """A model's layers, as the native engine would compute them."""

    layers: Sequence[LayerSize]
    #: Whether model and loss are one chain, which needs no autograd.
    is_one_chain: bool
    has_batch_norm: bool

    def estimate_speedup(self, samples: int, threads: int) -> float:
        """Estimate eager time over native time, for a pass over ``samples`` samples with ``threads`` threads."""
        eager_s = native_s = 0.0
        for layer in self.layers:
            layer_s = layer.estimate_eager_s(samples, threads)
            eager_s += layer_s
            if not layer.in_chain:
                native_s += layer_s / OPERATOR_SPEEDUP if layer.is_convolution else layer_s
            elif not self.is_one_chain:
                native_s += CALL_S + WHOLE_BATCH_SLOWDOWN * layer.estimate_chain_s(samples)
            else:
                native_s += layer.estimate_chain_s(samples) * (WHOLE_BATCH_SLOWDOWN if self.has_batch_norm else 1)
        return eager_s / native_s if native_s else 1.0


def is_native_faster(model: nn.Module, loss: Any, inputs: Any, target: Any, *, samples: int, threads: int) -> bool:
    """Return whether the native engine is expected to beat eager on passes over ``samples`` samples.

    Calls ``model`` on ``inputs``, which are a few samples, so pass a copy. Requires the native library.
    """
    try:
        lowered = lower(model, inputs)
        chain_loss = native_loss(loss, logarithms=lowered.logarithms)
        Chain(lowered.layers, lowered.shape, gradients={})
    except (Unfit, TypeError, ValueError):
        parts = Parts(model)
        # Operators use all threads and leave a call to torch unless it gains, so only chains can lose.
        if not parts.prepare(inputs):
            return has_layers_that_gain(model)
        if any(isinstance(layer, nn.RNNBase) for layer in replaceable(model).values()):
            return True  # its many small steps outweigh the layers around it
        chained = {id(p) for module in parts.covered for p in module.parameters()}
        # The user's modules may edit their weights.
        copied = working_copy(model, {id(p): p for p in model.parameters() if id(p) in chained})
        layers = _measure_layers(copied, inputs, in_chain=lambda weight: id(weight) in chained)
        size = ModelSize(layers, is_one_chain=False, has_batch_norm=False)
    else:
        if type(target) is not Tensor or not chain_loss.takes(target, len(inputs), lowered.outputs[0]):
            return False
        size = ModelSize(
            _measure_layers(model, inputs, in_chain=lambda weight: True),
            is_one_chain=True,
            has_batch_norm=any(layer.kind == "batch_normalisation" for layer in lowered.layers),
        )
    return size.estimate_speedup(samples, threads) > 1


def _measure_layers(model: nn.Module, inputs: Tensor, in_chain: Callable[[Tensor], bool]) -> list[LayerSize]:
    """Run a forward pass and return the sizes of its linear and convolutional layers."""
    layers = []

    class Recorder(TorchFunctionMode):
        def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            result = func(*args, **(kwargs or {}))
            if func in (F.linear, F.conv2d):
                weight = args[1] if len(args) > 1 else kwargs["weight"]
                outputs = result.numel() / len(inputs)
                layer = LayerSize(
                    is_convolution=func is F.conv2d,
                    weights=weight.numel(),
                    products=outputs * weight[0].numel(),
                    outputs=outputs,
                    in_chain=in_chain(weight),
                )
                layers.append(layer)
            return result

    with as_torch(model), torch.no_grad(), Recorder():
        model(inputs.clone())  # the model may overwrite its inputs
    return layers
