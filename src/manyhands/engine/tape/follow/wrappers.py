"""Patches the torch calls that a function mode cannot intercept, for as long as any `Follower` is open.

``Tensor.backward`` ends a step, and a mode cannot remove itself from inside a call. No mode sees ``Function.apply``,
which would take placeholders for leaves, nor the calls of other threads. Most of those reach a placeholder through the
dispatcher; the few that take its memory or its history directly are patched to compute it first.
"""

import contextlib
import functools
import inspect
import threading
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd import Function, Variable
from torch.compiler import is_dynamo_compiling

from manyhands._internal.arguments import are_defaults
from manyhands._internal.patching import replaying_threads
from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.tensor_rows import wrap_collation, wrap_fetch
from manyhands._internal.tensor_trees import is_parameter_type
from manyhands._internal.torch_compat.autograd import FUNCTION_APPLY, FUNCTION_APPLY_OWNER, MAKE_GRADS, RUN_ENGINE
from manyhands._internal.torch_compat.compiler import COMPILED_CALL_ENTRY, is_compiler_loaded, skip_own_frames
from manyhands._internal.torch_compat.contexts import (
    JIT_CALL_ENTRIES,
    JIT_TRACE_ENTRIES,
    find_checkpoint_entry,
    is_in_backward,
)
from manyhands._internal.torch_compat.loaders import BATCH_COLLATION, BATCH_FETCH
from manyhands._internal.torch_compat.modes import (
    MODE_COUNT_ENTRY,
    are_function_modes_enabled,
    are_subclasses_enabled,
    clear_mode_keys,
    dispatch_mode_count,
    function_mode_count,
    list_dispatch_modes,
    list_function_modes,
    pop_function_mode,
    push_dispatch_mode,
    push_function_mode,
    remove_dispatch_mode,
    without_dispatch_modes,
    without_function_modes,
)
from manyhands._internal.torch_compat.placeholders import is_deferred_tensor
from manyhands._internal.torch_compat.tensors import UNDISPATCHED_METHODS, builtin_as_subclass
from manyhands._internal.torch_compat.trees import tree_leaves
from manyhands._internal.torch_patches import Patch, patch_torch
from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.operators.half_precision import FORMATS
from manyhands.engine.tape.defer import cached_casts, placeholders, weights
from manyhands.engine.tape.defer.surroundings import BACKWARD_IN_AUTOCAST
from manyhands.engine.tape.follow import concurrent_passes, data_parallel, fast_paths
from manyhands.engine.tape.follow.interception import (
    StepMode,
    bypasses,
    end_foreign_logs,
    followers,
    open_followers,
    ownerless,
    settle,
    suspend,
)
from manyhands.engine.tape.ir.calls import LEGACY_METHODS
from manyhands.engine.tape.ir.functions import CUSTOM_FUNCTION, application, find_pure_function
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.reasons import BACKWARD_ARGUMENTS, Cause, Reason
from manyhands.engine.tape.match.log import CallLog
from manyhands.engine.tape.match.subclasses import is_followable
from manyhands.engine.tape.policy.step_extent import IdleCalls
from manyhands.engine.tape.replay.gradients import ParameterHooks

BACKWARD_HOOK = Reason("a module has a backward hook", Cause.HOOK)
STREAM_WORK = Reason("the step records a CUDA event or launches a graph of its own", Cause.CALL)

_PLAIN_ARGUMENTS = frozenset({Tensor, nn.Parameter, type(None)})
_DATA: Any = Tensor.data
#: The handles from `install` that lack the patch of the compiler, which takes seconds to load.
_incomplete: set[contextlib.ExitStack] = set()


def install() -> contextlib.ExitStack:
    """Patch torch until all returned handles are closed. A step needs `install_frequent`, too."""
    _incomplete.add(handle := _install(_list_patches()))
    handle.callback(_incomplete.discard, handle)
    return handle


def patch_compiler() -> None:
    """Keep the compiler from taking our frames, for as long as torch is patched."""
    for handle in list(_incomplete):
        handle.enter_context(skip_own_frames())
        _incomplete.discard(handle)


def install_frequent() -> contextlib.ExitStack:
    """Do the same for the calls that a step may make many times, and that matter only while one is followed."""
    return _install(_list_frequent_patches())


def install_for_idle_programs() -> contextlib.ExitStack:
    """Patch the one of those calls that matters for as long as a program exists."""
    return patch_torch(nn.Parameter, "data", _wrap_data_setter)


def _install(patches: Sequence[tuple[Any, str, Patch]]) -> contextlib.ExitStack:
    with contextlib.ExitStack() as stack:
        for owner, name, patch in patches:
            stack.enter_context(patch_torch(owner, name, patch))
        return stack.pop_all()


@functools.cache
def _list_frequent_patches() -> list[tuple[Any, str, Patch]]:
    return [
        (torch.nn.functional, "handle_torch_function", _wrap_handler),
        (nn.Parameter, "data", lambda _: property(_get_data, _set_data)),
        (Tensor, "__new__", _wrap_new),
        (Tensor, "as_subclass", _wrap_cast),
        (type(Variable), "__call__", _wrap_variable),
        (type(torch.FloatTensor), "__instancecheck__", _wrap_type_check),
        *((Tensor, name, _wrap_legacy) for name in LEGACY_METHODS),
        *((kind, "__call__", functools.partial(_wrap_attention, kind=kind)) for kind in fast_paths.MODULES),
        (FUNCTION_APPLY_OWNER, "apply", lambda _: classmethod(_apply)),
        *[(type(Function), "__getattribute__", lambda _: _get_function_attribute)] * (FUNCTION_APPLY_OWNER is Function),
        *((owner, name, _wrap_script) for owner, name in JIT_CALL_ENTRIES),
    ]


@functools.cache
def _list_patches() -> list[tuple[Any, str, Patch]]:
    computing = [(torch.autograd, MAKE_GRADS), *((Tensor, name) for name in UNDISPATCHED_METHODS)]
    return [
        (Tensor, "backward", _wrap_backward),
        (torch.autograd, RUN_ENGINE, concurrent_passes.wrap_engine),
        (*BATCH_FETCH, wrap_fetch),
        (*BATCH_COLLATION, wrap_collation),
        (torch.utils, "swap_tensors", _wrap_swap),
        (*MODE_COUNT_ENTRY, _ModeCount),
        (Tensor, "numpy", _wrap_numpy),
        (torch, "clear_autocast_cache", cached_casts.wrap_clearing),
        (torch.inference_mode, "__exit__", _wrap_inference_exit),
        (*COMPILED_CALL_ENTRY, _wrap_compiled_call),
        (Tensor, "__cuda_array_interface__", _wrap_array_interface),
        (torch.cuda.Event, "record", _wrap_stream_work),
        (torch.cuda.CUDAGraph, "replay", _wrap_stream_work),
        *data_parallel.list_patches(lambda: followers.get(threading.get_ident())),
        (*find_checkpoint_entry(), _wrap_checkpoint),
        *((owner, name, _wrap_trace) for owner, name in JIT_TRACE_ENTRIES),
        *((owner, name, functools.partial(_wrap_computing, name=name)) for owner, name in computing),
    ]


def _wrap_backward(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def wrapper(self: Tensor, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(self, *args, **kwargs)
        if (follower := followers.get(threading.get_ident())) is None:
            if bypasses and sum(count_pass() for reference in bypasses[:] if (count_pass := reference())):
                return original(placeholders.resolve(self), *args, **kwargs)
            IdleCalls.unseen_passes += not is_in_backward()
            return _look_ahead(original(placeholders.resolve(self), *args, **kwargs), self, was_followed=False)
        if type(self) is not Tensor and are_subclasses_enabled() and is_followable(type(self)):
            return original(self, *args, **kwargs)  # its class sees the call first, and makes it again
        options = kwargs and {k: x for k, x in kwargs.items() if k != "retain_graph" or x}  # False is its default, too
        if (args or options) and follower.note_autocast():
            follower.leave_to_torch(BACKWARD_IN_AUTOCAST)
        retains = not args and len(options) == 1 and options.get("retain_graph") is True
        if retains and follower.run_inner_pass(self):
            return None
        retains = retains and follower.can_retain()
        if (args or options) and not retains and not are_defaults(original, args, options):
            # A region's node checks and frees all that it has saved, even if a pass needs only a part.
            if options.get("create_graph") or options.get("inputs") is not None or any(args[2:3]) or args[3:]:
                follower.settle(BACKWARD_ARGUMENTS)
            else:
                follower.cut(BACKWARD_ARGUMENTS, ends_step=True)
        elif follower.backward(self, retains=retains):
            return _look_ahead(None, self, was_followed=True) if ownerless else None
        result = follower.time_backward(functools.partial(original, placeholders.resolve(self), *args, **kwargs))
        return _look_ahead(result, self, was_followed=True)

    return wrapper


def _look_ahead(result: Any, loss: Tensor, *, was_followed: bool) -> Any:
    for follower in ownerless[:]:
        follower.look_ahead(loss, was_followed=was_followed)
    return result


def _wrap_inference_exit(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the end of a context that restores the dispatcher's keys, although a log may have begun or ended inside."""

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        if not torch.compiler.is_compiling():
            if not dispatch_mode_count():
                clear_mode_keys()
            elif _is_only_logged():
                remove_dispatch_mode(log := list_dispatch_modes()[0])
                push_dispatch_mode(log)
        return result

    return wrapper


def _wrap_swap(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `torch.utils.swap_tensors`, which rejects a tensor that a log or a program refers to."""

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        for follower in () if torch.compiler.is_compiling() else list(open_followers):
            follower.release([*args, *kwargs.values()])
        return original(*args, **kwargs)

    return wrapper


class _ModeCount:
    """Ends a step that still waits for its backward pass, before it counts the function modes.

    It equals the original, since torch's compiler keeps its rules in tables by function.
    """

    def __init__(self, original: Callable[[], int]) -> None:
        self._original = original
        functools.update_wrapper(self, original)

    def __call__(self) -> int:
        if not torch.compiler.is_compiling() and any(isinstance(x, StepMode) for x in list_function_modes()):
            for follower in list(open_followers):
                follower.release(())
        return self._original()

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._original

    def __hash__(self) -> int:
        return hash(self._original)

    def __reduce__(self) -> str:
        return self._original.__name__


def _wrap_variable(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the old constructor ``Variable``, which detaches a tensor where no function mode sees it."""

    def construct(kind: type, /, *args: Any, **kwargs: Any) -> Any:
        follower = None if torch.compiler.is_compiling() else followers.get(threading.get_ident())
        is_plain = kind is Variable and len(args) == 1 and type(args[0]) is Tensor and not kwargs
        if follower is not None and is_plain and (is_deferred_tensor(args[0]) or follower.is_logging(args[0])):
            return args[0].detach()
        return original(kind, *args, **kwargs)

    return construct


def _wrap_type_check(original: Callable[..., bool]) -> Callable[..., bool]:
    """Wrap ``isinstance(x, torch.FloatTensor)`` and the like, which compare the dispatch key that placeholders hide."""

    def check(kind: type, x: Any) -> bool:
        if isinstance(x, Tensor) and not torch.compiler.is_compiling() and is_deferred_tensor(x):
            with without_function_modes(), without_dispatch_modes():
                x = torch.empty(0, dtype=x.dtype, device=x.device)
        return original(kind, x)

    return check


def _wrap_legacy(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method that fails on a placeholder once no function mode is left to take it, as on another thread."""

    @functools.wraps(original)
    def wrapper(x: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling() and not (function_mode_count() and are_function_modes_enabled()):
            x = placeholders.resolve(x)
        return original(x, *args, **kwargs)

    return wrapper


def _wrap_handler(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the Python through which `torch.nn.functional` reaches a mode. It takes longer than a replayed call."""
    if not is_enabled("functional_calls"):
        return original

    @functools.wraps(original)
    def handle_torch_function(func: Any, relevant: Any, /, *args: Any, **kwargs: Any) -> Any:
        is_replaying = not is_dynamo_compiling() and threading.get_ident() in replaying_threads
        if is_replaying and function_mode_count() == 1 and are_function_modes_enabled():
            mode = pop_function_mode()
            try:
                if isinstance(mode, StepMode) and _PLAIN_ARGUMENTS.issuperset(map(type, relevant)):
                    return mode.__torch_function__(func, (), args, kwargs)
            finally:
                push_function_mode(mode)
        return original(func, relevant, *args, **kwargs)

    return handle_torch_function  # code that reads the stack knows both by this name


def _wrap_cast(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(*args, **kwargs)
        if original is builtin_as_subclass and len(args) == 2 and not kwargs and isinstance(args[0], Tensor):
            if not (dispatch_mode_count() or len(followers) > 1 or is_deferred_tensor(args[0])) and _is_idle():
                return original(*args)  # a library may cast each result
            follower = followers.get(threading.get_ident())
            if follower is not None and (result := follower.cast(*args)) is not None:
                return result
        args = _resolve_arguments(args, "as_subclass")
        if _is_only_logged():  # also by a log that another thread has ended
            with without_dispatch_modes():
                return original(*args, **kwargs)
        return original(*args, **kwargs)

    return wrapper


def _is_idle() -> bool:
    """Return whether no call is being logged or deferred, given that at most one follower is in a step."""
    return not followers or ((own := followers.get(threading.get_ident())) is not None and own.is_left_to_torch)


def _is_only_logged() -> bool:
    return dispatch_mode_count() == 1 and isinstance(list_dispatch_modes()[0], CallLog)


def _wrap_new(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the constructor of subclasses, which fails if its tensor has been through Python, as it would in a log."""

    @functools.wraps(original)
    def wrapper(kind: type, /, *args: Any, **kwargs: Any) -> Any:
        if kind is not Tensor and not torch.compiler.is_compiling():
            args = _resolve_arguments(args, kind.__name__)
            if _is_only_logged():
                with without_dispatch_modes():
                    return original(kind, *args, **kwargs)
        return original(kind, *args, **kwargs)

    return staticmethod(wrapper)


def _wrap_numpy(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        array = original(*args, **kwargs)
        with without_function_modes():
            weights.note_array(array)
        return array

    return wrapper


def _wrap_array_interface(original: Any) -> property:
    def describe(x: Tensor) -> Any:
        description = original.__get__(x)
        with without_function_modes():
            weights.note_export(x)
        return description

    return property(describe)


def _wrap_stream_work(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap what takes its place in a stream without a torch call. The calls before it must have been launched."""

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        follower = None if torch.compiler.is_compiling() else followers.get(threading.get_ident())
        if follower is not None and follower.has_calls:
            follower.cut(STREAM_WORK)
        return original(*args, **kwargs)

    return wrapper


def _get_data(parameter: Tensor) -> Any:
    if followers:
        _finish_reads(parameter)
    _note_touch(parameter)
    return _DATA.__get__(parameter)


def _set_data(parameter: Tensor, value: Tensor) -> None:
    _finish_reads(parameter)
    _note_touch(parameter)
    _replace_data(parameter, value)


def _wrap_data_setter(original: Any) -> Any:
    is_patched = isinstance(original, property)  # for another follower, which needs all of that patch
    return original if is_patched else property(original.__get__, _replace_data)


def _replace_data(parameter: Tensor, value: Tensor) -> None:
    if not torch.compiler.is_compiling() and is_parameter_type(type(parameter)) and isinstance(value, Tensor):
        is_resized = value.shape != parameter.shape and value.dtype in FORMATS
        if is_resized and ParameterHooks.holds_node(parameter):
            # The node would reject gradients of the new shape. Torch makes another one after a change of dtype.
            _DATA.__set__(parameter, value.new_empty(0, dtype=torch.float64))
    _DATA.__set__(parameter, value)


def _note_touch(parameter: Tensor) -> None:
    if not torch.compiler.is_compiling():
        cached_casts.aliased.add(id(parameter))
        if id(parameter) in cached_casts.held.weights:
            cached_casts.held.is_touched = True


def _finish_reads(parameter: Tensor) -> None:
    """Compute other threads' deferred calls on a parameter, since no version counts writes to its ``data``."""
    for thread, follower in () if torch.compiler.is_compiling() else list(followers.items()):
        if thread != threading.get_ident() and follower.reads_later(parameter):
            follower.leave_to_torch(Reason("another thread accesses the data of a parameter"))


def _wrap_attention(_: Any, kind: Any) -> Callable[..., Any]:
    def wrapper(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        call = super(kind, module).__call__
        if torch.compiler.is_compiling() or function_mode_count() > kernels.deferral.is_active:
            return call(*args, **kwargs)
        if not fast_paths.may_take_fast_path(module, args, kwargs):
            return call(*args, **kwargs)
        _compute_results((*args, *kwargs.values()), f"the fast path of nn.{kind.__name__}")
        with without_function_modes():
            return call(*args, **kwargs)

    return wrapper


def _wrap_checkpoint(original: Callable[..., Any]) -> Callable[..., Any]:
    names = list(inspect.signature(original).parameters)

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling() and (follower := followers.get(threading.get_ident())) is not None:
            options = dict(zip(names, args, strict=False)) | kwargs
            is_plain = options.get("context_fn") is torch.utils.checkpoint.noop_context_fn and not options.get("debug")
            if is_plain and options.get("preserve_rng_state"):
                return follower.follow_checkpoint(functools.partial(original, *args, **kwargs))
        return original(*args, **kwargs)

    return wrapper


def _wrap_compiled_call(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the start of compiled code. The compiler would trace our modes, and hand placeholders to its kernels."""

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            if _incomplete and is_compiler_loaded():
                patch_compiler()
            if (follower := followers.get(threading.get_ident())) is not None:
                follower.leave_to_torch(Reason("the step calls compiled code", Cause.COMPILED))
        return original(*args, **kwargs)

    return wrapper


def _wrap_trace(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        settle(Reason("the step is traced or transformed", Cause.COMPILED))
        _compute_results(tree_leaves((args, kwargs)), "torch.jit.trace")
        return original(*args, **kwargs)

    return wrapper


def _wrap_script(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap TorchScript's call, whose optimized graphs take the history of their inputs before any operator runs."""

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling() and followers:
            leaves = tree_leaves((args, kwargs))
            _compute_results(leaves, "TorchScript")
            if any(is_parameter_type(type(x)) for x in leaves) and (own := followers.get(threading.get_ident())):
                own.leave_to_torch(Reason("the step calls TorchScript", Cause.COMPILED))
        return original(*args, **kwargs)

    return wrapper


def _wrap_computing(original: Callable[..., Any], name: str) -> Callable[..., Any]:
    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            args = _resolve_arguments(args, name)
            kwargs = kwargs and dict(zip(kwargs, _resolve_arguments([*kwargs.values()], name), strict=True))
            if name == "__dlpack__":
                weights.note_export(args[0])
        return original(*args, **kwargs)

    return staticmethod(wrapper) if isinstance(original, staticmethod) else wrapper


def _resolve_arguments(arguments: Sequence[Any], name: str) -> tuple[Any, ...]:
    """Return the arguments of a call with values in place of placeholders.

    Computing them is not enough: a placeholder turns into its result, but the ``data`` taken from it does not.
    """
    if followers:
        _compute_results(arguments, name)
    return tuple([placeholders.resolve(x) if isinstance(x, Tensor) else x for x in arguments])


def _compute_results(arguments: Sequence[Any], name: str) -> None:
    """Compute the results of any step that are among the arguments of a call."""
    for x in flatten(arguments) if followers else ():
        if isinstance(x, Tensor):
            own = followers.get(threading.get_ident())
            if own is not None and (is_deferred_tensor(x) or own.is_logging(x)):
                own.cut(Reason(f"the step calls {name}", Cause.CALL))
            placeholders.resolve(x, Reason(f"the step calls {name}", Cause.CALL))
    end_foreign_logs(arguments)


def _get_function_attribute(cls: type, name: str) -> Any:
    """Notice an ``apply`` that was bound before it was patched, where that is C++ alone, as in torch 2.16. It looks up
    ``setup_context`` before it takes the history of its arguments.
    """
    if name == "setup_context" and not torch.compiler.is_compiling() and not application.is_active:
        follower = followers.get(threading.get_ident())
        if follower is not None and not cls.__module__.startswith(("manyhands.engine.tape.", Function.__module__)):
            follower.leave_to_torch(CUSTOM_FUNCTION)
    return type.__getattribute__(cls, name)


def _apply(cls: type, /, *args: Any, **kwargs: Any) -> Any:
    own = followers.get(thread := threading.get_ident())
    is_alone = own is not None and len(followers) == 1
    if not followers or (is_alone and own is not None and thread in replaying_threads and own.is_left_to_torch):
        return FUNCTION_APPLY.__get__(None, cls)(*args, **kwargs)  # nothing is deferred, and nothing inside would gain
    if is_alone and not kwargs and function_mode_count() == 1 and are_function_modes_enabled():
        mode = pop_function_mode()
        try:
            if isinstance(mode, StepMode) and mode.takes_functions and (function := find_pure_function(cls, args)):
                return mode.__torch_function__(function, (), args)
        finally:
            push_function_mode(mode)
    with suspend(BACKWARD_HOOK if cls.__module__.startswith("torch.nn.") else CUSTOM_FUNCTION):
        _compute_results(args, cls.__name__)
        return FUNCTION_APPLY.__get__(None, cls)(*args, **kwargs)
