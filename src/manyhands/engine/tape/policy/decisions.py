"""Decides from counts which steps and regions are logged, recorded and followed.

1. A training step is recorded when its calls repeat. It need not wait if recording is cheap, or if its code is cached.
2. An evaluation, or an unusual step, waits until its hit count shows that a program would pay for its recording.
3. A region must save more time than entering and leaving it costs. A step that is divided into regions must save more
   than intercepting its other calls costs. A step that is one program always keeps it.
4. Logs, recordings, checks and following are paid from a budget, to which programs add what they save. While it is
   empty, nothing is logged. After several logs that have led to no program, the next ones come at ever longer
   intervals. Where following alone loses, `follow.bypass` ends it.

Each follower has its own budget, so that a training does not depend on the one before it. All times are estimates.
"""

import collections
import math
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from manyhands._internal.recording_mode import RecordingMode, read_recording_mode
from manyhands.engine.tape.backends import choose_backend
from manyhands.engine.tape.backends.backend import Backend
from manyhands.engine.tape.defer.bounds import MAX_CALLS, TOO_COSTLY
from manyhands.engine.tape.defer.costs import CALL_S, LOG_S, TRANSITION_S, StepCost
from manyhands.engine.tape.ir.calls import END_OF_STEP, SlotRole, Transcript
from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.match.symbols import Variation
from manyhands.engine.tape.match.thresholds import STEERED
from manyhands.engine.tape.policy.backoff import MAX_FAILURES, MAX_SKIPPED_STEPS, RARE, TOO_SMALL, Backoff
from manyhands.engine.tape.policy.ledger import ReplayStatistics
from manyhands.engine.tape.policy.loops import ParameterCall, choose_rounds, count_rounds, find_loop
from manyhands.engine.tape.replay.step_policy import StepPolicy
from manyhands.engine.tape.replay.steps import ProgramReplay

#: The budget starts with this time, and grows by this share of the time of the steps that torch computes. Half of its
#: start is kept for the first training step.
BUDGET_S, BUDGET_SHARE = 1.0, 0.02
#: It also covers this many recordings of the costliest calls that have repeated, and logs of each region of one step.
BUDGETED_RECORDINGS, BUDGETED_REGION_LOGS = 4, 8
#: Small calls earn that back slowly, so the cover for logs and for recordings ends at these times, plus that of a few
#: steps in torch.
MAX_LOGS_S, MAX_RECORDINGS_S, BUDGETED_STEPS = 0.75, 2.0, 4
#: A recording may take this much more than is left. Calls are not logged again while theirs would take more.
OVERDRAFT_S = 2.5
#: A recording that takes at most this long happens at the first hit, unless this many programs were used only once.
MAX_CHEAP_S, MAX_UNUSED = 0.1, 2
#: The steps that begin with the same call get at most this many recordings at a first hit.
MAX_EARLY_RECORDINGS = 4
#: In a run that may resume, this many programs with constant sizes come before one with symbolic sizes.
MAX_CONSTANT_PROGRAMS = 4
#: Such a run records at the first hit until it has made this many recordings.
MAX_RESUMABLE_RECORDINGS = 256
#: Calls without a log get one at this hit count, whatever the budget.
FIRST_LOG_HITS = 8
#: Steps whose calls are new count as rare in this many logs, and as varying afterwards.
MAX_RARE_LOGS = 2
#: Calls without a program back off only beyond this hit count.
MAX_HITS_WITHOUT_BACKOFF = 2
#: Misses are frequent if at most this many hits lie between them.
MAX_MISS_INTERVAL = 4
#: After this many logs without a program, the interval between logs doubles with each.
MAX_FAILED_LOGS = 8
#: After a bypass, steps get this many logs before they back off again. The second shows whether they repeat now.
LOGS_PER_LOOK = 2
#: Steps are searched for a loop once this many of their logs have differed.
MIN_LOOP_SEQUENCES = 4
#: A step that waits for its recording counts as at least this share of a failure.
MIN_WAITING_WEIGHT = 1 / 8
#: A mask ends a region if it selects too few values for a symbol in this share of the steps.
RARE_MASK_SHARE = 1 / 8
#: From this time on, a step is recorded for any batch size at once. A shorter one is cheap to record again.
MIN_LONG_STEP_S = 0.02
#: Divided steps go back to torch once following them has added this much time.
MAX_SLOWDOWN_S = 0.25
#: What has not gained gets another try whenever its hit count has grown by this factor.
RETRY_FACTOR = 8
#: Without symbolic sizes, one with this share of the steps is recorded at once. Others wait until they would pay.
USUAL_SIZE_SHARE = 1 / 2
#: This bounds the memory of the table of call sequences.
MAX_SEQUENCES = 4096
VARYING_CALLS = Reason("the calls differ from step to step", Cause.VARYING_CALLS)
TOO_DIVIDED = Reason("the native parts of the step are too small to gain", Cause.TOO_SMALL)
NEVER = Reason("MANYHANDS_RECORD is never")
_RETRIES = frozenset(RETRY_FACTOR**power for power in range(1, 12))


class RecordingPolicy:
    """The decisions of one `ProgramStore`."""

    def __init__(self, statistics: ReplayStatistics, policy: StepPolicy) -> None:
        self.statistics = statistics
        self._policy = policy
        self.mode = read_recording_mode()
        #: What programs have saved less all that was spent, and what has been added to `BUDGET_S`.
        self.gain_s = self._accrued_budget_s = self._extra_budget_s = self._step_budget_s = 0.0
        self._budgeted_step = 0
        self._has_trained = False
        #: The logs of all steps and regions.
        self.logs = 0
        #: By the hash of a transcript's keys.
        self.variations: dict[int, Variation] = {}
        #: The calls with which the rounds of loops begin, by their function, each with the rounds of a region.
        self.loop_heads: dict[Any, dict[ParameterCall, int]] = {}
        #: How often the mask at a line of code has selected too few values for a symbol, and where that is usual.
        self._rare_selections: collections.Counter[Hashable] = collections.Counter()
        self.rare_masks: set[Hashable] = set()

    @property
    def takes_all(self) -> bool:
        """Whether no estimate counts."""
        return self.mode is RecordingMode.ALWAYS or self._policy.takes_any_size

    # -- rules 1, 2 and 4 ------------------------------------------------------------------------------------------

    def is_worth_logging(self, start: StepStartRecord) -> bool:
        """Count a step or a region that no program fits; return whether to log it."""
        before_last, last = start.last_misses  # an epoch's last step and the next one's first often both differ
        self._has_trained |= start.is_training
        start.misses += 1
        start.last_misses = last, start.hits
        is_size_rare = not (start.backend.is_native or self.takes_all) and not self._count_size(start)
        if start.skips or start.misses <= 0 or self.mode is RecordingMode.NEVER or is_size_rare:
            return False
        if start.is_weightless and start.hits == 1:  # what has divided this step may not come again
            return False
        if self._needs_no_repeat(start) or self.takes_all:
            return True
        if not start.logs and start.hits >= FIRST_LOG_HITS:  # calls of unknown cost add nothing to the budget
            return True
        is_frequent = start.hits - last <= MAX_MISS_INTERVAL and start.hits - before_last <= 2 * MAX_MISS_INTERVAL
        is_usual = start.is_training and (is_frequent or not start.replays)
        return (is_usual or start.cost.pays_within(start.misses)) and self.has_budget() and self._can_afford(start)

    def count_affordable_calls(self, start: StepStartRecord) -> float:
        """Return where the next log has to end. A step of small calls may have grown, as an agent's episodes do."""
        return max(2 * start.cost.log_s, self._budget_s) / LOG_S if start.is_light and not self.takes_all else math.inf

    def explain_miss(self, start: StepStartRecord) -> Reason:
        """Return why calls that no program fits are not logged."""
        if self.mode is RecordingMode.NEVER:
            return NEVER
        return start.reason or (RARE if start.replays or self._can_afford(start) else TOO_COSTLY)

    def _count_size(self, start: StepStartRecord) -> bool:
        """Count a miss where each size needs a program of its own; return whether this one recurs enough for that."""
        if len(start.size_misses) > MAX_SEQUENCES:
            start.size_misses.clear()
        start.size_misses[start.size] += 1
        misses = start.size_misses[start.size]
        is_usual = misses >= USUAL_SIZE_SHARE * start.hits or len(start.size_misses) == 1
        return is_usual or (misses > 1 and start.cost.pays_within(misses))

    def find_reason_to_skip(self, start: StepStartRecord, transcript: Transcript, *, has_code: bool) -> Reason | None:
        """Count a complete log; return why it should get no program now, or None."""
        self.count_log(start, transcript)
        if not self.takes_all and (obstacle := start.backend.find_obstacle(transcript)):
            return obstacle
        if (start.is_weightless or transcript.calls[-1].func is not END_OF_STEP) and not self.pays_as_region(start, 0):
            start.failures += MAX_FAILURES * start.is_weightless  # a step has many such regions, and each log costs
            return TOO_SMALL
        if len(self.variations) > MAX_SEQUENCES:
            self.variations.clear()
        start.sequences.add(sequence := hash(tuple(transcript.keys)))
        variation = self.variations.setdefault(sequence, Variation())
        variation.add(transcript)
        variation.needs_constants |= not start.backend.is_native
        start.new_sequences = start.new_sequences + 1 if variation.hits == 1 else 0
        if self._needs_no_repeat(start, has_code=has_code):
            return None
        if variation.hits == 1:
            return RARE if start.logs <= MAX_RARE_LOGS or any(x.uses > 1 for x in start.replays) else VARYING_CALLS
        # Among the many lengths of a loop, such as an agent's episodes, one repeats by chance.
        is_chance = start.is_light and len(start.sequences) >= MIN_LOOP_SEQUENCES and find_loop(transcript)
        # The first call's size has been counted without logs.
        is_repeated = variation.is_repeated or (len(start.size_misses) > 1 and start.size not in start.recorded_sizes)
        if not is_chance and (is_repeated or start.backend.is_native):
            self._extend_budget(BUDGETED_RECORDINGS * (start.cost.record_s + start.cost.log_s), MAX_RECORDINGS_S, start)
        if not self.has_budget() or (variation.failure and variation.hits not in _RETRIES):
            return variation.failure or RARE
        return None if is_repeated or not variation.needs_constants else RARE

    def _needs_no_repeat(self, start: StepStartRecord, *, has_code: bool = False) -> bool:
        """Return whether a new kind of step gets a program at its first hit."""
        if self._policy.may_resume:
            return start.recordings <= MAX_CONSTANT_PROGRAMS and self.statistics.recordings < MAX_RESUMABLE_RECORDINGS
        if start.recordings >= MAX_EARLY_RECORDINGS or sum(replay.uses <= 1 for replay in start.replays) >= MAX_UNUSED:
            return False
        return has_code or self.takes_all or (start.cost.record_s <= MAX_CHEAP_S and self.has_budget())

    @property
    def _budget_s(self) -> float:
        return self.gain_s + BUDGET_S / (2 - self._has_trained) + self._accrued_budget_s + self._extra_budget_s

    def has_budget(self) -> bool:
        """Return whether another log or recording may be made."""
        return self._budget_s > 0 or self.takes_all

    def _limit_extra_s(self, start: StepStartRecord, limit_s: float) -> float:
        is_limited = self._policy.adapts and start.backend.is_native
        return limit_s + BUDGETED_STEPS * start.cost.eager_s if is_limited else math.inf

    def _extend_budget(self, time_s: float, limit_s: float, start: StepStartRecord) -> None:
        self._extra_budget_s = max(self._extra_budget_s, min(time_s, self._limit_extra_s(start, limit_s)))

    def _can_afford(self, start: StepStartRecord) -> bool:
        """Return whether the budget would cover one more log and a recording, if the calls turned out to repeat."""
        more_s = max(self._limit_extra_s(start, MAX_RECORDINGS_S) - self._extra_budget_s, 0.0)
        return self._budget_s + more_s + OVERDRAFT_S > start.cost.log_s + start.cost.record_s

    def pay_for_following(self, time_s: float) -> None:
        """Take a cost from the budget, but leave no debt: the bypass bounds these costs, and a debt would keep the next
        model from its program.
        """
        self.gain_s -= min(time_s, max(self._budget_s, 0.0))

    def pay_for_check(self, cost: StepCost) -> None:
        """Pay for repeating a program's calls in torch. A resumed run would have other checks, so its are free."""
        self.gain_s -= cost.eager_s * self._policy.adapts

    def count_log(self, start: StepStartRecord, transcript: Transcript, *, is_typical: bool = False) -> None:
        """Pay for a log, complete or not. A part that ``is_typical``, such as a loop's round, stands for its step."""
        self.statistics.note_slow_step()
        calls = transcript.calls
        self.logs += 1
        start.logs += 1
        start.failed_logs += 1
        if start.failed_logs > MAX_FAILED_LOGS and self._policy.adapts:
            start.misses = -min(2 ** (start.failed_logs - MAX_FAILED_LOGS // 2), MAX_SKIPPED_STEPS)
        start.cost = StepCost.of(transcript)
        start.parameters = frozenset(id(slot.value) for slot in transcript.slots if slot.role is SlotRole.PARAMETER)
        start.used |= start.parameters
        is_whole = len(calls) >= MAX_CALLS or any(call.func is END_OF_STEP for call in calls[-1:])
        is_light = all(time_s < TRANSITION_S for call in calls for time_s, _ in call.estimates)
        start.is_light = (is_whole or is_typical) and is_light and self._policy.adapts and start.backend.is_native
        self.gain_s -= start.cost.log_s
        self._extend_budget(2 * start.cost.log_s, MAX_LOGS_S, start)  # the first step often differs from the second
        if (
            start.logs == 1
            and start.is_training
            and start.parameters
            and not is_whole
            and start.cost.estimate_region_gain_s(1) > 0
        ):
            self._add_step_budget(BUDGETED_REGION_LOGS * start.cost.log_s)

    def _add_step_budget(self, time_s: float) -> None:
        """Add up the extra budgets of the regions of one step, such as its checkpointed layers."""
        step = self.statistics.native_steps + self.statistics.torch_steps.total()
        self._step_budget_s = time_s + self._step_budget_s * (step == self._budgeted_step)
        self._budgeted_step, self._extra_budget_s = step, max(self._extra_budget_s, self._step_budget_s)

    def count_torch(self, start: StepStartRecord, reason: Reason | None, waste: float = 0.0) -> None:
        """Note that torch has computed a step or a region; with a ``reason``, back off if that keeps happening. An
        attempt to replay it has cost ``waste`` times what a replay gains.
        """
        self._accrued_budget_s += BUDGET_SHARE * start.cost.eager_s
        if reason == RARE and len(start.size_misses) > 1 and not (waste or start.skips):
            return  # a rare size costs only its first call
        may_back_off = start.skips or start.replays or (start.hits > MAX_HITS_WITHOUT_BACKOFF and reason != RARE)
        if reason in STEERED and not start.replays:
            start.fail(reason, MAX_FAILURES + 1)
        elif reason is not None and may_back_off:
            of_waiting = max(min(waste, 1) * self._policy.adapts, MIN_WAITING_WEIGHT)
            start.fail(reason, of_waiting if reason == RARE else 1)

    def end_bypass(self, torch_s: float, retried: Iterable[StepStartRecord]) -> None:
        """Note that torch has computed for this time without the follower, and give some steps another try."""
        self._accrued_budget_s += BUDGET_SHARE * torch_s
        for start in retried:
            start.slowdown_s, start.skips, start.misses = 0.0, 0, 0
            start.failures = min(start.failures, MAX_FAILURES - LOGS_PER_LOOK)
            start.failed_logs = min(start.failed_logs, MAX_FAILED_LOGS + 1 - LOGS_PER_LOOK)

    # -- rule 3 ----------------------------------------------------------------------------------------------------

    def pays_as_region(self, start: StepStartRecord, nodes: int) -> bool:
        """Return whether the last log should become a region with this number of autograd nodes."""
        cost = start.cost
        # It may let the rest of its step be followed, and that is judged as a whole.
        is_provisional = self._policy.may_resume or (start.is_training and not start.is_weightless)
        return (
            self.takes_all or cost.estimate_region_gain_s(nodes) > 0 or (is_provisional and cost.gain_s > TRANSITION_S)
        )

    def find_too_small_reason(self, start: StepStartRecord) -> Reason | None:
        """Return the reason of a region that has been too small at its present size, unless it gets another try."""
        reason = start.small_sizes.get(start.size) if start.size else None
        if self._policy.may_resume:
            return reason if reason is None or reason.cause is Cause.FULL_DEVICE else TOO_SMALL
        if start.hits in _RETRIES:
            start.small_sizes.clear()  # its later calls may have grown
        return None if start.replays else reason

    def count_divided(self, first: StepStartRecord, saved_s: float, passed_calls: int, cause: Reason | None) -> None:
        """Note what the regions of a step have saved, and how many calls were intercepted only to be passed on."""
        first.division = cause or first.division
        if not (self._policy.may_resume or self.takes_all):
            first.slowdown_s = max(first.slowdown_s + passed_calls * CALL_S - saved_s, 0.0)

    @staticmethod
    def give_up_divided(firsts: Iterable[StepStartRecord]) -> bool:
        """Leave those of these steps to torch that following slows; return whether any of them was still followed."""
        slowed = [first for first in firsts if 0 < first.slowdown_s <= MAX_SLOWDOWN_S]
        for first in slowed:
            first.slowdown_s = math.inf
        return bool(slowed)

    def is_too_slow(self, first: StepStartRecord) -> bool:
        """Return whether following has slowed the steps that begin with this region enough to leave them to torch."""
        if first.slowdown_s > MAX_SLOWDOWN_S and first.hits in _RETRIES:
            first.slowdown_s = 0.0
        return first.slowdown_s > MAX_SLOWDOWN_S

    # -- where steps are divided -----------------------------------------------------------------------------------

    def learn_loop(self, start: StepStartRecord, transcript: Transcript) -> bool:
        """Let a region have a few rounds of a loop, if steps keep differing and that pays; return whether it does."""
        if start.new_sequences < MIN_LOOP_SEQUENCES or (loop := find_loop(transcript)) is None:
            return False
        known = self.loop_heads.get(loop.head.func, {}).get(loop.head, 0)
        if known == 1 or start.new_sequences < MIN_LOOP_SEQUENCES + known:  # the loop may end in any round of a region
            return False
        cost = start.cost.scale(1 / loop.rounds)
        rounds = choose_rounds(cost) if loop.is_uniform and not known else 1
        if cost.scale(rounds).estimate_region_gain_s(2) <= 0 and not self.takes_all:  # its state, and what it adds up
            return False
        self.loop_heads.setdefault(loop.head.func, {})[loop.head] = rounds
        start.has_later_regions = True
        return True

    def ends_rounds(self, func: Any, args: Sequence[Any], transcript: Transcript, position: int) -> bool:
        """Return whether a call at this position of a region would begin one round of a loop too many."""
        heads = self.loop_heads.get(func)
        if not heads or (head := ParameterCall.of(func, args)) not in heads:
            return False
        return count_rounds(transcript, head, position) >= heads[head]

    def count_rare_selection(self, site: Hashable, first: StepStartRecord) -> None:
        """Note that the mask at a line of code has selected too few values for a symbol."""
        self._rare_selections[site] += 1
        if self._rare_selections[site] >= RARE_MASK_SHARE * first.hits:
            self.rare_masks.add(site)


@dataclass
class StepStartRecord(Backoff):
    """The programs and usage counts of the steps or regions that begin with the same torch call."""

    replays: list[ProgramReplay] = field(default_factory=list)  # the likeliest first
    #: That of the tensors of its last first call.
    backend: Backend = field(default_factory=lambda: choose_backend(()))
    #: Without symbolic sizes: by the elements of the first call, how often no program has fitted.
    size_misses: collections.Counter[int] = field(default_factory=collections.Counter)
    recorded_sizes: set[int] = field(default_factory=set)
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
    #: Why those steps were last divided.
    division: Reason | None = None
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
