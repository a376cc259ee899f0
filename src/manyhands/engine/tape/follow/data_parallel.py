"""Lets a step pass through `DistributedDataParallel`, whose own reducer goes on exchanging the gradients.

Ranks match their exchanges by order, and one rank may replay a step that another leaves to torch. The reducer keeps the
order of its own buckets. Between two reducers the order is that of autograd, so no program spans two of them.
"""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import torch
from torch.nn.parallel import DistributedDataParallel

from manyhands._internal.torch_compat.distributed import ACTIVE_DDP, DDP_ENTRY, DDP_EXIT, has_ordered_hooks
from manyhands._internal.torch_compat.modes import without_dispatch_modes, without_function_modes
from manyhands._internal.torch_patches import Patch
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.replay.gradients import mark_reduced

ORDERED_HOOKS = Reason("DistributedDataParallel has mixed precision or a delayed exchange", Cause.DDP)
LATE_ENTRY = Reason("DistributedDataParallel is called in the middle of a step", Cause.DDP)
GRAPH_SEARCH = Reason("DistributedDataParallel searches for unused parameters", Cause.DDP)

_marked: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()


class OpenStep(Protocol):
    """The methods of `Follower` that the patches call."""

    @property
    def has_calls(self) -> bool:
        """Whether the present step has made its first call on a tensor with gradients."""

    def leave_to_torch(self, reason: Reason) -> None:
        """Fall back to torch for the current training step."""

    def suspend(self, reason: Reason | None) -> contextlib.AbstractContextManager[bool]:
        """End the open region, and let the step wait inside the context."""


def list_patches(find_step: Callable[[], OpenStep | None]) -> Iterator[tuple[Any, str, Patch]]:
    """Yield the patches, given the function that returns this thread's follower if that is in a step."""
    yield DistributedDataParallel, DDP_ENTRY, functools.partial(_wrap_entry, find_step=find_step)
    yield DistributedDataParallel, DDP_EXIT, functools.partial(_wrap_exit, find_step=find_step)


def is_in_excluded_forward() -> bool:
    """Return whether the caller is inside a `DistributedDataParallel` whose backward pass has to be torch's."""
    active = getattr(DistributedDataParallel, ACTIVE_DDP)
    return active is not None and has_ordered_hooks(active)


def plan_excluded_forward() -> WalkerRow:
    """Return `is_in_excluded_forward` as a row."""
    return w.all_of(w.not_(w.is_(w.get(DistributedDataParallel, ACTIVE_DDP), None)), w.call(is_in_excluded_forward))


def _wrap_entry(original: Callable[..., Any], find_step: Callable[[], OpenStep | None]) -> Callable[..., Any]:
    """Wrap what precedes the model's call. It overwrites buffers from C++, so nothing may be deferred meanwhile."""

    @functools.wraps(original)
    def wrapper(parallel: DistributedDataParallel, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(parallel, *args, **kwargs)
        follower = find_step()
        if follower is not None and has_ordered_hooks(parallel):
            follower.leave_to_torch(ORDERED_HOOKS)
        is_late = follower is not None and (follower.has_calls or not torch.is_grad_enabled())
        reason = LATE_ENTRY if follower and follower.has_calls else None
        with follower.suspend(reason) if follower and is_late else without_function_modes():
            if parallel not in _marked and not torch.is_inference_mode_enabled():
                with torch.enable_grad(), without_dispatch_modes():
                    mark_reduced(parallel.parameters())
                _marked.add(parallel)
            return original(parallel, *args, **kwargs)

    return wrapper


def _wrap_exit(original: Callable[..., Any], find_step: Callable[[], OpenStep | None]) -> Callable[..., Any]:
    """Wrap what follows the model's call. It may walk the autograd graph of the results, which placeholders lack."""

    @functools.wraps(original)
    def wrapper(parallel: DistributedDataParallel, /, *args: Any, **kwargs: Any) -> Any:
        needs_graph = parallel.find_unused_parameters or hasattr(parallel, "buffer_hook")
        if torch.compiler.is_compiling() or not needs_graph or (follower := find_step()) is None:
            return original(parallel, *args, **kwargs)
        with follower.suspend(GRAPH_SEARCH):
            return original(parallel, *args, **kwargs)

    return wrapper
