"""Matches a training step's torch calls against a logged step. Matching calls return placeholders.

Only computation is deferred. At a call that draws, changes an input, may raise an error or hands values to Python, the
program runs up to there. `Tape.recover` lets torch compute the calls so far, and placeholders turn into results.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import weakref
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, float32, get_default_dtype, is_inference_mode_enabled
from torch.autograd.graph import increment_version

from manyhands._internal.call_watch import count_active_modes
from manyhands._internal.torch_compat import (
    dispatch_mode_count,
    is_any_autocast_enabled,
    is_in_transform,
    saved_tensors_hooks,
    swap_tensors,
)
from manyhands.engines.tape.compile.arena import Arena
from manyhands.engines.tape.compile.executable import Executable
from manyhands.engines.tape.defer import recovery, surroundings
from manyhands.engines.tape.defer.exports import CHANGED_RESULT, ExportedResults
from manyhands.engines.tape.defer.inputs import CHANGED_INPUT, StepInputs
from manyhands.engines.tape.defer.placeholders import Computation, PlaceholderPool, get_items, make_placeholder
from manyhands.engines.tape.defer.weights import CHANGED_PARAMETER, StepWeights, warn_of_late_reads
from manyhands.engines.tape.ir import memory
from manyhands.engines.tape.ir.calls import (
    GENERATOR,
    CallEffect,
    NestedArgument,
    SlotRole,
    TensorMetadata,
    TranscriptCall,
    fill_slots,
    find_last_uses,
    is_same_constant,
    iter_results,
    iter_slots,
    repeat_draws,
)
from manyhands.engines.tape.ir.instructions import ProgramBuffer, View, flatten
from manyhands.engines.tape.ir.reasons import UnrecordableStep
from manyhands.engines.tape.ir.switches import read_switches
from manyhands.engines.tape.match.binding import StepShapes
from manyhands.engines.tape.match.log import NUMBERS, CallLog
from manyhands.engines.tape.match.variation import Symbols

#: The result of a call that is not the tape's next.
MISS = object()
#: The value of an input that no call of this step has got yet.
_UNBOUND = object()
_RUNS, _READS, _EXPORTS, _ENDS = CallEffect.RUNS, CallEffect.READS, CallEffect.EXPORTS, CallEffect.ENDS


class _Reuse(NamedTuple):
    """The slots of a call's arguments that others may have written since the step first got them."""

    inputs: list[int]
    exports: list[int]


class Tape:
    """Matches the torch calls of later training steps against a finished `CallLog`. The logged step itself switches to
    being replayed at its end. After any error, `recover` can still fall back to torch.
    """

    program: Executable
    #: The program's view of each slot that holds a tensor.
    views: Mapping[int, View]

    def __init__(self, log: CallLog, input_arena: Arena, weight_arena: Arena, computation: Computation) -> None:
        self.transcript = transcript = log.transcript
        self.context = log.context
        self._shapes: StepShapes | None = None
        self._stages: Collection[int] = ()  # the positions of the calls that supply symbols
        slots = transcript.slots
        #: The slots of the constants, numbers and parameters.
        self._plain_slots = [n for n, slot in enumerate(slots) if slot.role not in (SlotRole.RESULT, SlotRole.INPUT)]
        #: The present value of each slot, and a last one that equals no argument.
        self.values: list[Any] = [slot.value if slot.role is SlotRole.CONSTANT else None for slot in slots] + [_UNBOUND]
        for number, x in log.given.items():
            self.values[number] = x
        self._reuses = self._find_reuses()
        #: For each call: function, keywords, gradient mode, the arguments' number and getter, a plain result, and
        #: whether it computes.
        self.expected = list(map(self._plan, transcript.calls, self._reuses))
        self.position = len(transcript.calls)
        #: The generator's state before each call of this step that may have drawn.
        self.states = log.states
        #: The tensors from which the program reads Python numbers.
        self.numbers = {
            n: torch.tensor(log.given[n], dtype=torch.float32, device="cpu")
            for n in transcript.find_slots(SlotRole.NUMBER)
        }
        self._number_arrays = {number: x.numpy() for number, x in self.numbers.items()}
        self.weights = StepWeights(transcript, weight_arena)
        self._differ = memory.load_comparison()
        self.exports = ExportedResults()
        for base, storage in log.exported.items():
            self.exports.add(base, storage)
        logged = {number: log.given[number] for number in transcript.find_slots(SlotRole.INPUT)}
        self.inputs = StepInputs(
            transcript,
            logged,
            input_arena,
            computation,
            parameter_storages=self.weights.storages,
            is_inference=log.context.is_inference,
        )
        for number, x in logged.items():
            self.inputs.bind(number, x, log.initial.get(number))
        for number in transcript.gaining_history:
            self.inputs.defer_history(number)
        forms = {number: slots[number].value for number in transcript.find_slots(SlotRole.RESULT)}
        self.placeholders = PlaceholderPool(forms, self.values, computation)
        #: What torch has computed for the kept slots; the first check takes it.
        self.logged_values = self._replace_results(log, computation)
        #: The part of the program that ends at each call that pauses it.
        self._parts = dict(zip((i for i, call in enumerate(transcript.calls) if call.pauses), itertools.count()))

    def _find_reuses(self) -> list[_Reuse | None]:
        transcript = self.transcript
        exported: set[int] = set()
        reuses = []
        for call in transcript.calls:
            bases = transcript.find_bases(call)
            inputs = [n for n in bases if n < call.first_slot and transcript.slots[n].role is SlotRole.INPUT]
            reuses.append(_Reuse(inputs, list(bases & exported)) if inputs or bases & exported else None)
            if call.effect is CallEffect.EXPORTS:
                exported |= bases
        return reuses

    def _plan(self, call: TranscriptCall, reuse: _Reuse | None) -> tuple[Any, ...]:
        indices = [-1 if isinstance(argument, NestedArgument) else argument for argument in call.arguments]
        is_plain = not (call.pauses or reuse or call.switches or isinstance(call.result, NestedArgument))
        result = call.result if is_plain else None
        return call.func, call.keywords, call.has_grad, len(indices), get_items(indices), result, call.computes

    def _replace_results(self, log: CallLog, computation: Computation) -> dict[int, Tensor]:
        """Turn the logged results into placeholders to free their graph; return the values that Python still holds."""
        alive, logged = {}, {}
        for number, x in log.find_results().items():
            swap_tensors(x, real := make_placeholder(TensorMetadata.of(x), computation))
            logged[number] = real.detach() if real.requires_grad else real  # another thread may be reading it
            alive[number] = weakref.ref(x)
            del x, real
        for number in self.transcript.find_slots(SlotRole.RESULT):
            held = alive[number]() if number in alive else None
            if held is not None:
                self.transcript.kept.add(number)
            self.placeholders.renew(number, held)
        return {number: logged[number] for number in self.transcript.kept}

    def attach(
        self,
        program: Executable,
        views: Mapping[int, View],
        symbols: Symbols | None,
        resized: Mapping[int, ProgramBuffer],
    ) -> None:
        """Set the program that computes this step from now on. ``resized`` has its movable inputs by slot."""
        self.program = program
        self.views = views
        program.move((buffer, self.inputs.copies[number]) for number, buffer in resized.items())
        if symbols is not None:
            self._shapes = StepShapes(self.transcript, symbols, self.values, self.inputs, self.placeholders)
            self._stages = self._shapes.stages
            for position in self._stages:
                self.expected[position] = self._plan(self.transcript.calls[position]._replace(result=None), None)
        results = self.transcript.find_slots(SlotRole.RESULT)
        self.placeholders.expect_dropped([number for number in results if number not in self.transcript.kept])

    def collect_given(self) -> dict[int, Any]:
        """Return this step's constants, numbers and parameters by slot, and the first values of its inputs."""
        return {number: self.values[number] for number in self._plain_slots} | self.inputs.initial

    def check_memory(self) -> None:
        """Raise `UnrecordableStep` if others have changed any tensor that the step has used."""
        if not self.inputs.are_all_unchanged():
            raise UnrecordableStep(CHANGED_INPUT)
        if not self.weights.are_unchanged():
            raise UnrecordableStep(CHANGED_PARAMETER)
        if self.exports.storages and not self.exports.are_unchanged(self.exports.storages):
            raise UnrecordableStep(CHANGED_RESULT)

    # -- following -------------------------------------------------------------------------------------------------

    def follow(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> Any:
        """Return the result (usually a placeholder) of a torch call if it is the next recorded one, else `MISS`. A call
        that runs the program raises its errors.
        """
        position, values = self.position, self.values
        call = self.transcript.calls[position]
        if func != call.func or (new := self._match(call, self, args, kwargs)) is None:
            return MISS
        effect, result = call.effect, call.result
        if effect is _ENDS:
            self.check_memory()
        elif self._reuses[position] or call.draws or self.needs_check():
            self._check_call(call)
        for number, x in new.items():
            self._bind(number, x)
        if effect is _RUNS:
            self._run(call)
        elif effect is _READS or effect is _EXPORTS:
            return self._read(call)
        self.position += 1
        return values[result] if type(result) is int else fill_slots(result, values)

    def needs_check(self) -> Any:
        """Return whether a parameter of the next call has changed, or a context may change what it computes."""
        return (
            is_any_autocast_enabled()
            or dispatch_mode_count()
            or saved_tensors_hooks() != self.context.hooks
            or is_inference_mode_enabled() is not self.context.is_inference
            or get_default_dtype() is not float32
            or ((table := self.weights.tables[self.position]) and self._differ(table))
        )

    def _check_call(self, call: TranscriptCall) -> None:
        if self.needs_check() or (call.draws and is_in_transform()):
            if obstacle := surroundings.find_obstacle(self.context):
                raise UnrecordableStep(obstacle)
            if not self.weights.are_unchanged():
                raise UnrecordableStep(CHANGED_PARAMETER)
        if reuse := self._reuses[self.position]:
            if not self.inputs.are_unchanged(reuse.inputs):
                raise UnrecordableStep(CHANGED_INPUT)
            if reuse.exports and not self.exports.are_unchanged(reuse.exports):
                raise UnrecordableStep(CHANGED_RESULT)

    def _match(
        self, call: TranscriptCall, current: Tape, args: Sequence[Any], kwargs: Mapping[str, Any] | None
    ) -> dict[int, Any] | None:
        """Match arguments against a recorded call; return the new inputs and numbers by slot, or None on a mismatch.

        ``current`` is the tape that has followed the calls so far.
        """
        if call.has_grad is not torch.is_grad_enabled() or call.keywords != (tuple(kwargs) if kwargs else ()):
            return None
        if call.switches and call.switches != read_switches(call.func):
            return None
        arguments = (*args, *kwargs.values()) if kwargs else args
        if current.position in self._stages:
            assert self._shapes is not None
            if not self._shapes.bind(current.position, dict(_pair_with_slots(call.arguments, arguments))):
                return None
        values = self.values if current is self else current.values[: call.first_slot] + self.values[call.first_slot :]
        new: dict[int, Any] = {}
        if not self._match_all(arguments, call.arguments, values, new):
            return None
        for number in new:
            if number not in self.numbers and not self.inputs.accepts(number, new, current.inputs):
                return None
        return new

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
                is_same = type(x) is Tensor and new.setdefault(pattern, x) is x
            elif pattern in self.numbers:
                is_same = type(x) in NUMBERS
                if type(x) is not type(value) or x != value or not x:  # zero has a sign
                    new[pattern] = x
            else:
                is_same = not isinstance(value, Tensor) and is_same_constant(x, value)
            if not is_same:
                return False
        return True

    def _bind(self, number: int, x: Any) -> None:
        if number in self.numbers:
            self._number_arrays[number][()] = x
        else:
            self.inputs.bind(number, x)
        self.values[number] = x

    def _run(self, call: TranscriptCall) -> None:
        if call.draws:
            self.states[self.position] = GENERATOR.get_state()
        try:
            self.run_part(self._parts[self.position])
        except Exception:
            if call.draws:  # torch will make this call again
                GENERATOR.set_state(self.states[self.position])
            raise
        if call.writes:
            self.inputs.commit(call)

    def _read(self, call: TranscriptCall) -> Any:
        self.run_part(self._parts[self.position])
        views = {n: self.views[n] for n in iter_slots(call.arguments) if n in self.views}
        tensors = {n: self.program.to_tensor(view) for n, view in views.items()}
        if len(call.arguments) == 1 and call.func in (Tensor.__bool__, Tensor.item):
            result = call.func(*tensors.values())
        else:
            if call.effect is CallEffect.EXPORTS:
                slots = self.transcript.slots
                tensors = {n: self.exports.export(slots[n].base, self.program, view) for n, view in views.items()}
            result = call.play({n: tensors.get(n, self.values[n]) for n in iter_slots(call.arguments)})
        self.position += 1
        return result

    def can_take_over(self, other: Tape, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> bool:
        """Return whether this recorded step begins with the calls that ``other`` has matched, followed by the given
        call.
        """
        position, ours, theirs = other.position, self.transcript, other.transcript
        if position >= len(ours.keys) or ours.calls[position].func != func:
            return False
        if ours.keys[:position] != theirs.keys[:position]:
            return False
        differing = (ours.written ^ theirs.written) | (ours.gaining_history ^ theirs.gaining_history)
        if not differing.isdisjoint(other.inputs.bound):
            return False
        return self._bind_sizes_of(other) and self._match(ours.calls[position], other, args, kwargs) is not None

    def _bind_sizes_of(self, other: Tape) -> bool:
        """Bind the sizes of the calls that ``other`` has matched; return whether all their slots then agree."""
        shapes = self._shapes
        if shapes is not None and not all(shapes.bind(at, other.values) for at in self._stages if at < other.position):
            return False
        for n, slot in enumerate(self.transcript.slots[: self.transcript.calls[other.position].first_slot]):
            if slot.role is SlotRole.CONSTANT:
                is_same = self.values[n] is other.values[n] or self.values[n] == other.values[n]
            elif slot.role is SlotRole.INPUT:
                is_same = self.inputs.has_form(n, other.inputs.bound[n])
            else:
                is_same = self.placeholders.forms.get(n) == other.placeholders.forms.get(n)
            if not is_same:
                return False
        return True

    def take_over(self, other: Tape) -> None:
        """Take over the step in progress from another recording, whose memory is unchanged. Call `catch_up` next."""
        for number, slot in enumerate(self.transcript.slots[: self.transcript.calls[other.position].first_slot]):
            if slot.role is SlotRole.RESULT:
                self.placeholders.exchange(other.placeholders, number)
            elif slot.role is SlotRole.NUMBER:
                self._bind(number, other.values[number])
            elif slot.role is SlotRole.INPUT:
                self.values[number] = other.values[number]
        self.inputs.take_over(other.inputs)
        self.weights.begin()
        self.position = other.position
        self.context = other.context
        self.states = other.states
        self.exports = other.exports
        other.reset()

    # -- computing -------------------------------------------------------------------------------------------------

    def run_part(self, part: int) -> None:
        """Run a part of the program, with the present sizes."""
        if self._shapes is not None:
            self.program.bind(self._shapes.sizes)
            if moved := self.inputs.moved:
                self.program.move((self.views[number].buffer, self.inputs.copies[number]) for number in moved)
                moved.clear()
        self.program.run(part)

    def finish_forward(self) -> None:
        """Run the program up to the last call, which has been matched."""
        self.run_part(len(self._parts) - 1)

    def catch_up(self) -> None:
        """Run the program from its start for the calls so far, with the random numbers that they have drawn."""
        self.inputs.rewind()
        for position, part in self._parts.items():
            if position < self.position:
                with repeat_draws(self.states.get(position)):
                    self.run_part(part)
        self.inputs.copy_back(self.transcript.written)

    def recover(self, *, logs: bool) -> CallLog | None:
        """Abandon the replay and let torch compute the calls deferred so far. With ``logs``, return a log of them if
        the step can still be recorded.
        """
        calls = self.transcript.calls
        used_slots = calls[min(self.position, len(calls) - 1)].first_slot
        values = list(self.values)
        last_uses = find_last_uses(calls[: self.position])
        with contextlib.ExitStack() as stack:
            if not logs or surroundings.find_obstacle(self.context) or count_active_modes():
                stack.enter_context(recovery.leave_surroundings())
                stack.enter_context(self.context.enter())
                logs = False
            stack.callback(self.reset)
            stack.callback(self._renew_placeholders, values, used_slots)
            weight_edits = self.weights.find_edits(used_slots)
            edits = weight_edits | stack.enter_context(self.inputs.undo_writes(calls[: self.position]))
            has_edited_arrays = stack.enter_context(self.exports.keep_edits())
            log = CallLog(self.context) if logs and not edits and not has_edited_arrays else None
            try:
                for position, call in enumerate(calls[: self.position]):
                    with repeat_draws(self.states.get(position)):
                        self._play(call, values, log, edits)
                    for number in () if edits else iter_slots((*call.arguments, call.result)):
                        if last_uses[number] == position and number in self.placeholders.forms:
                            values[number] = None  # it lives on only if the loop or autograd holds it
            except BaseException:
                if log is not None:
                    log.close()
                raise
            increment_version([edit.tensor for edit in edits.values() if edit.is_counted])
        warn_of_late_reads(weight_edits.values())
        return log

    def _play(
        self, call: TranscriptCall, values: list[Any], log: CallLog | None, edits: Mapping[int, recovery.Edit]
    ) -> None:
        if log is not None and call.effect is not CallEffect.ENDS:
            with call.restore_settings():
                log.run(call.func, *call.bind(values), functools.partial(self._adopt_results, call, values))
        elif call.computes:
            bases = self.transcript.find_bases(call) if edits else set()
            edited = [edits[number] for number in bases & edits.keys()]
            with recovery.read_earlier_values(edited, [values[number] for number in bases]):
                result = call.play(values)
            self._adopt_results(call, values, result)

    def _adopt_results(self, call: TranscriptCall, values: list[Any], result: Any) -> Any:
        if not call.computes:
            return result
        for number, x in iter_results(call.result, result):
            if self.transcript.slots[number].role is SlotRole.RESULT and values[number] is self.values[number]:
                is_given = any(x is argument for argument in flatten(call.bind(values)[0]))
                self.exports.share(number, x)
                values[number] = self.placeholders.hand_over(number, x.view_as(x) if is_given else x)
        return fill_slots(call.result, values)

    def _renew_placeholders(self, values: Sequence[Any], used_slots: int) -> None:
        """Replace the placeholders that an error left without a value, since the training loop may still hold them."""
        for number, slot in enumerate(self.transcript.slots[:used_slots]):
            if slot.role is SlotRole.RESULT and self.values[number] is values[number]:
                self.placeholders.renew(number)

    def reset(self) -> None:
        """Clear the position and the bound inputs, ready to match the next training step."""
        for number in self.inputs.bound:
            self.values[number] = _UNBOUND
        self.inputs.reset()
        self.weights.reset()
        self.exports = ExportedResults()
        self.states = {}
        self.position = 0
        self.context = surroundings.PLAIN


def _pair_with_slots(patterns: Sequence[Any], arguments: Any) -> Iterator[tuple[int, Any]]:
    for pattern, x in zip(patterns, arguments, strict=False):
        if type(pattern) is int:
            yield pattern, x
        elif type(x) is pattern.kind:
            yield from _pair_with_slots(pattern.items, x)
