"""What the recordings of whole steps and of regions share: code that holds none of the step's tensors."""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from torch import Tensor

from manyhands._internal.comparison import StepResults
from manyhands.engine.tape.compile.passes import optimize
from manyhands.engine.tape.ir.instructions import Instruction, ProgramBuffer, TorchCall, View
from manyhands.engine.tape.lower.builder import Builder
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.match.variation import Symbols
from manyhands.engine.tape.replay.check import find_discontinuous
from manyhands.engine.tape.replay.playback import Playback


@dataclass
class CodeUsage:
    """What the tapes that are bound to the same code know of each other."""

    bindings: int = 0
    #: Whether no check of any has failed.
    is_trusted: bool = True


class RecordedCode:
    """Optimized instructions. A subclass's ``bind`` returns a copy that has programs on the tensors of one tape."""

    #: What torch has computed while it was recorded; the first check takes it.
    outcome: StepResults | None
    #: The views of the results that the program delivers, by slot.
    outputs: dict[int, View]
    #: The values and the gradients that change much if rounding flips a ReLU or a maximum.
    rough_values: set[int]
    rough_gradients: Collection[Any]

    def __init__(
        self, playback: Playback, builder: Builder, kept: Collection[ProgramBuffer], movable: Iterable[ProgramBuffer]
    ) -> None:
        self.code: Sequence[Instruction] = optimize(builder.code, kept, builder.threads)
        self.symbols: Symbols | None = playback.symbols
        self.operator_count = sum(isinstance(x, TorchCall) for x in playback.recorder.code)
        self.operators_s = playback.recorder.operators_s
        #: Whether the `outcome` came from other calls than the logged ones, so that the check has to compute those.
        self.is_rewritten = bool(playback.spectra.calls)
        self.usage = CodeUsage()
        self._is_reordered = playback.is_reordered
        self._views, self._sizes, self._threads, self._kept = playback.views, playback.sizes, builder.threads, kept
        self._movable = list(dict.fromkeys(movable))
        for buffer in self._movable:
            buffer.storage = None

    def _end_playback(
        self,
        tape: Tape,
        playback: Playback,
        gradients: Mapping[Any, Tensor],
        *,
        kept: Iterable[int],
        outputs: Iterable[int],
    ) -> dict[Any, View]:
        """Note what a check needs, with the values of the ``kept`` slots; return the views of the ``gradients``."""
        recorder = playback.recorder
        sources = {key: recorder.view_of(x) for key, x in gradients.items()}
        playback.finish()
        sources = {key: recorder.simplify(view) for key, view in sources.items()}
        self.outcome = StepResults(
            {n: recorder.unwrap(playback.values[n]) for n in kept}
            | {n: tape.inputs.copies[n].clone() for n in tape.transcript.written},
            {key: recorder.unwrap(x) for key, x in gradients.items()},
        )
        self.outputs = {n: playback.views[n] for n in outputs}
        jumps = find_discontinuous(recorder.code)
        self.rough_values = {n for n, view in self.outputs.items() if view.buffer in jumps}
        self.rough_gradients = {key for key, view in sources.items() if view.buffer in jumps}
        return sources

    def _copy_for(self, tape: Tape) -> Self:
        bound, self.outcome = copy.copy(self), None
        if bound.outcome is None:
            bound.outcome, bound.is_rewritten = StepResults(tape.logged_values, {}), True
        self.usage.bindings += 1
        tape.weights.are_read_late = self._is_reordered
        return bound
