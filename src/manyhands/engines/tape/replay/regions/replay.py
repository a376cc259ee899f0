"""Finishes a replayed region: runs its forward program, periodically checks it, and hands out its results."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat import tensor_version
from manyhands.engines.tape.defer import recovery
from manyhands.engines.tape.ir.calls import SlotRole, TranscriptCall, iter_results, iter_slots
from manyhands.engines.tape.ir.memory import copy_with_strides
from manyhands.engines.tape.ir.reasons import Cause, Reason, UnrecordableStep
from manyhands.engines.tape.match.tape import Tape
from manyhands.engines.tape.replay import check
from manyhands.engines.tape.replay.regions.nodes import RegionCall, SegmentNodes, recompute
from manyhands.engines.tape.replay.regions.programs import Memory
from manyhands.engines.tape.replay.regions.recording import RegionRecording, draw_seed
from manyhands.engines.tape.replay.regions.segments import GraphCutter
from manyhands.engines.tape.replay.steps import ProgramReplay


def _is_shared_with_numpy(x: Tensor) -> bool:
    storage = x.untyped_storage()
    return not (storage.resizable() or storage.is_shared())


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
        self.saved_s = self.cost.estimate_region_gain_s(len(self._nodes))
        self._order = sorted([*self._nodes, *recording.parts.views])
        self._parameters = {n: tape.values[n] for n in tape.transcript.find_slots(SlotRole.PARAMETER)}
        # The loop may change the inputs that torch does not save. A checkpoint reads them as they are then.
        saved = set().union(*recording.saved_by_torch.values())
        unsaved = {n for n in tape.inputs.copies if recording.given[n].buffer not in saved}
        self._copied = tape.transcript.written | (unsaved if recording.recomputation is None else set())
        self._plan_current()
        self._fixed_memory = {recording.given[n].buffer: x for n, x in (self._parameters | tape.numbers).items()}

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
        program = recording.program
        try:
            if recording.recomputation is not None and any(map(_is_shared_with_numpy, tape.inputs.bound.values())):
                raise UnrecordableStep(
                    "a checkpointed function reads memory that it may have written through NumPy", Cause.CALL
                )
            self.run_forward()
            self.was_checked = self._is_check_due()
            if self.was_checked:
                with recovery.leave_surroundings():
                    self._compare(
                        self._run_segments(), recording.outcome or self._play(tape.collect_given()), self._play
                    )
            real = {number: program.to_tensor(view) for number, view in recording.outputs.items()}
        finally:
            recording.outcome = None
            memory = program.release(program.results)
        for number in tape.exports.storages.keys() & real.keys():
            tape.exports.share(number, real[number])
        if self._order:
            with torch.enable_grad():
                self._connect(real, memory)
        for number in tape.transcript.kept:
            tape.placeholders.hand_over(number, real[number])
        self.uses += 1
        tape.finish(tape)

    def _connect(self, real: dict[int, Tensor], memory: Memory) -> None:
        """Give the outputs their history, and add their views."""
        tape = self.tape
        real |= self._parameters
        real |= tape.inputs.bound
        if self._nodes:
            memory |= self._collect_given_memory()
            call, _alive = self._note_call()
        for index in self._order:
            if index in self._nodes:
                self._nodes[index].connect(call, memory, real, tape.context.arguments)
                if tape.context.hooks and self.recording.recomputation is None:
                    self._pack_parameters(real[self._nodes[index].segment.outputs[0]].grad_fn, *tape.context.hooks)
            else:
                self._make_views(tape.transcript.calls[index], real)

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
                    form.shape, [0] * len(form.shape), dtype=form.dtype, device="cpu"
                )
            else:
                arguments[number] = real.get(number, self.tape.values[number])
        for number, x in iter_results(call.result, call.play(arguments)):
            if number >= call.first_slot:
                real[number] = x

    def _collect_given_memory(self) -> Memory:
        given = self.recording.given
        return self._fixed_memory | {given[number].buffer: x for number, x in self.tape.inputs.copies.items()}

    def _note_call(self) -> tuple[RegionCall, object]:
        """Return this run, and what keeps its inputs alive until the nodes do."""
        tape = self.tape
        inputs = {number: x.detach() for number, x in tape.inputs.bound.items() if number not in self._copied}
        versions = {number: tensor_version(x) for number, x in (self._parameters | inputs).items()}
        inputs |= {n: copy_with_strides(tape.inputs.initial[n]) for n in self._copied}
        given = tape.collect_given() | {number: weakref.ref(x) for number, x in inputs.items()}
        return RegionCall(tape.program.sizes, given, versions, tape.states), inputs

    # -- checks ----------------------------------------------------------------------------------------------------

    def _draw_seeds(self, head: int) -> list[Tensor]:
        forms = self.tape.placeholders.forms
        return [draw_seed(forms[n].shape, forms[n].dtype, n) for n in self.recording.segments[head].outputs]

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

    def _play(self, given: dict[int, Any]) -> check.StepResults:
        transcript, parts = self.tape.transcript, self.recording.parts
        values, leaves = check.make_leaves(transcript, given)
        cutter = GraphCutter(parts, values, leaves)
        transcript.play(values, self.tape.states, parts.bases, cutter.cut)
        gradients: dict[tuple[int, int], Tensor] = {}
        for head, segment in self.recording.segments.items():
            gradients |= {(head, n): x for n, x in cutter.differentiate(segment, self._draw_seeds(head)).items()}
        return check.StepResults({n: values[n].detach() for n in (*parts.bases, *transcript.written)}, gradients)
