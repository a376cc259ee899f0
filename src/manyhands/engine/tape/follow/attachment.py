"""Hooks the user's modules and optimizers, so that their calls tell a `Follower` where training steps begin and end."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from threading import get_ident
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence
from torch.optim import Optimizer

from manyhands._internal.patching import add_route_shortcut, route_method, wrap_module_call
from manyhands._internal.torch_compat.compiler import is_compiled_wrapper
from manyhands._internal.torch_compat.contexts import is_any_autocast_enabled, is_in_backward, is_jit_tracing
from manyhands._internal.torch_compat.modes import function_mode_count, without_function_modes
from manyhands._internal.torch_compat.modules import CALL_OVERRIDE, own_children, own_parameters
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.tape.defer.cached_casts import held, note_casts
from manyhands.engine.tape.follow import interception, rewrites
from manyhands.engine.tape.follow.boundaries import CALLER_FRAMES, find_site
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.step import remove_finished_modes
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.match.log import find_kind_obstacle
from manyhands.engine.tape.policy.ledger import TimeAccount

#: The attribute of compiled code that runs as plain Python for as long as it is replayed.
ROUTE_MARK = "_manyhands_route"
#: A step that goes on for this many calls of modules is judged before its end, which may never come.
MAX_UNJUDGED_CALLS = 1024


def follow_module(follower: Follower, module: nn.Module) -> contextlib.ExitStack:
    """Make each call of a module with parameters begin a step in the `Follower`, until the result is closed. Its
    children need that too, because a training framework may never call the model itself.
    """
    if is_compiled_wrapper(module) or is_compiled_in_place(module):
        routed = vars(module).get(CALL_OVERRIDE) or vars(module).get("forward")
        if not hasattr(routed, ROUTE_MARK):
            return wrap_module_call(module, functools.partial(_call_compiled, follower))
    if next(iter_parameters(module), None) is None:
        return contextlib.ExitStack()
    handle = functools.partial(_call_followed, follower, weakref.ref(module), _is_frozen(module))
    return wrap_module_call(module, handle, in_replays=False)


def iter_parameters(model: nn.Module) -> Iterator[Tensor]:
    """Yield the parameters of a model without calling any method that its class may have overridden."""
    waiting, seen = [model], {id(model), id(None)}
    while waiting:
        module = waiting.pop()
        yield from (p for p in own_parameters(module).values() if p is not None)
        children: list[Any] = [child for child in own_children(module).values() if id(child) not in seen]
        seen.update(map(id, children))
        waiting += children


def is_compiled_in_place(module: nn.Module) -> bool:
    """Return whether `nn.Module.compile` was called on ``module``."""
    return vars(module).get(CALL_OVERRIDE) is not None


def _call_followed(
    follower: Follower,
    module: Callable[[], Any],
    was_frozen: bool,
    call: Callable[..., Any],
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    bypass = follower.bypass
    bypass.wrapped_calls += 1
    if follower.passing_thread == get_ident():
        return call(*args, **kwargs)
    if is_any_autocast_enabled() and not held.is_in_call:
        again = functools.partial(_call_followed, follower, module, was_frozen, call, *args, **kwargs)
        return _call_under_autocast(follower, module(), again)
    bypass.note_call(id(module()))
    x = args[0] if args else None
    has_grad = torch.is_grad_enabled()
    if follower.step is None:
        bypass.entry = id(module()), has_grad
    if has_grad and follower.thread_id != get_ident():
        interception.end_foreign_logs((*args, *kwargs.values()))
    if (type(x) is PackedSequence and not _takes_packed(follower, module(), x)) or (
        not has_grad and type(x) is Tensor and _is_nested(x)
    ):
        with interception.suspend(Reason("a layer takes packed sequences")):  # whose fast paths any mode would turn off
            return call(*args, **kwargs)
    is_outside_step = not has_grad or is_in_backward()
    if (
        (is_outside_step or (was_frozen and not follower.takes_frozen_layers))
        and follower.is_between_regions()
        and not is_jit_tracing()
    ):
        with without_function_modes():
            if type(x) is Tensor and len(args) == 1 and not kwargs:  # as when a small policy acts
                tensors, size = [x], x.numel()
            else:
                tensors = [x for x in flatten((*args, *kwargs.values())) if isinstance(x, Tensor)]
                size = sum(x.numel() for x in tensors)
            key = has_grad, size.bit_length() // 2
            is_alone = is_outside_step or (not any(x.requires_grad for x in tensors) and _is_frozen(module()))
        if is_alone:
            return follower.call_alone(id(module()), key, call, args, kwargs)
    site = None
    if follower.step is None and has_grad and follower.store.policy.adapts:
        site, idle_calls = find_site(CALLER_FRAMES), follower.store.idle_calls
        if idle_calls.sites and idle_calls.note_call(site) and follower.is_between_regions():
            return follower.call_alone(id(module()), site, call, args, kwargs)
    follower.begin(x, site)
    is_idle = (step := follower.step) is not None and step.idle_since_s is not None
    began_s = follower.statistics.read_clock() if is_idle else 0.0
    result = call(*args, **kwargs)
    if (step := follower.step) is not None and step.reason:
        if is_idle:
            follower.statistics.charge(began_s, TimeAccount(0.0, step.reason), is_watched=True)
        if function_mode_count():
            remove_finished_modes()  # a mode cannot leave inside a call, and the rest of the step may have no module
    if bypass.wrapped_calls > MAX_UNJUDGED_CALLS:
        follower.judge_open_step()
    return result


def _call_under_autocast(follower: Follower, module: nn.Module, call: Callable[[], Any]) -> Any:
    held.is_in_call, evaluations = True, follower.statistics.native_evaluations
    try:
        return call()
    finally:
        held.is_in_call = False
        is_deferred = (step := follower.step) is not None and step.replay is not None
        if not is_deferred and follower.statistics.native_evaluations == evaluations:
            note_casts(iter_parameters(module))


def _takes_packed(follower: Follower, module: nn.Module, x: PackedSequence) -> bool:
    step = follower.step
    return step is not None and rewrites.takes_layer(module) and step.takes_packed(x.data)


def _is_frozen(module: nn.Module) -> bool:
    return not any(parameter.requires_grad for parameter in iter_parameters(module))


def _is_nested(x: Tensor) -> bool:
    with without_function_modes():
        return x.is_nested


def _call_compiled(follower: Follower, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    follower.begin()
    follower.leave_to_torch(Reason("a module is compiled", Cause.COMPILED))
    return call(*args, **kwargs)


def follow_optimizer(
    follower: Follower, optimizer: Optimizer, rows: tuple[WalkerRow, WalkerRow], *, finds_steps: bool
) -> contextlib.ExitStack:
    """Make ``optimizer.step()`` end the `Follower`'s step, until the result is closed. If the loop starts computing
    its loss before it calls the model, also begin the next step there. With ``finds_steps``, do so too if it calls no
    module that the follower sees.

    ``rows`` do all that the inner routes of ``step`` and ``zero_grad`` do to the first variable, unless they are false.
    """
    reference = weakref.ref(optimizer)
    early = follower.early
    last_update = SimpleNamespace(steps=early.steps)

    def step(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        follower.settle()
        result = method(*args, **kwargs)
        follower.settle()  # a closure may have computed a loss alone
        if follower.bypass.is_active and last_update.steps == early.steps:  # as after `torch.autograd.grad`
            follower.bypass.count_pass()
        if finds_steps and last_update.steps == early.steps and (alive := reference()) is not None:
            trained = (p for group in alive.param_groups for p in group["params"] if p.grad is not None)
            if (parameter := next(trained, None)) is not None:
                follower.statistics.torch_steps[early.count_unseen_step(find_kind_obstacle(parameter))] += 1
        last_update.steps = early.steps
        if early.is_due_after_update():
            follower.begin()
        return result

    def zero_grad(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = method(*args, **kwargs)
        is_in_forward = follower.has_calls
        follower.settle_if_abandoned()
        if not is_in_forward and early.is_due_at_zero_grad():
            follower.begin()
        return result

    undo = route_method(optimizer, "step", step)
    undo.enter_context(route_method(optimizer, "zero_grad", zero_grad))
    is_idle, steps = w.none_of(w.fields(follower).step, w.fields(early).is_needed), w.fields(early).steps
    has_stepped = w.not_(w.equal(steps, w.fields(last_update).steps))
    for name, row in (
        ("step", w.all_of(is_idle, has_stepped, rows[0], w.set_(w.fields(last_update).steps, steps))),
        ("zero_grad", w.all_of(is_idle, rows[1], w.set_(w.fields(early)._zeroed_step, steps))),
    ):
        add_route_shortcut(optimizer, name, w.make_table(name, ["optimizer"], row))
    return undo
