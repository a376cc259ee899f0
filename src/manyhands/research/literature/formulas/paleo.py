"""Paleo: predicts a step as the sum of what its layers read, compute and write, plus communication.

    layer      T = R(reads)/B_memory + FLOPs/(c·peak) + W(writes)/B_memory       c: platform percent of peak
    exchange   one to all 2D(N−1)/B, tree 2D⌈log₂N⌉/B, butterfly D⌈log₂N⌉/B      D bytes of parameters
    scaling    strong: each worker has batch/N;  weak: each has the batch

H. Qi, E. R. Sparks, A. Talwalkar 2017, "Paleo: A Performance Model for Deep Neural Networks", ICLR. There is no
overlap, and one c for all layers, fitted to a platform. The paper's choice of a convolution algorithm is in
`manyhands.planning.prediction.analytic.winograd`. Derived anew from the formulas; the public code omits biases and
activations.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from manyhands._internal.registry import Reference

ExchangeScheme = Literal["one_to_all", "tree", "butterfly"]


@dataclass(frozen=True)
class PaleoLayer:
    """What a layer computes, reads and writes for one batch, forward and backward together."""

    flops: float
    read_B: float
    written_B: float


@dataclass(frozen=True)
class Platform:
    """A device's nominal peak FLOP/s and bandwidths, and the fractions of them that are reached in practice."""

    peak_flops_per_s: float
    memory_Bps: float
    network_Bps: float = math.inf
    percent_of_peak: float = 1.0  # of both peak and memory bandwidth
    percent_of_network: float = 1.0


def layer_s(layer: PaleoLayer, platform: Platform) -> float:
    """Return a layer's time in seconds, as the sum of its memory reads, computation and memory writes."""
    moved_s = (layer.read_B + layer.written_B) / platform.memory_Bps
    return (moved_s + layer.flops / platform.peak_flops_per_s) / platform.percent_of_peak


def exchange_s(parameter_B: float, workers: int, platform: Platform, *, scheme: ExchangeScheme) -> float:
    """Return the seconds to sum the gradients of ``workers`` and send the sum to all of them."""
    if workers == 1:
        return 0.0
    one_s = parameter_B / (platform.network_Bps * platform.percent_of_network)
    height = math.ceil(math.log2(workers))
    return one_s * {"one_to_all": 2 * (workers - 1), "tree": 2 * height, "butterfly": height}[scheme]


def step_s(
    layers: Iterable[PaleoLayer],
    parameter_B: float,
    workers: int,
    platform: Platform,
    *,
    scheme: ExchangeScheme = "tree",
) -> float:
    """Return the seconds of a synchronous data-parallel step; ``layers`` are for one worker's share of the batch."""
    return math.fsum(layer_s(x, platform) for x in layers) + exchange_s(parameter_B, workers, platform, scheme=scheme)


def hybrid_step_s(
    data_parallel: Iterable[PaleoLayer],
    model_parallel: Iterable[PaleoLayer],
    exchanged_B: float,
    boundary_B: float,
    workers: int,
    platform: Platform,
    *,
    scheme: ExchangeScheme = "tree",
) -> float:
    """Return the seconds of a step with data-parallel convolutions and model-parallel dense layers (one weird trick).

    ``model_parallel`` are the dense layers on the joined batch; each worker computes an Nth of them. ``exchanged_B``:
    the convolutions' parameters. ``boundary_B``: the activations of one worker's share, which all others receive,
    returning as many bytes of gradients.
    """
    dense_s = math.fsum(layer_s(x, platform) for x in model_parallel) / workers
    boundary_s = 2 * (workers - 1) * boundary_B / (platform.network_Bps * platform.percent_of_network)
    return step_s(data_parallel, exchanged_B, workers, platform, scheme=scheme) + dense_s + boundary_s


def fit_percent_of_peak(pairs: Iterable[tuple[float, float]]) -> float:
    """Fit the achieved fraction of peak speed to (predicted at full peak, measured) times, as the ratio of sums."""
    predicted, measured = (math.fsum(x) for x in zip(*pairs, strict=True))
    return predicted / measured


vars(step_s)["paper"] = Reference(
    "H. Qi, E. R. Sparks, A. Talwalkar",
    "Paleo: A Performance Model for Deep Neural Networks",
    2017,
    "ICLR",
)
