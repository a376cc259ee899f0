"""Plays logged calls again under the recorder, and lowers them to code that holds none of the step's tensors."""

import contextlib
import copy
import itertools
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Self

from torch import Tensor

from manyhands._internal.call_watch import get_function_name
from manyhands._internal.comparison import StepResults
from manyhands._internal.draws import repeat_draws
from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.tape.defer.bounds import NeedsCut
from manyhands.engine.tape.ir import verifier
from manyhands.engine.tape.ir.calls import (
    END_OF_STEP,
    CallEffect,
    SlotRole,
    TensorMetadata,
    TranscriptCall,
    iter_results,
    iter_slots,
    list_integers,
    replace_integers,
)
from manyhands.engine.tape.ir.functions import PureFunction
from manyhands.engine.tape.ir.instructions import (
    ProgramBuffer,
    TorchCall,
    View,
)
from manyhands.engine.tape.ir.memory import make_separate_alias
from manyhands.engine.tape.ir.reasons import Cause, Reason, UnrecordableStep
from manyhands.engine.tape.ir.sizes import get_hint
from manyhands.engine.tape.ir.switches import keep_casts
from manyhands.engine.tape.lower.builder import Builder
from manyhands.engine.tape.match.symbols import Symbols
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.replay.check import find_discontinuous
from manyhands.engine.tape.replay.history import Edge
from manyhands.engine.tape.trace.functions import trace_function
from manyhands.engine.tape.trace.graph import SavedValues
from manyhands.engine.tape.trace.recorder import AtenRecorder
from manyhands.engine.tape.trace.spectra import NarrowSpectra, narrow_spectra
from manyhands.engine.tape.trace.symbolic import SymbolicRecorder

#: The descriptions of a tensor that depend on its sizes.
SIZE_QUERIES = frozenset({"size", "shape", "numel", "nelement", "stride", "__len__", "is_contiguous", "is_same_size"})


class Playback:
    """One recording of a tape's calls on its copies of the inputs.

    Unless it ``keeps_graph``, each parameter has a buffer of its own, so that a program can read it anywhere.
    """

    def __init__(self, tape: Tape, symbols: Symbols | None, *, keeps_graph: bool = False) -> None:
        self._tape = tape
        self.backend = tape.backend
        self.symbols = symbols
        self._transcript = transcript = tape.transcript
        self.recorder = AtenRecorder(transcript.device) if symbols is None else SymbolicRecorder(symbols.space)
        self.saved = SavedValues(self.recorder, tape.numbers, tape.values)
        #: The value of each slot, until its last use.
        self.values = {
            number: self._make_argument(number)
            for number, slot in enumerate(transcript.slots)
            if slot.role is not SlotRole.RESULT
        }
        #: The slots of the parameters that may lie anywhere.
        self.movable = (
            [] if keeps_graph else [n for n in transcript.find_slots(SlotRole.PARAMETER) if n not in transcript.packed]
        )
        for number in () if keeps_graph else transcript.packed:
            self.values[number] = self.values[number].detach().requires_grad_(self.values[number].requires_grad)
        for number in self.movable:
            parameter = self.values[number]
            self.values[number] = make_separate_alias(parameter).requires_grad_(parameter.requires_grad)
        #: The parameters and inputs that require gradients.
        self.leaves = {n: x for n, x in self.values.items() if isinstance(x, Tensor) and x.requires_grad}
        self.views: dict[int, View] = {}
        #: Of each slot at its last use: whether it requires gradients and is a leaf, and its edge if it has one.
        self._flags: dict[int, tuple[bool, bool]] = {}
        self.edges: dict[int, Edge] = {}
        #: Those that were detached in place.
        self.detached: set[int] = set()
        self.spectra = NarrowSpectra(set(), {})
        self._functions: dict[PureFunction, Callable[..., Any]] = {}
        #: The values of the symbols.
        self.sizes = [] if symbols is None else [symbol.value for symbol in symbols.space.symbols]

    def _make_argument(self, number: int) -> Any:
        role, value, *_ = self._transcript.slots[number]
        integers = None if self.symbols is None else self.symbols.integers.get(number)
        if role is SlotRole.NUMBER:
            return self._tape.numbers[number]
        if role is not SlotRole.INPUT:
            return replace_integers(value, tuple(map(self.recorder.to_argument, integers))) if integers else value
        x = self._tape.inputs.copies[number].detach()
        if integers:
            x = self.recorder.wrap(x, *replace_integers(value, integers)[:2])
        return x.requires_grad_(value.requires_grad)

    def play_forward(self, kept: Collection[int], after_call: Callable[[int], None] = lambda _: None) -> None:
        """Record the calls, with a pause at each that cannot wait. The slots ``kept`` stay in `values`."""
        values = self.values
        is_native = self.backend.is_native
        if is_native and self.symbols is None and is_enabled("spectra") and not self._transcript.has_half:
            self.spectra = narrow_spectra(self._transcript, kept)
        # A weight that one block of autocast uses twice is cast once. Across gradient modes, torch's cache loses paths.
        may_cache = (
            not is_native and len({x.has_grad for x in self._transcript.calls if x.autocast and x.computes}) == 1
        )
        with self.saved.hooks(), self.recorder, keep_casts() if may_cache else contextlib.nullcontext():
            for index, call in self._transcript.iter_calls(values, kept):
                if call.effect is CallEffect.DESCRIBES:
                    self._describe(call)
                    continue
                self.saved.is_drawing = call.draws
                self.saved.arguments = {id(values[number]): number for number in iter_slots(call.arguments)}
                if call.computes:
                    with repeat_draws(self._tape.states.get(index)), call.restore_settings(may_cache=may_cache):
                        values.update(iter_results(call.result, self._play(index, call)))
                views = self._note(iter_slots((*call.arguments, call.result)))
                self._check_symbols(index, call)
                after_call(index)
                if call.pauses:
                    self.recorder.pause(() if call.computes else views)
            self._note(values)

    def _play(self, index: int, call: TranscriptCall) -> Any:
        func = self.spectra.calls.get(index, call.func)
        if isinstance(func, PureFunction):
            func = self._functions.get(func) or self._functions.setdefault(func, self._trace(func))
        return call.initialize(self.recorder.call(func, *call.bind(self.values)))

    def _trace(self, function: PureFunction) -> Callable[..., Any]:
        saved, is_whole = self.saved, self._transcript.calls[-1].func is END_OF_STEP
        return trace_function(function, self.recorder, lambda: is_whole and saved.is_in_backward)

    def _check_symbols(self, index: int, call: TranscriptCall) -> None:
        if self.symbols is not None and self.symbols.must_vary:
            space = self.symbols.space
            varying = (symbol for n, symbol in enumerate(space.symbols) if n not in self.symbols.guessed)
            if any(isinstance(space.simplify(symbol), int) for symbol in varying):
                raise NeedsCut(Reason(f"{get_function_name(call.func)} needs constant sizes"), index)

    def _describe(self, call: TranscriptCall) -> None:
        if self.symbols is not None and get_function_name(call.func) in SIZE_QUERIES:
            assert isinstance(call.result, int)
            result = call.play(self.values)
            logged = self._transcript.slots[call.result].value
            if isinstance(logged, bool):
                _require_same(bool(result), logged)
            else:
                integers = tuple(map(self.recorder.from_result, result if isinstance(result, tuple) else [result]))
                _require_same(tuple(map(get_hint, integers)), list_integers(logged))
                self.symbols.integers[call.result] = integers

    def _note(self, numbers: Iterable[int]) -> list[View]:
        views = []
        for number in numbers:
            if isinstance(x := self.values[number], Tensor):
                if number not in self.views:
                    self.views[number] = self.recorder.view_of(x)
                views.append(self.views[number])
                self._flags[number] = x.requires_grad, x.is_leaf
                if x.requires_grad:
                    self.edges[number] = x.grad_fn, x.output_nr
                elif self.edges.pop(number, None):
                    self.detached.add(number)
        return views

    def finish(self) -> None:
        """End the recording after its backward pass, and check its operators. Raises `UnrecordableStep`."""
        self.saved.end()
        self.recorder.finish()
        if self.symbols is not None:
            self._finish_sizes(self.symbols)
        written = {self.views[number].buffer for number in self._transcript.written}
        for call in self.recorder.code:
            if isinstance(call, TorchCall):
                self.backend.require_listed(call.operator)
                if any(buffer.storage is not None for buffer in call.writes - written):
                    raise UnrecordableStep(f"{operator_name(call.operator)} changes a constant or a parameter")
        if verifier.find_unwritten_read(self.recorder.code) is not None:
            raise UnrecordableStep("a torch function fills a tensor without an operator", Cause.CALL)

    def _finish_sizes(self, symbols: Symbols) -> None:
        self.views = {number: self.recorder.simplify(view) for number, view in self.views.items()}
        for number, integers in symbols.integers.items():
            symbols.integers[number] = tuple(map(symbols.space.simplify, integers))
        for number in self._transcript.find_slots(SlotRole.RESULT):
            view, logged = self.views[number], self._transcript.slots[number].value
            _require_same(view.dtype, logged.dtype)
            matters = [True] * len(logged.shape) + [size > 1 for size in logged.shape]
            symbols.integers[number] = integers = (*view.shape, *view.stride)
            _require_same(
                *(list(itertools.compress(x, matters)) for x in (map(get_hint, integers), list_integers(logged)))
            )

    def find_form(self, number: int) -> TensorMetadata:
        """Return the metadata that a slot had at its last use, with expressions for sizes."""
        view = self.views[number]
        return TensorMetadata(view.shape, view.stride, view.dtype, *self._flags[number], self._transcript.device)

    def lower(self, kept: Collection[ProgramBuffer]) -> Builder:
        """Lower the recorded operators. The buffers ``kept`` keep their layout."""
        leaves = None if self._functions else {self.views[n].buffer for n in self.leaves}
        return self.backend.lower(self.recorder.code, kept, leaves)


def _require_same(derived: object, logged: object) -> None:
    if derived != logged:
        raise UnrecordableStep("a result has another layout when its sizes are symbols")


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
        self.code = playback.backend.optimize(builder, kept)
        self.symbols: Symbols | None = playback.symbols
        self.operator_count = sum(isinstance(x, TorchCall) for x in playback.recorder.code)
        self.operators_s = playback.recorder.operators_s
        #: Whether the `outcome` came from other calls than the logged ones, so that the check has to compute those.
        self.is_rewritten = bool(playback.spectra.calls)
        self.usage = CodeUsage()
        self._is_reordered = builder.is_reordered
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
