"""Knows which thread is in a step of which `Follower`, and lets other code end or suspend that step."""

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from manyhands._internal.torch_compat.placeholders import is_deferred_tensor
from manyhands.engine.tape.defer import placeholders
from manyhands.engine.tape.follow import data_parallel
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.reasons import Reason


class StepMode(torch.overrides.TorchFunctionMode):
    """The base of a step's function mode, which handles every call on plain tensors."""

    __torch_function__: Callable[..., Any]

    @property
    def takes_functions(self) -> bool:
        """Whether it also handles a pure `autograd.Function`."""
        return False


class StepFollower(data_parallel.OpenStep, Protocol):
    """The methods of `Follower` that the patched torch functions call."""

    @property
    def is_left_to_torch(self) -> bool:
        """Whether torch computes the rest of the present step."""

    def backward(self, loss: Tensor, *, retains: bool = False) -> bool:
        """End the training step by running ``loss.backward()`` natively; return False if torch has to run it."""

    def note_autocast(self) -> bool:
        """At a backward pass, return whether autocast is on, and note any block that may outlast the update."""

    def run_inner_pass(self, loss: Tensor) -> bool:
        """Run a pass that retains the graph within the step; return False if the step has to end there."""

    def can_retain(self) -> bool:
        """Return whether `backward` should take a pass that retains the graph."""

    def look_ahead(self, loss: Tensor, *, was_followed: bool) -> None:
        """After a backward pass of a loop with neither modules nor optimizers, begin its next step."""

    def time_backward(self, run: Callable[[], Any]) -> Any:
        """Run torch's backward pass of the step that has just ended."""

    def cast(self, x: Tensor, kind: Any) -> Tensor | None:
        """Return ``x.as_subclass(kind)`` for a result of the open region; None if torch has to do that."""

    def cut(self, reason: Reason, *, ends_step: bool = False) -> None:
        """End the open region, so that its results are real tensors."""

    def follow_checkpoint(self, open_checkpoint: functools.partial[Any]) -> Any:
        """Return the generator that runs around a checkpointed function."""

    def settle(self, reason: Reason) -> None:
        """End the step without a native backward pass."""

    def release(self, tensors: Sequence[Tensor]) -> None:
        """End this thread's training step, remove its modes, and drop all references to ``tensors``."""

    def reads_later(self, parameter: Tensor) -> bool:
        """Return whether deferred calls may have yet to read a parameter."""

    def is_logging(self, x: Tensor) -> bool:
        """Return whether ``x`` is a result of a step that is being logged."""


#: The followers that are in a step, by the identifier of the step's thread.
followers: dict[int, StepFollower] = {}
#: Those that wait for any model or optimizer of the process, and have seen neither.
ownerless: list[StepFollower] = []
#: For each whose `Bypass` is active, what counts a backward pass, and returns whether that was its own.
bypasses: list[weakref.WeakMethod[Callable[[], bool]]] = []
#: All that have not been closed.
open_followers: weakref.WeakSet[StepFollower] = weakref.WeakSet()


def backward(loss: Tensor) -> bool:
    """Run ``loss.backward()`` natively if this thread is in an intercepted step; return False if torch must run it."""
    return (follower := followers.get(threading.get_ident())) is not None and follower.backward(loss)


def is_result(x: Tensor) -> bool:
    """Return whether this thread's open region computes a tensor, whether it is logged or replayed."""
    follower = followers.get(threading.get_ident())
    return follower is not None and (is_deferred_tensor(x) or follower.is_logging(x))


def settle(reason: Reason) -> None:
    """End this thread's intercepted training step, if there is one, without a native backward pass."""
    if (follower := followers.get(threading.get_ident())) is not None:
        follower.settle(reason)


def suspend(reason: Reason) -> contextlib.AbstractContextManager[Any]:
    """End this thread's open region, if there is one, and return a context whose calls are no part of its step."""
    follower = followers.get(threading.get_ident())
    return contextlib.nullcontext() if follower is None else follower.suspend(reason)


@contextlib.contextmanager
def hide_step() -> Iterator[None]:
    """Keep the patches from ending this thread's open region, for calls that use none of its results. The caller holds
    the step's lock, since another thread may end it.
    """
    follower = followers.pop(thread := threading.get_ident(), None)
    try:
        yield
    finally:
        if follower is not None:
            followers[thread] = follower


def end_foreign_logs(arguments: Sequence[Any]) -> None:
    """Leave other threads' steps to torch if they have logged one of a call's arguments. A log sees only its own
    thread's calls, and recording would replace the graph on which this one builds.
    """
    for thread, follower in list(followers.items()):
        others = flatten(arguments) if thread != threading.get_ident() else ()
        if any(isinstance(x, Tensor) and follower.is_logging(x) for x in others):
            follower.leave_to_torch(placeholders.FOREIGN_USE)
