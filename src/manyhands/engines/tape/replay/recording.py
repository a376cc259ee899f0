"""Compiles a whole logged step, with its backward pass, into one native program."""

from __future__ import annotations

import torch
from torch import Tensor

from manyhands._internal.comparison import StepResults
from manyhands.engines.tape.compile.arena import Arena
from manyhands.engines.tape.compile.program import NativeProgram
from manyhands.engines.tape.defer.bounds import NeedsCut
from manyhands.engines.tape.defer.budget import StepCost
from manyhands.engines.tape.ir.calls import SlotRole, Transcript
from manyhands.engines.tape.ir.instructions import TorchCall, UnsupportedOperator, View, get_buffers
from manyhands.engines.tape.ir.reasons import UnrecordableStep
from manyhands.engines.tape.lower.builder import Builder
from manyhands.engines.tape.match.tape import Tape
from manyhands.engines.tape.match.variation import Symbols
from manyhands.engines.tape.replay.check import differentiate, find_discontinuous
from manyhands.engines.tape.replay.gradients import GradientBuffers
from manyhands.engines.tape.replay.history import KEPT_FOR_BACKWARD, plan_history
from manyhands.engines.tape.replay.playback import Playback
from manyhands.engines.tape.replay.retained import can_retain
from manyhands.engines.tape.replay.step_policy import StepPolicy

#: Torch computes what lies outside the graph of the loss. Beyond this share of a step, a region is faster.
MAX_BRANCH_SHARE = 0.25


class Recording:
    """The native program of one whole step. It pauses at each call that cannot wait, and at backward."""

    def __init__(
        self, tape: Tape, symbols: Symbols | None, *, homes: GradientBuffers, arena: Arena, policy: StepPolicy
    ) -> None:
        transcript, keeps_graph = tape.transcript, policy.keeps_graph
        playback = Playback(tape, symbols)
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
            if (
                cost.pays_as_region(len(transcript.kept), is_trial=True)
                and StepCost.of(branches).eager_s > MAX_BRANCH_SHARE * cost.eager_s
            ):
                raise NeedsCut(KEPT_FOR_BACKWARD, len(transcript.calls) - 1)
        recorder.pause(saved.begin_backward(keeps_graph=keeps_graph), ends_forward=True)
        forward_buffers = {buffer for instruction in recorder.code for buffer in instruction.writes}
        with saved.hooks(), recorder:
            gradients = differentiate([loss], leaves, [factor.view(loss.shape)], retain=keeps_graph)
        sources = {n: recorder.view_of(x) for n, x in gradients.items()}
        playback.finish()
        sources = {n: recorder.simplify(view) for n, view in sources.items()}
        #: The factor of the loss.
        self.factor = factor.numpy()
        #: The loss of the recorded step, if it ``keeps_graph``; its saved values are those of the program's last run.
        self.root = loss if keeps_graph else None
        #: What torch has computed while it was recorded; the first check takes it.
        self.outcome: StepResults | None = StepResults(
            {n: recorder.unwrap(playback.values[n]) for n in transcript.kept}
            | {n: tape.inputs.copies[n].clone() for n in transcript.written},
            {n: recorder.unwrap(x) for n, x in gradients.items()},
        )
        #: Whether that came from other calls than the logged ones, so that the check has to compute those.
        self.is_rewritten = bool(playback.spectra.calls)
        #: The forms of the outputs at backward, and the views of those that the program computes.
        self.forms = {n: playback.find_form(n) for n in self.history.outputs}
        self.outputs = {n: playback.views[n] for n in self.history.outputs if not transcript.is_alias(n)}
        jumps = find_discontinuous(recorder.code)
        #: The slots whose values, and those whose gradients, change much if rounding flips a ReLU or a maximum.
        self.rough_values = {n for n, view in self.outputs.items() if view.buffer in jumps}
        self.rough_gradients = {n for n, view in sources.items() if view.buffer in jumps}
        #: Where the program writes the gradient of each parameter and of each input, by slot.
        self.gradients = {n: homes.find(leaves[n]) for n in sources if transcript.slots[n].role is SlotRole.PARAMETER}
        self.input_gradients = {n: view for n, view in sources.items() if n not in self.gradients}
        builder = playback.lower(get_buffers([*self.outputs.values(), *sources.values()]))
        for number, home in self.gradients.items():
            view = sources[number]
            _write_to_gradient_buffer(builder, view, View.of(home), may_move=view.buffer not in forward_buffers)
        resized = playback.find_resized_inputs()
        self.program = NativeProgram(
            builder.code,
            arena,
            kept=get_buffers([*self.outputs.values(), *self.input_gradients.values()]),
            threads=builder.threads,
            sizes=playback.sizes,
            movable=resized.values(),
        )
        self.code = self.program.code
        saved.read = self.program.to_tensor
        self._loss = self.outputs.get(transcript.loss)
        self.operator_count = sum(isinstance(x, TorchCall) for x in recorder.code)
        tape.attach(self.program, playback.views, symbols, resized)

    def update_root(self) -> Tensor | None:
        """Return `root` with the value of the program's last forward pass."""
        if self.root is not None and self._loss is not None:
            self.root.data = self.program.to_tensor(self._loss)
        return self.root


def _write_to_gradient_buffer(builder: Builder, gradient: View, home: View, *, may_move: bool) -> None:
    """Make the program compute a gradient directly in its buffer if the layouts match; otherwise copy it there."""
    buffer = gradient.buffer
    fits = (
        buffer.size_B == home.size * home.dtype.itemsize and gradient.is_dense(home.order) and home.is_dense(home.order)
    )
    if may_move and buffer.storage is None and fits:
        buffer.storage = home.buffer.storage
        buffer.start_B = home.offset * home.dtype.itemsize
    elif home.size:
        try:
            builder.assign(home, gradient)
        except UnsupportedOperator:
            copy = torch.ops.aten.copy_.default
            builder.code.append(TorchCall({buffer}, {home.buffer}, copy, [home, gradient], {}, [None]))
