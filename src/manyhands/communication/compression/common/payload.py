"""Compressed payloads from one worker to a single receiver (a server or a neighbour) rather than to all workers.

    payload = C(x + e);   e ← x + e − C(x + e)

x is what a worker has to send, e what it has not sent so far, C a compressor. e is 0 without ``feedback``, and for
callers that keep track of unsent values themselves (Seide et al. 2014; Karimireddy et al. 2019, arXiv:1901.09847).
There is no collective step here, such as adding payloads up or drawing the same random numbers. So the payload must be
readable by itself: the scheme is a `OneShot` without its own momentum.

Guarantee, with feedback: everything sent and e add up to all x, up to rounding.
"""

from __future__ import annotations

import time

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.layout import VectorLayout
from manyhands.communication.compression.common.one_shot import OneShot
from manyhands.communication.compression.common.size_only import estimate_payload_bytes
from manyhands.communication.compression.common.state import CompressorState
from manyhands.communication.compression.compressor import Compressor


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
