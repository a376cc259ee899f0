"""Intercepts the torch calls of one training step, which are replayed natively, logged for recording, or left to torch.

The user's Python runs in every step, so branches, hooks, counters and annealed weights need no analysis. Calls that
involve neither a parameter nor a result of the step, such as slicing a batch, are torch's; their results are inputs.
A call that cannot be deferred ends a region, and the next call on a parameter begins another.
"""

from __future__ import annotations

import functools
import operator
import weakref
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.call_watch import get_function_name, list_modes_above, push_below_watchers
from manyhands._internal.patching import replaying_threads
from manyhands._internal.plain_types import is_parameter_type, is_plain_type
from manyhands._internal.torch_compat.modes import (
    are_subclasses_enabled,
    dispatch_mode_count,
    function_mode_count,
    is_only_function_mode,
    list_dispatch_modes,
    list_function_modes,
    remove_function_mode,
    without_function_modes,
    without_subclasses,
)
from manyhands._internal.torch_compat.storages import IDENTITY_ATTRIBUTES
from manyhands._internal.torch_compat.tensors import list_sparse_entries
from manyhands.engine.operators.bindings import kernels
from manyhands.engine.operators.half_precision import is_widened
from manyhands.engine.tape.defer.costs import BORDER_S
from manyhands.engine.tape.defer.inputs import CHANGED_INPUT, is_plain_input
from manyhands.engine.tape.defer.placeholders import resolve
from manyhands.engine.tape.follow import boundaries, interception, packed_sequences, rewrites, side_calls
from manyhands.engine.tape.follow.endings import DividedStep
from manyhands.engine.tape.follow.progress import NUMBERS_AND_NONE
from manyhands.engine.tape.follow.single_calls import table
from manyhands.engine.tape.follow.single_calls.large_inputs import SPARSE
from manyhands.engine.tape.follow.states import CLOSED, LOGGING, Scope
from manyhands.engine.tape.ir.calls import copy_results, has_side_effect, is_in_place
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.reasons import Cause, Reason, match_step_errors
from manyhands.engine.tape.ir.sizes import MIN_SYMBOL
from manyhands.engine.tape.ir.switches import read_autocast
from manyhands.engine.tape.match.log import DESCRIPTIONS, EXPORTS, READS, SEARCHES, CallLog, find_kind_obstacle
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
_REWRITTEN = rewrites.INDEXING | rewrites.PRODUCTS | _EQUALITIES | {torch.as_tensor, *packed_sequences.REWRITES}
_is_grad_enabled, _is_inference = torch.is_grad_enabled, torch.is_inference_mode_enabled
_as_tensor = torch.as_tensor
_DATA: Any = Tensor.data
_CHECKPOINT = Scope.CHECKPOINT
_requires_grad = operator.attrgetter("requires_grad")


class FollowedStep(DividedStep, interception.StepMode):
    """The function mode of one step, on the thread that has begun it."""

    #: The id of the parameter of the `product`, until that has begun a region.
    _product_weight = 0
    #: The input of the model's call that has begun the step, if it is so large that arithmetic on it should be native.
    batch: weakref.ref[torch.UntypedStorage] | None = None
    #: Those that the loop had entered within the step, when this mode has left.
    _modes_above: Sequence[Any] = ()

    @property
    def takes_functions(self) -> bool:
        """Whether it also handles a pure `autograd.Function`. Only running one shows whether it has to be declined."""
        return self._may_learn_cuts and not self.reason and "pure_functions" not in self.store.disabled

    def prepare(self, obstacle: Reason | None, batch: Any, site: Hashable) -> None:
        """Note why it cannot be followed, if so, and the input and the place of the call that begins it."""
        self.reason, self.site = obstacle, site
        if (
            self.store.policy.adapts
            and (batch := boundaries.find_large_batch(batch)) is not None
            and "batch_features" not in self.store.disabled
        ):
            self.batch = weakref.ref(batch.untyped_storage())

    def enter(self) -> None:
        """Begin to intercept this thread's calls."""
        kernels.deferral.is_active = True
        push_below_watchers(self, self._modes_above)

    def leave(self) -> bool:
        """Stop intercepting calls; return False if none are intercepted, or one is being handled."""
        replaying_threads.discard(self.thread_id)
        above = list_modes_above(self) if (count := function_mode_count()) > 1 else ()
        if was_active := count > 0 and remove_function_mode(self):
            self._modes_above = above
            kernels.deferral.is_active = False
            if self.reason:  # another thread may have ended the step, and no later call would notice its log
                _close_finished_logs()
        return was_active

    def finish_call(self) -> None:
        """Stop intercepting calls, and compute the open region."""
        with self.lock:
            self.leave()
            self.finish_region()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if (
            func in _REWRITTEN
            and not (self.reason or kwargs)
            and (result := self._rewrite(func, types, args)) is not MISS
        ):
            return result
        if (
            (func in self.store.side_calls or _is_inference() is not self.context.is_inference)
            and self.state is not CLOSED
            and (result := side_calls.call_aside(self, self.__torch_function__, func, args, kwargs or {})) is not MISS
        ):
            return result
        with self.lock:
            if self.state is CLOSED and not self.reason:
                try:
                    for open_region in self.store.openers.get(func, ()):
                        if open_region(self, func, args, kwargs):
                            break
                except match_step_errors() as error:
                    self.fail(func, error)
            tape = self.tape
            if tape is None or (types and not PLAIN_TYPES.issuperset(types)):
                result = MISS if self.reason else self._handle(func, types, args, kwargs or {})
            elif (self.has_casts and self.casts.live) or not are_subclasses_enabled():
                result = self._handle(func, types, args, kwargs or {})
            else:
                try:
                    if (result := tape.calls[tape.position](tape, func, args, kwargs)) is not MISS:
                        return result
                except match_step_errors() as error:
                    self.fail(func, error)
                    result = MISS
                else:
                    is_outside = self._is_surely_outside(tape, (*args, *kwargs.values()) if kwargs else args)
                    if not is_outside or self._joins_region(func, args):
                        result = self._follow_unexpected(tape, func, args, kwargs or {})
                        if result is MISS and self.state is LOGGING:
                            result = self._handle_plain(func, args, kwargs or {})
        if result is not MISS:
            return result
        if self.begins_again:
            self.begins_again = False
            return self.__torch_function__(func, types, args, kwargs)
        self.passed_calls += 1
        if self.scope is _CHECKPOINT and has_side_effect(func, kwargs or {}):
            with self.lock:
                self.give_up(Reason("a checkpointed function changes a tensor or a generator of its own"))
        if self.state is not LOGGING and dispatch_mode_count():
            remove_finished_modes()
            if self.reason and dispatch_mode_count():  # under which torch finds no handler for placeholders
                args, kwargs = resolve(args), kwargs and {name: resolve(x) for name, x in kwargs.items()}
        elif self.state is CLOSED and func in table.RULES and self._may_learn_cuts and not self.reason:
            result = self._compute_alone(func, args, kwargs or {})
        return self.pass_on(func, args, kwargs or {}) if result is MISS else result

    def _rewrite(self, func: Any, types: Any, args: Sequence[Any]) -> Any:
        """Handle a call that no log can hold as others, or return `MISS`."""
        disabled = self.store.disabled
        if func in rewrites.INDEXING:
            if type(args[1]) in (int, slice) or not PLAIN_TYPES.issuperset(types):
                return MISS
            if "numpy_indices" not in disabled and (index := rewrites.convert_index(args[1])) is not None:
                return self.__torch_function__(func, types, (args[0], index, *args[2:]))
            place = rewrites.find_mask(args) if self._may_learn_cuts and self.first is not None else None
            return MISS if place is None or "masks" in disabled else self._select(func, types, args, place)
        if func in packed_sequences.REWRITES:
            return self._rewrite_packed(func, args) if len(args) > 2 and type(args[1]) is Tensor else MISS
        if ("sparse_products" if func in rewrites.PRODUCTS else "trivial_calls") in disabled:
            return MISS
        if func in _EQUALITIES:  # as torch answers ``x == None``
            return NotImplemented if args[1] is None and PLAIN_TYPES.issuperset(types) else MISS
        if func is _as_tensor:  # another mode may name a device
            return args[0] if len(args) == 1 and type(args[0]) is Tensor and not function_mode_count() else MISS
        if not (self._may_learn_cuts and rewrites.is_small_sparse_product(args)) or read_autocast():
            return MISS
        if args[1] is not self.product and (self.state is CLOSED or not self.has_part_in(args[1:])):
            return MISS
        self.saved_s += rewrites.SPARSE_ENTRY_S * len(list_sparse_entries(args[0])[1]) * (1 + args[1].requires_grad)
        return rewrites.multiply_by_rows(self.call, *args)

    def takes_packed(self, data: Tensor) -> bool:
        """Return whether `packed_sequences` may take a call on this tensor."""
        is_allowed = self._may_learn_cuts and "packed_sequences" not in self.store.disabled
        return is_allowed and not read_autocast() and self.has_result(data)

    def _rewrite_packed(self, func: Any, args: Sequence[Any]) -> Any:
        data, counts, *others = args
        if (
            not self.takes_packed(data)
            or data.dtype is not torch.float32
            or function_mode_count()
            or find_instances(args, {})
        ):
            return MISS
        if self.shares_memory(counts):
            (counts,) = self.call(copy_results, counts)
        return packed_sequences.REWRITES[func](self.call, data, counts, *others) or MISS

    def _select(self, func: Any, types: Any, args: Sequence[Any], place: int) -> Any:
        """Index by the positions of a mask's values. They are inputs, whose number becomes a symbol when it varies."""
        parts = args[1] if type(args[1]) is tuple else (args[1],)
        is_plain = is_plain_type(type(args[0])) and are_subclasses_enabled() and not function_mode_count()
        if not (is_plain and self.first is not None and self.has_part_in(args)):
            return MISS
        decisions = self.store.decisions
        if not decisions.rare_masks or boundaries.find_site() not in decisions.rare_masks:
            positions = self.__torch_function__(Tensor.nonzero, (), (parts[place],))
            self.saved_s -= BORDER_S
            if len(positions) >= MIN_SYMBOL:
                index = *parts[:place], *positions.unbind(1), *parts[place + 1 :]
                return self.__torch_function__(func, types, (args[0], index, *args[2:]))
            decisions.count_rare_selection(boundaries.find_site(), self.first)
        if (
            self.takes_side_calls
            and not args[0].requires_grad
            and (result := side_calls.call_on_copies(self, self.__torch_function__, func, args, {})) is not MISS
        ):
            return result
        with self.lock:
            self.cut(RARE_SELECTION)
        self.passed_calls += 1
        return func(*args)

    def call(self, func: Any, *args: Any) -> Any:
        """Handle a call on plain tensors that stands for a part of another."""
        return self.__torch_function__(func, (), args)

    def _joins_region(self, func: Any, args: Sequence[Any]) -> bool:
        """Return whether a call belongs into the open region, although it takes nothing of the step."""
        if _is_inference() is not self.context.is_inference:
            return False
        if func in boundaries.FACTORIES:  # its result would be an input, which is copied in each step
            return self.first is not None and self.first.fills_tensors
        if boundaries.expands_input(self._is_input, func, args):
            return self.store.policy.adapts and "batch_features" not in self.store.disabled
        return self._expands_batch(func, args)

    def _is_input(self, x: Tensor) -> bool:
        return id(x) in self.tape.inputs.ids if self.tape else self.log is not None and self.log.has_seen(x)

    def _expands_batch(self, func: Any, args: Sequence[Any]) -> bool:
        return self.batch is not None and boundaries.expands_batch(self.batch(), func, args)

    def _compute_alone(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Compute a call between regions by a native kernel, or return `MISS`."""
        was_active, kernels.deferral.is_active = kernels.deferral.is_active, False
        try:
            with self.lock, interception.hide_step():
                if (native := table.choose(func, args, kwargs)) is None:
                    return MISS
                result = native.run()
        finally:
            kernels.deferral.is_active = was_active
        self.saved_s += native.saved_s
        if native.algorithm == SPARSE and (weights := [id(x) for x in args if is_parameter_type(type(x))]):
            self.product, self._product_weight = result, weights[0]
        return result

    def _handle(self, func: Any, types: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Replay or log a torch call; return `MISS` if it is simply torch's."""
        if not are_subclasses_enabled():
            if instances := find_instances(args, kwargs):
                return self._handle_instances(func, args, kwargs, instances)
        elif types and not PLAIN_TYPES.issuperset(types):
            if self.has_regions and not function_mode_count():
                return NotImplemented  # torch asks the classes now, and this mode sees what they call
            with without_function_modes():
                is_affected = self.has_part_in((*args, *kwargs.values()))
            if is_affected:
                self.give_up(SUBCLASS)
            return MISS
        elif self.casts.live and find_instances(args, kwargs):  # in a list that torch does not search
            self.cut(SUBCLASS)
            return MISS
        return self._handle_plain(func, args, kwargs)

    def _handle_instances(
        self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], instances: Sequence[Tensor]
    ) -> Any:
        """Handle the real call that a subclass makes."""
        if func == _DATA.__set__ and (aliases := self.casts.list_aliases(args[0])):
            self.give_up(CHANGED_INPUT)
            for alias in aliases:  # autograd has saved them, and would have saved the instance
                func(alias, args[1])
            return MISS
        is_cast = any(self.casts.find(x) is not None for x in instances)
        arguments = flatten((*args, *kwargs.values()))
        if not is_cast and (get_function_name(func) in DESCRIPTIONS or not self.has_part_in(arguments)):
            return MISS
        if (plain := self.casts.unwrap(func, args, kwargs, instances) if self.has_regions else None) is None:
            self.cut(SUBCLASS)
            return MISS
        # The end of a region empties a result into its cast, so torch must get the arguments as they were given.
        result = self._handle_plain(func, substitute(args, plain), substitute(kwargs, plain))
        return substitute(result, {id(plain[id(x)]): x for x in instances})

    def cast(self, x: Tensor, kind: Any) -> Tensor | None:
        """Return ``x.as_subclass(kind)`` for a result of the open region; None if torch has to do that."""
        if self.state is CLOSED or not self.has_regions or not is_followable(kind) or not is_only_function_mode(self):
            return None
        source = x if type(x) is Tensor else self.casts.find(x)
        if source is None or not self.has_result(source):
            return None
        with without_subclasses():
            alias = x[...]  # the same operator, but seen by this mode
        if self.state is CLOSED:  # that call has ended the region
            return None
        self.saved_s, self.has_casts = self.saved_s - 2 * BORDER_S, True
        return alias if kind is Tensor else self.casts.add(alias, kind)

    def _handle_plain(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        if func in _ACCESSES and self._is_outside_access(func, args):
            return MISS
        if self.state is CLOSED:
            self._consider_start(func, (*args, *kwargs.values()))
            if self.state is CLOSED:
                return MISS
        if self.tape is not None and (result := self.follow(func, args, kwargs)) is not MISS:
            return result
        if self.state is not LOGGING:
            return MISS
        is_first = (
            self.log is not None and not self.log.transcript.calls and self.start is not None and self.start.is_anywhere
        )
        if is_first or self.has_part_in((*args, *kwargs.values())) or self._joins_region(func, args):
            return self.run_logged(func, args, kwargs)
        return MISS

    def _consider_start(self, func: Any, arguments: Sequence[Any]) -> None:
        """Begin a region if this call can: a step's first that autograd records, one on a parameter that is new to the
        step, the first after a cut, or one that expands the batch.
        """
        has_grad = _is_grad_enabled()
        if (not has_grad and self.scope is not Scope.CALL) or _is_passive(func):
            return
        is_anywhere = self.is_after_cut or self._expands_batch(func, arguments)
        is_usual = self.first is not None and not (self._product_weight or is_anywhere)
        if is_usual and _WITHOUT_WEIGHTS.issuperset(map(type, arguments)):
            for x in arguments if has_grad else ():
                if type(x) is Tensor and x.requires_grad:
                    self.torch_calls += 1
                    break
            return
        tensors = [x for x in flatten(arguments) if isinstance(x, Tensor)]
        is_recorded = has_grad and any(map(_requires_grad, tensors))
        weights = [x for x in tensors if is_parameter_type(type(x))]
        if self.first is None and self.scope is not Scope.CALL:
            begins = is_recorded
            if not begins and weights and self.takes_frozen_layers and not any(map(find_kind_obstacle, weights)):
                begins = self.begins_frozen = True
        else:  # a parameter tells this region from others
            begins = any(x not in self.passed and x not in self.ignored for x in map(id, weights))
        product, weight = self.product, self._product_weight
        if begins or (weight and any(x is product for x in tensors)):
            if self.first is None and (obstacle := next(filter(None, map(find_kind_obstacle, weights)), None)):
                self.give_up(obstacle)
                return
            self._product_weight = 0
            key = tuple([id(x) if is_parameter_type(type(x)) else weight if x is product else x.dim() for x in tensors])
            self.begin_region(func, key if weights else key + self.checkpoint_key, tensors, is_anywhere=False)
        elif is_anywhere and not weights:
            has_work = is_recorded or self.scope is Scope.CALL or self._expands_batch(func, arguments)
            if has_work and _can_begin_anywhere(func, tensors):
                # One line of code may serve layers of several widths.
                widths = [x.shape[-1] if x.dim() > 1 else -x.dim() for x in tensors]
                self.begin_region(func, (*boundaries.find_site(), *widths), tensors, is_anywhere=True)
        self.torch_calls += self.state is CLOSED and is_recorded

    def follow(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Match a torch call against the recorded steps and return its result, or `MISS`. If the call is part of the
        step and matches none, the calls so far are computed first.
        """
        assert self.tape is not None
        try:
            if (result := self.tape.follow(func, args, kwargs)) is not MISS:
                return result
        except match_step_errors() as error:
            self.fail(func, error)
            return MISS
        return self._follow_unexpected(self.tape, func, args, kwargs)

    def _follow_unexpected(self, tape: Tape, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        if func in _ACCESSES and self._is_outside_access(func, args):
            return MISS
        if not tape.position or self.has_part_in((*args, *kwargs.values())) or self._joins_region(func, args):
            return self.deviate(func, args, kwargs)
        if args and id(args[0]) in tape.inputs.ids and is_in_place(func):
            self.give_up(CHANGED_INPUT)  # a copy of its values would not undo a change of its shape
        return MISS

    def _is_surely_outside(self, tape: Tape, args: Sequence[Any]) -> bool:
        """Recognize the commonest calls that have nothing to do with a replay, such as those on a counter."""
        for x in args:
            if type(x) is Tensor:
                if x.requires_grad or x is self.product or id(x) in tape.inputs.ids or self.shares_memory(x):
                    return False
            elif type(x) not in _WITHOUT_WEIGHTS:
                return False
        return True

    def _is_outside_access(self, func: Any, args: Sequence[Any]) -> bool:
        """Return whether one of the `_ACCESSES` is outside the step, like ``zero_grad`` before backward."""
        x = args[0]
        if func in _OUTSIDE_READS:
            return type(x) is Tensor and not self.shares_memory(x)
        is_leaf = is_parameter_type(type(x)) or (x.is_leaf and not self.shares_memory(x))
        return is_leaf and not self.has_part_in(args[1:])


def remove_finished_modes() -> None:
    """Remove this thread's modes of steps that were given up inside a torch call, or by another thread."""
    for mode in list_function_modes():
        if isinstance(mode, FollowedStep) and mode.reason:
            mode.leave()
    _close_finished_logs()


def _close_finished_logs() -> None:
    for mode in list_dispatch_modes():
        if isinstance(mode, CallLog) and mode.reason:
            mode.close()


@functools.lru_cache(maxsize=1024)
def _is_passive(func: Any) -> bool:
    name = get_function_name(func)
    return name in _PASSIVE or (getattr(func, "__name__", "") == "__get__" and name not in ("T", "mT"))


def _can_begin_anywhere(func: Any, tensors: Sequence[Tensor]) -> bool:
    """Return whether a call computes new values from ordinary tensors of a type that has kernels."""
    if has_side_effect(func, {}) or get_function_name(func) in _READING or not all(map(is_plain_input, tensors)):
        return False
    dtypes = {torch.float32 if is_widened(x.dtype) else x.dtype for x in tensors if x.is_floating_point()}
    return dtypes == {torch.float32}
