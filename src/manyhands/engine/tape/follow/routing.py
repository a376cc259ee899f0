"""Intercepts the torch calls of one training step, which are replayed natively, logged for recording, or left to torch.

The user's Python runs in every step, so branches, hooks, counters and annealed weights need no analysis. Calls that
involve neither a parameter nor a result of the step, such as slicing a batch, are torch's; their results are inputs.
A call that cannot be deferred ends a region, and the next call on a parameter begins another.
"""

import functools
import operator
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.call_watch import get_function_name
from manyhands._internal.tensor_trees import is_parameter_type, is_plain_type
from manyhands._internal.torch_compat.modes import (
    are_subclasses_enabled,
    dispatch_mode_count,
    function_mode_count,
    is_only_function_mode,
    without_function_modes,
    without_subclasses,
)
from manyhands._internal.torch_compat.tensors import IDENTITY_ATTRIBUTES, list_sparse_entries
from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.operators.half_precision import is_widened
from manyhands.engine.tape.backends import choose_backend
from manyhands.engine.tape.defer.costs import TRANSITION_S
from manyhands.engine.tape.defer.inputs import CHANGED_INPUT, is_plain_tensor
from manyhands.engine.tape.defer.placeholders import resolve
from manyhands.engine.tape.follow import boundaries, interception, rewrites, side_calls
from manyhands.engine.tape.follow.endings import cut_region, deviate, run_logged
from manyhands.engine.tape.follow.single_calls import dispatch
from manyhands.engine.tape.follow.single_calls.large_inputs import SPARSE
from manyhands.engine.tape.follow.step import (
    CLOSED,
    LOGGING,
    NUMBERS_AND_NONE,
    FollowedStep,
    Scope,
    remove_finished_modes,
)
from manyhands.engine.tape.ir.calls import copy_results, has_side_effect, is_in_place
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.reasons import Cause, Reason, match_step_errors
from manyhands.engine.tape.ir.sizes import MIN_SYMBOL
from manyhands.engine.tape.ir.switches import read_autocast
from manyhands.engine.tape.match.log import DESCRIPTIONS, EXPORTS, READS, SEARCHES, find_kind_obstacle
from manyhands.engine.tape.match.subclasses import PLAIN_TYPES, SUBCLASS, find_instances, is_followable, substitute
from manyhands.engine.tape.match.tape import MISS, Tape
from manyhands.engine.tape.replay.gradients import GRAD

RARE_SELECTION = Reason("a mask selects at most one value", Cause.VARYING_SHAPE)
#: Calls on parameters that begin no step.
_PASSIVE = DESCRIPTIONS | {"__set__", "detach", "requires_grad_", "data_ptr", "is_set_to", "untyped_storage"}
#: On a leaf, these are no part of a step.
_LEAF_ACCESS = frozenset({GRAD.__get__, GRAD.__set__, *(getattr(Tensor, name).__get__ for name in IDENTITY_ATTRIBUTES)})
#: Nor are these on a tensor from outside, such as the last step's loss.
_OUTSIDE_READS = frozenset({Tensor.item, Tensor.tolist, Tensor.__float__, Tensor.__bool__, Tensor.__format__})
_ACCESSES = _LEAF_ACCESS | _OUTSIDE_READS
_WITHOUT_WEIGHTS = NUMBERS_AND_NONE | {Tensor, str, torch.Size, torch.dtype, torch.device}
_READING = READS | EXPORTS | SEARCHES
_EQUALITIES = frozenset({Tensor.__eq__, Tensor.__ne__})
_REWRITTEN = rewrites.INDEXING | rewrites.PRODUCTS | _EQUALITIES | {torch.as_tensor, *rewrites.REWRITES}
_is_grad_enabled, _is_inference = torch.is_grad_enabled, torch.is_inference_mode_enabled
_as_tensor = torch.as_tensor
_DATA: Any = Tensor.data
_CHECKPOINT = Scope.CHECKPOINT
_requires_grad = operator.attrgetter("requires_grad")


def __torch_function__(step: FollowedStep, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
    """Handle a torch call of the step's thread, and return its result."""
    if func in _REWRITTEN and not (step.reason or kwargs) and (result := _rewrite(step, func, types, args)) is not MISS:
        return result
    if (
        (func in step.store.side_calls or _is_inference() is not step.context.is_inference)
        and step.state is not CLOSED
        and (result := side_calls.call_aside(step, func, args, kwargs or {})) is not MISS
    ):
        return result
    with step.lock:
        if step.state is CLOSED and not step.reason:
            try:
                for open_region in step.store.openers.get(func, ()):
                    if open_region(step, func, args, kwargs):
                        break
            except match_step_errors() as error:
                step.fail(func, error)
        tape = step.tape
        if tape is None or (types and not PLAIN_TYPES.issuperset(types)):
            result = MISS if step.reason else _handle(step, func, types, args, kwargs or {})
        elif (step.has_casts and step.casts.live) or not are_subclasses_enabled():
            result = _handle(step, func, types, args, kwargs or {})
        else:
            try:
                if (result := tape.calls[tape.position](tape, func, args, kwargs)) is not MISS:
                    return result
            except match_step_errors() as error:
                step.fail(func, error)
                result = MISS
            else:
                is_outside = _is_surely_outside(step, tape, (*args, *kwargs.values()) if kwargs else args)
                if not is_outside or _joins_region(step, func, args):
                    result = _follow_unexpected(step, tape, func, args, kwargs or {})
                    if result is MISS and step.state is LOGGING:
                        result = _handle_plain(step, func, args, kwargs or {})
    if result is not MISS:
        return result
    if step.begins_again:
        step.begins_again = False
        return step.__torch_function__(func, types, args, kwargs)
    step.passed_calls += 1
    if step.scope is _CHECKPOINT and has_side_effect(func, kwargs or {}):
        with step.lock:
            step.give_up(Reason("a checkpointed function changes a tensor or a generator of its own"))
    if step.state is not LOGGING and dispatch_mode_count():
        remove_finished_modes()
        if step.reason and dispatch_mode_count():  # under which torch finds no handler for placeholders
            args, kwargs = resolve(args), kwargs and {name: resolve(x) for name, x in kwargs.items()}
    elif step.state is CLOSED and func in dispatch.RULES and step.may_learn_cuts and step.is_native and not step.reason:
        result = _compute_alone(step, func, args, kwargs or {})
    return step.pass_on(func, args, kwargs or {}) if result is MISS else result


# A method that passed calls on would cost one more call for each operator. Code that reads the stack needs this name.
FollowedStep.__torch_function__ = __torch_function__


def _rewrite(step: FollowedStep, func: Any, types: Any, args: Sequence[Any]) -> Any:
    """Handle a call that no log can hold as others, or return `MISS`."""
    disabled = step.store.disabled
    if func in rewrites.INDEXING:
        if type(args[1]) in (int, slice) or not PLAIN_TYPES.issuperset(types):
            return MISS
        if not step.is_native:
            return MISS
        if "numpy_indices" not in disabled and (index := rewrites.convert_index(args[1])) is not None:
            return step.__torch_function__(func, types, (args[0], index, *args[2:]))
        place = rewrites.find_mask(args) if step.may_learn_cuts and step.first is not None else None
        return MISS if place is None or "masks" in disabled else _select(step, func, types, args, place)
    if func in rewrites.REWRITES:
        return _rewrite_packed(step, func, args) if len(args) > 2 and type(args[1]) is Tensor else MISS
    if ("sparse_products" if func in rewrites.PRODUCTS else "trivial_calls") in disabled:
        return MISS
    if func in _EQUALITIES:  # as torch answers ``x == None``
        return NotImplemented if args[1] is None and PLAIN_TYPES.issuperset(types) else MISS
    if func is _as_tensor:  # another mode may name a device
        return args[0] if len(args) == 1 and type(args[0]) is Tensor and not function_mode_count() else MISS
    if not (step.may_learn_cuts and step.is_native and rewrites.is_small_sparse_product(args)) or read_autocast():
        return MISS
    if args[1] is not step.product and (step.state is CLOSED or not step.has_part_in(args[1:])):
        return MISS
    step.saved_s += rewrites.SPARSE_ENTRY_S * len(list_sparse_entries(args[0])[1]) * (1 + args[1].requires_grad)
    return rewrites.multiply_by_rows(step.call, *args)


def _rewrite_packed(step: FollowedStep, func: Any, args: Sequence[Any]) -> Any:
    data, counts, *others = args
    if (
        not step.takes_packed(data)
        or data.dtype is not torch.float32
        or function_mode_count()
        or find_instances(args, {})
    ):
        return MISS
    if step.shares_memory(counts):
        (counts,) = step.call(copy_results, counts)
    return rewrites.REWRITES[func](step.call, data, counts, *others) or MISS


def _select(step: FollowedStep, func: Any, types: Any, args: Sequence[Any], place: int) -> Any:
    """Index by the positions of a mask's values. They are inputs, whose number becomes a symbol when it varies."""
    parts = args[1] if type(args[1]) is tuple else (args[1],)
    is_plain = is_plain_type(type(args[0])) and are_subclasses_enabled() and not function_mode_count()
    if not (is_plain and step.first is not None and step.has_part_in(args)):
        return MISS
    decisions = step.store.decisions
    if not decisions.rare_masks or boundaries.find_site() not in decisions.rare_masks:
        positions = step.__torch_function__(Tensor.nonzero, (), (parts[place],))
        step.saved_s -= TRANSITION_S
        if len(positions) >= MIN_SYMBOL:
            index = *parts[:place], *positions.unbind(1), *parts[place + 1 :]
            return step.__torch_function__(func, types, (args[0], index, *args[2:]))
        decisions.count_rare_selection(boundaries.find_site(), step.first)
    if (
        step.takes_side_calls
        and not args[0].requires_grad
        and (result := side_calls.call_on_copies(step, func, args, {})) is not MISS
    ):
        return result
    with step.lock:
        cut_region(step, RARE_SELECTION)
    step.passed_calls += 1
    return func(*args)


def _joins_region(step: FollowedStep, func: Any, args: Sequence[Any]) -> bool:
    """Return whether a call belongs into the open region, although it takes nothing of the step."""
    if _is_inference() is not step.context.is_inference:
        return False
    if func in boundaries.FACTORIES:  # its result would be an input, which is copied in each step
        return step.first is not None and step.first.fills_tensors
    if boundaries.expands_input(step.is_input, func, args):
        return step.store.policy.adapts and "batch_features" not in step.store.disabled
    return _expands_batch(step, func, args)


def _expands_batch(step: FollowedStep, func: Any, args: Sequence[Any]) -> bool:
    return step.batch is not None and boundaries.expands_batch(step.batch(), func, args)


def _compute_alone(step: FollowedStep, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Compute a call between regions by a native kernel, or return `MISS`."""
    was_active, kernels.deferral.is_active = kernels.deferral.is_active, False
    try:
        with step.lock, interception.hide_step():
            if (native := dispatch.choose(func, args, kwargs)) is None:
                return MISS
            result = native.run()
    finally:
        kernels.deferral.is_active = was_active
    step.saved_s += native.saved_s
    if native.algorithm == SPARSE and (weights := [id(x) for x in args if is_parameter_type(type(x))]):
        step.product, step.product_weight = result, weights[0]
    return result


def _handle(step: FollowedStep, func: Any, types: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Replay or log a torch call; return `MISS` if it is simply torch's."""
    if not are_subclasses_enabled():
        if instances := find_instances(args, kwargs):
            return _handle_instances(step, func, args, kwargs, instances)
    elif types and not PLAIN_TYPES.issuperset(types):
        if step.has_regions and not function_mode_count():
            return NotImplemented  # torch asks the classes now, and this mode sees what they call
        with without_function_modes():
            is_affected = step.has_part_in((*args, *kwargs.values()))
        if is_affected:
            step.give_up(SUBCLASS)
        return MISS
    elif step.casts.live and find_instances(args, kwargs):  # in a list that torch does not search
        cut_region(step, SUBCLASS)
        return MISS
    return _handle_plain(step, func, args, kwargs)


def _handle_instances(
    step: FollowedStep, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], instances: Sequence[Tensor]
) -> Any:
    """Handle the real call that a subclass makes."""
    if func == _DATA.__set__ and (aliases := step.casts.list_aliases(args[0])):
        step.give_up(CHANGED_INPUT)
        for alias in aliases:  # autograd has saved them, and would have saved the instance
            func(alias, args[1])
        return MISS
    is_cast = any(step.casts.find(x) is not None for x in instances)
    arguments = flatten((*args, *kwargs.values()))
    if not is_cast and (get_function_name(func) in DESCRIPTIONS or not step.has_part_in(arguments)):
        return MISS
    if (plain := step.casts.unwrap(func, args, kwargs, instances) if step.has_regions else None) is None:
        cut_region(step, SUBCLASS)
        return MISS
    # The end of a region empties a result into its cast, so torch must get the arguments as they were given.
    result = _handle_plain(step, func, substitute(args, plain), substitute(kwargs, plain))
    return substitute(result, {id(plain[id(x)]): x for x in instances})


def cast_result(step: FollowedStep, x: Tensor, kind: Any) -> Tensor | None:
    """Return ``x.as_subclass(kind)`` for a result of the open region; None if torch has to do that."""
    if step.state is CLOSED or not step.has_regions or not is_followable(kind) or not is_only_function_mode(step):
        return None
    source = x if type(x) is Tensor else step.casts.find(x)
    if source is None or not step.has_result(source):
        return None
    with without_subclasses():
        alias = x[...]  # the same operator, but seen by this mode
    if step.state is CLOSED:  # that call has ended the region
        return None
    step.saved_s, step.has_casts = step.saved_s - 2 * TRANSITION_S, True
    return alias if kind is Tensor else step.casts.add(alias, kind)


def _handle_plain(step: FollowedStep, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    if func in _ACCESSES and _is_outside_access(step, func, args):
        return MISS
    if step.state is CLOSED:
        _consider_start(step, func, (*args, *kwargs.values()))
        if step.state is CLOSED:
            return MISS
    if step.tape is not None and (result := _follow(step, func, args, kwargs)) is not MISS:
        return result
    if step.state is not LOGGING:
        return MISS
    is_first = (
        step.log is not None and not step.log.transcript.calls and step.start is not None and step.start.is_weightless
    )
    if is_first or step.has_part_in((*args, *kwargs.values())) or _joins_region(step, func, args):
        return run_logged(step, func, args, kwargs)
    return MISS


def _consider_start(step: FollowedStep, func: Any, arguments: Sequence[Any]) -> None:
    """Begin a region if this call can: a step's first that autograd records, one on a parameter that is new to the
    step, the first after a cut, or one that expands the batch.
    """
    has_grad = _is_grad_enabled()
    if (not has_grad and step.scope is not Scope.CALL) or _is_passive(func):
        return
    is_weightless = step.is_after_cut or _expands_batch(step, func, arguments)
    is_usual = step.first is not None and not (step.product_weight or is_weightless)
    if is_usual and _WITHOUT_WEIGHTS.issuperset(map(type, arguments)):
        for x in arguments if has_grad else ():
            if type(x) is Tensor and x.requires_grad:
                step.torch_calls += 1
                break
        return
    tensors = [x for x in flatten(arguments) if isinstance(x, Tensor)]
    is_recorded = has_grad and any(map(_requires_grad, tensors))
    weights = [x for x in tensors if is_parameter_type(type(x))]
    if step.first is None and step.scope is not Scope.CALL:
        begins = is_recorded
        if not begins and weights and step.takes_frozen_layers and not any(map(find_kind_obstacle, weights)):
            begins = step.begins_frozen = True
    else:  # a parameter tells this region from others
        begins = any(x not in step.passed and x not in step.ignored for x in map(id, weights))
    product, weight = step.product, step.product_weight
    if begins or (weight and any(x is product for x in tensors)):
        if step.first is None and (obstacle := next(filter(None, map(find_kind_obstacle, weights)), None)):
            step.give_up(obstacle)
            return
        step.product_weight = 0
        key = tuple([id(x) if is_parameter_type(type(x)) else weight if x is product else x.dim() for x in tensors])
        step.begin_region(func, key if weights else key + step.checkpoint_key, tensors, is_weightless=False)
    elif is_weightless and not weights:
        has_work = is_recorded or step.scope is Scope.CALL or _expands_batch(step, func, arguments)
        if has_work and _can_begin_weightless(func, tensors):
            # One line of code may serve layers of several widths.
            widths = [x.shape[-1] if x.dim() > 1 else -x.dim() for x in tensors]
            step.begin_region(func, (*boundaries.find_site(), *widths), tensors, is_weightless=True)
    step.torch_calls += step.state is CLOSED and is_recorded


def _follow(step: FollowedStep, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Match a torch call against the recorded steps and return its result, or `MISS`. If the call is part of the
    step and matches none, the calls so far are computed first.
    """
    assert step.tape is not None
    try:
        if (result := step.tape.follow(func, args, kwargs)) is not MISS:
            return result
    except match_step_errors() as error:
        step.fail(func, error)
        return MISS
    return _follow_unexpected(step, step.tape, func, args, kwargs)


def _follow_unexpected(
    step: FollowedStep, tape: Tape, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    if func in _ACCESSES and _is_outside_access(step, func, args):
        return MISS
    if not tape.position or step.has_part_in((*args, *kwargs.values())) or _joins_region(step, func, args):
        return deviate(step, func, args, kwargs)
    if args and id(args[0]) in tape.inputs.ids and is_in_place(func):
        step.give_up(CHANGED_INPUT)  # a copy of its values would not undo a change of its shape
    return MISS


def _is_surely_outside(step: FollowedStep, tape: Tape, args: Sequence[Any]) -> bool:
    """Recognize the commonest calls that have nothing to do with a replay, such as those on a counter."""
    for x in args:
        if type(x) is Tensor:
            if x.requires_grad or x is step.product or id(x) in tape.inputs.ids or step.shares_memory(x):
                return False
        elif type(x) not in _WITHOUT_WEIGHTS:
            return False
    return True


def _is_outside_access(step: FollowedStep, func: Any, args: Sequence[Any]) -> bool:
    """Return whether one of the `_ACCESSES` is outside the step, like ``zero_grad`` before backward."""
    x = args[0]
    if func in _OUTSIDE_READS:
        return type(x) is Tensor and not step.shares_memory(x)
    is_leaf = is_parameter_type(type(x)) or (x.is_leaf and not step.shares_memory(x))
    return is_leaf and not step.has_part_in(args[1:])


@functools.lru_cache(maxsize=1024)
def _is_passive(func: Any) -> bool:
    name = get_function_name(func)
    return name in _PASSIVE or (getattr(func, "__name__", "") == "__get__" and name not in ("T", "mT"))


def _can_begin_weightless(func: Any, tensors: Sequence[Tensor]) -> bool:
    """Return whether a call computes new values from ordinary tensors of a type that has kernels."""
    if has_side_effect(func, {}) or get_function_name(func) in _READING or not all(map(is_plain_tensor, tensors)):
        return False
    if not (backend := choose_backend(tensors)).is_host:
        return all(x.device == backend.device for x in tensors)
    if not all(x.is_cpu for x in tensors):
        return False
    dtypes = {torch.float32 if is_widened(x.dtype) else x.dtype for x in tensors if x.is_floating_point()}
    return dtypes == {torch.float32}
