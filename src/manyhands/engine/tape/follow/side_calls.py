"""Keeps a step whole around calls that no program can take, if they only read its results.

Such a call gets copies, and torch computes it at once: a metric under inference mode, `torch.unique`, a gathered loss.
What it returns is no result of the step. A tensor that a call takes as a size or a value is replaced by its number.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.call_watch import get_function_name
from manyhands._internal.torch_compat.modes import function_mode_count, is_only_function_mode, without_function_modes
from manyhands._internal.torch_compat.tensors import has_storage, storage_id, tensor_version
from manyhands.engine.tape.defer.exports import CHANGED_RESULT
from manyhands.engine.tape.follow.boundaries import FACTORIES, find_site
from manyhands.engine.tape.follow.rewrites import INDEXING
from manyhands.engine.tape.follow.step import FollowedStep
from manyhands.engine.tape.ir.calls import SlotRole, copy_results, copy_values_, has_side_effect, is_foreign_function
from manyhands.engine.tape.ir.functions import PureFunction
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.memory import compute_checksum
from manyhands.engine.tape.match.log import DESCRIPTIONS
from manyhands.engine.tape.match.subclasses import PLAIN_TYPES, substitute
from manyhands.engine.tape.match.tape import MISS
from manyhands.engine.tape.replay.gradients import ParameterHooks, run_accumulating_pass

#: This bounds the memory of the known calls of one function.
MAX_SIDE_CALLS = 4096
#: These return nothing, write to their first argument alone, and record no history.
_GATHERS = frozenset({"all_gather", "all_gather_into_tensor", "all_gather_single"})
#: These can tell a copy from its original.
_PERSONAL = frozenset({
    "grad", "backward", "__deepcopy__", "__reduce_ex__", "__repr__", "__array__", "__dlpack__", "numpy", "data_ptr",
    "storage", "untyped_storage", "storage_offset", "is_set_to", "register_hook", "retain_grad", "is_shared",
    "as_strided", "as_strided_copy", "as_strided_scatter", "__dir__", "register_post_accumulate_grad_hook",
})  # fmt: skip
#: All arguments of these but the first are numbers, or lists of numbers.
_TAKING_NUMBERS = frozenset({
    "view", "reshape", "expand", "repeat", "narrow", "select", "split", "chunk", "topk", "roll", "pad", "new_full",
    "full_like", "new_zeros", "new_ones", "new_empty",
})  # fmt: skip
_PLAIN = PLAIN_TYPES | {torch.Size}
_TAKING_ONLY_NUMBERS = frozenset({"zeros", "ones", "empty"})


def call_aside(step: FollowedStep, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Make a call with numbers or copies in the place of tensors, or return `MISS`."""
    if func is copy_results or not step.takes_side_calls or get_function_name(func) in DESCRIPTIONS:
        return MISS
    if function_mode_count() or not _are_plain(args, kwargs):
        return MISS
    if not (func in FACTORIES or step.has_part_in((*args, *kwargs.values()))):
        return MISS
    if numbers := _list_numbers(func, args, kwargs):
        values = {id(x): step.__torch_function__(Tensor.item, (), (x,)) for x in numbers}
        places = _find_number_places(func, args)
        given = tuple(substitute(x, values) if place in places else x for place, x in enumerate(args))
        return step.__torch_function__(func, (), given, substitute(kwargs, values))
    is_inference = torch.is_inference_mode_enabled() and not (step.context.is_inference or torch.is_grad_enabled())
    if is_inference or _describe_call(func, args, kwargs) in step.store.side_calls.get(func, ()):
        return call_on_copies(step, func, args, kwargs)
    return MISS


def call_on_copies(step: FollowedStep, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Let torch compute a call on copies of the step's results, or return `MISS`."""
    if not (own := _list_read_tensors(step, func, args, kwargs)):
        return MISS
    copies = step.__torch_function__(copy_results, (), tuple(own))
    copies = [copy.requires_grad_(x.requires_grad) for x, copy in zip(own, copies, strict=True)]
    replacements, fingerprints = dict(zip(map(id, own), copies, strict=True)), list(map(_take_fingerprint, copies))
    result = step.pass_on(func, substitute(args, replacements), substitute(kwargs, replacements))
    has_written = False
    for x, copy, fingerprint in zip(own, copies, fingerprints, strict=True):
        if _take_fingerprint(copy) != fingerprint:  # its name has not said so
            has_written = True
            with step.lock:
                step.give_up(CHANGED_RESULT)
            copy_values_(x.detach(), copy.detach())
            result = x if result is copy else result
    # A view has no effect, so it can be taken again.
    return MISS if not has_written and _depends_on(result, copies) else result


def learn_side_call(step: FollowedStep, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> bool:
    """Let later steps make a call aside that a log has just run; return False if they cannot."""
    if not (step.takes_side_calls and _are_plain(args, kwargs)):
        return False
    if not _list_numbers(func, args, kwargs):
        own = _has_plain_result(func, result) and _list_read_tensors(step, func, args, kwargs)
        if not own or _depends_on(result, own):
            return False
    known, key = step.store.side_calls.setdefault(func, set()), _describe_call(func, args, kwargs)
    if is_new := key not in known and len(known) < MAX_SIDE_CALLS:
        known.add(key)
    return is_new


def _are_plain(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether `substitute` finds all tensors among the arguments, and none is of a subclass."""
    return all(
        _are_plain(x, {}) if type(x) in (list, tuple) else type(x) in _PLAIN or not isinstance(x, Tensor | list | tuple)
        for x in (*args, *kwargs.values())
    )


def _take_fingerprint(x: Tensor) -> tuple[int, int]:
    return tensor_version(x), compute_checksum(x)


def _list_read_tensors(step: FollowedStep, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Tensor]:
    """Return the step's results among the arguments of a call, if copies can stand for them."""
    tensors = {id(x): x for x in flatten((*args, *kwargs.values())) if isinstance(x, Tensor)}.values()
    if not all(map(has_storage, tensors)):
        return []
    own = [x for x in tensors if step.has_part_in([x])]
    are_results = all(map(step.has_result, own))
    return own if are_results and _may_take_copies(func, args, kwargs, step.has_part_in) else []


def _describe_call(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Hashable:
    """Return a key for a call that leaves out sizes and numbers."""
    kinds: list[Any] = [
        (x.dtype, x.requires_grad, not x.dim()) if isinstance(x, Tensor) else x if type(x) is bool else type(x)
        for x in flatten((*args, *kwargs.values()))
    ]
    return func, torch.is_grad_enabled(), *kwargs, *kinds


def _may_take_copies(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], is_own: Callable[[Any], bool]) -> bool:
    """Return whether a call, by its name, reads nothing but the values of the arguments that are the step's own."""
    name = get_function_name(func)
    is_attribute = getattr(func, "__name__", "") in ("__get__", "__set__")
    if is_attribute or name in _PERSONAL or is_foreign_function(func) or isinstance(func, PureFunction):
        return False
    if name in _GATHERS:
        return not (is_own(args[:1]) or kwargs.get("async_op") or any(args[3:]))
    if str(getattr(func, "__module__", "")).startswith("torch.distributed"):
        return False
    if not has_side_effect(func, {**kwargs, "generator": None}):
        return True
    tensors = (x for x in flatten((*args, *kwargs.values())) if isinstance(x, Tensor))
    gives_history = torch.is_grad_enabled() and any(x.requires_grad for x in tensors)
    return bool(args) and name != "set_" and not (gives_history or is_own([kwargs.get("out", args[0])]))


def _has_plain_result(func: Any, result: Any) -> bool:
    """Return whether a call has computed tensors, as opposed to anything that may refer to its arguments."""
    if result is None:
        return func is Tensor.__setitem__ or get_function_name(func) in _GATHERS
    return all(type(x) is Tensor for x in flatten(result))


def _depends_on(result: Any, arguments: Iterable[Tensor]) -> bool:
    """Return whether a result has a history, or may share memory with these arguments."""
    storages = {storage_id(x) for x in arguments}
    tensors = (x for x in flatten(result) if isinstance(x, Tensor))
    return any(x.grad_fn or not has_storage(x) or storage_id(x) in storages for x in tensors)


def _find_number_places(func: Any, args: Sequence[Any]) -> Sequence[int]:
    if func in INDEXING:
        return [1]
    if is_foreign_function(func):
        return ()
    if (name := get_function_name(func)) in _TAKING_NUMBERS:
        return range(1, len(args))
    return range(len(args)) if name in _TAKING_ONLY_NUMBERS else ()


def _list_numbers(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Tensor]:
    """Return the tensors that torch reads as numbers before a call computes anything."""
    if not (places := _find_number_places(func, args)) or "out" in kwargs:
        return []
    found = flatten([*(args[place] for place in places), *kwargs.values()])
    if func in INDEXING:
        found = [x for part in found if type(part) is slice for x in (part.start, part.stop, part.step)]
    return [x for x in found if type(x) is Tensor and not (x.dim() or x.requires_grad) and x.dtype is not torch.bool]


# -- inner passes ------------------------------------------------------------------------------------------------------
# Makes a backward pass that another will follow a part of its step, as for a gradient penalty with its own call.
#
# The program computes `torch.autograd.grad` by all leaves, and torch adds copies of the results to ``.grad``.


def run_inner_pass(step: FollowedStep, loss: Tensor) -> bool:
    """Do what ``loss.backward(retain_graph=True)`` does; return False if the step should end with that instead."""
    if not (step.store.policy.adapts and is_only_function_mode(step)) or "second_passes" in step.store.disabled:
        return False
    with without_function_modes():
        if not (step.has_result(loss) and loss.requires_grad and loss.numel() == 1 and (leaves := _list_leaves(step))):
            return False
        if not step.store.second_passes.goes_on(site := find_site()) or ParameterHooks(leaves).find_kinds():
            return False
    step.retaining_site = site
    gradients: Sequence[Tensor | None] = torch.autograd.grad(loss, leaves, retain_graph=True, allow_unused=True)
    reached = [(x, gradient) for x, gradient in zip(leaves, gradients, strict=True) if gradient is not None]
    with without_function_modes():
        run_accumulating_pass(tuple(x for x, _ in reached), tuple(step.call(copy_results, *(x for _, x in reached))))
    return True


def _list_leaves(step: FollowedStep) -> list[Tensor]:
    """Return all tensors whose ``.grad`` the pass may change; none if those are unknown, or if regions would do."""
    if (tape := step.tape) is not None:
        calls = tape.transcript.calls[: tape.position]
        slots = tape.transcript.slots[: tape.transcript.calls[tape.position].first_slot]
        values = dict(enumerate(tape.values))
    else:
        assert step.log is not None
        calls, slots, values = step.log.transcript.calls, step.log.transcript.slots, step.log.given
    if not any(call.func is torch.autograd.grad for call in calls):
        return []
    trained = {n: slot for n, slot in enumerate(slots) if slot.base >= 0 and slot.value.requires_grad}
    if any(slot.value.is_leaf == (slot.role is SlotRole.RESULT) for slot in trained.values()):
        return []  # an input has a history, or the step has made a leaf
    if any(call.func is Tensor.requires_grad_ for call in calls):
        return []
    return [values[number] for number, slot in trained.items() if slot.role is not SlotRole.RESULT]
