"""Lets the engine serve `torch.compile` on the CPU, where compiling takes a minute and a replay is faster anyway.

The script gets torch's own wrapper. Only its call is routed: to the plain Python, which the engine can follow, and to
the compiled code once no program has run for a while. A backend that the script has named is left alone. Where no
C++ compiler works, the plain Python stays.
"""

import contextlib
import functools
import inspect
import logging
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.compiler import (
    COMPILER_MODULE,
    find_uncompiled,
    imitate_compiled,
    is_compiled_wrapper,
    is_under_compiler,
)
from manyhands._internal.torch_compat.contexts import is_in_backward, saved_tensors_hooks
from manyhands._internal.torch_compat.modes import without_function_modes
from manyhands._internal.torch_compat.modules import CALL_OVERRIDE
from manyhands._internal.torch_patches import intercept_torch
from manyhands.engine.compiled import find_compiler_problem
from manyhands.engine.tape.follow import wrappers
from manyhands.engine.tape.follow.attachment import ROUTE_MARK
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.step import Scope

log = logging.getLogger(__name__)

#: The number of steps in a row, or calls outside a step, without a program after which code is compiled.
MAX_MISSES = 32
#: An update calls its helpers for each parameter. This is how many calls between replayed steps count as one step.
CALLS_PER_UPDATE = 256
#: Compiling takes at least this long. Evaluations between replayed steps have to take as long to be worth it.
COMPILATION_S = 10.0
#: Only the compiler has most operators for these, so code that gets them is compiled at once.
_COMPILED_DTYPES = torch.uint16, torch.uint32, torch.uint64


@dataclass
class _CallHistory:
    """How the calls of one function have fared, either with gradients or without."""

    misses: float = 0
    last_step: int = -1
    #: How many steps had been native at its last call.
    native_steps: int = 0
    calls: int = 0
    is_compiled: bool = False
    #: Whether a checkpoint may yet repeat a call, which then has to save the same tensors.
    may_repeat: bool = False


class CompiledCode:
    """Routes compiled functions and modules to a follower, if there is one, until `close`."""

    def __init__(self, follower: Follower | None) -> None:
        self._get_follower: Callable[[], Follower | None] = type(None) if follower is None else weakref.ref(follower)

    def close(self) -> None:
        """Leave all later calls to the compiler."""
        self._get_follower = type(None)

    def patch_compile(self) -> contextlib.ExitStack:
        """Route what `torch.compile` returns, until the result is closed."""
        return intercept_torch(torch, "compile", self._compile) if self._get_follower() else contextlib.ExitStack()

    def route_module(self, module: nn.Module) -> None:
        """Route a module if it is compiled. A copy of a routed one needs that, too."""
        name = "forward" if is_compiled_wrapper(module) else CALL_OVERRIDE
        if (function := vars(module).get(name)) is not None and self._get_follower():
            vars(module)[name] = self._route(function)

    def _compile(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(*args, **kwargs)
        wrappers.patch_compiler()
        result = original(*args, **kwargs)
        if isinstance(result, nn.Module):
            self.route_module(result)
            return result
        return self._route(result)

    def _route(self, compiled: Callable[..., Any]) -> Callable[..., Any]:
        if (plain := find_uncompiled(compiled)) is None:
            return compiled
        histories = [_CallHistory(misses=MAX_MISSES if _is_flex_attention(plain) else 0) for _ in range(2)]

        def routed(*args: Any, **kwargs: Any) -> Any:
            if is_under_compiler():  # which takes the function, as it does where it can inline the call
                return plain(*args, **kwargs)
            history, follower = histories[torch.is_grad_enabled()], self._get_follower()
            if follower is None or _is_compiled(history, (args, kwargs)):
                return compiled(*args, **kwargs)
            progress, evaluations = _count_native(follower), _count_torch_evaluations(follower)
            result = plain(*args, **kwargs)
            has_evaluated = _count_torch_evaluations(follower) != evaluations
            _judge_call(
                history, follower, has_progressed=_count_native(follower) != progress, has_evaluated=has_evaluated
            )
            return result

        imitate_compiled(routed, compiled)
        setattr(routed, ROUTE_MARK, True)
        return routed


def _is_flex_attention(function: Any) -> bool:
    """Return whether a function is torch's own FlexAttention, which holds all scores unless it is compiled."""

    def get_module(x: Any) -> str:
        return str(getattr(x, "__globals__", {}).get("__name__"))

    inner = inspect.unwrap(function, stop=lambda x: not get_module(x).startswith(COMPILER_MODULE))
    return get_module(inner).startswith("torch.nn.attention")


@functools.cache
def _can_compile() -> bool:
    if problem := find_compiler_problem():
        log.warning("The code that the script gives to torch.compile stays uncompiled: %s.", problem)
    return not problem


def _is_compiled(history: _CallHistory, arguments: Any) -> bool:
    if not history.calls:
        with without_function_modes():
            tensors = list_tensors(arguments)
            history.is_compiled = not all(x.is_cpu for x in tensors)
            if any(x.dtype in _COMPILED_DTYPES for x in tensors):
                history.misses = MAX_MISSES
    history.calls += 1
    if is_in_backward() and torch.is_grad_enabled():
        history.may_repeat = False
    elif not history.may_repeat:
        history.is_compiled |= history.misses >= MAX_MISSES and _can_compile()
        history.may_repeat = torch.is_grad_enabled() and saved_tensors_hooks() is not None
    return history.is_compiled


def _count_native(follower: Follower) -> int:
    statistics = follower.statistics
    return statistics.native_steps + statistics.native_evaluations + statistics.native_updates


def _weigh_evaluation(follower: Follower) -> float:
    """Return as how many misses an evaluation counts. It takes about a third of the time of a training step."""
    time_s = 0.0 if follower.newest is None else follower.newest.cost.eager_s / 3
    return min(MAX_MISSES * time_s / COMPILATION_S, 1.0)


def _count_torch_evaluations(follower: Follower) -> int:
    follower.bypass.count_calls()
    return follower.statistics.torch_evaluations.total()


def _judge_call(history: _CallHistory, follower: Follower, *, has_progressed: bool, has_evaluated: bool) -> None:
    follower.statistics.uncompiled_calls += 1
    step = follower.step if follower.is_in_step else None
    if has_progressed or (step is not None and (step.tape is not None or step.native_calls)):
        history.misses = 0
        return
    has_grad, native_steps = torch.is_grad_enabled(), follower.statistics.native_steps
    is_in_round = step is not None or follower.passing_thread or is_in_backward()
    if is_in_round or (has_grad and follower.bypass.is_active):  # all its calls count as one
        number = follower.early.steps + follower.statistics.torch_evaluations.total()
        if history.last_step == number:
            return
        history.last_step = number
        has_evaluated = True
        if has_grad or (step is not None and step.scope is not Scope.CALL):
            history.misses += 1
            return
    if not native_steps:
        history.misses += 1
    elif history.native_steps == native_steps:
        history.misses += max(_weigh_evaluation(follower) * has_evaluated, 1 / CALLS_PER_UPDATE)
    else:
        history.misses, history.native_steps = 0, native_steps
