"""Finds the body of a Python loop in a log, by the call on the same parameters with which each round begins."""

import collections
import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

from manyhands._internal.tensor_trees import is_parameter_type
from manyhands.engine.tape.defer.costs import StepCost
from manyhands.engine.tape.ir.calls import SlotRole, Transcript, TranscriptCall, iter_slots
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.reasons import Reason

#: A region ends for these reasons before a call that begins the next.
NEXT_ROUND = Reason("a loop of the step varies in length")
NEXT_LAYER = Reason("a layer follows code without parameters")
#: A region has up to `MAX_ROUNDS`, or the fewest that gain `MIN_GAIN_RATIO` times what its transitions take.
MAX_ROUNDS, MIN_GAIN_RATIO = 4, 4


class ParameterCall(NamedTuple):
    """A torch function, and the ids of the parameters among its arguments."""

    func: Any
    parameters: tuple[int, ...]

    @staticmethod
    def of(func: Any, args: Sequence[Any]) -> ParameterCall:
        """Describe a call that is being made."""
        return ParameterCall(func, tuple(id(x) for x in flatten(args) if is_parameter_type(type(x))))


class Loop(NamedTuple):
    """The first of the calls on parameters that recur most often in a log."""

    head: ParameterCall
    rounds: int
    #: Whether all rounds but the first and the last make the same calls.
    is_uniform: bool


def find_loop(transcript: Transcript) -> Loop | None:
    """Return the loop of a log, if it has one."""
    starts = collections.defaultdict(list)
    for position, call in enumerate(transcript.calls):
        if call.computes and (head := _describe(transcript, call)).parameters:
            starts[head].append(position)
    if max(map(len, starts.values()), default=0) <= 1:
        return None
    head, positions = max(starts.items(), key=lambda pair: len(pair[1]))
    slots = transcript.slots
    keys = [(call.func, *(slots[n].role for n in iter_slots(call.arguments))) for call in transcript.calls]
    bodies = {tuple(keys[start:stop]) for start, stop in itertools.pairwise(positions[1:])}
    return Loop(head, len(positions), len(bodies) <= 1)


def count_rounds(transcript: Transcript, head: ParameterCall, position: int) -> int:
    """Return how many rounds of a loop have begun before a position."""
    return sum(call.func == head.func and _describe(transcript, call) == head for call in transcript.calls[:position])


def choose_rounds(cost: StepCost) -> int:
    """Return how many rounds of this cost a region should have. Each variant of its last one needs a program."""
    fixed_s = -StepCost().estimate_region_gain_s(1)
    gain_s = cost.gain_s - cost.following_s
    return next((n for n in range(1, MAX_ROUNDS) if n * gain_s >= MIN_GAIN_RATIO * fixed_s), MAX_ROUNDS)


def _describe(transcript: Transcript, call: TranscriptCall) -> ParameterCall:
    slots = (transcript.slots[number] for number in iter_slots(call.arguments))
    return ParameterCall(call.func, tuple(id(slot.value) for slot in slots if slot.role is SlotRole.PARAMETER))
