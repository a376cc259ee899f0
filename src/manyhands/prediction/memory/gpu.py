"""Predicts a run's ``peak_gpu_memory_B``, and checks it against this machine's GPU.

Passes are traced with the CPU's kernels, so workspaces of cuDNN and cuBLAS are not included. The prediction has not
been compared with a GPU; ``make gpu`` does that.
"""

from __future__ import annotations

import torch

from manyhands.plan import Decided
from manyhands.prediction.context import Given
from manyhands.prediction.memory.capacity import available_B, fits_device
from manyhands.prediction.memory.parts import Memory
from manyhands.training.sampling.to_gpu import ROOM, is_plain


def gpu_peak_B(context: Given, plan: Decided, memory: Memory) -> int | None:
    """Predict the peak bytes on a worker's GPU, including the dataset if it is kept there; None without GPUs."""
    on_gpus = plan.device == "cuda" if context.here else not context.on_cores
    if not on_gpus:
        return None
    data_B = context.splits.train.size_B if is_plain(context.splits.train) else 0
    room_B = _share_B(plan) if context.here else available_B(context.cluster)
    return memory.tensors_B + (data_B if data_B <= ROOM * room_B else 0)


def _share_B(plan: Decided) -> float:
    """Return one worker's share of this machine's GPU memory."""
    sharing = -(-plan.workers // torch.cuda.device_count())
    return float(torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory / sharing)


def gpu_notes(context: Given, plan: Decided, memory: Memory) -> tuple[str, ...]:
    """Return a note if a worker exceeds its share of this machine's GPU memory. `fits` checks other clusters."""
    if not context.here or plan.device != "cuda":
        return ()
    problem = fits_device(memory, torch.cuda.get_device_name(), _share_B(plan))
    return () if problem is None else (f"out of memory: {problem}",)
