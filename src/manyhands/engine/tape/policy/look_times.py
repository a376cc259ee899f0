"""Measures what a look has lost, by comparing its rounds with those of the bypass that follows. Only reports use this.

While the engine watches torch's calls, no clock can tell its time from torch's. In a bypass there is only torch's.
"""

from time import perf_counter
from typing import NamedTuple

from manyhands.engine.kernels.bindings.kernels import kernel_clock
from manyhands.engine.tape.ir.reasons import Reason
from manyhands.engine.tape.policy.ledger import RECORDING, ReplayStatistics, TimeAccount

#: A bypass has to last this many rounds to stand for torch.
MIN_PLAIN_ROUNDS = 4
#: Its rounds are timed together until they have taken this long, since timing each would slow short ones.
MIN_TIMED_S = 0.01


class _Times(NamedTuple):
    """Parts of `ReplayStatistics`, or the differences of two readings."""

    training_s: float = 0.0
    #: The time of steps, evaluations and updates, but for recording.
    work_s: float = 0.0
    watched_s: float = 0.0
    recording_s: float = 0.0


class LookTimes:
    """Moves the ``watched_s`` of looks out of the statistics, and adds to their ``lost_s`` what was not torch's."""

    def __init__(self, statistics: ReplayStatistics) -> None:
        self._statistics = statistics
        self._began = self._look = _Times()
        self._reason: Reason | None = None
        self._look_rounds = 1
        self._rounds = self._timed_rounds = 0
        self._clock_s = self._due_s = self._lost_s = 0.0

    def _read(self) -> _Times:
        own = self._statistics
        recording_s = own.torch_s.get(RECORDING, 0.0)
        return _Times(
            own.last_s - own.first_s, own.charged_s + kernel_clock.total_s - recording_s, own.watched_s, recording_s
        )

    def begin_look(self) -> None:
        """Note that a look has begun with the round that is about to be charged."""
        self._began = self._read()

    def begin_bypass(self, look_rounds: int, reason: Reason) -> None:
        """Note that the look has ended after these rounds, and why torch computes the next."""
        now = self._read()
        self._look = _Times(*(after - before for before, after in zip(self._began, now, strict=True)))
        self._began, self._look_rounds, self._reason = now, look_rounds, reason
        self._rounds = self._timed_rounds = 0
        self._clock_s = self._statistics.read_clock()
        self._due_s = self._lost_s = 0.0

    def count_rounds(self, count: int) -> None:
        """Note rounds of the bypass."""
        self._rounds += count
        if (now_s := perf_counter()) < self._due_s:
            return
        self._due_s = now_s + MIN_TIMED_S
        statistics, look = self._statistics, self._look
        # Nothing shows where a round begins, so torch's part of it is taken to be at most that of the look's rounds.
        torch_s = look.work_s / self._look_rounds * (self._rounds - self._timed_rounds)
        statistics.charge(max(self._clock_s, statistics.read_clock() - torch_s), TimeAccount(0.0, self._reason))
        self._clock_s = statistics.read_clock()
        if self._rounds >= MIN_PLAIN_ROUNDS:
            round_s = (statistics.last_s - statistics.first_s - self._began.training_s) / self._rounds
            excess_s = max(look.training_s - self._look_rounds * round_s, 0.0)
            lost_s = min(excess_s - look.recording_s, look.watched_s)  # recording is known to be ours
            statistics.watched_s -= look.watched_s * (self._timed_rounds < MIN_PLAIN_ROUNDS)
            statistics.lost_s += lost_s - self._lost_s
            self._lost_s = lost_s
        self._timed_rounds = self._rounds
