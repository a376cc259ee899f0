"""Finds a loop that runs until a computed number passes a threshold, as in an adaptive solver.

When such a loop takes another turn than its program, torch computes the deferred calls again, with its own rounding. An
estimated error consists of little else, so the number could be on the other side of a threshold than the script has
been told. No program may answer such a loop.
"""

from __future__ import annotations

import sys
from collections.abc import Hashable, Iterable
from typing import Any

from manyhands._internal.call_stack import FRAMEWORKS, get_owner, iter_frames
from manyhands.engines.tape.defer.bounds import UnfollowableStep
from manyhands.engines.tape.ir.calls import SlotRole, Transcript, TranscriptCall, iter_slots
from manyhands.engines.tape.ir.deferrable import get_name
from manyhands.engines.tape.ir.reasons import Reason

THRESHOLD_LOOP = Reason("a loop runs until a computed number passes a threshold")
_ORDERS = frozenset({"lt", "le", "gt", "ge"})


class ThresholdWatch:
    """Follows the calls of one log."""

    def __init__(self, transcript: Transcript) -> None:
        self._transcript = transcript
        #: The slots that tell whether a single computed float is above another number.
        self._verdicts: set[int] = set()
        self._answers: dict[Hashable, bool] = {}  # by the place that has asked

    def note_result(self, call: TranscriptCall, operators: Iterable[Any]) -> None:
        """Take a call that has returned a single boolean."""
        numbers = list(iter_slots(call.arguments))
        slots = [self._transcript.slots[number] for number in numbers]
        is_computed = any(x.role is SlotRole.RESULT and x.value.dtype.is_floating_point for x in slots)
        if self._verdicts.intersection(numbers) or (is_computed and _ORDERS.intersection(map(get_name, operators))):
            self._verdicts.update(iter_slots([call.result]))

    def note_read(self, call: TranscriptCall, answer: bool) -> None:
        """Raise `UnfollowableStep` if the same place of the script has had the other answer before."""
        if self._verdicts.intersection(iter_slots(call.arguments)):
            frames = (x for x in iter_frames(sys._getframe(1)) if get_owner(x) not in FRAMEWORKS)
            if self._answers.setdefault(next(((x.f_code, x.f_lineno) for x in frames), None), answer) != answer:
                raise UnfollowableStep(THRESHOLD_LOOP)
