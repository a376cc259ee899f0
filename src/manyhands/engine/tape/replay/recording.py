"""Compiles a whole logged step, with its backward pass, into one native program."""

import itertools
from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor

from manyhands.engine.tape.backends.backend import ProgramMemory
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.program import BackendProgram
from manyhands.engine.tape.defer.bounds import NeedsCut
from manyhands.engine.tape.defer.costs import TRANSITION_S, StepCost
from manyhands.engine.tape.ir.calls import SlotRole, Transcript
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    get_buffers,
)
from manyhands.engine.tape.ir.reasons import UnrecordableStep
from manyhands.engine.tape.ir.sizes import get_hint
from manyhands.engine.tape.match.symbols import Symbols
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.replay.check import differentiate
from manyhands.engine.tape.replay.factors import GradientFactors, GradientSlice, find_gradient_slice
from manyhands.engine.tape.replay.gradients import GradientBuffers, find_factor_listener, is_awaited_early
from manyhands.engine.tape.replay.history import KEPT_FOR_BACKWARD, plan_history
from manyhands.engine.tape.replay.playback import Playback, RecordedCode
from manyhands.engine.tape.replay.retained import can_retain
from manyhands.engine.tape.replay.step_policy import StepPolicy

#: Torch computes what lies outside the graph of the loss. Beyond this share of a step, a region is faster.
MAX_BRANCH_SHARE = 0.25
#: A stage costs about 0.1 ms of Python, and a gigabit link takes 2 ms for the fewest bytes that it finishes.
MIN_STAGE_B, MAX_STAGES = 2**18, 48
#: A long program with few gradients, as of a frozen model's adapters, has a stage for this many instructions.
STAGE_INSTRUCTIONS = 32


class Recording(RecordedCode):
    """The native program of one whole step. It pauses at each call that cannot wait, and at backward."""

    #: Once it is bound: the program, and where that writes the gradient of each parameter, by slot.
    program: BackendProgram
    gradients: dict[int, Tensor]
    #: The slots of those that are final after each stage of the backward pass but the last.
    stages: list[list[int]]
    #: For some, what another rank can compute them from.
    factors: dict[int, GradientFactors]

    def __init__(
        self, tape: Tape, symbols: Symbols | None, *, grad_buffers: GradientBuffers, policy: StepPolicy
    ) -> None:
        transcript, keeps_graph = tape.transcript, policy.keeps_graph
        playback = Playback(tape, symbols, keeps_graph=keeps_graph)
        recorder, saved, leaves = playback.recorder, playback.saved, playback.leaves
        factor = tape.backend.make_number(1.0)
        playback.play_forward(transcript.kept)
        loss = playback.values[transcript.loss]
        if keeps_graph and type(loss) is not Tensor:
            raise UnrecordableStep("the place of the loss in its storage depends on the sizes")
        may_repeat = policy.adapts and can_retain(transcript)
        self.history = plan_history(transcript, playback.edges, leaves, playback.detached, may_repeat=may_repeat)
        if any(transcript.slots[number].base in playback.spectra.slots for number in self.history.outputs):
            raise NeedsCut(KEPT_FOR_BACKWARD, len(transcript.calls) - 1)
        if policy.adapts and self.history.branches:
            cost, branches = StepCost.of(transcript), Transcript([*self.history.branches.values()], transcript.slots)
            if cost.gain_s > TRANSITION_S and StepCost.of(branches).eager_s > MAX_BRANCH_SHARE * cost.eager_s:
                raise NeedsCut(KEPT_FOR_BACKWARD, len(transcript.calls) - 1)
        recorder.pause(saved.begin_backward(keeps_graph=keeps_graph), ends_forward=True)
        with saved.hooks(), recorder:
            gradients = differentiate([loss], leaves, [factor.tensor.view(loss.shape)], retain=keeps_graph)
        outputs = [n for n in self.history.outputs if not transcript.is_alias(n)]
        sources = self._end_playback(tape, playback, gradients, kept=transcript.kept, outputs=outputs)
        #: The factor of the loss.
        self.factor = factor.cell
        #: The loss of the recorded step, if it ``keeps_graph``; its saved values are those of the program's last run.
        self.root = loss if keeps_graph else None
        #: The forms of the outputs at backward.
        self.forms = {n: playback.find_form(n) for n in self.history.outputs}
        parameters = transcript.find_slots(SlotRole.PARAMETER)
        targets = {n: grad_buffers.find(tape.values[n]) for n in parameters if n in sources}
        #: Where the program leaves the gradient of each input, by slot.
        self.input_gradients = {n: view for n, view in sources.items() if n not in targets}
        builder = playback.lower(get_buffers([*self.outputs.values(), *sources.values()]))
        self._grad_strides = {n: grad.stride() for n, grad in targets.items()}
        self._grad_buffers = tape.backend.write_gradients(
            builder, {n: (sources[n], grad) for n, grad in targets.items()}, is_awaited=_is_awaited(tape, targets)
        )
        self._parameters = playback.movable
        self._saved = saved if keeps_graph else None
        self._loss = self.outputs.get(transcript.loss)
        given = [playback.views[n].buffer for n in (*self._parameters, *tape.inputs.copies, *tape.numbers)]
        kept = get_buffers([*self.outputs.values(), *self.input_gradients.values()])
        super().__init__(playback, builder, kept, [*given, *self._grad_buffers.values()])

    def fits(self, tape: Tape, grad_buffers: GradientBuffers) -> bool:
        """Return whether the gradients of a tape with the same structure have the layout that the code writes."""
        return all(grad_buffers.find(tape.values[n]).stride() == stride for n, stride in self._grad_strides.items())

    def bind(self, tape: Tape, sizes: list[int] | None, arena: Arena, grad_buffers: GradientBuffers) -> Recording:
        """Return a copy whose program computes a tape, at first for these sizes or else the recorded ones."""
        bound = self._copy_for(tape)
        bound.gradients = {n: grad_buffers.find(tape.values[n]) for n in self._grad_buffers}
        stages = plan_stages(self.code, self._grad_buffers) if _is_awaited(tape, self._grad_buffers) else {}
        bound.stages = list(stages.values())
        slices = {n: found for n in self._grad_buffers if (found := self._find_slice(n, bound.gradients[n], tape))}
        kept = {*self._kept, *(buffer for found in slices.values() for buffer in found.inputs)}
        bound.program = program = tape.backend.make_program(
            self.code,
            arena,
            ProgramMemory(kept, self._movable),
            threads=self._threads,
            sizes=sizes or self._sizes,
            stage_ends=stages,
        )
        scratch = Arena() if slices else arena
        bound.factors = {n: GradientFactors(found, program, scratch) for n, found in slices.items()}
        program.move((self._views[n].buffer, tape.values[n]) for n in self._parameters)
        program.move((self._grad_buffers[n], grad) for n, grad in bound.gradients.items())
        if self._saved is not None:
            self._saved.read = program.to_tensor
        tape.attach(program, self._views, self.symbols)
        return bound

    def _find_slice(self, slot: int, grad: Tensor, tape: Tape) -> GradientSlice | None:
        parameter = tape.values[slot]
        has_layout = grad.dtype is torch.float32 and grad.stride() == parameter.stride()
        if not tape.backend.is_native or find_factor_listener(parameter) is None or not has_layout:
            return None
        found = find_gradient_slice(self.code, self._grad_buffers[slot], movable=self._movable)
        # A kernel that reads a weight, or another gradient, is not worth sending for.
        large = {*self._grad_buffers.values(), *(self._views[n].buffer for n in self._parameters)}
        return found if found and large.isdisjoint(found.inputs) else None

    def update_root(self) -> Tensor | None:
        """Return `root` with the value of the program's last forward pass."""
        if self.root is not None and self._loss is not None:
            self.root.data = self.program.to_tensor(self._loss)
        return self.root


def _is_awaited(tape: Tape, slots: Iterable[int]) -> bool:
    return any(is_awaited_early(tape.values[number]) for number in slots)


# -- stages ------------------------------------------------------------------------------------------------------------
# Divides a program's backward pass into stages, so that the gradients of one can travel while the next is computed.


def plan_stages(code: Sequence[Instruction], gradients: Mapping[int, ProgramBuffer]) -> dict[Instruction, list[int]]:
    """Return the last instruction of each stage but the final one, with the slots of the gradients that it finishes.

    Once a gradient has left, torch cannot take the pass over. So no stage ends before a call whose shape may change.
    """
    last_use = {buffer: index for index, x in enumerate(code) for buffer in x.reads | x.writes}
    first = max(index + isinstance(x, PauseInstruction) for index, x in enumerate(code) if _is_obstacle(x))
    sizes_B = {slot: get_hint(buffer.size_B) for slot, buffer in gradients.items()}
    few_B = min(MIN_STAGE_B, sum(sizes_B.values()) * STAGE_INSTRUCTIONS // max(len(code) - first, 1))
    least_B = max(
        few_B if len(code) - first > 4 * STAGE_INSTRUCTIONS else MIN_STAGE_B,
        sum(x for x in sizes_B.values() if x < sum(sizes_B.values()) / 4) // MAX_STAGES,
    )
    ends = {slot: max(last_use.get(buffer, first), first) for slot, buffer in gradients.items()}
    stages: dict[Instruction, list[int]] = {}
    waiting: list[int] = []
    for slot, following in itertools.pairwise(sorted(ends, key=ends.__getitem__)):
        waiting.append(slot)
        # A bucket with a weight also waits for its bias.
        is_close = ends[following] == ends[slot] or (
            ends[following] == ends[slot] + 1 and sizes_B[following] < MIN_STAGE_B
        )
        if sum(map(sizes_B.__getitem__, waiting)) >= least_B and not is_close:
            stages[code[ends[slot]]] = waiting
            waiting = []
    return stages


def _is_obstacle(instruction: Instruction) -> bool:
    tags = getattr(instruction.operator, "tags", ()) if isinstance(instruction, TorchCall) else ()
    return isinstance(instruction, PauseInstruction) or torch.Tag.dynamic_output_shape in tags
