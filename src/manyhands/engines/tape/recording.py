"""Compiles a logged step into a native program: re-runs its calls and backward, records the ATen operators, lowers
them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat import operator_name
from manyhands.engines.tape import rules
from manyhands.engines.tape.arena import Arena
from manyhands.engines.tape.builder import Builder
from manyhands.engines.tape.calls import CallEffect, SlotRole, Transcript, iter_results, iter_slots
from manyhands.engines.tape.check import StepResults, differentiate, find_discontinuous, hide_gradient_hooks
from manyhands.engines.tape.gradients import GradientBuffers
from manyhands.engines.tape.graph import SavedValues, check_graph
from manyhands.engines.tape.ir import ProgramBuffer, TorchCall, UnrecordableStep, UnsupportedOperator, View, get_buffers
from manyhands.engines.tape.layout import arrange_feature_maps
from manyhands.engines.tape.program import NativeProgram
from manyhands.engines.tape.recorder import AtenRecorder


class Recording:
    """The native program compiled from one logged step. It pauses where Python reads values, and before backward.

    - ``inputs``: for each input and number, the tensor from which the program reads it; recording may change them
    - ``values``: the tape's live values of the slots
    - ``keeps_graph``: whether somebody reads the autograd graph of the loss before backward
    """

    def __init__(
        self,
        transcript: Transcript,
        inputs: Mapping[int, Tensor],
        values: list[Any],
        *,
        homes: GradientBuffers,
        arena: Arena,
        keeps_graph: bool,
    ) -> None:
        recorder = AtenRecorder()
        played = _list_arguments(transcript, inputs)
        trained = {n: x for n, x in played.items() if isinstance(x, Tensor) and x.requires_grad}
        saved = SavedValues(recorder, {n: inputs[n] for n in transcript.find_slots(SlotRole.NUMBER)}, values)
        factor = torch.ones((), dtype=torch.float32, device="cpu")
        with hide_gradient_hooks(trained.values()), saved.hooks(), recorder:
            reads = _play_forward(transcript, played, recorder, saved)
            loss = played[transcript.loss]
            kept = {n: played[n] for n in transcript.kept}
            results = {n: x for n, x in kept.items() if not _is_alias(transcript, n)}
            check_graph(loss, [*results.values(), *(played[n] for n in transcript.written)])
            recorder.pause(saved.begin_backward(keeps_graph=keeps_graph))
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
        _check_writes(recorder, get_buffers(recorder.view_of(inputs[n]) for n in transcript.written))
        outputs = {n: recorder.view_of(x) for n, x in results.items()}
        sources = {n: recorder.view_of(x) for n, x in gradients.items()}
        jumps = find_discontinuous(recorder.code)
        #: The slots whose values, and those whose gradients, change much if rounding flips a ReLU or a maximum.
        self.rough_values = {n for n, view in outputs.items() if view.buffer in jumps}
        self.rough_gradients = {n for n, view in sources.items() if view.buffer in jumps}
        #: Where the program writes the gradient of each slot.
        self.gradients = {n: homes.find(trained[n]) for n in sources}
        builder = Builder(torch.get_num_threads())
        rules.lower(arrange_feature_maps(recorder.code, get_buffers([*outputs.values(), *sources.values()])), builder)
        for number, view in sources.items():
            _write_to_gradient_buffer(
                builder, view, View.of(self.gradients[number]), may_move=view.buffer not in forward_buffers
            )
        self.program = NativeProgram(builder.code, arena, kept=get_buffers(outputs.values()), threads=builder.threads)
        #: The program's values of the kept slots, and of the arguments of each read.
        self.outputs = {n: view.to_tensor() for n, view in outputs.items()}
        if self.root is not None and transcript.loss in self.outputs:
            self.root.data = self.outputs[transcript.loss]
        self.reads = [{n: view.to_tensor() for n, view in read.items()} for read in reads]
        self.operator_count = sum(isinstance(x, TorchCall) for x in recorder.code)


def _list_arguments(transcript: Transcript, inputs: Mapping[int, Tensor]) -> dict[int, Any]:
    """Return a logged step's constants, parameters, inputs and numbers by slot number."""
    values = {n: x.value for n, x in enumerate(transcript.slots) if x.role in (SlotRole.CONSTANT, SlotRole.PARAMETER)}
    for number, x in inputs.items():
        form = transcript.slots[number].value
        values[number] = x.detach().requires_grad_(form is not None and form.requires_grad)
    return values


def _play_forward(
    transcript: Transcript, values: dict[int, Any], recorder: AtenRecorder, saved: SavedValues
) -> list[dict[int, View]]:
    """Re-run the logged forward calls under the recorder; return the views that Python reads at each pause."""
    reads = []
    for call in transcript.iter_calls(values):
        saved.is_drawing = call.effect is CallEffect.DRAWS
        if call.effect is CallEffect.READS:
            numbers = [n for n in iter_slots(call.arguments) if isinstance(values[n], Tensor)]
            reads.append({n: recorder.view_of(values[n]) for n in numbers})
            recorder.pause(reads[-1].values())
        else:
            values.update(iter_results(call.result, call.play(values)))
        if call.effect is CallEffect.SELECTS:
            reads.append({})
            recorder.pause(())
    return reads


def _is_alias(transcript: Transcript, number: int) -> bool:
    """Return whether a result is a view of a parameter or an input."""
    return transcript.slots[transcript.slots[number].base].role is not SlotRole.RESULT


def _check_writes(recorder: AtenRecorder, allowed: set[ProgramBuffer]) -> None:
    for call in recorder.code:
        if isinstance(call, TorchCall) and any(b.storage is not None and b not in allowed for b in call.writes):
            raise UnrecordableStep(f"{operator_name(call.operator)} changes a constant or a parameter")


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
