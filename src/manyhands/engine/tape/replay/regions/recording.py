"""Compiles a logged region into a forward program, and a backward program for each segment.

All are lowered and optimized as one list of instructions, so the forward pass saves only what the kernels need.
"""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.program import BackendProgram
from manyhands.engine.tape.defer.bounds import NeedsCut
from manyhands.engine.tape.ir.calls import END_OF_CHECKPOINT, SlotRole, Transcript, iter_slots
from manyhands.engine.tape.ir.deferrable import get_name, has_varying_shape
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    View,
    flatten,
    get_buffers,
)
from manyhands.engine.tape.ir.memory import with_strides
from manyhands.engine.tape.ir.reasons import Cause, Reason, UnrecordableStep
from manyhands.engine.tape.ir.sizes import get_hint
from manyhands.engine.tape.match.symbols import Symbols
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.replay.check import draw_seed
from manyhands.engine.tape.replay.playback import Playback, RecordedCode
from manyhands.engine.tape.replay.regions.programs import BackwardProgram, make_forward_program
from manyhands.engine.tape.replay.regions.segments import GraphCutter, Partition


class RegionRecording(RecordedCode):
    """The code of one region."""

    #: Once it is bound: the tape's calls, their program, and that of each segment's backward pass.
    transcript: Transcript
    program: BackendProgram
    backward: dict[int, BackwardProgram]
    #: Under checkpointing, the program that computes the saved buffers when the backward pass needs them.
    recomputation: BackendProgram | None = None

    def __init__(self, tape: Tape, symbols: Symbols | None, parts: Partition) -> None:
        transcript = tape.transcript
        self.parts = parts
        is_checkpoint = transcript.calls[-1].func is END_OF_CHECKPOINT
        if is_checkpoint and transcript.written:
            raise UnrecordableStep("activation checkpointing repeats a change of a buffer")
        playback = Playback(tape, symbols)
        recorder = playback.recorder
        cutter = GraphCutter(parts, playback.values, playback.leaves)
        playback.play_forward(parts.bases, cutter.cut)
        self.segments = cutter.find_segments()
        if transcript.packed and self.segments:
            raise UnrecordableStep("one of cuDNN's recurrent layers is in a step that has to be divided")
        forward_length = len(recorder.code)
        #: For each segment, what torch would save for it; see `SavedValues.unpacked`.
        self.saved_by_torch: dict[int, dict[ProgramBuffer, set[int | None]]] = {}
        #: Whether hooks for saved tensors give the parameters their memory for the backward pass.
        self.has_hooks = tape.context.hooks is not None
        self.find_gradient = tape.context.find_gradient
        seeds, gradients = self._play_backward(playback, cutter)
        # The key of a gradient is the head of its segment, and its slot.
        sources = self._end_playback(tape, playback, gradients, kept=parts.bases, outputs=parts.bases)
        _check_shapes(transcript, playback.views, recorder.code[forward_length:])
        #: The views of the parameters, inputs and numbers.
        self.given = {n: view for n, view in playback.views.items() if transcript.slots[n].role is not SlotRole.RESULT}
        self._seeds = {number: recorder.simplify(view) for number, view in seeds.items()}
        self._sources = sources
        kept = get_buffers([*self.outputs.values(), *sources.values()])
        movable = get_buffers(
            [*(view for n, view in self.given.items() if n not in transcript.packed), *seeds.values()]
        )
        super().__init__(playback, playback.lower(kept), kept, movable)

    def bind(self, tape: Tape, sizes: list[int] | None, arena: Arena, backward_arena: Arena) -> RegionRecording:
        """Return a copy whose programs compute a tape, at first for these sizes or else the recorded ones. Those of the
        backward pass have an arena of their own, since any thread may run them.
        """
        bound, threads, sources = self._copy_for(tape), self._threads, self._sources
        bound.transcript = tape.transcript
        given, outputs = get_buffers(self.given.values()), get_buffers(self.outputs.values())
        forward, *backward = _split(self.code)
        outside = given.union(outputs, *(x.writes for x in forward))
        _check_independence(backward, outside)
        bound.backward = {
            head: BackwardProgram(
                tape.backend,
                code,
                backward_arena,
                threads=threads,
                seeds=[self._seeds[n] for n in segment.outputs],
                gradients={n: sources[head, n] for n in segment.inputs if (head, n) in sources},
                outside=outside,
                parameters={self.given[n].buffer for n in tape.transcript.find_slots(SlotRole.PARAMETER)},
                may_add=self.find_gradient is not None,
            )
            for (head, segment), code in zip(self.segments.items(), backward, strict=True)
        }
        saved = set().union(*(program.needs for program in bound.backward.values())) - given
        if is_checkpoint := tape.transcript.calls[-1].func is END_OF_CHECKPOINT:
            bound.recomputation = make_forward_program(
                tape.backend, _keep_for(forward, saved), backward_arena, threads=threads, results=saved, movable=given
            )
        results = outputs if is_checkpoint else outputs | saved
        bound.program = make_forward_program(
            tape.backend, forward, arena, threads=threads, results=results, movable=given, outputs=self.outputs.values()
        )
        bound.program.bind(sizes or self._sizes)
        tape.attach(bound.program, self._views, self.symbols)
        tape.allow_moves()
        return bound

    def _play_backward(
        self, playback: Playback, cutter: GraphCutter
    ) -> tuple[dict[int, View], dict[tuple[int, int], Tensor]]:
        """Record each segment's backward pass after a pause; return the views of the seeds, and the gradients."""
        recorder, saved = playback.recorder, playback.saved
        saved.begin_backward(keeps_graph=False)
        views = {}
        gradients: dict[tuple[int, int], Tensor] = {}
        for head, segment in self.segments.items():
            recorder.pause((), ends_forward=True)
            seeds = []
            for number in segment.outputs:
                view = playback.views[number]
                dense = View.new(view.shape, view.order, view.dtype)
                shape, stride = (tuple(map(get_hint, sizes)) for sizes in (dense.shape, dense.stride))
                device = view.buffer.device
                seed = with_strides(draw_seed(shape, view.dtype, number, device), shape, stride, view.dtype, device)
                seeds.append(recorder.wrap(seed, dense.shape, dense.stride))
                views[number] = recorder.view_of(seeds[-1])
            saved.unpacked = self.saved_by_torch[head] = {}
            with recorder:
                gradients |= {(head, n): x for n, x in cutter.differentiate(segment, seeds).items()}
        return views, gradients


def _split(code: Sequence[Instruction]) -> list[Sequence[Instruction]]:
    ends = [index for index, x in enumerate(code) if isinstance(x, PauseInstruction) and x.ends_forward]
    return [code[start + 1 : stop] for start, stop in itertools.pairwise([-1, *ends, len(code)])]


def _check_shapes(transcript: Transcript, views: Mapping[int, View], backward: Sequence[Instruction]) -> None:
    """Ask for a cut at ``x[mask] = values``, whose backward pass alone has a shape that depends on the mask."""
    for x in backward:
        if isinstance(x, TorchCall) and get_name(x.operator) == "index":
            operands: list[Any] = [view for view in flatten(x.args) if view is not None]
            masks = get_buffers(operands[1:]) if has_varying_shape(x.operator, operands) else set()
            for position, call in enumerate(transcript.calls if masks else ()):
                if call.pauses and masks & get_buffers(map(views.get, iter_slots(call.arguments))):
                    raise NeedsCut(Reason("the shape of a gradient depends on a mask", Cause.VARYING_SHAPE), position)


def _check_independence(segments: Sequence[Sequence[Instruction]], outside: set[ProgramBuffer]) -> None:
    """Check that no pass has made a segment use what another one computes."""
    written: set[ProgramBuffer] = set()
    for code in segments:
        if any(not written.isdisjoint(x.reads | x.writes) for x in code):
            raise UnrecordableStep("the backward passes of two results depend on each other")
        written.update(*(x.writes - outside for x in code))


def _keep_for(code: Sequence[Instruction], buffers: set[ProgramBuffer]) -> Sequence[Instruction]:
    """Return the encoded instructions up to the last one that writes any of ``buffers``."""
    return code[: max((index + 1 for index, x in enumerate(code) if not buffers.isdisjoint(x.writes)), default=0)]
