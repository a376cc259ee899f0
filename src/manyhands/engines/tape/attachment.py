"""Hooks the user's modules and optimizers, so that their calls tell a `Follower` where training steps begin and end."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Any

from torch import nn
from torch.optim import Optimizer

from manyhands._internal.patching import wrap_method, wrap_module_call
from manyhands._internal.torch_compat import CALL_OVERRIDE, is_compiled_wrapper
from manyhands.engines.tape.follower import Follower


def follow_model(follower: Follower, model: nn.Module) -> contextlib.ExitStack:
    """Make each call of a submodule with parameters begin a step in the `Follower`, until the result is closed.
    Submodules are hooked because a training framework may never call the model itself.
    """
    with contextlib.ExitStack() as stack:
        for module in model.modules():
            if is_compiled_wrapper(module) or is_compiled_in_place(module):
                stack.enter_context(wrap_module_call(module, functools.partial(_call_compiled, follower)))
            elif next(module.parameters(), None) is not None:
                stack.enter_context(
                    wrap_module_call(module, functools.partial(_call_followed, follower), in_replays=False)
                )
        return stack.pop_all()


def is_compiled_in_place(module: nn.Module) -> bool:
    """Return whether `nn.Module.compile` was called on ``module``."""
    return vars(module).get(CALL_OVERRIDE) is not None


def _call_followed(follower: Follower, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    follower.begin()
    return call(*args, **kwargs)


def _call_compiled(follower: Follower, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    follower.begin()
    follower.leave_to_torch("a module is compiled")
    return call(*args, **kwargs)


def follow_optimizer(follower: Follower, optimizer: Optimizer) -> contextlib.ExitStack:
    """Make ``optimizer.step()`` end the `Follower`'s step, until the result is closed. If the loop starts computing
    its loss before it calls the model, also begin the next step there.
    """
    is_zeroed_first = False  # `zero_grad` has come before the forward pass, which makes it the better start

    def step(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        nonlocal is_zeroed_first
        follower.settle()
        result = method(*args, **kwargs)
        follower.settle()  # a closure may have computed a loss alone
        if follower.starts_early and not is_zeroed_first:
            follower.begin()
        is_zeroed_first = False
        return result

    def zero_grad(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        nonlocal is_zeroed_first
        result = method(*args, **kwargs)
        follower.settle_if_abandoned()
        is_zeroed_first = not follower.has_calls
        if follower.starts_early:
            follower.begin()
        return result

    undo = wrap_method(optimizer, "step", step)
    undo.enter_context(wrap_method(optimizer, "zero_grad", zero_grad))
    return undo
