"""Computes real tensors for the results that the training loop keeps after backward, with torch's strides and
aliasing, and the history that `history` has planned.
"""

import collections
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.draws import repeat_draws
from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.torch_compat.autograd import FUNCTION_APPLY
from manyhands._internal.torch_compat.tensors import allocate_strided
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.tape.defer.placeholders import fill
from manyhands.engine.tape.ir.calls import CallEffect, SlotRole, copy_values_, iter_results, iter_slots
from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.memory import count_spanned_elements
from manyhands.engine.tape.ir.own_function import OwnFunction
from manyhands.engine.tape.ir.reasons import Cause, UnrecordableStep
from manyhands.engine.tape.ir.tables import is_small_block, plan_fill
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.replay.recording import Recording
from manyhands.engine.tape.replay.retained import RetainedGraph

SECOND_BACKWARD = (
    "Trying to backward through the graph a second time. Specify retain_graph=True in the first call of backward()."
)
#: Small results are made for `SUPPLIED_STEPS` at once, up to `MAX_SUPPLIED_B` each. An empty tensor takes `TENSOR_B`.
SUPPLIED_STEPS, MAX_SUPPLIED_B, TENSOR_B = 32, 2**14, 512


class KeptOutputs:
    """The results of a replayed step that the loop keeps after backward."""

    def __init__(self, tape: Tape, recording: Recording) -> None:
        self._tape = tape
        self._recording = recording
        transcript = tape.transcript
        slots, forms = transcript.slots, recording.forms
        exported = {
            n for call in transcript.calls if call.effect is CallEffect.EXPORTS for n in transcript.find_bases(call)
        }
        groups = collections.defaultdict(list)
        for number in recording.history.outputs:
            groups[slots[number].base].append(number)
        self._clones: list[int] = []
        self._exported: list[int] = []
        self._aliases: list[int] = []
        self._groups: list[list[int]] = []  # that share a storage
        for base, numbers in groups.items():
            if any(forms[n].dtype is not slots[base].value.dtype for n in numbers):
                raise UnrecordableStep("the loop keeps a view with another dtype", Cause.KEPT_RESULT)
            if transcript.is_alias(base):
                if any(forms[n].requires_grad and (base in transcript.written or forms[n].is_leaf) for n in numbers):
                    raise UnrecordableStep(
                        "the loop keeps a view of an input that the step has changed", Cause.KEPT_RESULT
                    )
                self._aliases += numbers
            elif base in exported:
                self._exported += numbers
            elif len(numbers) == 1 and (view := tape.views[numbers[0]]).is_dense(view.order):
                self._clones += numbers
            else:
                self._groups.append(numbers)
        #: The kept views of parameters and inputs through which a later backward pass may go.
        self.trained_views = [n for n in self._aliases if forms[n].requires_grad and n in transcript.kept]
        # For each slot: its parents that differ in each step, and one tensor that leads to the parameters among them.
        self._parents: list[tuple[int, list[int], list[Tensor]]] = []
        for number, parents in recording.history.parents.items():
            parameters = [slots[n].value for n in parents if slots[n].role is SlotRole.PARAMETER]
            others = [n for n in parents if slots[n].role is not SlotRole.PARAMETER]
            with torch.enable_grad():
                anchors = [_add_spent_history(torch.empty(0, device="cpu"), parameters)] if parameters else []
            self._parents.append((number, others, anchors))

    def plan(self, graph: WalkerRow | None = None, *, retains: bool = False) -> Iterator[WalkerRow]:
        """Yield the rows that give the real tensors by slot. They need gradients to be enabled.
        ``graph`` gives a `RetainedGraph` for the repeated results, or for all if the backward pass ``retains`` theirs.
        """
        tape, real, spent = self._tape, w.local("real"), [] if retains else self._parents
        supply = _ResultSupply({n: tape.views[n] for n in self._clones}, spent if is_enabled("result_supply") else ())
        yield w.let(real, supply.plan_take())
        for number in self._clones:
            view = tape.views[number]
            if number in supply.numbers:
                yield plan_fill(view, w.item(real, number), tape.program.plan_address(view))
            else:
                yield w.put(real, number, tape.program.plan_clone(tape.program, view))
        if self._groups or self._exported or self._aliases or tape.transcript.gaining_history:
            yield w.call(self._add_shared, real)
        for number, others, anchors in spent:
            if number in supply.numbers:
                continue
            x = w.item(real, number)
            parents = [*anchors, *(w.call(dict.get, real, n, w.item(tape.values, n)) for n in others)]
            arguments = w.tuple_of(w.tuple_of(x if number in self._clones else w.call(Tensor.detach, x)), *parents)
            yield w.put(real, number, w.item(w.apply(_apply, arguments), 0))
        if graph:
            history = self._recording.history
            parents_of = {n: x for n, x in (history.retained_parents or {}).items() if retains or n in history.repeated}
            yield w.call(self._add_retained, real, graph, parents_of)
        if self._recording.history.branches:
            yield w.call(self._add_branches, real)
        yield real

    def plan_hand_over(self, real: WalkerRow) -> Iterator[WalkerRow]:
        """Yield the rows that turn each kept placeholder into its ``real`` tensor."""
        tape = self._tape
        if tape.transcript.gaining_history:
            yield w.call(self._fill_pending, real)
        for number in tape.transcript.kept:
            yield w.call(tape.placeholders.hand_over, number, w.item(real, number))

    def _add_retained(
        self, real: dict[int, Tensor], graph: RetainedGraph, parents_of: Mapping[int, frozenset[int]]
    ) -> None:
        for number, parents in parents_of.items():
            x = real[number] if number in self._clones else real[number].detach()
            real[number] = graph.connect(number, x, {n: real.get(n, self._tape.values[n]) for n in parents})

    def make_views(self, given: Mapping[int, Tensor]) -> dict[int, Tensor]:
        """Return the views of the ``given`` inputs by slot, and of the parameters unless those are given too."""
        tape, real = self._tape, {}
        transcript, recording, values = tape.transcript, self._recording, tape.values
        with torch.enable_grad():
            for number in self._aliases:
                slot, form = transcript.slots[number], recording.forms[number]
                x = given.get(slot.base, values[slot.base])
                x = x if form.requires_grad else x.detach()
                offset = tape.views[number].offset - tape.views[slot.base].offset
                shape, stride, offset = tape.program.evaluate((form.shape, form.stride, offset))
                real[number] = x.as_strided(shape, stride, x.storage_offset() + offset)
        return real

    def _add_branches(self, real: dict[int, Tensor]) -> None:
        tape, recording, values = self._tape, self._recording, self._tape.values
        for index, call in recording.history.branches.items():
            with repeat_draws(tape.states.get(index)):
                result = call.play({n: real.get(n, values[n]) for n in iter_slots(call.arguments)})
            for number, x in iter_results(call.result, result):
                if real.setdefault(number, x) is x:
                    tape.exports.share(number, x)

    def _fill_pending(self, real: Mapping[int, Tensor]) -> None:
        for number, x in self._tape.inputs.pending.items():
            fill(x, real[number])

    def _add_shared(self, real: dict[int, Tensor]) -> None:
        tape = self._tape
        program, views = tape.program, tape.views
        for numbers in self._groups:
            sources = [program.to_tensor(views[number]) for number in numbers]
            start = min(int(x.storage_offset()) for x in sources)
            stop = max(int(x.storage_offset()) + count_spanned_elements(x.shape, x.stride()) for x in sources)
            storage = sources[0].new_empty(stop - start)
            for number, x in zip(numbers, sources, strict=True):
                view = storage.as_strided(x.shape, x.stride(), x.storage_offset() - start)
                real[number] = copy_values_(view, x).detach()
        for number in self._exported:
            real[number] = tape.exports.export(tape.transcript.slots[number].base, program, views[number])
        for number in tape.inputs.pending:
            real[number] = tape.inputs.bound[number]
        real |= self.make_views(tape.inputs.bound)


class _ResultSupply:
    """Makes the small results of several steps at once, without values. A node of its own for each would take a tenth
    of a small step. Each result has its own memory and its own edge, and the node only raises an error.
    """

    def __init__(self, views: Mapping[int, View], parents: Sequence[tuple[int, list[int], list[Tensor]]]) -> None:
        self._views = views
        #: The slots that it supplies.
        self.numbers: set[int] = set()
        size_B = 0
        for number, others, _ in parents:
            if (view := views.get(number)) and is_small_block(view) and self.numbers.issuperset(others):
                size_B += max(view.size * view.dtype.itemsize, TENSOR_B)
                self.numbers |= {number} if size_B <= MAX_SUPPLIED_B else set()
        self._parents = [entry for entry in parents if entry[0] in self.numbers]
        self._steps: list[dict[int, Tensor]] = []

    def plan_take(self) -> WalkerRow:
        """Return the row that gives one step's results by slot."""
        return (
            w.do(w.any_of(self._steps, w.call(self._refill)), w.call(self._steps.pop)) if self.numbers else w.call(dict)
        )

    def _refill(self) -> None:
        made: dict[int, Sequence[Tensor]] = {}
        for number, others, anchors in self._parents:
            view = self._views[number]
            forms = itertools.repeat((tuple(view.shape), tuple(view.stride), view.dtype), SUPPLIED_STEPS)
            tensors = tuple(itertools.starmap(allocate_strided, forms))
            made[number] = _apply(tensors, *anchors, *(x for n in others for x in made[n]))
        self._steps += [dict(zip(made, results, strict=True)) for results in zip(*made.values(), strict=True)]


def _add_spent_history(x: Tensor, parents: Sequence[Tensor]) -> Tensor:
    """Return an alias of ``x`` whose node raises in any backward pass toward the ``parents``, and holds no memory."""
    result: Tensor = _apply((x.detach(),), *parents)[0]
    return result


class ReplayedStep(OwnFunction):
    """The node of a result whose backward pass a program has run. A printed loss shows its name."""

    @staticmethod
    def forward(ctx: Any, values: tuple[Tensor, ...], *_: Tensor) -> tuple[Tensor, ...]:
        """Return the results."""
        return values

    @staticmethod
    def backward(ctx: Any, *_: Any) -> Any:
        """Raise torch's error for a graph that has been freed."""
        raise RuntimeError(SECOND_BACKWARD)


# Unlike ``apply``, this is not intercepted.
_apply = FUNCTION_APPLY.__get__(None, ReplayedStep)
