"""What is known of the steps or regions that begin with the same torch call."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from manyhands.engine.tape.defer.costs import StepCost
from manyhands.engine.tape.ir.reasons import Reason
from manyhands.engine.tape.policy.backoff import Backoff
from manyhands.engine.tape.replay.steps import ProgramReplay


@dataclass
class StepStartRecord(Backoff):
    """The programs and usage counts of the steps or regions that begin with the same torch call."""

    replays: list[ProgramReplay] = field(default_factory=list)  # the likeliest first
    #: Why a region has to end before a call, by its position and its function, or None for any.
    cuts: dict[tuple[int, Any], Reason] = field(default_factory=dict)
    #: Of the last log: its cost, and the ids of its parameters.
    cost: StepCost = field(default_factory=StepCost)
    parameters: frozenset[int] = frozenset()
    #: The ids of the parameters of all its logs, and the keys of their `Variation`.
    used: set[int] = field(default_factory=set)
    sequences: set[int] = field(default_factory=set)
    #: Whether a later region may be native if torch computes this one.
    has_later_regions: bool = False
    #: For runs that may resume, which have to repeat what they did at the first hit: whether torch has computed all
    #: later regions too.
    has_fallen_back: bool = False
    #: The elements of the last first call, and those with which the region was too small, each with the reason that
    #: its step has given.
    size: int = 0
    small_sizes: dict[int, Reason] = field(default_factory=dict)
    #: The time that following has added to the steps that begin here, since they last gained.
    slowdown_s: float = 0.0
    #: How often its first call has been made.
    hits: int = 0
    #: How many models had been trained one after the other at its last hit.
    generation: int = 0
    logs: int = 0
    recordings: int = 0
    #: The logs since its last program.
    failed_logs: int = 0
    #: How many of its last logs have had calls that were never seen before.
    new_sequences: int = 0
    #: The functions whose numbers are inputs, and how many programs a changed float has outdated.
    changing: set[Any] = field(default_factory=set)
    outdated: int = 0
    #: Of a step's first region: whether any region has filled a tensor that `torch.zeros` or the like may have made.
    fills_tensors: bool = False
    #: Whether its last log was a whole step, whose calls are all too small for the native kernels of single layers.
    is_light: bool = False
    #: Whether it begins after a cut at no parameter. It then ends before the first, so that layers can share it.
    is_weightless: bool = False
    #: Whether it follows other rounds of a loop. The first rounds often have other calls.
    is_in_loop: bool = False
    #: Whether it comes in every step of a training, unlike an evaluation.
    is_training: bool = True
    #: The steps that no program has fitted since the last recording, and the numbers of the last two.
    misses: int = 0
    last_misses: tuple[int, int] = 0, 0
    #: The number of the last program, and its uses in a row.
    _last: int = 0
    _streak: int = 0
    #: By the number of a program, how long its last streak was, and which has followed.
    _successors: dict[int, tuple[int, int]] = field(default_factory=dict)

    def expect_next(self, replay: ProgramReplay) -> None:
        """After a use of one of several programs, put first the one that followed its last streak of this length.

        The steps of a critic and a generator begin alike, and a program that takes over has to compute that again.
        """
        if replay.number != self._last:
            self._successors = {
                x.number: self._successors[x.number] for x in self.replays if x.number in self._successors
            }
            self._successors[self._last] = self._streak, replay.number
            self._last, self._streak = replay.number, 0
        self._streak += 1
        length, following = self._successors.get(self._last, (0, 0))
        if length == self._streak:
            self.replays.sort(key=lambda x: x.number != following)
