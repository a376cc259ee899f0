"""Compiles a logged step into a native program: re-runs its calls and backward, records the ATen operators, lowers
them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat import operator_name
from manyhands.engines.tape import deferrable, rules, verifier
from manyhands.engines.tape.arena import Arena
from manyhands.engines.tape.builder import Builder
from manyhands.engines.tape.calls import SlotRole, TensorMetadata, Transcript, iter_results, iter_slots, repeat_draws
from manyhands.engines.tape.check import StepResults, differentiate, find_discontinuous
from manyhands.engines.tape.gradients import GradientBuffers
from manyhands.engines.tape.graph import SavedValues
from manyhands.engines.tape.history import Edge, plan_history
from manyhands.engines.tape.ir import (
    Instruction,
    ProgramBuffer,
    TorchCall,
    UnrecordableStep,
    UnsupportedOperator,
    View,
    get_buffers,
)
from manyhands.engines.tape.layout import arrange_feature_maps
from manyhands.engines.tape.program import NativeProgram
from manyhands.engines.tape.recorder import AtenRecorder

#: A program copies each result of torch's operators. It gains nothing if those exceed both this and its kernels'.
MAX_TORCH_RESULTS_B = 2**20


class Recording:
    """The native program compiled from one logged step. It pauses at each call that cannot wait, and at backward.

    - ``inputs``: for each input and number, the tensor from which the program reads it; recording may change them
    - ``values``: the tape's live values of the slots
    - ``states``: the generator's state before each call that may draw
    - ``keeps_graph``: whether somebody reads the autograd graph of the loss before backward
    """

    def __init__(
        self,
        transcript: Transcript,
        inputs: Mapping[int, Tensor],
        values: list[Any],
        *,
        states: Mapping[int, Tensor],
        homes: GradientBuffers,
        arena: Arena,
        keeps_graph: bool,
    ) -> None:
        recorder = AtenRecorder()
        played = _list_arguments(transcript, inputs)
        trained = {n: x for n, x in played.items() if isinstance(x, Tensor) and x.requires_grad}
        saved = SavedValues(recorder, {n: inputs[n] for n in transcript.find_slots(SlotRole.NUMBER)}, values)
        factor = torch.ones((), dtype=torch.float32, device="cpu")
        with saved.hooks(), recorder:
            forward = _ForwardPass(transcript, played, recorder)
            forward.play(states, saved)
            loss = played[transcript.loss]
            kept = {n: played[n] for n in transcript.kept}
            self.history = plan_history(transcript, forward.edges, trained, forward.detached)
            recorder.pause(saved.begin_backward(keeps_graph=keeps_graph), ends_forward=True)
            forward_buffers = {buffer for instruction in recorder.code for buffer in instruction.writes}
            gradients = differentiate(loss, trained, factor.view(loss.shape), retain=keeps_graph)
        saved.end()
        #: The factor of the loss.
        self.factor = factor.numpy()
        #: The loss of the recorded step, if it ``keeps_graph``; its saved values are those of the program's last run.
        self.root = loss if keeps_graph else None
        #: What torch has computed while it was recorded; the first check takes it.
        self.outcome: StepResults | None = StepResults(
            {n: x.detach() for n, x in kept.items()} | {n: inputs[n].clone() for n in transcript.written}, gradients
        )
        _check_operators(recorder.code, get_buffers(recorder.view_of(inputs[n]) for n in transcript.written))
        outputs = {n: forward.views[n] for n in self.history.outputs if not transcript.is_alias(n)}
        sources = {n: recorder.view_of(x) for n, x in gradients.items()}
        jumps = find_discontinuous(recorder.code)
        #: The slots whose values, and those whose gradients, change much if rounding flips a ReLU or a maximum.
        self.rough_values = {n for n, view in outputs.items() if view.buffer in jumps}
        self.rough_gradients = {n for n, view in sources.items() if view.buffer in jumps}
        #: Where the program writes the gradient of each slot.
        self.gradients = {n: homes.find(trained[n]) for n in sources}
        builder = Builder(torch.get_num_threads())
        code = arrange_feature_maps(recorder.code, get_buffers([*outputs.values(), *sources.values()]))
        rules.lower(verifier.after("layout", code), builder)
        _check_gain(builder.code)
        for number, view in sources.items():
            _write_to_gradient_buffer(
                builder, view, View.of(self.gradients[number]), may_move=view.buffer not in forward_buffers
            )
        self.program = NativeProgram(builder.code, arena, kept=get_buffers(outputs.values()), threads=builder.threads)
        #: The forms of the outputs at backward, the program's values of them, and those of each read by its call.
        self.forms = {n: forward.forms[n] for n in self.history.outputs}
        self.output_views = outputs
        self.outputs = {n: view.to_tensor() for n, view in outputs.items()}
        if self.root is not None and transcript.loss in self.outputs:
            self.root.data = self.outputs[transcript.loss]
        self.read_views = forward.reads
        self.reads = {i: {n: view.to_tensor() for n, view in read.items()} for i, read in forward.reads.items()}
        self.operator_count = sum(isinstance(x, TorchCall) for x in recorder.code)


def _list_arguments(transcript: Transcript, inputs: Mapping[int, Tensor]) -> dict[int, Any]:
    """Return a logged step's constants, parameters, inputs and numbers by slot number."""
    values = {n: x.value for n, x in enumerate(transcript.slots) if x.role in (SlotRole.CONSTANT, SlotRole.PARAMETER)}
    for number, x in inputs.items():
        form = transcript.slots[number].value
        values[number] = x.detach().requires_grad_(form is not None and form.requires_grad)
    return values


class _ForwardPass:
    """Re-runs the logged forward calls under the recorder, and notes what each slot was at its last use."""

    def __init__(self, transcript: Transcript, values: dict[int, Any], recorder: AtenRecorder) -> None:
        self._transcript = transcript
        self._values = values
        self._recorder = recorder
        self.views: dict[int, View] = {}
        self.forms: dict[int, TensorMetadata] = {}
        #: The edges of those that require gradients, and those that were detached in place.
        self.edges: dict[int, Edge] = {}
        self.detached: set[int] = set()
        #: The views that Python reads, by call and slot.
        self.reads: dict[int, dict[int, View]] = {}

    def play(self, states: Mapping[int, Tensor], saved: SavedValues) -> None:
        values = self._values
        for index, call in self._transcript.iter_calls(values):
            saved.is_drawing = call.draws
            if call.computes:
                with repeat_draws(states.get(index)):
                    values.update(iter_results(call.result, call.play(values)))
            views = self._note(iter_slots((*call.arguments, call.result)))
            if not call.computes:
                self.reads[index] = views
            if call.pauses:
                self._recorder.pause(() if call.computes else views.values(), follows_draw=call.draws)
        self._note(values)

    def _note(self, numbers: Iterable[int]) -> dict[int, View]:
        views = {}
        for number in numbers:
            if isinstance(x := self._values[number], Tensor):
                views[number] = self.views[number] = self.views.get(number) or self._recorder.view_of(x)
                self.forms[number] = TensorMetadata.of(x)
                if x.requires_grad:
                    self.edges[number] = x.grad_fn, x.output_nr
                elif self.edges.pop(number, None):
                    self.detached.add(number)
        return views


def _check_operators(code: Sequence[Instruction], written_inputs: set[ProgramBuffer]) -> None:
    for call in code:
        if isinstance(call, TorchCall):
            deferrable.require_listed(call.operator)
            if any(buffer.storage is not None for buffer in call.writes - written_inputs):
                raise UnrecordableStep(f"{operator_name(call.operator)} changes a constant or a parameter")
    if verifier.find_unwritten_read(code) is not None:
        raise UnrecordableStep("a torch function fills a tensor without an operator")


def _check_gain(code: Sequence[Instruction]) -> None:
    torch_B = sum(buffer.size_B for x in code if isinstance(x, TorchCall) for buffer in x.writes)
    native_B = sum(buffer.size_B for x in code if not isinstance(x, TorchCall) for buffer in x.writes)
    if torch_B > max(MAX_TORCH_RESULTS_B, native_B):
        raise UnrecordableStep("most of its work has no native kernel")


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
