"""The stacks of function modes and dispatch modes."""

import contextlib
import functools
import operator
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import torch

from manyhands._internal.torch_compat.contexts import is_jit_tracing, without_saved_tensors_hooks
from manyhands._internal.torch_compat.tensors import find_dispatch_key
from manyhands._internal.torch_lookup import (
    ANALYSIS,
    AnyContext,
    find,
    find_name,
    needs,
)

if TYPE_CHECKING:
    from torch._subclasses.fake_tensor import FakeTensorMode as FakeTensorMode
    from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode
else:
    FakeTensorMode = find("_subclasses.fake_tensor.FakeTensorMode", ANALYSIS)
    TorchDispatchMode = find("utils._python_dispatch.TorchDispatchMode")


#: The number of active `TorchDispatchMode` objects.
dispatch_mode_count: Callable[[], int] = find("_C._len_torch_dispatch_stack")
#: The number of active `TorchFunctionMode` objects.
function_mode_count: Callable[[], int] = find("_C._len_torch_function_stack")
#: Its owner and name, through which torch's `TestCase` looks for modes that were left behind.
MODE_COUNT_ENTRY = torch._C, find_name("_C._len_torch_function_stack")
#: A context in which no function mode sees calls.
without_function_modes: AnyContext = find("_C.DisableTorchFunction")
#: A context in which function modes see calls, but subclasses do not.
without_subclasses: AnyContext = find("_C.DisableTorchFunctionSubclass")
#: False where the ``__torch_function__`` of a subclass makes the real call, which function modes still see.
are_subclasses_enabled: Callable[[], bool] = find("_C._is_torch_function_enabled")
#: A context in which no dispatch mode sees operators.
without_dispatch_modes: AnyContext = find("utils._python_dispatch._disable_current_modes")
push_function_mode: Callable[[Any], None] = find("_C._push_on_torch_function_stack")
pop_function_mode: Callable[[], Any] = find("_C._pop_torch_function_stack")
#: Returns the function mode at an index, from the outermost.
get_function_mode: Callable[[int], Any] = find("_C._get_function_stack_at")
are_function_modes_enabled: Callable[[], bool] = find("_C._is_torch_function_mode_enabled")
push_dispatch_mode: Callable[[Any], None] = find("utils._python_dispatch._push_mode")
_pop_mode = find("utils._python_dispatch._pop_mode")


def make_fake_mode() -> FakeTensorMode:
    """Return a fake mode that also takes real tensors, such as those that a model keeps besides its parameters.

    A torch for CUDA that finds no GPU pretends to have some once it makes fake tensors. A first backward pass after
    that would start a thread for each, and no forked child of this process could run one. So a real pass goes first.
    """
    with without_function_modes(), without_dispatch_modes(), torch.inference_mode(False):
        torch.autograd.grad(x := torch.zeros((), device="cpu", requires_grad=True), x)
    mode: FakeTensorMode = FakeTensorMode(allow_non_fake_inputs=True)
    return mode


def remove_function_mode(mode: object) -> bool:
    """Remove a function mode from any position in torch's mode stack. Return False if it is not on the stack, as is the
    case while it handles a call.
    """
    above, top = [], None
    while function_mode_count() and (top := pop_function_mode()) is not mode:
        above.append(top)
    while above:
        push_function_mode(above.pop())
    return top is mode


def is_only_function_mode(mode: object) -> bool:
    """Return whether the next torch call goes to this mode, and to no other."""
    return function_mode_count() == 1 and are_function_modes_enabled() and get_function_mode(0) is mode


def list_function_modes() -> list[Any]:
    """Return the active function modes, the outermost first."""
    return list(map(get_function_mode, range(function_mode_count())))


@needs("_C._get_dispatch_stack_at")
def list_dispatch_modes() -> list[Any]:
    """Return the active dispatch modes, the outermost first."""
    return [torch._C._get_dispatch_stack_at(index) for index in range(dispatch_mode_count())]


def insert_dispatch_mode(mode: object) -> None:
    """Activate a dispatch mode that sees operators after all other modes have."""
    others = [_pop_mode() for _ in range(dispatch_mode_count())]
    for x in (mode, *reversed(others)):
        push_dispatch_mode(x)


def remove_dispatch_mode(mode: object) -> None:
    """Remove a dispatch mode from any position in torch's mode stack, if it is there."""
    stack = list_dispatch_modes()
    if mode in stack:
        for other in reversed([_pop_mode() for _ in stack[stack.index(mode) :]][:-1]):
            push_dispatch_mode(other)


_without_transforms: AnyContext = find("_functorch.pyfunctorch.temporarily_clear_interpreter_stack")
_OLD_VMAP_KEY = find_dispatch_key("VmapMode")  # batched gradients use it, and it forbids draws


@needs(
    *("_C._autograd._enable_record_function", "_C._get_tracing_state", "_C._set_tracing_state"),
    *("_C._SetExcludeDispatchKeyGuard", "_C.DispatchKey.ADInplaceOrView", "_C.DispatchKey.Python"),
)
@contextlib.contextmanager
def without_modes() -> Iterator[None]:
    """Disable all enclosing modes, transforms, tracers, profilers, autocast and hooks for saved tensors."""
    autograd: Any = torch._C._autograd
    trace = torch._C._get_tracing_state() if is_jit_tracing() else None
    if trace is not None:
        torch._C._set_tracing_state(None)  # type: ignore[attr-defined]
    autograd._enable_record_function(False)
    try:
        with (
            without_saved_tensors_hooks(),
            without_function_modes(),
            without_dispatch_modes(),
            _without_transforms(),
            torch.autocast("cpu", enabled=False),
            torch.autocast("cuda", enabled=False) if torch.is_autocast_enabled("cuda") else contextlib.nullcontext(),
            torch.inference_mode(False),
            torch._C._SetExcludeDispatchKeyGuard(_OLD_VMAP_KEY, True) if _OLD_VMAP_KEY else contextlib.nullcontext(),
            # C++ that calls an operator may have excluded these.
            torch._C._SetExcludeDispatchKeyGuard(torch._C.DispatchKey.ADInplaceOrView, False),
            torch._C._SetExcludeDispatchKeyGuard(torch._C.DispatchKey.Python, False),
        ):
            yield
    finally:
        autograd._enable_record_function(True)
        if trace is not None:
            torch._C._set_tracing_state(trace)  # type: ignore[attr-defined]


class EagerDispatchMode(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A dispatch mode for code that is never compiled. Unlike its base, it does not load the compiler."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()  # type: ignore[no-untyped-call]

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False


_IDLE_MODE_CALLS = (
    functools.partial(find("_C._push_on_torch_dispatch_stack"), object()),
    functools.partial(find("_C._pop_torch_dispatch_stack"), None),
)


def clear_mode_keys() -> None:
    """Make the dispatcher forget a mode that is gone, by pushing and popping another. No mode may be active."""
    list(map(operator.call, _IDLE_MODE_CALLS))  # no Python runs between the two, and so no signal's handler
