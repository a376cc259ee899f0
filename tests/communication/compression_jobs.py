"""The functions that the compression tests run on each rank."""

import torch

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import parse_compressor


def make_vector(numel: int, seed: int, dtype: torch.dtype = torch.float64, scale: float = 1.0) -> torch.Tensor:
    generator = torch.Generator().manual_seed(seed)
    return (torch.randn(numel, generator=generator, dtype=torch.float64) * scale).to(dtype)


def sum_residuals(state: CompressorState, size: int) -> torch.Tensor:
    """Sum a rank's residuals: that of its vector, and ``size`` times that of its slice's mean."""
    left = state.tensors["residual"].clone()
    if state.parts:
        own = state.parts[-1]
        lo = sum(part.layout.numel for part in state.parts[: state.rank])
        left[lo : lo + own.layout.numel] += size * own.tensors["residual"]
    return left


def run_aggregation(comm: Communicator, text: str, shapes: list, steps: int, scale: float, dtype: str) -> dict:
    """Aggregate gradients seeded by rank and step; return each step's result and what was sent."""
    kind = getattr(torch, dtype)
    compressor, layout = parse_compressor(text), VectorLayout([tuple(s) for s in shapes], kind)
    state = compressor.start(layout, comm.rank, comm.size)
    given, means, sent = [], [], []
    for step in range(steps):
        gradient = make_vector(layout.numel, 100 * step + comm.rank, kind, scale)
        given.append(gradient.clone())
        before = comm.counters.sent_B("step"), comm.counters.messages("step")
        means.append(compressor.aggregate(gradient, comm, state).clone())
        sent.append([comm.counters.sent_B("step") - before[0], comm.counters.messages("step") - before[1]])
    return {
        "given": torch.stack(given),
        "means": torch.stack(means),
        "sent": sent,
        "left": sum_residuals(state, comm.size) if compressor.feedback and comm.size > 1 else torch.zeros(layout.numel),
        "numbers": state.numbers,
    }
