"""Matches a training step's torch calls against a logged step; matching calls are deferred and return placeholders.

A placeholder is a meta tensor, so whatever reaches it behind the function mode's back fails instead of reading stale
values. `Tape.recover` lets torch compute the calls so far, and each placeholder turns into its result.
"""

from __future__ import annotations

import functools
import operator
import sys
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, is_autocast_enabled

from manyhands._internal.torch_compat import (
    dispatch_mode_count,
    function_mode_count,
    has_saved_tensors_hooks,
    is_any_autocast_enabled,
    is_in_transform,
    make_layout_check,
    storage_id,
    swap_tensors,
    tensor_version,
    without_modes,
)
from manyhands.engines.tape.calls import (
    CallEffect,
    NestedArgument,
    SlotRole,
    TensorMetadata,
    TranscriptCall,
    copy_values_,
    fill_slots,
    is_same_constant,
    iter_results,
    iter_slots,
)
from manyhands.engines.tape.ir import UnrecordableStep, flatten
from manyhands.engines.tape.log import FOREIGN_DRAWS, GENERATOR, NUMBERS, CallLog, is_observed
from manyhands.engines.tape.recording import Recording

#: The result of a call that is not the tape's next.
MISS = object()
#: The value of an input that no call of this step has got yet.
_UNBOUND = object()
_READS, _SELECTS, _DRAWS = CallEffect.READS, CallEffect.SELECTS, CallEffect.DRAWS
_requires_grad = operator.attrgetter("requires_grad")


class Tape:
    """Matches the torch calls of later training steps against a finished `CallLog`, returning placeholder tensors. The
    logged step itself switches to being replayed at its ``backward()``.
    """

    recording: Recording

    def __init__(self, log: CallLog) -> None:
        self.transcript = transcript = log.transcript
        slots = transcript.slots
        #: The present value of each slot, and a last one that equals no argument.
        self.values: list[Any] = [slot.value if slot.role is SlotRole.CONSTANT else None for slot in slots] + [_UNBOUND]
        #: For each call: function, keywords, gradient mode, the arguments' number and getter, and a plain result.
        self.expected = [self._plan(call) for call in transcript.calls]
        self.position = len(transcript.calls)
        #: The tensors from which the program reads inputs and numbers.
        self.inputs = dict(log.copies)
        self._numbers: dict[int, Any] = {}
        for number in transcript.find_slots(SlotRole.NUMBER):
            self.inputs[number] = torch.tensor(log.given[number], dtype=torch.float32, device="cpu")
            self._numbers[number] = self.inputs[number].numpy()
        for number, x in log.given.items():
            self.values[number] = x
        for number in transcript.written:
            x = self.values[number]
            if x.requires_grad:
                transcript.gaining_history.add(number)
                swap_tensors(x, x.detach())
            copy_values_(x.data, self.inputs[number])
        self._has_form = {n: make_layout_check([self.values[n]]) for n in log.copies}
        self._expanded = {number for number, x in log.copies.items() if 0 in x.stride()}
        self._versions = {number: tensor_version(self.values[number]) for number in log.copies}
        #: The storages of the inputs that the program changes, whose values are stale until then.
        self.stale_storages = {storage_id(self.values[number]) for number in transcript.written}
        #: What torch has computed for the kept slots; the first check takes it.
        self.logged_values = self._replace_results(log)
        self._parameters = [slots[number].value for number in transcript.find_slots(SlotRole.PARAMETER)]
        self._aliases = [parameter.detach() for parameter in self._parameters]
        self.parameter_storages = frozenset(map(storage_id, self._parameters))
        self._addresses = list(map(Tensor.data_ptr, self._parameters))
        self._requires_grad = [parameter.requires_grad for parameter in self._parameters]
        self._first_state = log.generator_state  # before the step's first draw
        self._last_state = None if self._first_state is None else GENERATOR.get_state()
        self._parts_run = 0
        self._reads = sum(call.effect in (CallEffect.READS, CallEffect.SELECTS) for call in transcript.calls)
        self._get_hidden: Callable[[Sequence[Any]], Sequence[Any]] = tuple
        self._references = 0

    def _plan(self, call: TranscriptCall) -> tuple[Any, ...]:
        indices = [-1 if isinstance(argument, NestedArgument) else argument for argument in call.arguments]
        is_plain = call.effect in (CallEffect.COMPUTES, CallEffect.DESCRIBES) and not isinstance(
            call.result, NestedArgument
        )
        return (
            call.func,
            call.keywords,
            call.has_grad,
            len(indices),
            _get_items(indices),
            call.result if is_plain else None,
        )

    def _replace_results(self, log: CallLog) -> dict[int, Tensor]:
        """Turn the logged results into placeholders to free their graph; return the values that Python still holds."""
        alive, forms, logged = {}, {}, {}
        for number, x in log.find_results().items():
            forms[number] = TensorMetadata.of(x)
            logged[number] = x.detach()
            swap_tensors(x, _make_placeholder(forms[number]))
            alive[number] = weakref.ref(x)
            del x
        for number in self.transcript.find_slots(SlotRole.RESULT):
            held = alive[number]() if number in alive else None
            if held is not None:
                self.transcript.kept[number] = forms[number]
            self.values[number] = _make_placeholder(self.transcript.slots[number].value) if held is None else held
        return {number: logged[number] for number in self.transcript.kept}

    def attach(self, recording: Recording) -> None:
        """Set the native program that computes this recorded step from now on."""
        self.recording = recording
        hidden = [
            number for number in self.transcript.find_slots(SlotRole.RESULT) if number not in self.transcript.kept
        ]
        self._get_hidden = _get_items(hidden)
        self._references = self._count_references()

    def _count_references(self) -> int:
        return sum(map(sys.getrefcount, self._get_hidden(self.values)))

    def is_current(self) -> bool:
        """Return whether the parameters still have their recorded memory, layout and ``requires_grad``."""
        if list(map(_requires_grad, self._parameters)) != self._requires_grad:
            return False
        if list(map(Tensor.data_ptr, self._parameters)) != self._addresses:  # `share_memory_` moves a storage
            return False
        return all(map(Tensor.is_set_to, self._parameters, self._aliases))

    def find_obstacle(self) -> str:
        """Return why the program cannot finish this step, or an empty string."""
        if self._count_references() != self._references:
            return "the loop keeps another result than before"
        if list(map(tensor_version, map(self.values.__getitem__, self._versions))) != list(self._versions.values()):
            return "an input is changed in place before backward"
        return ""

    # -- following -------------------------------------------------------------------------------------------------

    def follow(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> Any:
        """Return the result (usually a placeholder) of a torch call if it is the next recorded one, else `MISS`. A call
        that reads tensor values runs the program, and raises its errors.
        """
        call, values = self.transcript.calls[self.position], self.values
        if func != call.func or (new := self.match(call, values, args, kwargs)) is None:
            return MISS
        for number, x in new.items():
            self._bind(number, x)
        effect, result = call.effect, call.result
        if effect is _READS:
            return self._read(call)
        if effect is _SELECTS:
            self.run_parts(self._reads + 1)
            self._reads += 1
        elif effect is _DRAWS:
            self._check_generator()
            if self._first_state is None:
                self._first_state = self._last_state = GENERATOR.get_state()
        self.position += 1
        return values[result] if type(result) is int else fill_slots(result, values)

    def match(
        self, call: TranscriptCall, values: Sequence[Any], args: Sequence[Any], kwargs: Mapping[str, Any] | None
    ) -> dict[int, Any] | None:
        """Match arguments against a recorded call; return the new input tensors and numbers by slot, or None on a
        mismatch.
        """
        if call.has_grad is not torch.is_grad_enabled() or (is_any_autocast_enabled() and is_autocast_enabled("cpu")):
            return None
        if kwargs:
            args = (*args, *kwargs.values())
        new: dict[int, Any] = {}
        has_keywords = call.keywords == (tuple(kwargs) if kwargs else ())
        return new if has_keywords and self._match_all(args, call.arguments, values, new) else None

    def _match_all(
        self, arguments: Sequence[Any], patterns: Sequence[Any], values: Sequence[Any], new: dict[int, Any]
    ) -> bool:
        if len(arguments) != len(patterns):
            return False
        for x, pattern in zip(arguments, patterns, strict=False):
            if type(pattern) is not int:
                is_same = type(x) is pattern.kind and self._match_all(x, pattern.items, values, new)
            elif x is (value := values[pattern]):
                continue
            elif value is _UNBOUND:
                is_same = type(x) is Tensor and self._match_input(x, pattern, new)
            elif pattern in self._numbers:
                is_same = type(x) in NUMBERS
                if type(x) is not type(value) or x != value or not x:  # zero has a sign
                    new[pattern] = x
            else:
                is_same = not isinstance(value, Tensor) and is_same_constant(x, value)
            if not is_same:
                return False
        return True

    def _match_input(self, x: Tensor, number: int, new: dict[int, Any]) -> bool:
        if not self._has_form[number](x):
            return False
        form = self.transcript.slots[number].value
        if form.requires_grad and (x.is_leaf != form.is_leaf or is_observed(x) or self._is_bound(x, number, new)):
            return False
        if self.transcript.written:
            storage = storage_id(x)
            if storage in self.stale_storages or (number in self.transcript.written and self._is_read(storage, new)):
                return False
        return new.setdefault(number, x) is x

    def _is_bound(self, x: Tensor, number: int, new: Mapping[int, Any]) -> bool:
        return any(self.values[n] is x for n in self._versions) or any(y is x and n != number for n, y in new.items())

    def _is_read(self, storage: int, new: Mapping[int, Any]) -> bool:
        others = [*map(self.values.__getitem__, self._versions.keys() - self.transcript.written), *new.values()]
        return any(isinstance(x, Tensor) and storage_id(x) == storage for x in others)

    def _bind(self, number: int, x: Any) -> None:
        self.values[number] = x
        if number in self._numbers:
            self._numbers[number][()] = x
            return
        copy_ = copy_values_ if number in self._expanded else Tensor.copy_
        copy_(self.inputs[number], x.detach() if x.requires_grad else x)
        self._versions[number] = tensor_version(x)
        if number in self.transcript.written:
            self.stale_storages.add(storage_id(x))

    def _read(self, call: TranscriptCall) -> Any:
        self.run_parts(self._reads + 1)
        tensors = self.recording.reads[self._reads]
        self._reads += 1
        self.position += 1
        if len(call.arguments) == 1 and call.func in (Tensor.__bool__, Tensor.item):
            return call.func(*tensors.values())
        values = {n: tensors[n].clone() if n in tensors else self.values[n] for n in iter_slots(call.arguments)}
        result = call.play(values)
        if isinstance(result, np.ndarray) and result.ndim:  # a change would not reach the step
            result.flags.writeable = False
        return result

    @property
    def has_drawn(self) -> bool:
        """Whether the calls so far draw random numbers."""
        return self._first_state is not None

    def can_take_over(self, other: Tape, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> bool:
        """Return whether this recorded step begins with the calls that ``other`` has matched, followed by the given
        call.
        """
        position, keys = other.position, self.transcript.keys
        if position >= len(keys) or self.transcript.calls[position].func != func:
            return False
        count = other.transcript.calls[position].first_slot
        if keys[:position] != other.transcript.keys[:position]:
            return False
        if any(n < count for n in self.transcript.written ^ other.transcript.written) or other.is_generator_changed():
            return False
        values = other.values[:count] + self.values[count:]
        return self.match(self.transcript.calls[position], values, args, kwargs) is not None

    def take_over(self, other: Tape) -> None:
        """Take over the step in progress from another recording, whose calls so far match this one's."""
        other.rewind_program()
        count = self.transcript.calls[other.position].first_slot
        for number, slot in enumerate(self.transcript.slots[:count]):
            if slot.role is SlotRole.RESULT:
                self.values[number], other.values[number] = other.values[number], self.values[number]
            elif slot.role is SlotRole.NUMBER:
                self._bind(number, other.values[number])
            elif slot.role is SlotRole.INPUT:
                self._bind(number, other.values[number])
                copy_values_(self.inputs[number], other.inputs[number])
                self._versions[number] = other._versions[number]
        self.position = other.position
        self._reads = other._reads
        self._first_state = other._first_state
        self._last_state = other._last_state
        other.reset()

    # -- computing -------------------------------------------------------------------------------------------------

    def run_parts(self, stop: int) -> None:
        """Run the native program's remaining parts (sections between pauses) that come before part ``stop``."""
        self._check_generator()
        try:
            while self._parts_run < stop:
                self._parts_run += 1
                self.recording.program.run(self._parts_run - 1)
        finally:
            if self._last_state is not None:
                self._last_state = GENERATOR.get_state()

    def is_generator_changed(self) -> bool:
        """Return whether other code has seeded or used the random generator since the step's first random call."""
        return self._last_state is not None and not torch.equal(self._last_state, GENERATOR.get_state())

    def _check_generator(self) -> None:
        if self.is_generator_changed():
            raise UnrecordableStep(FOREIGN_DRAWS)

    def rewind_program(self) -> None:
        """Reset the program, its mutated inputs and the random generator to their state at the start of the step."""
        self._parts_run = 0
        for number in self.transcript.written & self._versions.keys():
            copy_values_(self.inputs[number], self.values[number])
        if self._first_state is not None:
            GENERATOR.set_state(self._first_state)
            self._last_state = self._first_state

    def commit_inputs(self) -> None:
        """Copy the program's in-place changes, such as running statistics, back to the user's input tensors."""
        for number in self.transcript.written:
            # Not a new version: BatchNorm makes none, and an earlier graph may have saved its statistics.
            copy_values_(self.values[number].data, self.inputs[number])

    def recover(self, *, logs: bool) -> CallLog | None:
        """Abandon the replay and let torch compute the calls deferred so far. With ``logs``, return a log of them."""
        is_enclosed = (
            dispatch_mode_count()
            or is_in_transform()
            or torch.is_autocast_enabled("cpu")
            or torch.is_inference_mode_enabled()
        )
        if is_enclosed or has_saved_tensors_hooks() or function_mode_count():  # the calls were made outside
            with without_modes():
                return self._recover(logs=False)
        return self._recover(logs=logs)

    def _recover(self, *, logs: bool) -> CallLog | None:
        state = GENERATOR.get_state()
        is_foreign_state = self.is_generator_changed()
        self.rewind_program()
        values = list(self.values)
        for number in self._versions.keys() - self.transcript.written:
            if not values[number].requires_grad and not torch.equal(values[number], self.inputs[number]):
                values[number] = self.inputs[number].clone()  # the loop has changed it meanwhile
        log = CallLog() if logs else None
        try:
            for call in self.transcript.calls[: self.position]:
                replace = functools.partial(self._adopt_results, call, values)
                if log is not None and call.effect is not CallEffect.BACKWARD:
                    with torch.set_grad_enabled(call.has_grad):
                        log.run(call.func, *call.bind(values), replace)
                elif call.effect in (CallEffect.COMPUTES, CallEffect.DRAWS, CallEffect.SELECTS):
                    replace(call.play(values))
        except BaseException:
            if log is not None:
                log.close()
            raise
        finally:
            self._renew_placeholders(values)
            self.reset()
            if is_foreign_state:
                GENERATOR.set_state(state)
        return log

    def _adopt_results(self, call: TranscriptCall, values: list[Any], result: Any) -> Any:
        if call.effect is CallEffect.READS:
            return result
        for number, x in iter_results(call.result, result):
            if values[number].is_meta:
                is_given = any(x is argument for argument in flatten(call.bind(values)[0]))
                self.values[number] = x.view_as(x) if is_given else x
                swap_tensors(values[number], self.values[number])
        return fill_slots(call.result, values)

    def _renew_placeholders(self, values: Sequence[Any]) -> None:
        """Replace the placeholders that an error left without a value, since the training loop may still hold them."""
        stop = self.transcript.calls[min(self.position, len(self.transcript.calls) - 1)].first_slot
        for number, slot in enumerate(self.transcript.slots[:stop]):
            if slot.role is SlotRole.RESULT and self.values[number] is values[number]:
                self.values[number] = _make_placeholder(slot.value)

    def reset(self) -> None:
        """Clear the position and the bound inputs, ready to match the next training step."""
        for number in self._versions:
            self.values[number] = _UNBOUND
        self._versions.clear()
        self.stale_storages.clear()
        self.position = self._parts_run = self._reads = 0
        self._first_state = self._last_state = None


def _make_placeholder(form: TensorMetadata) -> Tensor:
    return form.allocate("meta").requires_grad_(form.requires_grad)


def _get_items(indices: Sequence[int]) -> Callable[[Sequence[Any]], Sequence[Any]]:
    """Return `operator.itemgetter`, but one that returns a sequence for any number of indices."""
    if len(indices) > 1:
        return operator.itemgetter(*indices)
    index = indices[0] if indices else 0
    return operator.itemgetter(slice(index, (index + 1 or None) if indices else 0))
