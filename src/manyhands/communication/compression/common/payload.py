"""Compressed payloads from one worker to a single receiver (a server or a neighbour) rather than to all workers.

    payload = C(x + e);   e ← x + e − C(x + e)

x is what a worker has to send, e what it has not sent so far, C a compressor. e is 0 without ``feedback``, and for
callers that keep track of unsent values themselves (Seide et al. 2014; Karimireddy et al. 2019, arXiv:1901.09847).
There is no collective step here, such as adding payloads up or drawing the same random numbers. So the payload must be
readable by itself: the scheme is a `OneShot` without its own momentum.

Guarantee, with feedback: everything sent and e add up to all x, up to rounding.
"""

import functools
import time

import numpy as np
import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.one_shot import OneShot
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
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


def supports_point_to_point(compressor: Compressor) -> bool:
    """Return whether a payload can be decoded without the other workers' payloads."""
    return isinstance(compressor, OneShot) and not compressor.replaces_optimizer


def create_sender_state(
    compressor: OneShot, layout: VectorLayout, rank: int, index: int, *, feedback: bool
) -> CompressorState:
    """Create a worker's initial state for compressing one vector in point-to-point messages. ``index`` distinguishes
    the worker's vectors, so that each has its own random stream.
    """
    state = Compressor.start(compressor, layout, rank, 2, index)
    if not feedback:
        state.tensors.pop("residual", None)
    return state


def pack_(x: Tensor, compressor: OneShot, comm: Communicator, state: CompressorState, *, copies: int = 1) -> Tensor:
    """Encode ``x`` as a payload that is sent ``copies`` times, and overwrite ``x`` with the decoded payload.

    If ``x`` has a size but no values (meta device), so has the payload, with the length `estimate_payload_bytes`.
    """
    meter = comm.counters.compression
    layout = state.layout
    t0 = time.perf_counter()
    meter.dense_B += copies * x.nbytes
    if x.is_meta:
        payload = x.new_empty(estimate_payload_bytes(compressor, layout), dtype=torch.uint8)
    elif not layout.numel:
        payload = torch.empty(0, dtype=torch.uint8)
    else:
        unsent = x.to(layout.dtype)
        residual = state.tensors.get("residual")
        if residual is not None:
            unsent = residual.add_(unsent)
        original = unsent.clone() if state.begin_exchange() else None
        payload = compressor.encode(unsent, state)
        decoded = compressor.decode(payload, state)
        if residual is not None or original is not None:
            unsent.sub_(decoded)
        if original is not None:
            meter.record(original, unsent)
        x.copy_(decoded)
        if residual is not None:
            compressor.trim(state)
    meter.sent_B += copies * payload.nbytes
    meter.coding_s += time.perf_counter() - t0
    return payload


def unpack_payload(payload: Tensor, compressor: OneShot, layout: VectorLayout) -> Tensor:
    """Decode another worker's payload into a dense vector."""
    return compressor.decode(payload, CompressorState(layout))


# -- size only ---------------------------------------------------------------------------------------------------------
# Dry runs of a compressed exchange on meta tensors: the same operations with the same lengths.
#
# If a payload's length depends on the values, that of a normally distributed vector is assumed, of which one value in a
# hundred exceeds the threshold. A density that falls during the run is taken `TYPICAL_STEP` steps after the scheme's
# ``warmup``, where `threshold.compute_density` is a hundredth. So every step has the same cost, and the first steps of
# a real run send more.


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
