"""What encloses the caller: autocast, transforms, tracing, a backward pass, a checkpoint or a profiler."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.autograd import forward_ad

from manyhands._internal.torch_lookup import (
    find,
    find_entry,
    find_name,
    needs,
)

#: Whether `torch.autocast` is active for any type of device.
is_any_autocast_enabled: Callable[[], bool] = find("_C._is_any_autocast_enabled")
#: Whether a `torch.func` transform encloses the caller.
is_in_transform: Callable[[], bool] = find("_C._are_functorch_transforms_active")
#: `torch.jit.is_tracing`, without its two Python calls.
is_jit_tracing: Callable[[], bool] = find("_C._is_tracing")
#: The owners and names of the functions through which tracing begins, and TorchScript is called; none since torch 2.16.
JIT_TRACE_ENTRIES: list[tuple[Any, str]] = []
JIT_CALL_ENTRIES: list[tuple[Any, str]] = []
#: Whether one of torch's profilers is recording.
is_profiling: Callable[[], bool] = find("autograd._profiler_enabled")


if hasattr(torch.jit, "script"):
    JIT_TRACE_ENTRIES += [find_entry("jit._trace._trace_impl"), find_entry("jit._trace.make_tuple")]
    JIT_CALL_ENTRIES += [(find("_C.ScriptFunction"), "__call__"), (find("_C.ScriptMethod"), "__call__")]


@needs("_C._functorch.maybe_current_level", needed_by="mh.join")
def transform_depth() -> int:
    """Return the number of `torch.func` transforms that enclose the caller."""
    return torch._C._functorch.maybe_current_level() or 0


#: The attribute of `torch.autograd.forward_ad` that is -1 unless `is_in_forward_ad`.
FORWARD_AD_LEVEL = find_name("autograd.forward_ad._current_level")


@needs("autograd.forward_ad._current_level")
def is_in_forward_ad() -> bool:
    """Return whether a `torch.autograd.forward_ad.dual_level` is open."""
    return forward_ad._current_level >= 0


#: Returns the number of the backward pass that this thread is executing, or -1.
get_backward_number: Callable[[], int] = find("_C._current_graph_task_id")


def is_in_backward() -> bool:
    """Return whether this thread is executing a backward pass."""
    return get_backward_number() != -1


@needs("_C._is_fwd_grad_enabled")
def is_in_custom_function() -> bool:
    """Return whether the ``forward`` of an `autograd.Function` encloses the caller, as in a reentrant checkpoint."""
    return not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())


@needs("autograd._is_checkpoint_valid")
def is_backward_for_all_leaves() -> bool:
    """Return whether the running backward pass adds to every leaf's ``.grad``, unlike `torch.autograd.grad`."""
    return bool(torch.autograd._is_checkpoint_valid())  # type: ignore[no-untyped-call]


#: Returns autograd's innermost saved-tensor hooks, or None if there are none.
saved_tensors_hooks: Callable[[], tuple[Any, Any] | None] = functools.partial(
    find("_C._autograd._top_saved_tensors_default_hooks"), True
)


@needs(*(f"_C._autograd._{verb}_saved_tensors_default_hooks" for verb in ("pop", "push")))
@contextlib.contextmanager
def without_saved_tensors_hooks() -> Iterator[None]:
    """Disable all enclosing hooks for saved tensors."""
    hooks = []
    try:
        while top := saved_tensors_hooks():
            hooks.append(top)
            torch._C._autograd._pop_saved_tensors_default_hooks()
        yield
    finally:
        for pair in reversed(hooks):
            torch._C._autograd._push_saved_tensors_default_hooks(*pair)


def find_checkpoint_entry() -> tuple[Any, str]:
    """Return the owner and name of the generator that runs around a function under non-reentrant checkpointing."""
    from torch.utils import checkpoint

    name = "_checkpoint_without_reentrant_generator"
    # Newer releases keep the shorter name for other callers, but do not call it themselves.
    is_newer = torch.__version__ >= "2.16" or hasattr(checkpoint, f"{name}_impl")
    return find_entry(f"utils.checkpoint.{name}" + "_impl" * is_newer)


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
