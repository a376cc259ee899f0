"""Finds the contexts of torch that change or observe its calls, inside which nothing is deferred."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch

from manyhands._internal.torch_compat.contexts import (
    is_any_autocast_enabled,
    is_in_forward_ad,
    is_in_transform,
    is_jit_tracing,
    is_profiling,
    saved_tensors_hooks,
)
from manyhands._internal.torch_compat.modes import dispatch_mode_count
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.tensor_list import plan_has_duals
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.operators.half_precision import is_widened
from manyhands.engine.tape.defer.cached_casts import has_stale_casts
from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.ir.switches import read_autocast


class Surroundings(NamedTuple):
    """The contexts in which a region has begun, and which all its calls must share."""

    is_inference: bool = False
    #: Those of a checkpoint, for saved tensors.
    hooks: tuple[Any, Any] | None = None
    #: The tensors among its arguments, which must not change before the backward pass.
    arguments: tuple[torch.Tensor, ...] = ()
    #: Returns the tensor to which a backward pass may add a parameter's gradient in place, if there is one.
    find_gradient: Callable[[torch.Tensor], torch.Tensor | None] | None = None

    def admit_inference(self) -> Surroundings:
        """Return these with inference mode, if that has been entered since."""
        return self._replace(is_inference=True) if torch.is_inference_mode_enabled() else self

    @contextlib.contextmanager
    def enter(self) -> Iterator[None]:
        """Restore these contexts, after all have been left."""
        with contextlib.ExitStack() as stack:
            if self.is_inference:
                stack.enter_context(torch.inference_mode())
            if self.hooks:
                stack.enter_context(torch.autograd.graph.saved_tensors_hooks(*self.hooks))
            yield


PLAIN = Surroundings()
INFERENCE = Reason("the step uses inference mode")
AUTOCAST = Reason("the step uses autocast", Cause.DTYPE)
STALE_CASTS = Reason("a weight has changed inside a block of autocast")
BACKWARD_IN_AUTOCAST = Reason("backward() is called under autocast", Cause.LATE_AUTOCAST)
CHECKPOINT = Reason("the step uses activation checkpointing")


def plan_change(context: Any) -> WalkerRow:
    """Return whether a context has begun that may change what a call computes. Each call guards its own autocast."""
    return w.any_of(
        w.call(dispatch_mode_count),
        w.not_(w.equal(w.call(saved_tensors_hooks), w.fields(context, Surroundings).hooks)),
        w.not_(w.is_(w.call(torch.is_inference_mode_enabled), w.fields(context, Surroundings).is_inference)),
        w.not_(w.is_(w.call(torch.get_default_dtype), torch.float32)),
    )


@functools.cache
def load_change_check() -> Table:
    """Return `plan_change` as a table, which all calls share."""
    return w.make_table("context_differs", ["context"], plan_change(w.argument(0)))


@functools.cache
def load_obstacle_check() -> Table:
    """Return a table that is true whenever `find_obstacle` would find one."""
    observers = map(w.call, (is_in_transform, is_jit_tracing, is_profiling, torch.is_anomaly_enabled))
    differs = w.any_of(
        plan_change(w.argument(0)), w.all_of(w.call(is_any_autocast_enabled), w.call(_declines_autocast))
    )
    return w.make_table("may_have_obstacle", ["context"], w.any_of(differs, plan_has_duals(), *observers))


def plan_evaluation_obstacle(*, is_inference: bool) -> WalkerRow:
    """Return whether a context may change or observe calls without gradients, which take their dtype from tensors."""
    return w.any_of(
        *map(w.call, (is_any_autocast_enabled, dispatch_mode_count, is_in_transform, is_jit_tracing, is_profiling)),
        w.is_(w.call(torch.is_inference_mode_enabled), not is_inference),
        plan_has_duals(),
    )


def _declines_autocast() -> bool:
    return ((dtype := read_autocast()) is not None and not is_widened(dtype)) or has_stale_casts()


def find_obstacle(expected: Surroundings = PLAIN, own_modes: int = 0) -> Reason | None:
    """Return why this thread's calls cannot be deferred now, or None; ``own_modes`` are dispatch modes."""
    if is_any_autocast_enabled() and _declines_autocast():
        return STALE_CASTS if has_stale_casts() else AUTOCAST
    if (hooks := saved_tensors_hooks()) != expected.hooks:
        is_checkpoint = hooks and getattr(hooks[1], "__module__", "") == "torch.utils.checkpoint"
        return CHECKPOINT if is_checkpoint else Reason("the step uses hooks for saved tensors", Cause.HOOK)
    if is_in_transform() or is_in_forward_ad() or is_jit_tracing():
        return Reason("the step is traced or transformed", Cause.COMPILED)
    if dispatch_mode_count() > own_modes or is_profiling() or torch.is_anomaly_enabled():
        return Reason("a mode, a profiler or anomaly detection watches the step", Cause.WATCHED)
    if torch.is_inference_mode_enabled() != expected.is_inference:
        return INFERENCE
    return (
        None if torch.get_default_dtype() is torch.float32 else Reason("the default dtype is not float32", Cause.DTYPE)
    )
