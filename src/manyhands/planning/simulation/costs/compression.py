"""Measures, in this process, how long gradient compressors take to compress and decompress.

- `measure_codec_cost`: seconds per value to encode and to decode, once for each compressor. This is a table for
  simulations, which have too many ranks to run their exchanges, and also send payloads in other ways than by a mean. It
  is measured on one thread, with a normally distributed vector of 512 × 512 values (`draw_sample`), unless given
  (`CodecCost`).
- `measure_exchange_s`: one exchange of all ranks, on tensors of a model's own shapes. It includes the fixed cost of
  each call, which is most of the time for a small model; so ``compress=auto`` uses it.

Some schemes are measured differently for the table. If workers create a payload together (PowerSGD, random-k), it is an
exchange of two workers, half of it for encoding and half for decoding. For 16-bit floats, encoding is an exchange, too:
the transport adds up the payloads, and the result is taken over without the checks of decoding. Only a receiver of
single payloads decodes.

Approximation of the table: time is proportional to the number of values. It ignores that vectors may not fit into a
cache or may be tiny.
"""

import functools
import math
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from manyhands._internal.timing import time_repeatedly, use_torch_threads
from manyhands.communication.compression.common.meter import FIRST_MEASURED
from manyhands.communication.compression.common.one_shot import OneShot
from manyhands.communication.compression.common.payload import draw_sample, uses_all_reduce_only
from manyhands.communication.compression.common.state import Shape, VectorLayout
from manyhands.communication.compression.compressor import Compressor
from manyhands.planning.simulation.sized.folded import FoldedCommunicator

SAMPLE_SIDE = 512
#: The maximum length of the measured vector, and the time budget of one measurement.
MAX_SAMPLE_NUMEL, BUDGET_S = SAMPLE_SIDE * SAMPLE_SIDE, 0.02


@dataclass(frozen=True)
class CodecCost:
    """A compressor's seconds per tensor element to encode and to decode; None means measure it in this process."""

    encode_s: float | None = None
    decode_s: float | None = None

    def seconds(self, compressor: Compressor, numel: int, encoded: float, decoded: float) -> float:
        """Return the seconds to compress and decompress vectors of ``numel`` elements; ``encoded`` and ``decoded`` are
        the numbers of vectors.
        """
        if not numel or not (encoded or decoded):
            return 0.0
        encode_s, decode_s = self.encode_s, self.decode_s
        if encode_s is None or decode_s is None:
            measured_s = measure_codec_cost(compressor)
            encode_s, decode_s = (measured_s[i] if s is None else s for i, s in enumerate((encode_s, decode_s)))
        return numel * (encoded * encode_s + decoded * decode_s)


@functools.lru_cache(maxsize=64)
def measure_codec_cost(compressor: Compressor) -> tuple[float, float]:
    """Measure a compressor's seconds per tensor element to encode and to decode."""
    layout = VectorLayout(((SAMPLE_SIDE, SAMPLE_SIDE),))
    with use_torch_threads(1):
        if not isinstance(compressor, OneShot):
            half_s = measure_exchange_s(compressor, layout, 2) / layout.numel / 2
            return half_s, half_s
        x = draw_sample(compressor, layout.numel)
        state = Compressor.start(compressor, layout, 0, 2)
        payload = compressor.encode(x.clone(), state)
        if uses_all_reduce_only(compressor, layout):
            # The transport adds up payloads; encoding includes taking over the sum.
            comm = FoldedCommunicator(2, lambda _: 0.0, alike=True)
            encode_s = _measure_median_s(lambda x: compressor.exchange(x, x, comm, state), x)
            decode_s = _measure_median_s(lambda _: compressor.decode(payload, state), x)
        else:
            out = torch.zeros(layout.numel)
            encode_s = _measure_median_s(lambda x: compressor.encode(x, state), x)
            decode_s = _measure_median_s(lambda _: compressor.add_(out, payload, state), x)
    return encode_s / layout.numel, decode_s / layout.numel


def measure_exchange_s(compressor: Compressor, layout: VectorLayout, size: int, budget_s: float = BUDGET_S) -> float:
    """Measure the CPU seconds that one rank spends on a compressed gradient exchange, excluding communication.

    The exchange runs on a communicator that moves nothing, so the fixed costs of tensors and slices are included.
    Layouts with more than `MAX_SAMPLE_NUMEL` values are measured in part and scaled up.
    """
    part = sample_layout(layout)
    comm = FoldedCommunicator(size, lambda _: 0.0, alike=True)
    state = compressor.start(part, 0, size)
    state.exchanges = FIRST_MEASURED + 1  # so that none of these is measured for the error
    gradient = 1e-3 * torch.randn(part.numel, generator=torch.Generator().manual_seed(0), dtype=part.dtype)
    sampled_s = _measure_median_s(lambda x: compressor.aggregate(x, comm, state), gradient, budget_s)
    return sampled_s * layout.numel / max(part.numel, 1)


def measure_payload_s(compressor: Compressor, layout: VectorLayout, budget_s: float = BUDGET_S) -> tuple[float, float]:
    """Measure the seconds per element to encode and to decode, for a compressor that workers apply separately."""
    assert isinstance(compressor, OneShot)
    part = sample_layout(layout)
    state = Compressor.start(compressor, part, 0, 2)
    x = draw_sample(compressor, part.numel)
    payload = compressor.encode(x.clone(), state)
    encode_s = _measure_median_s(lambda x: compressor.encode(x, state), x, budget_s / 2)
    decode_s = _measure_median_s(lambda _: compressor.decode(payload, state), x, budget_s / 2)
    return encode_s / max(part.numel, 1), decode_s / max(part.numel, 1)


def sample_layout(layout: VectorLayout) -> VectorLayout:
    """Select the largest tensors of ``layout``, up to `MAX_SAMPLE_NUMEL` values in all; drop rows of a larger one."""
    shapes, remaining = list[Shape](), MAX_SAMPLE_NUMEL
    for shape in sorted(layout.shapes, key=math.prod, reverse=True):
        numel = math.prod(shape)
        row = numel // shape[0] if shape and numel else 1
        if numel > remaining:
            rows = remaining // row
            shape = (rows, *shape[1:]) if rows and len(shape) > 0 else (remaining,)
        if 0 < math.prod(shape) <= remaining:
            shapes.append(shape)
            remaining -= math.prod(shape)
    return VectorLayout(shapes, layout.dtype)


def _measure_median_s(work: Callable[[Tensor], object], values: Tensor, budget_s: float = BUDGET_S) -> float:
    """Measure the median CPU seconds of calling ``work`` on a fresh copy of a tensor."""
    x = values.clone()
    times = time_repeatedly(
        work, budget_s, prepare=lambda: x.copy_(values), min_runs=2, max_runs=49, clock=time.thread_time
    )
    return statistics.median(times)
