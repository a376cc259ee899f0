"""Predicts a run's ``peak_gpu_memory_B``, and checks it against this machine's GPU.

Passes are traced with the CPU's kernels, so workspaces of cuDNN and cuBLAS are not included. The prediction has not
been compared with a GPU; ``make gpu`` does that.
"""

from __future__ import annotations

import torch

from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.memory.capacity import find_device_memory_problem, get_available_B
from manyhands.planning.prediction.memory.parts import PlanMemory
from manyhands.training.plan import ResolvedPlan
from manyhands.training.sampling.to_gpu import MAX_MEMORY_FRACTION, is_tensor_backed


def predict_gpu_peak_B(context: PredictionContext, plan: ResolvedPlan, memory: PlanMemory) -> int | None:
    """Predict the peak bytes on a worker's GPU, including the dataset if it is kept there; None without GPUs."""
    on_gpus = plan.device == "cuda" if context.here else not context.computes_on_cpu
    if not on_gpus:
        return None
    data_B = context.splits.train.size_B if is_tensor_backed(context.splits.train) else 0
    room_B = _get_gpu_share_B(plan) if context.here else get_available_B(context.cluster)
    return memory.tensors_B + (data_B if data_B <= MAX_MEMORY_FRACTION * room_B else 0)


def _get_gpu_share_B(plan: ResolvedPlan) -> float:
    """Return one worker's share of this machine's GPU memory."""
    sharing = -(-plan.workers // torch.cuda.device_count())
    return float(torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory / sharing)


def list_gpu_memory_notes(context: PredictionContext, plan: ResolvedPlan, memory: PlanMemory) -> tuple[str, ...]:
    """Return an out-of-memory note if a worker exceeds its share of this machine's GPU; other clusters are not checked
    here.
    """
    if not context.here or plan.device != "cuda":
        return ()
    problem = find_device_memory_problem(memory, torch.cuda.get_device_name(), _get_gpu_share_B(plan))
    return () if problem is None else (f"out of memory: {problem}",)
