"""How the user's unchanged calls reach us. Everything here is undone when the worker closes.

`torch.autograd.backward` is wrapped, because no hook of torch shows the loss, runs before every backward pass, or runs
on the caller's thread when the model is on a GPU. The function that `clip_grad_norm_` asks for the norm is wrapped, so
that it is the global norm however the user has imported it.

Calls of a module are wrapped in the slot that `nn.Module.compile` uses. Unlike a forward hook, it is left out when the
module is copied or saved.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MethodType
from typing import Any, NamedTuple, ParamSpec, TypeVar, cast

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge
from torch.nn.utils import clip_grad

from manyhands._internal.torch_compat import (
    CALL_OVERRIDE,
    RUN_ENGINE,
    TOTAL_NORM,
    call_override,
    is_in_backward,
    plain_call,
)

#: Runs the user's backward pass with the loss multiplied by a factor.
Backward = Callable[[float], None]
#: Runs the user's call of `torch.autograd.grad`.
Grad = Callable[[], Sequence[Tensor | None]]

P = ParamSpec("P")
R = TypeVar("R")

_ABSENT = object()


class BackwardCall(NamedTuple):
    """The arguments of a backward pass."""

    roots: Sequence[Any]  # tensors, or edges of the graph
    gradients: Sequence[Tensor | None]
    inputs: Sequence[Any] | None = None
    create_graph: bool = False

    def scale_gradients(self, factor: float) -> Sequence[Tensor | None]:
        """Return the gradients with which the pass gives ``factor`` times its result."""
        if factor == 1:
            return self.gradients
        pairs = zip(self.roots, self.gradients, strict=True)
        return [torch.full_like(root, factor) if gradient is None else gradient * factor for root, gradient in pairs]


@contextlib.contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Inside, ``owner`` has this attribute. It stays if somebody else has wrapped it in the meantime."""
    attributes = vars(owner)
    before = attributes.get(name, _ABSENT)
    attributes[name] = value
    try:
        yield
    finally:
        if attributes.get(name) is value:
            del attributes[name]
            if before is not _ABSENT:
                attributes[name] = before


def around_backward(handle: Callable[[BackwardCall, Backward], None]) -> contextlib.AbstractContextManager[None]:
    """Inside, this thread's backward passes go through ``handle``."""
    original, thread = torch.autograd.backward, threading.get_ident()
    running = False  # under a function mode, such as `torch.set_default_device`, torch's backward calls ours again

    @functools.wraps(original)
    @outside_compiler
    def backward(
        tensors: Any,
        grad_tensors: Any = None,
        retain_graph: bool | None = None,
        create_graph: bool = False,
        grad_variables: Any = None,
        inputs: Any = None,
    ) -> None:
        nested = is_in_backward()  # activation checkpointing calls backward within backward
        if nested or running or threading.get_ident() != thread:
            return original(tensors, grad_tensors, retain_graph, create_graph, grad_variables, inputs)
        call = describe_call(tensors, grad_variables if grad_tensors is None else grad_tensors, inputs, create_graph)

        def run(factor: float) -> None:
            nonlocal running
            running = True
            try:
                original(call.roots, call.scale_gradients(factor), retain_graph, create_graph, None, inputs)
            finally:
                running = False

        return handle(call, run)

    return replaced(torch.autograd, "backward", backward)


def describe_call(roots: Any, gradients: Any, inputs: Any, create_graph: bool) -> BackwardCall:
    """Bring the arguments of `torch.autograd.backward` into one form."""
    roots = (roots,) if isinstance(roots, Tensor | GradientEdge) else tuple(roots)
    if gradients is None:
        gradients = (None,) * len(roots)
    if isinstance(inputs, Tensor | GradientEdge):
        inputs = (inputs,)
    elif isinstance(inputs, Mapping):
        inputs = tuple(inputs.values())
    elif not isinstance(inputs, Sequence):  # an iterator, which torch has yet to read
        inputs = None
    return BackwardCall(
        roots, (gradients,) if isinstance(gradients, Tensor) else tuple(gradients), inputs, create_graph
    )


def around_grad(handle: Callable[[BackwardCall, Grad], Any]) -> contextlib.AbstractContextManager[None]:
    """Inside, this thread's calls of `torch.autograd.grad` go through ``handle``."""
    original, thread = getattr(torch.autograd, RUN_ENGINE), threading.get_ident()

    def run_engine(*args: Any, **kwargs: Any) -> Any:
        if kwargs.get("accumulate_grad") is False and not is_in_backward() and threading.get_ident() == thread:
            roots, gradients, _, create_graph, inputs, *_ = args
            return handle(BackwardCall(roots, gradients, inputs, create_graph), lambda: original(*args, **kwargs))
        return original(*args, **kwargs)

    return replaced(torch.autograd, RUN_ENGINE, run_engine)


def outside_compiler(function: Callable[P, R]) -> Callable[P, R]:
    """Keep `torch.compile` from tracing ``function``, without loading the compiler for scripts that do not use it."""

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        if torch.compiler.is_compiling():
            return cast(R, torch.compiler.disable(function)(*args, **kwargs))  # type: ignore[no-untyped-call]
        return function(*args, **kwargs)

    return wrapper


@contextlib.contextmanager
def around_norm(handle: Callable[[Sequence[Tensor], float], Sequence[Tensor]]) -> Iterator[None]:
    """Inside, `clip_grad_norm_` takes the norm of what ``handle`` returns for its gradients and its kind of norm."""
    original: Callable[..., Tensor] = getattr(clip_grad, TOTAL_NORM)

    @outside_compiler
    def total_norm(tensors: Any, norm_type: float = 2.0, *args: Any, **kwargs: Any) -> Tensor:
        gradients = [tensors] if isinstance(tensors, Tensor) else list(tensors)
        return original(handle(gradients, float(norm_type)), norm_type, *args, **kwargs)

    # Accelerate clips in two calls, and asks for the norm by its public name.
    with replaced(clip_grad, TOTAL_NORM, total_norm), replaced(nn.utils, "get_total_norm", total_norm):
        yield


@contextlib.contextmanager
def before_value_clipping(handle: Callable[[Sequence[Tensor]], object]) -> Iterator[None]:
    """Inside, ``handle`` gets the gradients that `torch.nn.utils.clip_grad_value_` is about to clip."""
    original = nn.utils.clip_grad_value_

    @functools.wraps(original)
    @outside_compiler
    def clip(parameters: Any, *args: Any, **kwargs: Any) -> None:
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        handle([p.grad for p in parameters if p.grad is not None])
        original(parameters, *args, **kwargs)

    with replaced(nn.utils, "clip_grad_value_", clip):
        yield


def around_call(module: nn.Module, handle: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    """Inside, ``module(…)`` is ``handle(call, …)``, where ``call`` does what the module did before."""
    call = call_override(module) or plain_call(module)
    return replaced(module, CALL_OVERRIDE, _CallWrapper(call, handle))


class _CallWrapper:
    """The wrapped call of one module."""

    def __init__(self, call: Callable[..., Any], handle: Callable[..., Any]) -> None:
        self._call = call
        self._handle = handle

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return self._call(*args, **kwargs)
        return self._handle(self._call, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy and pickle as None: recurrent and parametrized modules copy the slot, and would call the original."""
        return type(None), ()


@contextlib.contextmanager
def around_method(owner: Any, name: str, handle: Callable[..., Any]) -> Iterator[None]:
    """Inside, ``owner.name(…)`` is ``handle(method, …)``. It stays a bound method, which schedulers rely on."""
    method, active = getattr(owner, name), True

    @functools.wraps(getattr(type(owner), name))
    @outside_compiler
    def wrapper(_: Any, /, *args: Any, **kwargs: Any) -> Any:
        return handle(method, *args, **kwargs) if active else method(*args, **kwargs)

    vars(wrapper).update({key: value for key, value in vars(method).items() if key != "__wrapped__"})
    try:
        with replaced(owner, name, MethodType(wrapper, owner)):
            yield
    finally:
        active = False  # a scheduler that was made later still calls the wrapper
