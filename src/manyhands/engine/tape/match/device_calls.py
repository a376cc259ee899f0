"""The part of a log that only a GPU needs: its draws, what a graph cannot contain, and where graphs are launched."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands.engine.tape.backends.draws import GpuDraw, follows
from manyhands.engine.tape.backends.graphs import LAUNCH_S, GraphBackend
from manyhands.engine.tape.defer.bounds import UnfollowableStep
from manyhands.engine.tape.ir import deferrable
from manyhands.engine.tape.ir.calls import CallEffect, SlotRole, Transcript, TranscriptCall
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.reasons import Cause, Reason, UnrecordableStep
from manyhands.engine.tape.ir.switches import list_device_switches

#: The GPU idles until a graph is launched, and a launch takes as long as following three calls. So a part of the
#: forward pass ends once it has about `PART_S` of work, to which each operator adds at least `MIN_OPERATOR_S`.
PART_S, MIN_OPERATOR_S = 60e-6, 2.5e-6
OTHER_STREAM = Reason("the step uses a CUDA stream or a graph of its own", Cause.DEVICE)
#: The places of the weights, the rate of dropout, the training flag and dropout's state in a call of ``_cudnn_rnn``.
_WEIGHTS, _RATE, _IS_TRAINING, _DROPOUT_STATE = 1, 11, 12, 15
_COPYING = frozenset({"copy", "to_copy", "index_put", "index_put_impl", "index"})


class DeviceCalls:
    """Completes the calls of a transcript, and its ``states``."""

    def __init__(self, backend: GraphBackend, transcript: Transcript, states: dict[int, Any]) -> None:
        self._gpu = backend.gpu
        self._transcript = transcript
        self._states = states
        self._switches: tuple[Any, ...] | None = None
        #: Why a graph cannot contain the present call.
        self._problem: UnrecordableStep | None = None
        self._first_slot = 0
        #: Of the part that has not been launched: its work, its last call with operators, and its last that draws.
        self._work_s = 0.0
        self._last_call: int | None = None
        self._last_draw: int | None = None

    def begin_call(self, call: TranscriptCall) -> None:
        """Raise `UnrecordableStep` unless a graph of the earlier calls may go on with this one."""
        self._problem, self._first_slot = None, call.first_slot
        if not self._gpu.is_on_default_stream():
            raise UnfollowableStep(OTHER_STREAM)
        switches = call.switches[: len(list_device_switches(call.device))]
        if self._switches not in (None, switches):
            raise UnrecordableStep("the step switches TF32, cuDNN or determinism on or off", Cause.CALL)
        self._switches = switches

    def run_operator(
        self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], find_bases: Callable[[Tensor], Sequence[int]]
    ) -> Any:
        """Run an operator of the present call. ``find_bases`` gives the base slots with a tensor's storage."""
        transcript, name, position = self._transcript, deferrable.get_name(func), len(self._transcript.calls)
        generator = self._gpu.generator
        state = GpuDraw(self._gpu, generator.initial_seed(), generator.get_offset())
        if name == "cudnn_rnn":
            bases = (n for x in args[_WEIGHTS] for n in find_bases(x))
            transcript.packed.update(n for n in bases if transcript.slots[n].role is SlotRole.PARAMETER)
            if args[_RATE] and args[_IS_TRAINING]:
                transcript.dropout_states[position] = dropout = args[_DROPOUT_STATE]
                state = state._replace(dropout=(dropout, dropout.clone()))
        elif name == "cudnn_init_dropout_state":
            self._problem = UnfollowableStep(Reason("cuDNN prepares a recurrent layer's dropout", Cause.RARE))
        elif func in deferrable.BATCH_NORMS:
            bases = (n for x in args[3:5] if x is not None and not x.requires_grad for n in find_bases(x))
            transcript.statistics.update(
                n for n in bases if n >= self._first_slot and transcript.slots[n].role is SlotRole.INPUT
            )
        result = func(*args, **kwargs)
        if (advance := self._gpu.generator.get_offset() - state.offset) or state.dropout:
            self._states.setdefault(position, state)
            transcript.advances[position] = transcript.advances.get(position, 0) + advance
        if not (self._problem or deferrable.is_view(func)) and self._needs_host(func, [args, *kwargs.values()], result):
            self._problem = UnrecordableStep(f"{name} waits for the GPU", Cause.CALL)
        return result

    def _needs_host(self, func: Any, arguments: Sequence[Any], result: Any) -> bool:
        """Return whether an operator needs more of the host than a constant number."""
        name, device = deferrable.get_name(func), self._gpu.device
        operands, results = ([x for x in flatten(tree) if isinstance(x, Tensor)] for tree in (arguments, result))
        if name.startswith("index_put") and any(x.dtype is torch.bool for x in operands[1:-1]):
            accumulates = any(x is True for x in flatten(arguments))
            return accumulates or len(operands) > 3 or operands[-1].dim() > 0 or operands[-1].device.type != "cpu"
        if deferrable.has_varying_shape(func, operands):
            return True
        if all(x.device != device for x in operands + results):
            return torch.Tag.nondeterministic_seeded in func.tags
        is_copy = name in _COPYING and any(x.device != device for x in operands + results)
        return is_copy or any(x.device != device and x.dim() for x in operands)

    def check_call(self) -> None:
        """Raise `UnrecordableStep` unless a graph can contain the operators of the present call."""
        if self._problem is not None:
            raise self._problem

    def complete(self, call: TranscriptCall) -> TranscriptCall:
        """Return the call with a launch after it if one is due, and with only the guards that it needs."""
        calls, position = self._transcript.calls, len(self._transcript.calls)
        if call.draws and self._last_draw is not None and self._last_call is not None:
            earlier, advance = self._states[self._last_draw], self._transcript.advances[self._last_draw]
            if not follows(self._states[position], earlier, advance):  # a call outside the step has drawn
                calls[self._last_call] = calls[self._last_call]._replace(effect=CallEffect.RUNS)
                self._work_s = 0.0
        self._work_s += sum(max(time_s - LAUNCH_S, MIN_OPERATOR_S) for time_s, _ in call.estimates)
        if call.estimates and (self._work_s >= PART_S or position in self._transcript.dropout_states):
            call = call._replace(effect=CallEffect.RUNS)
        if call.pauses:
            self._work_s, self._last_call, self._last_draw = 0.0, None, None
        elif call.estimates:
            self._last_call, self._last_draw = position, position if call.draws else self._last_draw
        else:
            call = call._replace(switches=())
        return call
