"""Finishes a replayed region: runs its forward program, periodically checks it, and hands out its results."""

import functools
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from manyhands._internal import comparison
from manyhands._internal.draws import repeat_draws
from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.defer import recovery
from manyhands.engine.tape.defer.exports import ExportedResults
from manyhands.engine.tape.ir.calls import CallEffect, SlotRole, TranscriptCall, iter_results, iter_slots
from manyhands.engine.tape.ir.instructions import ProgramBuffer
from manyhands.engine.tape.ir.reasons import Cause, Reason, UnrecordableStep
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.replay import check
from manyhands.engine.tape.replay.check import draw_seed
from manyhands.engine.tape.replay.regions.nodes import RegionCall, SegmentNodes, plan_buffer_copy, recompute
from manyhands.engine.tape.replay.regions.programs import Memory
from manyhands.engine.tape.replay.regions.recording import RegionRecording
from manyhands.engine.tape.replay.regions.segments import GraphCutter
from manyhands.engine.tape.replay.steps import ProgramReplay


def _reject_numpy(inputs: Mapping[int, Tensor]) -> None:
    if not all(storage.resizable() or storage.is_shared() for storage in map(Tensor.untyped_storage, inputs.values())):
        raise UnrecordableStep(
            "a checkpointed function reads memory that it may have written through NumPy", Cause.CALL
        )


class RegionReplay(ProgramReplay):
    """A region with its programs."""

    recording: RegionRecording
    share_of_step = 0.1

    def __init__(self, tape: Tape, recording: RegionRecording) -> None:
        super().__init__(tape, recording)
        reference = weakref.ref(self)

        def note_flaw(reason: Reason) -> None:
            if (replay := reference()) is not None:
                replay.flaw = reason

        self._nodes = {head: SegmentNodes(recording, head, note_flaw) for head in recording.segments}
        self._logged_saving_s = self.cost.estimate_region_gain_s(len(self._nodes))
        self._order = sorted([*self._nodes, *recording.parts.views])
        self._parameters = {n: tape.values[n] for n in tape.transcript.find_slots(SlotRole.PARAMETER)}
        # The loop may change the inputs that torch does not save. A checkpoint reads them as they are then.
        saved = set().union(*recording.saved_by_torch.values())
        unsaved = {n for n in tape.inputs.copies if recording.given[n].buffer not in saved}
        self._copied = tape.transcript.written | (unsaved if recording.recomputation is None else set())
        self._plan_current()
        self._fixed_memory = {recording.given[n].buffer: x for n, x in (self._parameters | tape.numbers).items()}
        self._take_outputs = w.make_table("take_outputs", [], self._plan_outputs())
        #: Gives the ``real`` outputs their history from the parameters and inputs among them, and adds other results.
        self._connect = w.make_table("connect", ["replay", "real", "hooks"], *self._plan_connect())
        self._hand_over = w.make_table("hand_over", ["replay"], *self._plan_hand_over(w.argument(0)))

    @functools.cached_property
    def is_usual(self) -> Table:
        """Given this object, returns whether the region is at its end, and `finish_usual` can take it."""
        tape, context = self.tape, w.fields(self.tape).context
        needs_gradients = bool(self._nodes) and not tape.transcript.calls[-1].has_grad
        has_both = w.all_of(w.fields(context).hooks, w.fields(context).is_inference)
        guards = w.none_of(needs_gradients, has_both), *self._plan_usual(w.argument(0), context)
        return w.make_table("is_usual", ["replay"], w.all_of(*guards))

    @functools.cached_property
    def finish_usual(self) -> Table:
        """Given this object, matches the last call and does what `finish` does."""
        tape, replay = self.tape, w.argument(0)
        return w.make_table(
            "finish_region",
            ["replay"],
            w.call(tape.calls[-1], tape, tape.transcript.calls[-1].func, (), None),
            *[w.call(_reject_numpy, tape.inputs.bound)] * (self.recording.recomputation is not None),
            w.call(tape.finish_forward),
            w.set_(w.fields(replay, RegionReplay).was_checked, False),
            w.call(self._hand_over, replay),
        )

    def has_hooks(self) -> bool:
        """Return False, since torch calls the hooks."""
        return False

    def discard_run(self) -> None:
        """Forget a run that will not be finished."""
        super().discard_run()
        self.recording.program.release(self.recording.program.results)

    def finish(self) -> None:
        """Compute the region, and turn the kept placeholders into its results. After an error the tape can recover."""
        tape, recording = self.tape, self.recording
        if recording.recomputation is not None:
            _reject_numpy(tape.inputs.bound)
        self.run_forward()
        self.was_checked = self._is_check_due()
        if self.was_checked:
            with recovery.leave_surroundings():
                self._check()
        recording.outcome = None
        with torch.enable_grad():
            self._hand_over(self)

    def _plan_outputs(self) -> WalkerRow:
        program = self.recording.program
        outputs = {
            n: program.plan_holder(view.buffer) if program.whole.get(view.buffer) is view else program.plan_tensor(view)
            for n, view in self.recording.outputs.items()
        }
        return w.dict_of({**outputs, **self._parameters} if self._order else outputs)

    def _plan_hand_over(self, replay: WalkerRow) -> Iterator[WalkerRow]:
        tape, program, outputs, real = self.tape, self.recording.program, self.recording.outputs, w.local("real")
        yield w.let(real, w.call(self._take_outputs))
        if any(call.effect is CallEffect.EXPORTS for call in tape.transcript.calls):
            yield from (w.call(ExportedResults.share, w.fields(tape).exports, n, w.item(real, n)) for n in outputs)
        if self._order:
            yield w.call(dict.update, real, tape.inputs.bound)
        yield w.call(self._connect, replay, real, w.fields(w.fields(tape).context).hooks)
        yield program.plan_release(program.results)
        yield from (
            w.call(tape.placeholders.hand_over, number, w.item(real, number)) for number in tape.transcript.kept
        )
        yield w.add(w.fields(replay, RegionReplay).uses, 1)
        yield w.add(w.fields(self.torch_time).uses, 1)
        yield w.call(tape.finish, tape)

    def _plan_connect(self) -> Iterator[WalkerRow]:
        replay, real, hooks = map(w.argument, range(3))
        tape, recording, call, context = self.tape, self.recording, w.local("call"), w.fields(self.tape).context
        memory: dict[ProgramBuffer, Any] = {b: recording.program.plan_holder(b) for b in recording.program.results}
        memory |= self._fixed_memory
        memory |= {recording.given[n].buffer: w.item(tape.inputs.copies, n) for n in tape.inputs.copies}
        if self._nodes:
            yield w.let(call, self._plan_call())
        for index in self._order:
            if (nodes := self._nodes.get(index)) is None:
                yield w.call(RegionReplay._make_views, replay, tape.transcript.calls[index], real)
                continue
            yield from nodes.plan_connect(call, memory, real, w.fields(context).arguments, tape.values)
            if recording.recomputation is None:
                node = w.fields(w.item(real, nodes.segment.outputs[0]), Tensor).grad_fn
                yield w.when(
                    hooks, w.call(RegionReplay._pack_parameters, replay, node, w.item(hooks, 0), w.item(hooks, 1))
                )
        if recording.parts.tail.positions:
            yield w.call(RegionReplay._compute_tail, replay, real)

    def _plan_call(self) -> WalkerRow:
        """Return the row that gives this run's `RegionCall`. A local keeps its inputs alive until the nodes do."""
        tape, alive = self.tape, w.local("inputs")
        sources = {
            n: plan_buffer_copy(self.recording.given[n], w.item(tape.inputs.initial, n))
            if n in self._copied
            else w.call(Tensor.detach, w.item(tape.inputs.bound, n))
            for n in tape.inputs.copies
        }
        inputs = {number: w.item(alive, index) for index, number in enumerate(sources)}
        shared = {**self._parameters, **{n: x for n, x in inputs.items() if n not in self._copied}}
        call = w.record_of(
            RegionCall,
            sizes=w.fields(tape.program).sizes,
            given=w.dict_of(tape.plan_plain_values() | {n: w.call(weakref.ref, x) for n, x in inputs.items()}),
            versions=w.dict_of({n: w.call(tensor_version, x) for n, x in shared.items()}),
            states=w.fields(tape).states,
            recomputed=w.call(dict),
        )
        return w.do(w.let(alive, w.list_of(*sources.values())), call)

    def _pack_parameters(self, node: Any, pack: Callable[[Tensor], Any], unpack: Callable[[Any], Tensor]) -> None:
        """Pass the parameters through hooks for saved tensors, which give sharded ones their memory back in time."""
        packed = list(map(pack, self._parameters.values()))

        def unpack_all(_: Any) -> None:
            for x in packed:
                unpack(x)

        node.register_prehook(unpack_all)

    def _make_views(self, call: TranscriptCall, real: dict[int, Tensor]) -> None:
        arguments: dict[int, Any] = {}
        for number in iter_slots(call.arguments):
            if number not in real and (form := self.tape.placeholders.forms.get(number)):  # as in ``expand_as``
                arguments[number] = torch.empty_strided(
                    form.shape, [0] * len(form.shape), dtype=form.dtype, device=form.device
                )
            else:
                arguments[number] = real.get(number, self.tape.values[number])
        for number, x in iter_results(call.result, call.play(arguments)):
            if number >= call.first_slot:
                real[number] = x

    def _compute_tail(self, real: dict[int, Tensor]) -> None:
        tape, tail = self.tape, self.recording.parts.tail
        values: dict[int, Any] = dict(real)
        for number in tail.given:
            if (first := tape.inputs.initial.get(number)) is not None and not real[number].requires_grad:
                values[number] = first.clone()  # the loop may have changed its own tensor since
            elif number not in real:
                values[number] = x.clone() if isinstance(x := tape.values[number], Tensor) else x
        for index in tail.positions:
            call = tape.transcript.calls[index]
            with repeat_draws(tape.states.get(index)):
                values.update(iter_results(call.result, call.play(values)))
        real.update((number, values[number]) for number in tape.transcript.kept & tail.made)

    def _collect_given_memory(self) -> Memory:
        given = self.recording.given
        return self._fixed_memory | {given[number].buffer: x for number, x in self.tape.inputs.copies.items()}

    # -- checks ----------------------------------------------------------------------------------------------------

    def _check(self) -> None:
        """Compare the results, and a backward pass through their nodes, with those of the logged calls in torch."""
        tape, recording = self.tape, self.recording
        # In that pass, one segment's large gradients would hide another's, and a tail needs the wide tolerance.
        if len(recording.segments) > 1 or recording.parts.tail.positions:
            self._check_segments()
        recording.outcome = None
        self.torch_time.factor = 1 if recording.recomputation is None else 4 / 3
        expected = self.measure_torch(lambda: self._play(tape.collect_given()))
        rough = expected.gradients if recording.rough_gradients or recording.parts.tail.positions else ()
        self._compare(self._try_hand_over(), expected, self._play, rough)
        self._note_passed_check()

    def _try_hand_over(self) -> comparison.StepResults:
        """Connect the results to aliases of the parameters and inputs, which no hook sees, and differentiate them."""
        transcript = self.tape.transcript
        given, leaves = check.make_leaves(transcript, self._parameters | self.tape.inputs.bound)
        real = {number: x.detach() for number, x in self._take_outputs().items()} | given
        with torch.enable_grad():
            self._connect(self, real, None)
        gradients = check.differentiate_results({n: real[n] for n in transcript.kept}, leaves)
        return comparison.StepResults(self._collect_values(real), gradients)

    def _play(self, given: dict[int, Any]) -> comparison.StepResults:
        transcript = self.tape.transcript
        values, leaves = check.make_leaves(transcript, given)
        transcript.play(values, self.tape.states, transcript.kept)
        gradients = check.differentiate_results({n: values[n] for n in transcript.kept}, leaves)
        return comparison.StepResults({n: values[n].detach() for n in transcript.kept | transcript.written}, gradients)

    def _check_segments(self) -> None:
        tape, recording = self.tape, self.recording
        recorded = None if recording.is_rewritten else recording.outcome
        expected = recorded or self._play_segments(tape.collect_given())
        values = {n: recording.program.to_tensor(view) for n, view in recording.outputs.items()}
        values |= {n: tape.inputs.copies[n] for n in tape.transcript.written}
        actual = comparison.StepResults(values, self._run_segments())
        self._compare(actual, expected, self._play_segments, recording.rough_gradients)

    def _draw_seeds(self, head: int) -> list[Tensor]:
        forms = self.tape.placeholders.forms
        return [
            draw_seed(forms[n].shape, forms[n].dtype, n, forms[n].device) for n in self.recording.segments[head].outputs
        ]

    @torch.no_grad()
    def _run_segments(self) -> dict[tuple[int, int], Tensor]:
        recording, program = self.recording, self.recording.program
        memory = self._collect_given_memory()
        if recording.recomputation is None:
            memory |= {buffer: program.to_bytes(buffer) for buffer in program.results}
        else:
            memory |= recompute(recording, program.sizes, self.tape.states, memory)
        return {
            (head, number): x
            for head, own in recording.backward.items()
            for number, x in own.compute(
                program.sizes, {b: memory[b] for b in own.needs}, self._draw_seeds(head)
            ).items()
        }

    def _play_segments(self, given: dict[int, Any]) -> comparison.StepResults:
        transcript, parts = self.tape.transcript, self.recording.parts
        values, leaves = check.make_leaves(transcript, given)
        cutter = GraphCutter(parts, values, leaves)
        transcript.play(values, self.tape.states, parts.bases, cutter.cut)
        gradients: dict[tuple[int, int], Tensor] = {}
        for head, segment in self.recording.segments.items():
            gradients |= {(head, n): x for n, x in cutter.differentiate(segment, self._draw_seeds(head)).items()}
        return comparison.StepResults({n: values[n].detach() for n in (*parts.bases, *transcript.written)}, gradients)
