"""Estimates from layer sizes alone whether a model runs faster as a native layer chain or as a recorded step.

    recorded   Python + Σ work / threads ** 0.8
    chain      Σ factor · work, on one core

A layer's work is the time of its products, weights and outputs in the recorded step. The constants are fitted to 21
perceptrons and convolutional networks at several batch sizes, on one x86-64 core with AVX-512. Nothing is timed, so a
run repeats bit for bit.
"""

from __future__ import annotations

from collections.abc import Sequence

from manyhands.engine.operators.bindings.chain_layers import ChainLayer, ConvolutionLayer, LinearLayer

#: The Python of a recorded step, and of each of its layers.
STEP_S, LAYER_S = 50e-6, 10e-6
#: Forward and backward, for a multiply-add of the forward pass, for a weight and for an output.
PRODUCT_S, WEIGHT_S, OUTPUT_S = 25e-12, 0.5e-9, 1e-9
#: Assumed: two threads make the recorded step 1.75 times as fast.
THREAD_EXPONENT = 0.8
#: A chain's factors. It skips the zeros behind ReLU and pooling, but its products are not blocked for the cache.
SMALL_LINEAR_FACTOR, POOLED_CONVOLUTION_FACTOR, OTHER_PRODUCT_FACTOR = 0.65, 0.5, 1.15
MAX_SMALL_LINEAR_WEIGHTS, MAX_POOLED_WEIGHTS = 2**18 - 1, 2**14
#: A chain draws masks with torch's serial kernel, and normalizes whole batches outside the cache.
SLOW_LAYER_FACTORS = {"dropout": 9.0, "batch_normalisation": 3.0}


def estimate_chain_gain(layers: Sequence[ChainLayer], samples: int, threads: int) -> float:
    """Estimate the speed-up of a native layer chain over replaying the recorded step, for one batch."""
    work_s = [_estimate_work_s(layer, samples) for layer in layers]
    chain_s = sum(seconds * _get_factor(layer) for seconds, layer in zip(work_s, layers, strict=True))
    recorded_s = STEP_S + LAYER_S * len(layers) + sum(work_s) / float(threads**THREAD_EXPONENT)
    return recorded_s / (LAYER_S + chain_s)


def _estimate_work_s(layer: ChainLayer, samples: int) -> float:
    if layer.weight is None or not isinstance(layer, LinearLayer | ConvolutionLayer):
        return samples * layer.outputs * OUTPUT_S
    output_s = OUTPUT_S + layer.weight.shape[1:].numel() * PRODUCT_S
    return layer.weight.numel() * WEIGHT_S + samples * layer.outputs * output_s


def _get_factor(layer: ChainLayer) -> float:
    weights = 0 if layer.weight is None else layer.weight.numel()
    if isinstance(layer, LinearLayer):
        return SMALL_LINEAR_FACTOR if weights <= MAX_SMALL_LINEAR_WEIGHTS else OTHER_PRODUCT_FACTOR
    if isinstance(layer, ConvolutionLayer):
        return (
            POOLED_CONVOLUTION_FACTOR if layer.pool_size > 1 and weights <= MAX_POOLED_WEIGHTS else OTHER_PRODUCT_FACTOR
        )
    return SLOW_LAYER_FACTORS.get(layer.kind, 1.0)
