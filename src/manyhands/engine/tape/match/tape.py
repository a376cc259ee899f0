"""Matches a training step's torch calls against a logged step. Matching calls return placeholders.

Only computation is deferred. At a call that draws, changes an input, may raise an error or hands values to Python, the
program runs up to there. `Tape.recover` lets torch compute the calls so far, and placeholders turn into results.
"""

import contextlib
import functools
import itertools
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from manyhands._internal.call_watch import count_active_modes, get_function_name
from manyhands._internal.draws import repeat_draws
from manyhands._internal.torch_compat.contexts import is_in_transform
from manyhands._internal.torch_compat.tensors import swap_tensors
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.backends.draws import ReservedDraws
from manyhands.engine.tape.backends.graphs import GraphBackend
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.program import BackendProgram
from manyhands.engine.tape.defer import recovery, surroundings
from manyhands.engine.tape.defer.costs import CALL_S, TRANSITION_S
from manyhands.engine.tape.defer.exports import CHANGED_RESULT, ExportedResults
from manyhands.engine.tape.defer.inputs import CHANGED_INPUT, StepInputs
from manyhands.engine.tape.defer.placeholders import Computation, PlaceholderPool, fill, make_placeholder
from manyhands.engine.tape.defer.surroundings import Surroundings
from manyhands.engine.tape.defer.weights import CHANGED_PARAMETER, warn_of_late_reads
from manyhands.engine.tape.ir.calls import (
    CallEffect,
    SlotRole,
    TensorMetadata,
    TranscriptCall,
    fill_slots,
    find_last_uses,
    iter_results,
    iter_slots,
)
from manyhands.engine.tape.ir.functions import PureFunction
from manyhands.engine.tape.ir.instructions import View, flatten
from manyhands.engine.tape.ir.memory import END_OF_TABLE
from manyhands.engine.tape.ir.reasons import UnrecordableStep
from manyhands.engine.tape.match.arguments import (
    ARGS,
    CALL_ARGUMENTS,
    KWARGS,
    TAPE,
    ArgumentMatch,
    plan_function,
    plan_settings,
)
from manyhands.engine.tape.match.log import CallLog
from manyhands.engine.tape.match.symbols import StepShapes, Symbols

#: The result of a call that is not the tape's next.
MISS = object()
_RUNS, _READS, _EXPORTS, _ENDS = CallEffect.RUNS, CallEffect.READS, CallEffect.EXPORTS, CallEffect.ENDS


class _Reuse(NamedTuple):
    """The slots of a call's arguments that others may have written since the step first got them."""

    inputs: list[int]
    exports: list[int]


class Tape:
    """Matches the torch calls of later training steps against a finished `CallLog`. The logged step itself switches to
    being replayed at its end if the tape ``takes_over``. After any error, `recover` can still fall back to torch.
    """

    program: BackendProgram
    #: The program's view of each slot that holds a tensor.
    views: Mapping[int, View]
    #: For each call, the table behind `follow`.
    calls: list[Table]
    #: Copies what is compared during a step; runs the program up to the last call, which has been matched.
    begin: Table
    finish_forward: Table
    #: Given this tape, gets it ready for the next step once the results have been handed over.
    finish: Table

    def __init__(
        self,
        log: CallLog,
        input_arena: Arena,
        weight_arena: Arena,
        computation: Computation,
        *,
        takes_over: bool = True,
    ) -> None:
        self.transcript = transcript = log.transcript
        self.context = log.context
        self.backend = backend = log.backend
        self._reserved: ReservedDraws | None = None
        self._shapes: StepShapes | None = None
        self._stages: Collection[int] = ()  # the positions of the calls that supply symbols
        slots = transcript.slots
        #: The slots of the constants, numbers and parameters.
        self._plain_slots = [n for n, slot in enumerate(slots) if slot.role not in (SlotRole.RESULT, SlotRole.INPUT)]
        #: The present value of each slot.
        self.values: list[Any] = [slot.value if slot.role is SlotRole.CONSTANT else None for slot in slots]
        for number, x in log.given.items():
            self.values[number] = x
        self._reuses = self._find_reuses()
        self._resized: Collection[int] = ()  # the slots whose sizes change
        self._takeovers: dict[int, Table] = {}
        self.position = len(transcript.calls)
        #: The generator's state before each call of this step that may have drawn.
        self.states = log.states
        numbers = {n: backend.make_number(log.given[n]) for n in transcript.find_slots(SlotRole.NUMBER)}
        #: The tensors from which the program reads Python numbers.
        self.numbers = {n: x.tensor for n, x in numbers.items()}
        self._number_arrays = {n: x.cell for n, x in numbers.items()}
        self.weights = backend.weights_class(transcript, weight_arena, is_inference=log.context.is_inference)
        self.exports = ExportedResults()
        for base, storage in log.exported.items():
            self.exports.add(base, storage)
        logged = {number: log.given[number] for number in transcript.find_slots(SlotRole.INPUT)}
        self.inputs = backend.inputs_class(
            transcript,
            logged,
            input_arena,
            computation,
            parameter_storages=self.weights.storages,
            is_inference=log.context.is_inference,
        )
        for number, x in logged.items():
            self.inputs.bind(number, x, log.initial.get(number))
        for number in transcript.gaining_history if takes_over else ():
            self.inputs.defer_history(number)
        forms = {number: slots[number].value for number in transcript.find_slots(SlotRole.RESULT)}
        self.placeholders = PlaceholderPool(forms, self.values, computation)
        #: What torch has computed for the kept slots; the first check takes it.
        self.logged_values = self._replace_results(log, computation, takes_over=takes_over)
        #: The part of the program that ends at each call that pauses it.
        self._parts = dict(zip((i for i, call in enumerate(transcript.calls) if call.pauses), itertools.count()))
        self._reset = w.make_table("reset", ["tape"], *self._plan_reset())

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

    def _replace_results(self, log: CallLog, computation: Computation, *, takes_over: bool) -> dict[int, Tensor]:
        """Turn the logged results into placeholders, which only Python keeps alive; return the values of those.

        That frees their graph. Unless this tape ``takes_over``, they get their values and their graph back instead.
        """
        alive, logged = {}, {}
        for number, x in log.find_results().items():
            swap_tensors(x, real := make_placeholder(TensorMetadata.of(x), computation))
            logged[number] = real.detach() if real.requires_grad else real  # another thread may be reading it
            alive[number] = weakref.ref(x), None if takes_over else real
            del x, real
        for number in self.transcript.find_slots(SlotRole.RESULT):
            reference, original = alive.get(number, (None, None))
            if (held := None if reference is None else reference()) is not None:
                self.transcript.kept.add(number)
                if original is not None:
                    logged[number] = original.detach()
                    fill(held, original)
            self.placeholders.renew(number, held if takes_over else None)
        return {number: logged[number] for number in self.transcript.kept}

    def attach(self, program: BackendProgram, views: Mapping[int, View], symbols: Symbols | None) -> None:
        """Set the program that computes this step from now on, which is bound to its sizes."""
        self.program = program
        self.views = views
        if isinstance(self.backend, GraphBackend):
            outdate = functools.partial(setattr, self.weights, "are_outdated", True)
            self._reserved = ReservedDraws(self.backend.gpu, self.transcript, program, outdate)
        program.move((views[number].buffer, x) for number, x in (self.inputs.copies | self.numbers).items())
        if symbols is not None:
            self._shapes = StepShapes(
                self.transcript, symbols, self.values, self.inputs, self.placeholders, sizes=program.sizes
            )
            self._stages = self._shapes.stages
            self._resized = symbols.integers.keys()
        results = self.transcript.find_slots(SlotRole.RESULT)
        self.placeholders.expect_dropped([number for number in results if number not in self.transcript.kept])
        self.begin = w.make_table("begin", [], *self.weights.plan_begin())
        self._runs = [w.make_table(f"run_part_{part}", [], self._plan_run(part)) for part in self._parts.values()]
        self.calls = list(map(self._plan_call, range(len(self.transcript.calls))))
        self.finish_forward = self._runs[-1]
        self.finish = w.make_table("finish", ["tape"], self.placeholders.plan_renewal(), w.call(self._reset, TAPE))

    def allow_moves(self) -> None:
        """Let the program follow parameters that get other memory between two steps, if its backend can."""
        numbers = set(self.transcript.find_slots(SlotRole.PARAMETER)) - self.transcript.packed
        weights = [(self.views[n].buffer, self.values[n]) for n in sorted(numbers)]
        if not self.backend.is_native:
            self.program.move(weights)
            return
        self.weights.allow_moves(functools.partial(self.program.move, weights))
        self.begin = w.make_table("begin", [], *self.weights.plan_begin())

    @property
    def sizes(self) -> list[int]:
        """The live list of the symbols' values."""
        return [] if self._shapes is None else self._shapes.sizes

    def estimate_binding_s(self) -> float:
        """Return what it takes to give a step its sizes."""
        return len(self._stages) * TRANSITION_S + len(self._resized) * CALL_S

    def collect_given(self) -> dict[int, Any]:
        """Return this step's constants, numbers and parameters by slot, and the first values of its inputs."""
        return {number: self.values[number] for number in self._plain_slots} | self.inputs.initial

    def plan_plain_values(self) -> dict[int, Any]:
        """Return an operand for each constant, number and parameter of a step, by slot."""
        changing = {*self.numbers, *self._resized}
        return {n: w.item(self.values, n) if n in changing else self.values[n] for n in self._plain_slots}

    def check_memory(self) -> None:
        """Raise `UnrecordableStep` if others have changed any tensor that the step has used."""
        if not self.inputs.are_unchanged(self.inputs.bound):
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
        return self.calls[self.position](self, func, args, kwargs)

    def plan_first(self) -> list[WalkerRow]:
        """Return the guards of the first call, for another object's table."""
        return self._plan_guards(0, ArgumentMatch(self.transcript, self.transcript.calls[0], self.values), self)

    def plan_jump(self, first: int, x: Tensor, result: Any, given: WalkerRow) -> tuple[WalkerRow, WalkerRow] | None:
        """Return a guard and a row that stand for the calls since the ``first``, which have led from ``x`` to
        ``result``. ``given`` takes the place of ``x`` in later steps. Return None if Python has to make these calls.
        """
        positions, calls = range(first, self.position), self.transcript.calls[first : self.position]
        if not calls or type(last := calls[-1].result) is not int or self.values[last] is not result:
            return None
        number = next((n for n in iter_slots(calls[0].arguments) if self.values[n] is x), None)
        if number is None or not all(self._can_jump(at, number, calls[0].first_slot) for at in positions):
            return None
        changes = [w.call(surroundings.load_change_check(), w.fields(self).context)] if first else []
        guards = [*plan_settings(calls), w.none_of(*changes, *[w.call(is_in_transform)] * any(x.draws for x in calls))]
        rows: list[WalkerRow] = []
        if number < calls[0].first_slot:
            guards += (
                w.is_(given, w.item(self.values, number)),
                self.inputs.plan_unchanged(self.transcript.find_bases(calls[0]) & self.inputs.copies.keys()),
            )
        else:
            if self._shapes is not None and first in self._stages:
                guards.append(w.call(self._shapes.bind, first, w.dict_of({number: given})))
            guards += self.inputs.plan_guards({number: given}, self.inputs, self._resized)
            bind = self.inputs.plan_bind(number, given, is_resized=number in self._resized)
            rows += bind, w.put(self.values, number, given)
        for position, call in zip(positions, calls, strict=True):
            if first and self.weights.tables[position] != END_OF_TABLE:  # otherwise they have just been copied
                guards.append(w.same_blocks(w.item(self.weights.tables, position)))
            rows += self._plan_pause(position, self) if call.pauses else ()
        if any(call.draws for call in calls):
            rows = [self.program.plan_draws(w.do(*rows))]
        return w.all_of(*guards), w.do(*rows, w.set_(w.fields(self).position, self.position), w.item(self.values, last))

    def plan_forward(self, given: Mapping[int, WalkerRow]) -> tuple[WalkerRow, WalkerRow] | None:
        """Return a guard and a row that compute the forward pass from all inputs, without comparing any weight.

        Return None if a call does more than to compute, or takes a size or a number that may change.
        """
        transcript = self.transcript
        is_pure = all(call.computes and not call.draws for call in transcript.calls[:-1]) and not transcript.written
        if not is_pure or self.numbers or self.weights.may_move or not {*self._plain_slots}.isdisjoint(self._resized):
            return None
        guards = [*plan_settings(transcript.calls), w.not_(w.fields(self.weights).may_move)]
        if self._shapes is not None:
            guards += (w.call(self._shapes.bind, position, w.dict_of(given)) for position in self._stages)
        guards += self.inputs.plan_guards(given, self.inputs, self._resized)
        binds = (self.inputs.plan_bind(n, x, is_resized=n in self._resized) for n, x in given.items())
        return w.all_of(*guards), w.do(*binds, self.inputs.plan_reset(), *map(w.call, self._runs))

    def _can_jump(self, position: int, source: int, first_slot: int) -> bool:
        """Return whether a call at most draws, and takes nothing that may differ but the slot ``source``."""
        transcript, call, reuse = self.transcript, self.transcript.calls[position], self._reuses[position]
        if not call.computes or (call.pauses and not call.draws) or transcript.written.intersection(call.writes):
            return False
        return not (reuse and reuse.exports) and all(
            n == source
            or (role := transcript.slots[n].role) is SlotRole.PARAMETER
            or (role is SlotRole.CONSTANT and n not in self._resized)
            or (role is SlotRole.RESULT and n >= first_slot)
            for n in iter_slots(call.arguments)
        )

    def _plan_guards(self, position: int, match: ArgumentMatch, tape: Any) -> list[WalkerRow]:
        guards = plan_function(self.transcript.calls[position])
        if position in self._stages:
            guards.append(w.call(Tape._bind_sizes, tape, position, ARGS, KWARGS))
        return [*guards, *match.guards, *self.inputs.plan_guards(match.inputs, self.inputs, self._resized)]

    def _plan_call(self, position: int) -> Table:
        call, values = self.transcript.calls[position], self.values
        match = ArgumentMatch(self.transcript, call, values)
        guards = self._plan_guards(position, match, TAPE)
        rows: list[Any] = list(self._plan_checks(position))
        for number, x in match.numbers.items():
            rows += w.put(self._number_arrays[number], (), x), w.put(values, number, x)
        for number, x in match.inputs.items():
            rows += self.inputs.plan_bind(number, x, is_resized=number in self._resized), w.put(values, number, x)
        if call.draws and self._reserved is not None:
            generator = w.local("result")
            rows.append(w.let(generator, w.call(self._reserved.begin, w.fields(TAPE, Tape).states, position)))
            rows += [w.call(self._runs[self._parts[position]])] if call.pauses else ()
            rows.append(w.call(self._reserved.advance, generator, position))
        elif call.effect is _RUNS:
            pause = w.do(*self._plan_pause(position, TAPE))
            rows.append(self.program.plan_draws(pause) if call.draws else pause)
        if call.computes:
            rows += self.inputs.plan_commit(call)
        if (operand := self._find_read_tensor(call)) is not None:
            value = w.local("result")
            rows += w.call(self._runs[self._parts[position]]), w.let(value, w.call(call.func, operand))
            rows += w.set_(w.fields(TAPE, Tape).position, position + 1), value
        elif call.effect in (_READS, _EXPORTS):
            rows.append(w.call(Tape._read, TAPE, call))
        else:
            is_single = type(call.result) is int
            result = (
                w.item(values, call.result) if is_single else call.result and w.call(fill_slots, call.result, values)
            )
            rows += w.set_(w.fields(TAPE, Tape).position, position + 1), result
        name = get_function_name(call.func)
        return w.make_table(name, CALL_ARGUMENTS, w.choose(w.all_of(*guards), w.do(*rows), MISS))

    def _plan_pause(self, position: int, tape: Any) -> Iterator[WalkerRow]:
        if self.transcript.calls[position].draws:
            yield w.put(w.fields(tape, Tape).states, position, self.program.plan_generator_state())
        yield w.call(self._runs[self._parts[position]])

    def _find_read_tensor(self, call: TranscriptCall) -> Any:
        """Return the program's tensor for one of the commonest calls that only read it."""
        if len(call.arguments) != 1 or call.func not in (Tensor.__bool__, Tensor.item, Tensor.nonzero):
            return None
        return self.program.plan_tensor(self.views[next(iter_slots(call.arguments))])

    def _plan_checks(self, position: int) -> Iterator[WalkerRow]:
        """Yield the rows that raise `UnrecordableStep` if the program would compute something else than this call."""
        call = self.transcript.calls[position]
        if call.effect is _ENDS:
            inputs = self.inputs.plan_unchanged(n for n in self.inputs.copies if n < call.first_slot)
            has_exports = any(x.effect is _EXPORTS for x in self.transcript.calls)
            is_unchanged = w.all_of(not has_exports, inputs, self.weights.plan_unchanged(self.weights))
            yield w.any_of(is_unchanged, w.call(Tape.check_memory, TAPE))
            functions = dict.fromkeys(x.func for x in self.transcript.calls if isinstance(x.func, PureFunction))
            yield from (w.call(function.require_current) for function in functions if function.reads_late)
        elif call.effect is not CallEffect.DESCRIBES:
            changes = [w.call(surroundings.load_change_check(), _CONTEXT), *[w.call(is_in_transform)] * call.draws]
            is_unchanged = w.same_blocks(w.item(self.weights.tables, position))
            if reuse := self._reuses[position]:
                is_unchanged = w.all_of(not reuse.exports, is_unchanged, self.inputs.plan_unchanged(reuse.inputs))
            yield w.when(w.any_of(*changes, w.not_(is_unchanged)), _CHECK_CALL)

    def _check_call(self) -> None:
        is_free = self.transcript.calls[self.position].ignores_inference
        if obstacle := surroundings.find_obstacle(self.context.admit_inference() if is_free else self.context):
            raise UnrecordableStep(obstacle)
        if not self.weights.are_unchanged():
            raise UnrecordableStep(CHANGED_PARAMETER)
        if reuse := self._reuses[self.position]:
            if not self.inputs.are_unchanged(reuse.inputs):
                raise UnrecordableStep(CHANGED_INPUT)
            if reuse.exports and not self.exports.are_unchanged(reuse.exports):
                raise UnrecordableStep(CHANGED_RESULT)

    def _bind_sizes(self, position: int, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> bool:
        assert self._shapes is not None
        arguments = (*args, *kwargs.values()) if kwargs else args
        return self._shapes.bind(position, dict(_pair_with_slots(self.transcript.calls[position].arguments, arguments)))

    def _read(self, call: TranscriptCall) -> Any:
        if torch.is_inference_mode_enabled() > self.context.is_inference:  # the program keeps tensors for later runs
            with torch.inference_mode(False):
                return self._read(call)
        self._runs[self._parts[self.position]]()
        views = {n: self.views[n] for n in iter_slots(call.arguments) if n in self.views}
        tensors = {n: self.program.to_tensor(view) for n, view in views.items()}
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
        if not self._bind_sizes_of(other) or (
            position in self._stages and not self._bind_sizes(position, args, kwargs)
        ):
            return False
        if position not in self._takeovers:
            self._takeovers[position] = self._plan_takeover(ours.calls[position])
        values = other.values[: (first := ours.calls[position].first_slot)] + self.values[first:]
        return bool(self._takeovers[position](self, func, args, kwargs, values, other.inputs.describe_bound()))

    def _plan_takeover(self, call: TranscriptCall) -> Table:
        names = *CALL_ARGUMENTS, "values", "inputs"
        values, inputs = (w.argument(names.index(name)) for name in names[-2:])
        match = ArgumentMatch(self.transcript, call, values)
        guards = *plan_function(call), *match.guards, *self.inputs.plan_guards(match.inputs, inputs, self._resized)
        return w.make_table("fits", names, w.all_of(*guards))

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
                self._number_arrays[number][()] = self.values[number] = other.values[number]
            elif slot.role is SlotRole.INPUT:
                self.values[number] = other.values[number]
        self.inputs.take_over(other.inputs)
        self.begin()
        self.position = other.position
        self.context = other.context
        self.states = other.states
        self.exports, other.exports = other.exports, self.exports
        other.reset()

    # -- computing -------------------------------------------------------------------------------------------------

    def _plan_run(self, part: int) -> WalkerRow:
        """Return the row that runs a part of the program, with the present sizes."""
        program, inputs, run = self.program, self.inputs, self.program.plan_run(part)
        if self._shapes is None:
            after = inputs.plan_after_forward() if part == len(self._parts) - 1 else None
            return w.do(*filter(None, (inputs.plan_before_run(), run, after))) if self._reserved else run
        move = w.when(inputs.moved, w.call(_move_inputs, program, inputs, self.views))
        return w.do(program.plan_bind(program, self._shapes.sizes), move, run)

    def catch_up(self) -> None:
        """Run the program from its start for the calls so far, with the random numbers that they have drawn."""
        self.inputs.rewind()
        for position, part in self._parts.items():
            if self._reserved is None:
                self.program.draw_from(self.states.get(position))
            else:
                self._reserved.repeat_part(self.states, part)
            if position >= self.position:
                break
            self._runs[part]()
        self.inputs.copy_back()

    def recover(self, open_log: Callable[[Surroundings], CallLog] | None = None) -> CallLog | None:
        """Abandon the replay and let torch compute the calls deferred so far. With ``open_log``, return a log of them
        if the step can still be recorded.
        """
        calls = self.transcript.calls
        used_slots = calls[min(self.position, len(calls) - 1)].first_slot
        values = list(self.values)
        last_uses = find_last_uses(calls[: self.position])
        with contextlib.ExitStack() as stack:
            if not open_log or surroundings.find_obstacle(self.context) or count_active_modes():
                stack.enter_context(recovery.leave_surroundings())
                stack.enter_context(self.context.enter())
                open_log = None
            stack.callback(self.reset)
            stack.callback(self._renew_placeholders, values, used_slots)
            weight_edits = self.weights.find_edits(used_slots)
            edits = weight_edits | stack.enter_context(self.inputs.undo_writes(calls[: self.position]))
            has_edited_arrays = stack.enter_context(self.exports.keep_edits())
            log = open_log(self.context) if open_log and not edits and not has_edited_arrays else None
            try:
                for position, call in enumerate(calls[: self.position]):
                    self._play(position, values, log, edits)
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

    def _play(self, position: int, values: list[Any], log: CallLog | None, edits: Mapping[int, recovery.Edit]) -> None:
        call, state = self.transcript.calls[position], self.states.get(position)
        if log is not None and call.effect is not CallEffect.ENDS:
            with call.restore_settings(may_cache=True):
                log.run(
                    call.func, *call.bind(values), functools.partial(self._adopt_results, call, values), state=state
                )
        elif call.computes:
            bases = self.transcript.find_bases(call) if edits else set()
            edited = [edits[number] for number in bases & edits.keys()]
            with recovery.read_earlier_values(edited, [values[number] for number in bases]), repeat_draws(state):
                result = call.play(values, may_cache=not edits)  # as the call itself would have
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
        self._reset(self)

    def _plan_reset(self) -> Iterator[WalkerRow]:
        yield from (w.put(self.values, number, None) for number in self.inputs.copies)
        yield from (self.inputs.plan_reset(), self.weights.plan_reset())
        own = w.fields(TAPE, Tape)
        yield w.when(w.fields(own.exports).storages, w.set_(own.exports, w.call(ExportedResults)))
        yield w.set_(own.states, w.call(dict))
        yield w.set_(own.position, 0)
        yield w.set_(own.context, surroundings.PLAIN)


_CONTEXT, _CHECK_CALL = w.fields(TAPE, Tape).context, w.call(Tape._check_call, TAPE)


def _move_inputs(program: BackendProgram, inputs: StepInputs, views: Mapping[int, View]) -> None:
    program.move((views[number].buffer, inputs.copies[number]) for number in inputs.moved)
    inputs.moved.clear()


def _pair_with_slots(patterns: Sequence[Any], arguments: Any) -> Iterator[tuple[int, Any]]:
    for pattern, x in zip(patterns, arguments, strict=False):
        if type(pattern) is int:
            yield pattern, x
        elif type(x) is pattern.kind:
            yield from _pair_with_slots(pattern.items, x)
