"""Computes a small stock module without gradients by one table: guards, a copy, the kernels and the result.

Nothing is deferred, so it needs no function mode and no placeholders, and pays for a policy that acts on one state.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal import comparison
from manyhands._internal.torch_compat.tensors import make_layout_check
from manyhands.engine.operators.bindings import walker as w
from manyhands.engine.operators.bindings.walker import WalkerRow
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.executable import Executable
from manyhands.engine.tape.defer import surroundings
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.states import Scope
from manyhands.engine.tape.follow.stock_guards import find_leading_flatten, list_layers, plan_unchanged
from manyhands.engine.tape.ir.calls import SlotRole, TensorMetadata
from manyhands.engine.tape.ir.instructions import TorchCall
from manyhands.engine.tape.replay.regions.replay import RegionReplay
from manyhands.engine.tape.replay.step_policy import ANY_SIZE

#: Beyond this many bytes of activations, a region costs little beside its kernels, and shares its memory with others.
MAX_ARENA_B = 2**20
_MODULE, _X = w.argument(0), w.argument(1)


class StockEvaluation:
    """The program of a module for inputs like ``x``. Only the thread that has made it uses it."""

    def __init__(self, replay: RegionReplay, x: Tensor, is_unchanged: WalkerRow) -> None:
        recording, tape = replay.recording, replay.tape
        (number,), ((result, output),) = tape.inputs.copies, recording.outputs.items()
        parameters, copy = tape.weights.parameters, TensorMetadata.of(x).allocate()
        # An alias keeps the memory, so that no other tensor can get its address.
        memory = {view.buffer: copy if n == number else tape.values[n].detach() for n, view in recording.given.items()}
        threads = recording.program.threads
        program = Executable(recording.program.code, Arena(), threads=threads, kept=[output.buffer], movable=memory)
        program.bind([])
        program.move(memory.items())
        fits = w.all_of(
            w.equal(w.call(threading.get_ident), threading.get_ident()),
            w.not_(surroundings.plan_evaluation_obstacle(is_inference=torch.is_inference_mode_enabled())),
            w.apply(make_layout_check([x, *parameters]), w.tuple_of(_X, *parameters)),
            is_unchanged,
            w.yields(Tensor.data_ptr, parameters, list(map(Tensor.data_ptr, parameters))),
            w.equal(w.call(torch.get_num_threads), torch.get_num_threads()),
            w.copy(copy.data_ptr(), w.call(Tensor.data_ptr, _X), x.nbytes),  # false if its storage was freed
        )
        #: Given the module and an input outside any function mode, returns the result; None if anything differs.
        self.compute = w.make_table(
            "evaluate", ["module", "x"], w.when(fits, program.plan_run(0), program.plan_clone(program, output))
        )
        #: The uses until the next comparison with torch.
        self.unchecked_uses = self._interval = 1
        self._rough = [0] * (result in recording.rough_values)

    def agrees(self, result: Tensor, expected: Tensor) -> bool:
        """Compare a result with torch's, and put the next check off."""
        self.unchecked_uses = self._interval = 4 * self._interval
        actual, wanted = (comparison.StepResults({0: x}, {}) for x in (result, expected))
        return not comparison.describe_difference(actual, wanted, rough_values=self._rough)


def record_evaluation(module: nn.Module, x: Tensor, call: Callable[[Tensor], Any]) -> StockEvaluation | None:
    """Record ``call``, a module's own Python, and drop its result; return None if one table cannot compute that."""
    is_unchanged = plan_unchanged(module, _MODULE)
    has_effects = any(type(m) is nn.Dropout and m.training and m.p for m in module.modules())
    reshapes = int(find_leading_flatten(module) is not None)
    first = next(iter(list_layers(module)[reshapes:]), module)  # it alone reads ``x``
    if is_unchanged is None or has_effects or next(first.parameters(), None) is None or not x.is_contiguous():
        return None
    context = surroundings.Surroundings(torch.is_inference_mode_enabled())
    with contextlib.closing(Follower(policy=ANY_SIZE)) as follower:
        with follower.suspend(), follower.follow_alone(Scope.CALL, context) as step:
            _result = call(x)
        if step.first is None or not step.native_calls or step.cause or step.passed_calls != reshapes:
            return None
        replay = step.first.replays[0]
        return (
            StockEvaluation(replay, x, is_unchanged)
            if isinstance(replay, RegionReplay) and _is_simple(replay)
            else None
        )


def _is_simple(replay: RegionReplay) -> bool:
    """Return whether a region is kernels alone, from one input to one result that has a storage of its own."""
    transcript, recording = replay.tape.transcript, replay.recording
    return (
        len(transcript.find_slots(SlotRole.INPUT)) == len(transcript.kept) == 1
        and transcript.kept == recording.outputs.keys()
        and all(view.is_dense(view.order) for view in recording.outputs.values())
        and not (replay.tape.numbers or any(call.pauses for call in transcript.calls[:-1]))
        and not any(isinstance(x, TorchCall) for x in recording.program.code)
        and recording.program.arena_B <= MAX_ARENA_B
    )
