"""Torch's profilers."""

from __future__ import annotations

from collections.abc import Callable

import torch

from manyhands._internal.torch_lookup import (
    find,
    needs,
)

#: Whether one of torch's profilers is recording.
is_profiling: Callable[[], bool] = find("autograd._profiler_enabled")


@needs(
    *("autograd._enable_profiler_legacy", "autograd._disable_profiler_legacy"),
    *("_C._profiler.ProfilerConfig", "_C._profiler.ProfilerState", "_C._profiler._ExperimentalConfig"),
    needed_by="measuring the memory of operators",
)
def record_allocations_B(work: Callable[[], object]) -> list[int]:
    """Run ``work`` and return the sizes that it allocates (positive) and frees (negative) on the CPU, in order.

    Its result is freed only afterwards. Torch's older profiler records them, because the newer one writes to standard
    error.
    """
    profiler = torch._C._profiler
    torch.autograd._enable_profiler_legacy(  # type: ignore[attr-defined]
        profiler.ProfilerConfig(
            profiler.ProfilerState.CPU, False, True, False, False, False, profiler._ExperimentalConfig()
        )
    )
    try:
        _results = work()  # alive until the recording ends
    finally:
        threads = torch.autograd._disable_profiler_legacy()  # type: ignore[attr-defined]
    return [event.cpu_memory_usage() for events in threads for event in events]
