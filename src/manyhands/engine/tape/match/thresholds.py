"""Finds a loop that runs until a computed number passes a threshold, as in an adaptive solver.

When such a loop takes another turn than its program, torch computes the deferred calls again, with its own rounding. An
estimated error consists of little else, so the number could be on the other side of a threshold than the script has
been told. No program may answer such a loop.

A comparison in Python, after ``item()``, cannot be seen. So a loop also counts if it reads a running number: one that
each round computes from the last round's and from something new. There may be one such number for each sample.

It also finds a step that keeps reading positions, such as those of maxima, and indexing by them. A program could answer
that, but each other position would need another program.
"""

import sys
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.call_stack import FRAMEWORKS, get_owner, iter_frames
from manyhands.engine.tape.defer.bounds import UnfollowableStep
from manyhands.engine.tape.ir.calls import SlotRole, Transcript, TranscriptCall, iter_slots
from manyhands.engine.tape.ir.deferrable import get_name
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.reasons import Cause, Reason

THRESHOLD_LOOP = Reason("a loop may run until a computed number passes a threshold")
READ_POSITIONS = Reason("the step indexes by many positions that it has read into Python", Cause.VARYING_CALLS)
#: A log ends at this many such indexings, if their positions differ.
MAX_READ_POSITIONS = 8
#: Such a step stays one, and the start of its log is typical of the rest.
STEERED = THRESHOLD_LOOP, READ_POSITIONS
_ORDERS = frozenset({"lt", "le", "gt", "ge"})


class _Lineage(NamedTuple):
    """The positions of the first and the last call that have made, from wider tensors, what a number descends from."""

    oldest: int
    newest: int


class ThresholdWatch:
    """Follows the calls of one log."""

    def __init__(self, transcript: Transcript) -> None:
        self._transcript = transcript
        #: The slots that tell whether a single computed float is above another number.
        self._verdicts: set[int] = set()
        self._lineages: dict[int, _Lineage] = {}  # by slot
        #: The last answer and its position, by the place that has asked and what it has asked about.
        self._answers: dict[Hashable, tuple[float, int]] = {}
        #: The integer that the last call has read, and those by which the next call has indexed.
        self._integer: int | None = None
        self._positions: list[int] = []

    def note_call(self, func: Any, args: Sequence[Any], result: Any) -> None:
        """Raise `UnfollowableStep` if the step keeps indexing by what it has just read."""
        integer, self._integer = self._integer, result if func is Tensor.item and type(result) is int else None
        if integer is not None and func is Tensor.__getitem__:
            self._positions += [integer] * any(type(x) is int and x == integer for x in flatten(args[1]))
            if len(self._positions) >= MAX_READ_POSITIONS and len(set(self._positions)) > 1:
                raise UnfollowableStep(READ_POSITIONS)

    def note_result(self, call: TranscriptCall, result: Tensor, operators: Iterable[Any]) -> None:
        """Take a call that has returned one tensor."""
        if not _is_narrow(result.shape):
            return
        numbers, (target,) = list(iter_slots(call.arguments)), iter_slots([call.result])
        tensors = [slot for n in numbers if (slot := self._transcript.slots[n]).base >= 0]
        sources = [position for n in numbers for position in self._lineages.get(n, ())]
        if sources and all(_is_narrow(x.value.shape) for x in tensors):
            self._lineages[target] = _Lineage(min(sources), max(sources))
        elif result.is_floating_point():
            self._lineages[target] = _Lineage(position := len(self._transcript.calls), position)
        if result.dtype is torch.bool and result.numel() == 1:
            is_computed = any(x.role is SlotRole.RESULT and x.value.dtype.is_floating_point for x in tensors)
            if self._verdicts.intersection(numbers) or (is_computed and _ORDERS.intersection(map(get_name, operators))):
                self._verdicts.add(target)

    def note_read(self, call: TranscriptCall, answer: float) -> None:
        """Raise `UnfollowableStep` if the same place of the script has had another answer to this question before."""
        number, position = next(iter_slots(call.arguments), -1), len(self._transcript.calls)
        lineage = self._lineages.get(number)
        places = ((x.f_code, x.f_lineno) for x in iter_frames(sys._getframe(1)) if get_owner(x) not in FRAMEWORKS)
        key: Hashable
        if number in self._verdicts:
            key, newest = next(places, None), position
        elif lineage is not None:  # the whole stack, since one helper may read a loss and then a sum of losses
            key, newest = (lineage.oldest, *places), lineage.newest
        else:
            return
        earlier, asked = self._answers.get(key, (answer, position))
        if earlier != answer and newest > asked:
            raise UnfollowableStep(THRESHOLD_LOOP)
        self._answers[key] = answer, position


def _is_narrow(shape: Sequence[int]) -> bool:
    return len(shape) - shape.count(1) <= 1
