"""Compiles a whole logged step, with its backward pass, into one native program."""

from __future__ import annotations

import torch
from torch import Tensor

from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.program import NativeProgram
from manyhands.engine.tape.defer.bounds import NeedsCut
from manyhands.engine.tape.defer.costs import TRANSITION_S, StepCost
from manyhands.engine.tape.ir.calls import SlotRole, Transcript
from manyhands.engine.tape.ir.instructions import ProgramBuffer, TorchCall, UnsupportedOperator, View, get_buffers
from manyhands.engine.tape.ir.memory import make_separate_alias
from manyhands.engine.tape.ir.reasons import UnrecordableStep
from manyhands.engine.tape.lower.builder import Builder
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.match.variation import Symbols
from manyhands.engine.tape.replay.check import differentiate
from manyhands.engine.tape.replay.code import RecordedCode
from manyhands.engine.tape.replay.factors import GradientFactors, GradientSlice, find_gradient_slice
from manyhands.engine.tape.replay.gradients import GradientBuffers, find_factor_listener, is_awaited_early
from manyhands.engine.tape.replay.history import KEPT_FOR_BACKWARD, plan_history
from manyhands.engine.tape.replay.playback import Playback
from manyhands.engine.tape.replay.retained import can_retain
from manyhands.engine.tape.replay.stages import hoist_copies, plan_stages
from manyhands.engine.tape.replay.step_policy import StepPolicy

#: Torch computes what lies outside the graph of the loss. Beyond this share of a step, a region is faster.
MAX_BRANCH_SHARE = 0.25


class Recording(RecordedCode):
    """The native program of one whole step. It pauses at each call that cannot wait, and at backward."""

    #: Once it is bound: the program, and where that writes the gradient of each parameter, by slot.
    program: NativeProgram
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
        factor = torch.ones((), dtype=torch.float32, device="cpu")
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
        forward_buffers = {buffer for instruction in recorder.code for buffer in instruction.writes}
        with saved.hooks(), recorder:
            gradients = differentiate([loss], leaves, [factor.view(loss.shape)], retain=keeps_graph)
        outputs = [n for n in self.history.outputs if not transcript.is_alias(n)]
        sources = self._end_playback(tape, playback, gradients, kept=transcript.kept, outputs=outputs)
        #: The factor of the loss.
        self.factor = factor.numpy()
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
        length = len(builder.code)
        self._grad_buffers = {
            n: _write_gradient(builder, sources[n], grad, may_move=sources[n].buffer not in forward_buffers)
            for n, grad in targets.items()
        }
        if any(is_awaited_early(tape.values[n]) for n in targets):
            hoist_copies(builder.code, length)
        self._parameters = [] if keeps_graph else parameters  # those that may lie anywhere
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
        is_awaited = any(is_awaited_early(tape.values[n]) for n in self._grad_buffers)
        stages = plan_stages(self.code, self._grad_buffers) if is_awaited else {}
        bound.stages = list(stages.values())
        slices = {n: found for n in self._grad_buffers if (found := self._find_slice(n, bound.gradients[n], tape))}
        bound.program = program = NativeProgram(
            self.code,
            arena,
            kept={*self._kept, *(buffer for found in slices.values() for buffer in found.inputs)},
            threads=self._threads,
            sizes=sizes or self._sizes,
            movable=self._movable,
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
        if find_factor_listener(parameter) is None or not has_layout:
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


def _write_gradient(builder: Builder, gradient: View, target: Tensor, *, may_move: bool) -> ProgramBuffer:
    """Make the program compute a gradient directly in ``target`` if the layouts match, and otherwise copy it there.
    Return the buffer that stands for ``target``.
    """
    buffer, out = gradient.buffer, View.of(make_separate_alias(target))
    fits = buffer.size_B == out.size * out.dtype.itemsize and gradient.is_dense(out.order) and out.is_dense(out.order)
    if may_move and buffer.storage is None and fits:
        buffer.storage = out.buffer.storage
        return buffer
    if out.size:
        try:
            builder.assign(out, gradient)
        except UnsupportedOperator:
            copy = torch.ops.aten.copy_.default
            builder.code.append(TorchCall({buffer}, {out.buffer}, copy, [out, gradient], {}, [None]))
    return out.buffer
