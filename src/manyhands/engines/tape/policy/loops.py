"""Finds the body of a Python loop in a log, by the call on the same parameters with which each round begins."""

from __future__ import annotations

import collections
from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import nn

from manyhands.engines.tape.ir.calls import SlotRole, Transcript, iter_slots
from manyhands.engines.tape.ir.instructions import flatten
from manyhands.engines.tape.ir.reasons import Reason

#: A region ends for these reasons before a call that begins the next.
NEXT_ROUND = Reason("a loop of the step varies in length")
NEXT_LAYER = Reason("a layer follows code without parameters")
MIN_ROUNDS = 2


class ParameterCall(NamedTuple):
    """A torch function, and the ids of the parameters among its arguments."""

    func: Any
    parameters: tuple[int, ...]

    @staticmethod
    def of(func: Any, args: Sequence[Any]) -> ParameterCall:
        """Describe a call that is being made."""
        return ParameterCall(func, tuple(id(x) for x in flatten(args) if type(x) is nn.Parameter))


def find_loop(transcript: Transcript) -> tuple[ParameterCall, int] | None:
    """Return the first of the calls on parameters that recur most often, and how often; None if there is no loop."""
    counts: collections.Counter[ParameterCall] = collections.Counter()
    for call in transcript.calls:
        slots = (transcript.slots[number] for number in iter_slots(call.arguments))
        if call.computes and (ids := tuple(id(slot.value) for slot in slots if slot.role is SlotRole.PARAMETER)):
            counts[ParameterCall(call.func, ids)] += 1
    return next((pair for pair in counts.most_common(1) if pair[1] >= MIN_ROUNDS), None)
