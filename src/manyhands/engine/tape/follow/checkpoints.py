"""Runs a function under non-reentrant activation checkpointing as one region, which keeps only its inputs.

Torch's hooks stay in place, so torch can take over at any call. Deferred calls save nothing through them, so torch
never calls the function again; the region's backward pass repeats the forward program instead. Torch counts the saved
tensors, and so it has to compute either all of the function or none.
"""

import contextlib
import functools
from collections.abc import Generator
from types import MethodType
from typing import Any, Protocol

import torch
from torch import Tensor

from manyhands._internal.draws import GENERATOR
from manyhands._internal.torch_compat.contexts import saved_tensors_hooks
from manyhands.engine.tape.defer.surroundings import CHECKPOINT, PLAIN, Surroundings
from manyhands.engine.tape.follow import interception
from manyhands.engine.tape.follow.step import FollowedStep, Scope
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.reasons import Cause, Reason


class SuspendableFollower(Protocol):
    """The members of the `Follower` that a checkpoint uses."""

    def suspend(self, reason: Reason) -> contextlib.AbstractContextManager[bool]:
        """Let the step wait, and yield whether calls may be followed on their own meanwhile."""

    def follow_alone(self, scope: Scope, context: Surroundings) -> contextlib.AbstractContextManager[FollowedStep]:
        """Follow the calls of the context."""


def follow_checkpoint(
    follower: SuspendableFollower, open_checkpoint: functools.partial[Any], number: int
) -> Generator[None]:
    """Yield once, while the function runs. ``open_checkpoint`` returns torch's generator that does the same."""
    with follower.suspend(CHECKPOINT) as is_free, contextlib.ExitStack() as stack:
        if not is_free or saved_tensors_hooks():
            yield from open_checkpoint()
            return
        arguments = tuple(x for x in flatten(open_checkpoint.args) if isinstance(x, Tensor))
        state = GENERATOR.get_state()

        def begin() -> Surroundings:
            with interception.hide_step():  # torch 2.10 saves the inputs by a custom function
                stack.enter_context(contextlib.contextmanager(open_checkpoint)())
            hooks: Any = saved_tensors_hooks()

            def pack(x: Tensor) -> Any:
                if step.log is None or not step.log.is_in_call:
                    step.give_up(Reason("a checkpointed function calls TorchScript or an extension", Cause.COMPILED))
                return hooks[0](x)

            stack.enter_context(torch.autograd.graph.saved_tensors_hooks(pack, hooks[1]))
            return Surroundings(hooks=saved_tensors_hooks(), arguments=arguments)

        def restart() -> Surroundings:
            stack.close()
            # The checkpoint takes its state from the generator alone. It forks that in the same way when it recomputes.
            with torch.random.fork_rng(devices=[]):
                GENERATOR.set_state(state)
                return begin()

        with follower.follow_alone(Scope.CHECKPOINT, begin()) as step:
            step.restart_checkpoint = restart
            step.checkpoint_key = (next(map(_identify_module, open_checkpoint.args), 0) or number,)
            yield
        step.restart_checkpoint, step.context = None, PLAIN  # they hold the function's inputs, in a cycle


def _identify_module(function: Any) -> int:
    """Return the `id` of the module that a checkpointed function plainly calls, or zero."""
    while isinstance(function, functools.partial):
        function = function.func
    owner = function.__self__ if isinstance(function, MethodType) else function
    return id(owner) if isinstance(owner, torch.nn.Module) else 0
