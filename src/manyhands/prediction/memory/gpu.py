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


def gpu_peak_B(given: Given, plan: Decided, memory: Memory) -> int | None:
    """The most bytes of tensors on a worker's GPU, with the samples if they stay there; None without GPUs."""
    on_gpus = plan.device == "cuda" if given.here else not given.on_cores
    if not on_gpus:
        return None
    data_B = given.splits.train.size_B if is_plain(given.splits.train) else 0
    room_B = _share_B(plan) if given.here else available_B(given.cluster)
    return memory.tensors_B + (data_B if data_B <= ROOM * room_B else 0)


def _share_B(plan: Decided) -> float:
    """A worker's share of the memory of this machine's GPUs."""
    sharing = -(-plan.workers // torch.cuda.device_count())
    return float(torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory / sharing)


def gpu_notes(given: Given, plan: Decided, memory: Memory) -> tuple[str, ...]:
    """A note if a worker does not fit into its share of this machine's GPUs. Other clusters are checked by `fits`."""
    if not given.here or plan.device != "cuda":
        return ()
    problem = fits_device(memory, torch.cuda.get_device_name(), _share_B(plan))
    return () if problem is None else (f"out of memory: {problem}",)
