"""Patches torch to intercept the loop's backward passes and clipping. All is undone when the worker closes.

`torch.autograd.backward` is wrapped, because no hook of torch shows the loss, runs before every backward pass, or runs
on the caller's thread when the model is on a GPU. The function that `clip_grad_norm_` asks for the norm is wrapped, so
that it is the global norm however the user has imported it.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge
from torch.nn.utils import clip_grad

from manyhands._internal.arguments import are_defaults
from manyhands._internal.patching import disable_compile_tracing
from manyhands._internal.torch_compat.autograd import RUN_ENGINE, TOTAL_NORM
from manyhands._internal.torch_compat.contexts import is_in_backward
from manyhands._internal.torch_patches import intercept_torch
from manyhands.engine.tape import BACKWARD_ARGUMENTS, NativePass, interception

#: Runs the user's backward pass with the loss multiplied by a factor.
BackwardFn = Callable[[float], None]
#: Runs the user's call of `torch.autograd.grad`.
GradFn = Callable[[], Sequence[Tensor | None]]
#: Computes the norm of some tensors with the options that the user has given.
NormFn = Callable[[Sequence[Tensor]], Tensor]


class BackwardCall(NamedTuple):
    """The arguments of a backward pass."""

    roots: Sequence[Any]  # tensors, or edges of the graph
    gradients: Sequence[Tensor | None]
    inputs: Sequence[Any] | None = None
    create_graph: bool = False
    recorded: NativePass | None = None

    def scale_gradients(self, factor: float) -> Sequence[Tensor | None]:
        """Return the ``grad_tensors`` that multiply the result of this backward pass by ``factor``."""
        if factor == 1:
            return self.gradients
        pairs = zip(self.roots, self.gradients, strict=True)
        return [torch.full_like(root, factor) if gradient is None else gradient * factor for root, gradient in pairs]


def intercept_backward(handle: Callable[[BackwardCall, BackwardFn], None]) -> contextlib.ExitStack:
    """Return a context in which this thread's backward passes go through ``handle``."""
    thread = threading.get_ident()
    running = False  # under a function mode, such as `torch.set_default_device`, torch's backward calls ours again

    @disable_compile_tracing
    def backward(
        original: Callable[..., None],
        /,
        tensors: Any,
        grad_tensors: Any = None,
        retain_graph: bool | None = None,
        create_graph: bool = False,
        grad_variables: Any = None,
        inputs: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        nested = is_in_backward()  # activation checkpointing calls backward within backward
        if nested or running or threading.get_ident() != thread:
            return original(tensors, grad_tensors, retain_graph, create_graph, grad_variables, inputs, *args, **kwargs)
        is_plain = grad_tensors is grad_variables is inputs is None and not (retain_graph or create_graph)
        is_plain = is_plain and are_defaults(original, args, kwargs)
        if is_plain and isinstance(tensors, Tensor) and interception.backward(tensors):
            return None
        interception.settle(BACKWARD_ARGUMENTS)
        call = describe_call(tensors, grad_variables if grad_tensors is None else grad_tensors, inputs, create_graph)

        def run(factor: float) -> None:
            nonlocal running
            running = True
            try:
                gradients = call.scale_gradients(factor)
                original(call.roots, gradients, retain_graph, create_graph, None, inputs, *args, **kwargs)
            finally:
                running = False

        return handle(call, run)

    return intercept_torch(torch.autograd, "backward", backward)


def describe_call(roots: Any, gradients: Any, inputs: Any, create_graph: bool) -> BackwardCall:
    """Normalize the arguments of `torch.autograd.backward`."""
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


def intercept_grad(handle: Callable[[BackwardCall, GradFn], Any]) -> contextlib.ExitStack:
    """Return a context in which this thread's calls of `torch.autograd.grad` go through ``handle``."""
    thread = threading.get_ident()

    def run_engine(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("accumulate_grad") is False and not is_in_backward() and threading.get_ident() == thread:
            roots, gradients, _, create_graph, inputs, *_ = args
            return handle(BackwardCall(roots, gradients, inputs, create_graph), lambda: original(*args, **kwargs))
        return original(*args, **kwargs)

    return intercept_torch(torch.autograd, RUN_ENGINE, run_engine)


@contextlib.contextmanager
def intercept_total_norm(handle: Callable[[Sequence[Tensor], NormFn], Sequence[Tensor]]) -> Iterator[None]:
    """Make `clip_grad_norm_` take the norm of ``handle(gradients, norm)`` inside the block."""

    @disable_compile_tracing
    def total_norm(
        original: Callable[..., Tensor],
        /,
        tensors: Any,
        norm_type: float = 2.0,
        error_if_nonfinite: bool = False,
        *args: Any,
        **kwargs: Any,
    ) -> Tensor:
        def norm(parts: Sequence[Tensor]) -> Tensor:
            return original(parts, norm_type, False, *args, **kwargs)  # all workers raise, or none

        gradients = [tensors] if isinstance(tensors, Tensor) else list(tensors)
        return original(handle(gradients, norm), norm_type, error_if_nonfinite, *args, **kwargs)

    def ask_private_name(_: object, /, *args: Any, **kwargs: Any) -> Any:
        return getattr(clip_grad, TOTAL_NORM)(*args, **kwargs)

    # Accelerate clips in two calls, and asks for the norm by its public name.
    with (
        intercept_torch(clip_grad, TOTAL_NORM, total_norm),
        intercept_torch(nn.utils, "get_total_norm", ask_private_name),
    ):
        yield


def intercept_value_clipping(handle: Callable[[Sequence[Tensor]], object]) -> contextlib.ExitStack:
    """Pass gradients to ``handle`` before `torch.nn.utils.clip_grad_value_` clips them, inside the block."""

    @disable_compile_tracing
    def clip(original: Callable[..., None], /, parameters: Any, *args: Any, **kwargs: Any) -> None:
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        handle([p.grad for p in parameters if p.grad is not None])
        original(parameters, *args, **kwargs)

    return intercept_torch(nn.utils, "clip_grad_value_", clip)
