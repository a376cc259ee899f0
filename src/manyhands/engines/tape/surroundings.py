"""Finds the contexts of torch that change or observe its calls, inside which nothing is deferred."""

from __future__ import annotations

import torch

from manyhands._internal.torch_compat import (
    dispatch_mode_count,
    is_any_autocast_enabled,
    is_in_forward_ad,
    is_in_transform,
    is_jit_tracing,
    is_profiling,
    saved_tensors_hooks,
)


def find_obstacle(own_modes: int = 0) -> str:
    """Return why this thread's calls cannot be deferred now, or an empty string; ``own_modes`` are dispatch modes."""
    if is_any_autocast_enabled() and torch.is_autocast_enabled("cpu"):
        return "the step uses autocast"
    if saved_tensors_hooks():
        return "the step uses activation checkpointing or other hooks for saved tensors"
    if is_in_transform() or is_in_forward_ad() or is_jit_tracing():
        return "the step is traced or transformed"
    if dispatch_mode_count() > own_modes or is_profiling() or torch.is_anomaly_enabled():
        return "a mode, a profiler or anomaly detection watches the step"
    if torch.is_inference_mode_enabled():
        return "the step uses inference mode"
    return "" if torch.get_default_dtype() is torch.float32 else "the default dtype is not float32"
