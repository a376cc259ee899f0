"""Decides which steps and regions are worth logging, recording and following, from their counts and the `Budget`."""

from __future__ import annotations

import collections
import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from manyhands.engines.tape.defer.budget import PASS_S, VAIN_LOGS_SHARE, Budget, StepCost, tolerates_logs
from manyhands.engines.tape.ir.calls import END_OF_STEP, SlotRole, Transcript
from manyhands.engines.tape.ir.reasons import Cause, Reason
from manyhands.engines.tape.match.variation import Variation
from manyhands.engines.tape.policy.backoff import MAX_DEBT, RARE, TOO_SMALL, Backoff
from manyhands.engines.tape.policy.ledger import ReplayStatistics
from manyhands.engines.tape.policy.loops import ParameterCall, choose_rounds, count_rounds, find_loop
from manyhands.engines.tape.replay.step_policy import StepPolicy
from manyhands.engines.tape.replay.steps import ProgramReplay, TapeReplay

#: How many kinds of step with the same first call may be recorded at first sight.
FREE_RECORDINGS = 4
#: That ends sooner if so many of their programs were used only once.
MAX_UNUSED = 2
#: A step that no program fits is logged if there was another among the last so many.
RECENT_STEPS = 4
#: A step that saves at most this share of its time is recorded once it would have earned that so many times.
SURE_GAIN, DOUBTFUL_GAIN_RATIO = 0.6, 4
#: An evaluation is estimated from a training step whose batch is up to so many times as large.
MAX_SIZE_RATIO = 2
#: From this estimated time on, a step is recorded for any batch size at once. A shorter one is cheap to record again.
MIN_LONG_STEP_S = 0.02
MAX_PROGRAMS = 256
#: The most steps that a model has to take before its first log.
MAX_PATIENCE = 256
VARYING_CALLS = Reason("the calls differ from step to step", Cause.VARYING_CALLS)
#: Divided steps are left alone once following them has lost so much by estimate, and are tried again this seldom.
MAX_LOSS_S, RETRY_STEPS = 0.25, 1024
#: Calls that are passed on may yet get a program, but one that loses will always do so. Its loss counts so many times.
REPLAY_LOSS_WEIGHT = 2.5
TOO_DIVIDED = Reason("the native parts of the step are too small to gain", Cause.TOO_SMALL)
#: A region that was too small is logged again at these sightings.
SMALL_RETRIES = frozenset(8**power for power in range(1, 12))
#: Calls of unknown cost are logged without funds after so many sightings, since they can set no allowance aside.
UNFUNDED_SIGHTINGS = 64
#: After so many logs in a row of calls that were never seen before, a step is divided at its loop, or logged ever more
#: rarely.
MAX_NEW_FORMS = 4
#: From so many calls on, a log goes on only while the budget pays for it.
MIN_LONG_LOG = 1024
MAX_LIGHT_OPERATOR_S, MIN_LIGHT_CALLS = 1e-4, 32
#: A mask is left to torch for good once it has selected at most one value in this share of the steps.
MAX_RARE_SHARE = 1 / 8
#: The tables of first calls and of forms are cleared at this size.
MAX_REMEMBERED = 4096


@dataclass
class StepStartRecord(Backoff):
    """The programs and usage counts of the steps or regions that begin with the same torch call."""

    replays: list[ProgramReplay] = field(default_factory=list)  # the last used one first
    #: Why a region has to end before a call, by its position and its function, or None for any.
    cuts: dict[tuple[int, Any], Reason] = field(default_factory=dict)
    #: Of the last log: its cost, and the ids of its parameters.
    cost: StepCost = field(default_factory=StepCost)
    parameters: frozenset[int] = frozenset()
    #: The ids of the parameters of all its logs, and the keys of their `Variation`.
    used: set[int] = field(default_factory=set)
    forms: set[int] = field(default_factory=set)
    #: Whether a later region may be native if torch computes this one.
    leads_on: bool = False
    #: For runs that may resume, which have to repeat what they did at first sight: whether torch has computed all later
    #: regions too.
    gives_up: bool = False
    #: The elements of the last first call, and those with which the region was too small, each with the reason that
    #: its step has given.
    size: int = 0
    small_sizes: dict[int, Reason] = field(default_factory=dict)
    #: What the steps that begin here have lost since they last gained.
    loss_s: float = 0.0
    #: The `StepCost.log_excess_s` of its logs since the last recording, less their allowance.
    vain_s: float = 0.0
    sightings: int = 0
    #: How many models had been trained one after the other at its last sighting.
    generation: int = 0
    logs: int = 0
    recordings: int = 0
    #: Whether one of its programs has come into steady use.
    has_credit: bool = False
    #: How many of its last logs have had calls that were never seen before.
    new_forms: int = 0
    #: The functions whose numbers are inputs, and how many programs a changed float or a moved parameter has outdated.
    changing: set[Any] = field(default_factory=set)
    outdated: int = 0
    #: Of a step's first region: whether any region has filled a tensor that `torch.zeros` or the like may have made.
    fills_tensors: bool = False
    #: Likewise, the least that all calls of the last divided step take in torch.
    step_s: float = 0.0
    #: Whether its last log had many calls, all too small for the native kernels of single layers.
    is_light: bool = False
    #: Whether it begins after a cut at no parameter. It then ends before the first, so that layers can share it.
    is_anywhere: bool = False
    #: Whether it follows other rounds of a loop. The first rounds often have other calls.
    is_in_loop: bool = False
    #: Whether it comes in every step of a training, unlike an evaluation.
    is_training: bool = True
    #: Of an evaluation: whether the model's training steps have the same calls and sizes again and again.
    is_steady: bool = False
    #: The steps that no program has fitted since the last recording, and the numbers of the last two.
    misses: int = 0
    last_misses: tuple[int, int] = 0, 0


class RecordingPolicy:
    """The decisions of one `ProgramStore`."""

    def __init__(self, statistics: ReplayStatistics, policy: StepPolicy) -> None:
        self.statistics = statistics
        self._policy = policy
        self.budget = Budget()
        #: By the hash of a transcript's keys.
        self.variations: dict[int, Variation] = {}
        #: The logs since the last new model, the sightings that it waits for its first, and whether it still does.
        self._model_logs = self._patience = 0
        self._is_waiting = False
        #: Whether no training step of the last new model has been logged.
        self._is_untried = True
        #: The calls with which the rounds of loops begin, by their function, each with the rounds of a region.
        self.loop_heads: dict[Any, dict[ParameterCall, int]] = {}
        #: How often the mask at a line of code has selected too few values for a symbol, and where that is usual.
        self._rare_selections: collections.Counter[Hashable] = collections.Counter()
        self.rare_masks: set[Hashable] = set()

    def note_new_model(self) -> None:
        """Let a model prove that it lasts before it is logged, if the models before it have not earned their logs."""
        self._is_untried = True
        if self._model_logs:
            has_paid = self.budget.has_funds(with_advance=False)
            self._patience = 0 if has_paid else min(max(4 * self._patience, RECENT_STEPS), MAX_PATIENCE)
            self._is_waiting, self._model_logs = True, 0

    def estimate_evaluation(self, start: StepStartRecord, replay: ProgramReplay, tensors: Sequence[Tensor]) -> None:
        """Estimate a new evaluation, whose first call gets ``tensors``, by the program of a training step."""
        transcript = replay.tape.transcript
        variation = self.variations.get(hash(tuple(transcript.keys)))
        start.is_steady = variation is not None and not variation.has_varied and replay.uses > RECENT_STEPS
        inputs = [x.value for x in transcript.slots[: transcript.calls[1].first_slot] if x.role is SlotRole.INPUT]
        size = sum(x.numel() for x in tensors if type(x) is Tensor)
        if isinstance(replay, TapeReplay) and size <= MAX_SIZE_RATIO * sum(math.prod(x.shape) for x in inputs):
            cost = StepCost.of(transcript, has_grad=False)
            if cost.pays_as_region(0):
                start.cost, start.parameters = cost, frozenset(map(id, replay.tape.weights.parameters))

    def recall_small(self, start: StepStartRecord) -> Reason | None:
        """Return the reason of a region that has been too small at its present size, unless it gets another try."""
        reason = start.small_sizes.get(start.size) if start.size else None
        if self._policy.may_resume:
            return reason and TOO_SMALL
        if start.sightings in SMALL_RETRIES:
            start.small_sizes.clear()  # its later calls may have grown
        return None if start.replays else reason

    def is_worth_logging(self, start: StepStartRecord, first: StepStartRecord) -> bool:
        """Count a region that no program fits, in a step that has begun with ``first``; return whether to log it."""
        before_last, last = start.last_misses
        is_frequent = start.sightings - last <= RECENT_STEPS
        if start.cost.eager_s >= MIN_LONG_STEP_S:  # an epoch's last step and the next one's first often both differ
            is_frequent &= start.sightings - before_last <= 2 * RECENT_STEPS
        start.misses += 1
        start.last_misses = last, start.sightings
        if (
            start.skips
            or start.misses <= 0
            or (self._is_waiting and not start.logs and start.sightings <= self._patience)
        ):
            return False
        if start.is_anywhere and start.sightings == 1:  # what has divided this step may not come again
            return False
        self._is_waiting &= bool(start.logs)
        if self._is_free(start):
            return True
        if start.is_training and (is_frequent or not start.replays):
            # If a gain is this small, so is the loss by waiting, and its estimate is the least certain.
            is_due = start.cost.pays_in_any_training(first.step_s, max(start.sightings / first.sightings, 1))
            is_doubtful = start.cost.gain_s <= SURE_GAIN * start.cost.eager_s
            is_due |= start.cost.pays_within(start.misses / (DOUBTFUL_GAIN_RATIO if is_doubtful else 1))
        else:  # it is expected to occur as often again as it has so far
            is_due = start.cost.pays_within(start.misses)
            is_due |= not start.is_training and is_frequent and self.budget.affords_evaluation(start.cost)
        if not is_due or (self._policy.adapts and not tolerates_logs(start.vain_s + 2 * start.cost.log_excess_s)):
            return False
        if start.sightings > 1:
            self.budget.advance(start.cost)
        is_first_look = (self._is_untried and start.is_training) or start.sightings >= UNFUNDED_SIGHTINGS
        return self.budget.has_funds() or (is_first_look and not start.cost.log_s)

    def is_log_too_long(self, start: StepStartRecord, transcript: Transcript) -> bool:
        """Return whether a log of very many small calls should end here. What it has shown then decides on the next."""
        count = len(transcript.calls)
        if count < MIN_LONG_LOG or count % (MIN_LONG_LOG // 4) or not self._policy.adapts:
            return False
        cost = StepCost.of(transcript)
        return not (self.budget.affords_log(cost) and tolerates_logs(start.vain_s + cost.log_excess_s))

    def _is_free(self, start: StepStartRecord) -> bool:
        """Return whether a new kind of step is recorded at first sight."""
        unused = sum(replay.uses <= 1 for replay in start.replays)
        # A run that may resume gets symbols only after so many constant forms.
        if start.recordings >= FREE_RECORDINGS + self._policy.may_resume or (
            unused >= MAX_UNUSED and not self._policy.may_resume
        ):
            return False
        if self._policy.may_resume:
            return self.statistics.recordings < MAX_PROGRAMS
        return self.budget.is_trivial(start.cost)

    def pays_as_region(self, start: StepStartRecord, nodes: int) -> bool:
        """Return whether the last log should become a region with so many autograd nodes."""
        is_trial = start.is_training and start.cost.is_cheap_to_record() and not start.is_anywhere
        is_trial |= self._policy.may_resume
        return self._policy.takes_any_size or start.cost.pays_as_region(nodes, is_trial=is_trial)

    def count_log(self, start: StepStartRecord, transcript: Transcript) -> None:
        """Pay for a log, complete or not."""
        self.statistics.note_slow_step()
        start.logs += 1
        start.cost = StepCost.of(transcript)
        start.parameters = frozenset(id(slot.value) for slot in transcript.slots if slot.role is SlotRole.PARAMETER)
        start.used |= start.parameters
        slowest_s = max((time_s for call in transcript.calls for time_s, _ in call.estimates), default=math.inf)
        start.is_light = (
            slowest_s < MAX_LIGHT_OPERATOR_S and len(transcript.calls) > MIN_LIGHT_CALLS and self._policy.adapts
        )
        start.vain_s += start.cost.log_excess_s
        self._model_logs += 1
        self._is_untried &= not start.is_training
        self.budget.spend(start.cost.log_s)

    def learn_loop(self, start: StepStartRecord, transcript: Transcript) -> bool:
        """Let a region have a few rounds of a loop, if steps keep differing and that pays; return whether it does."""
        if start.new_forms < MAX_NEW_FORMS or (loop := find_loop(transcript)) is None:
            return False
        known = self.loop_heads.get(loop.head.func, {}).get(loop.head, 0)
        if known == 1 or start.new_forms < MAX_NEW_FORMS + known:  # the loop may end in any round of a region
            return False
        cost = start.cost.scale(1 / loop.rounds)
        rounds = choose_rounds(cost) if loop.is_uniform and not known else 1
        if not cost.scale(rounds).pays_as_region(2):  # its state, and what it adds up
            return False
        self.loop_heads.setdefault(loop.head.func, {})[loop.head] = rounds
        start.leads_on = True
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
        if self._rare_selections[site] >= MAX_RARE_SHARE * first.sightings:
            self.rare_masks.add(site)

    def find_objection(self, start: StepStartRecord, transcript: Transcript) -> Reason | None:
        """Count a complete log; return why no program should be made of it now, or None."""
        self.count_log(start, transcript)
        if (start.is_anywhere or transcript.calls[-1].func is not END_OF_STEP) and not self.pays_as_region(start, 0):
            start.debt += MAX_DEBT * start.is_anywhere  # a step has many such regions, and each log costs
            return TOO_SMALL
        if len(self.variations) > MAX_REMEMBERED:
            self.variations.clear()
        start.forms.add(form := hash(tuple(transcript.keys)))
        variation = self.variations.setdefault(form, Variation())
        variation.add(transcript)
        start.new_forms = start.new_forms + 1 if variation.sightings == 1 else 0
        if start.new_forms > MAX_NEW_FORMS and self._policy.adapts:
            start.misses = -(2 ** min(start.new_forms - MAX_NEW_FORMS, 12))
        if self._is_free(start):
            return None
        is_expected = start.is_steady and start.logs == 1 and self.budget.affords_evaluation(start.cost)
        if variation.sightings == 1 and not is_expected:
            return RARE if start.logs <= MAX_UNUSED or any(x.uses > 1 for x in start.replays) else VARYING_CALLS
        self.budget.advance(start.cost)
        if not self.budget.has_funds(with_advance=not variation.failure):
            return variation.failure or RARE
        return None if variation.is_repeated or not variation.needs_constants else RARE

    def count_divided(self, first: StepStartRecord, saved_s: float, passed_calls: int) -> None:
        """Note what the regions of a step have saved, and how many calls were intercepted in vain."""
        if not self._policy.may_resume:
            self.budget.spend(min(passed_calls * PASS_S, MAX_LOSS_S))
            first.loss_s = max(first.loss_s + passed_calls * PASS_S - min(saved_s, REPLAY_LOSS_WEIGHT * saved_s), 0.0)

    def count_unfollowed(self, first: StepStartRecord) -> None:
        """Note that a step was left alone for its losses, which are forgiven in part now and then."""
        if not first.sightings % RETRY_STEPS:
            first.loss_s = 0.9 * MAX_LOSS_S

    def count_torch(self, start: StepStartRecord, reason: Reason | None, waste: float = 0.0) -> None:
        """Note that torch has computed a step or a region; with a ``reason``, back off if that keeps happening. For
        ``waste``, see `Backoff.fail`.
        """
        self.budget.set_aside(start.cost)
        start.vain_s -= VAIN_LOGS_SHARE * start.cost.eager_s
        if reason is not None and (start.skips or start.replays or (start.sightings > 2 and reason != RARE)):
            start.fail(reason, waste if self._policy.adapts else 0.0)
