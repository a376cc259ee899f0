"""Dry runs of a compressed exchange on meta tensors: the same operations with the same lengths.

If a payload's length depends on the values, that of a normally distributed vector is assumed, of which one value in a
hundred exceeds the threshold. A density that falls during the run is taken `TYPICAL_STEP` steps after the scheme's
``warmup``, where `threshold.compute_density` is a hundredth. So every step has the same cost, and the first steps of a
real run send more.
"""

from __future__ import annotations

import functools

import numpy as np
import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.layout import VectorLayout
from manyhands.communication.compression.common.one_shot import OneShot
from manyhands.communication.compression.compressor import Compressor, parse_compressor
from manyhands.communication.topology import split_evenly

#: Length of the vector that is encoded to measure its payload.
SAMPLE_NUMEL = 1 << 14
#: A normal variable exceeds this many standard deviations once in a hundred times.
TOP_PERCENT_SIGMAS = 2.576
#: Assumed where the scheme chooses its threshold. It is one of the candidates; the next is a quarter higher.
TYPICAL_THRESHOLD = 2.0**-9
TYPICAL_STEP = 800
#: Cached, since every step asks for the same bounds, of possibly 100,000 ranks.
_shares = functools.lru_cache(maxsize=4)(split_evenly)


def draw_sample(compressor: Compressor, numel: int) -> Tensor:
    """Draw a normally distributed vector of which one value in a hundred exceeds the scheme's threshold, if any."""
    inner = parse_compressor(getattr(compressor, "of", compressor))
    deviation = (getattr(inner, "threshold", None) or TYPICAL_THRESHOLD) / TOP_PERCENT_SIGMAS
    return torch.from_numpy(np.random.Generator(np.random.SFC64(0)).normal(0, deviation, numel).astype(np.float32))


def estimate_payload_bytes(compressor: Compressor, layout: VectorLayout) -> int:
    """Return the size of a compressed payload; if it depends on the values, estimate it by encoding a random vector."""
    if not compressor.variable or not layout.numel:
        return compressor.payload_B(layout)
    assert isinstance(compressor, OneShot)
    return min(compressor.payload_B(layout), round(layout.numel * _bytes_per_value(compressor, layout.dtype)))


@functools.lru_cache(maxsize=64)
def _bytes_per_value(compressor: OneShot, dtype: torch.dtype) -> float:
    state = Compressor.start(compressor, VectorLayout(((SAMPLE_NUMEL,),), dtype), 0, 2)
    state.numbers["step"] = getattr(compressor, "warmup", 0) + TYPICAL_STEP
    return compressor.encode(draw_sample(compressor, SAMPLE_NUMEL).to(dtype), state).numel() / SAMPLE_NUMEL


def dry_run_exchange(x: Tensor, compressor: Compressor, comm: Communicator, layout: VectorLayout) -> None:
    """Issue the collectives of a compressed gradient exchange on meta tensors, so that only their sizes matter."""
    meter = comm.counters.compression
    before_B = comm.counters.sent_B(comm.context.purpose)
    for operation, n_B in compressor.rounds(layout, comm.size, estimate_payload_bytes(compressor, layout)):
        if operation == "all_reduce":
            comm.all_reduce(x.new_empty(n_B // 2, dtype=torch.float16)).wait()  # nothing is added, only moved
        elif operation == "all_gather":
            comm.all_gather(x.new_empty(n_B, dtype=torch.uint8), _shares(n_B, comm.size)).wait()
        else:
            comm.all_to_all(x.new_empty(n_B, dtype=torch.uint8))
    meter.dense_B += 2 * (comm.size - 1) * x.nbytes // comm.size
    meter.sent_B += comm.counters.sent_B(comm.context.purpose) - before_B


def uses_all_reduce_only(compressor: Compressor, layout: VectorLayout) -> bool:
    """Return whether each worker encodes independently and payloads are only summed, as with float16 and bfloat16."""
    return isinstance(compressor, OneShot) and compressor.cost(layout, 2).route == "sum"


def count_codec_passes(compressor: Compressor, layout: VectorLayout, size: int) -> tuple[float, float]:
    """Return how many full vectors each rank encodes and decodes per gradient exchange, including error feedback."""
    operations = [name for name, _ in compressor.rounds(layout, size, estimate_payload_bytes(compressor, layout))]
    subtractions = float(compressor.feedback)
    if not operations:
        return 0.0, 0.0
    if not isinstance(compressor, OneShot):
        return 1.0, 1.0  # it already has what it subtracts
    if uses_all_reduce_only(compressor, layout):
        return 1.0, subtractions  # a sum needs no decoding
    if "all_to_all" in operations:
        return 1 + 1 / size, 2 + subtractions * (1 + 1 / size)
    return (1.0, size + subtractions) if operations == ["all_gather"] else (1.0, 1 + subtractions)
