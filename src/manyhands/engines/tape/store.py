"""Caches the native programs of one training loop, and decides which steps and regions are worth recording."""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn

from manyhands._internal.host import process_memory
from manyhands.engines.tape.arena import Arena
from manyhands.engines.tape.backoff import MAX_DEBT, MAX_SKIPPED_STEPS, RARE, TOO_SMALL, Backoff
from manyhands.engines.tape.budget import CALL_S, Budget, StepCost
from manyhands.engines.tape.calls import END_OF_STEP, SlotRole, Transcript
from manyhands.engines.tape.early_start import EarlyStart
from manyhands.engines.tape.gradients import GradientBuffers
from manyhands.engines.tape.ir import UnrecordableStep
from manyhands.engines.tape.ledger import ReplayStatistics
from manyhands.engines.tape.program import count_torch_calls
from manyhands.engines.tape.regions.recording import RegionRecording
from manyhands.engines.tape.regions.replay import RegionReplay
from manyhands.engines.tape.regions.segments import partition
from manyhands.engines.tape.replay import MAX_IDLE_ARENA_B, ProgramReplay, TapeReplay
from manyhands.engines.tape.tape import Tape
from manyhands.engines.tape.variation import Symbols, Variation

#: How many kinds of step with the same first call may be recorded at first sight.
FREE_RECORDINGS = 4
#: That ends sooner if so many of their programs were used only once.
MAX_UNUSED = 2
#: A step that no program fits is logged if there was another among the last so many.
RECENT_STEPS = 4
#: A step that gains little is recorded once it would have earned its recording so many times.
DOUBTFUL_GAIN_RATIO = 4
#: An evaluation is estimated from a training step whose batch is up to so many times as large.
MAX_SIZE_RATIO = 2
#: From this estimated time on, a step is recorded for any batch size at once. A shorter one is cheap to record again.
MIN_LONG_STEP_S = 0.02
#: So many steps without an evaluation count as an epoch.
MIN_EPOCH_STEPS = 16
#: Limits of all programs together. They share their arenas, but each has copies of some inputs.
MAX_PROGRAMS = 256
MAX_INPUTS_B = 2**25
#: The programs of a model are freed once so many others have been trained since their last use.
MAX_IDLE_GENERATIONS = 4
#: The most steps that a model has to take before its first log.
MAX_PATIENCE = 256
VARYING_CALLS = "the calls differ from step to step"
#: Divided steps are left alone once following them has lost so much by estimate, and are tried again this seldom.
TOO_DIVIDED, MAX_LOSS_S, RETRY_STEPS = "the regions of the step are too small to gain", 0.25, 1024
#: The tables of first calls and of forms are cleared at this size.
MAX_REMEMBERED = 4096


@dataclass
class StepStartRecord(Backoff):
    """The programs and usage counts of the steps or regions that begin with the same torch call."""

    replays: list[ProgramReplay] = field(default_factory=list)  # the last used one first
    #: Why a region has to end before a call, by its position and function.
    cuts: dict[tuple[int, Any], str] = field(default_factory=dict)
    #: Of the last log: its cost, and the ids of its parameters.
    cost: StepCost = field(default_factory=StepCost)
    parameters: frozenset[int] = frozenset()
    #: The ids of the parameters of all its logs, and the keys of their `Variation`.
    used: set[int] = field(default_factory=set)
    forms: set[int] = field(default_factory=set)
    #: Whether a later region may be native if torch computes this one.
    leads_on: bool = False
    #: For runs that may resume, which have to repeat what they did at first sight: whether torch has computed all later
    #: regions too, the elements of the last first call, and those with which the region was too small.
    gives_up: bool = False
    size: int = 0
    small_sizes: set[int] = field(default_factory=set)
    #: What the steps that begin here have lost since they last gained.
    loss_s: float = 0.0
    sightings: int = 0
    #: How many models had been trained one after the other at its last sighting.
    generation: int = 0
    logs: int = 0
    recordings: int = 0
    has_advance: bool = False
    #: Whether it comes in every step of a training, unlike an evaluation.
    is_training: bool = True
    #: Of an evaluation: whether the model's training steps have the same calls and sizes again and again.
    is_steady: bool = False
    #: The steps that no program has fitted since the last recording, and the numbers of the last two.
    misses: int = 0
    last_misses: tuple[int, int] = 0, 0


class ProgramStore:
    """A cache of native programs, keyed by their first torch call. See `Follower` for the arguments."""

    def __init__(self, homes: GradientBuffers, *, keeps_graph: bool, may_resume: bool) -> None:
        self.statistics = ReplayStatistics()
        self.keeps_graph = keeps_graph
        self.may_resume = may_resume
        self.early = EarlyStart()
        self.homes = homes
        self._budget = Budget()
        self._starts: dict[Hashable, StepStartRecord] = {}
        self._variations: dict[int, Variation] = {}
        self._uses = self._steps_at_evaluation = 0
        #: The logs since the last new model, the sightings that it waits for its first, and whether it still does.
        self._model_logs = self._patience = 0
        self._is_waiting = False
        self._generation = self._steps_at_generation = 0
        self.clear()

    def clear(self) -> None:
        """Free all programs."""
        for start in self._starts.values():
            start.replays.clear()
        #: The program of the last native step.
        self.newest: TapeReplay | None = None
        self.homes.clear()
        #: These hold the copies of a step's inputs and parameters.
        self.input_arena, self.region_input_arena, self.weight_arena = Arena(), Arena(), Arena()
        self._has_made_way = False
        self._arena, self._backward_arena = Arena(), Arena()

    def forget(self, parameters: Collection[int]) -> None:
        """Free all that refers to the parameters with these ids. The garbage collector may call this at any time."""
        starts = dict(self._starts)  # the table may be in use
        for key in [key for key, start in starts.items() if not start.used.isdisjoint(parameters)]:
            start = starts.pop(key)
            self._starts = starts
            self.early.is_needed &= not start.is_training
            for form in start.forms:
                self._variations.pop(form, None)
        if (newest := self.newest) is not None and any(id(p) in parameters for p in newest.tape.weights.parameters):
            self.newest = None
        if self.homes.forget(parameters) and not any(start.replays for start in starts.values()):
            self._arena, self._backward_arena = Arena(), Arena()

    def note_new_model(self) -> None:
        """Let a model prove that it lasts before it is logged, if the models before it have not earned their logs."""
        self.early.reset()
        if self.early.steps >= self._steps_at_generation + RECENT_STEPS:
            self._generation, self._steps_at_generation = self._generation + 1, self.early.steps
            self._forget_idle()
        if self._model_logs:
            has_paid = self._budget.has_funds(with_advance=False)
            self._patience = 0 if has_paid else min(max(4 * self._patience, RECENT_STEPS), MAX_PATIENCE)
            self._is_waiting, self._model_logs = True, 0

    def _forget_idle(self) -> None:
        """Free the programs of old models, which keep a model alive if one of its parameters refers to it."""
        starts = list(self._starts.values())
        recent = [start.used for start in starts if self._generation - start.generation <= MAX_IDLE_GENERATIONS]
        self.forget({key for start in starts for key in start.used}.difference(*recent))

    def find_start(self, key: Hashable, ids: Collection[int], *, is_training: bool) -> StepStartRecord:
        """Count a step that begins with the call ``key`` on the parameters among ``ids``; return its record."""
        start = self._starts.get(key)
        if start is None:
            if len(self._starts) > MAX_REMEMBERED:
                self._starts = {key: start for key, start in self._starts.items() if start.replays}
            start = self._starts[key] = StepStartRecord(is_training=is_training, used=set(ids))
        start.sightings += 1
        start.generation = self._generation
        return start

    def estimate_evaluation(self, start: StepStartRecord, key: Hashable, tensors: Sequence[Tensor]) -> None:
        """Estimate a new evaluation, whose first call gets ``tensors``, by the steps that begin with the call ``key``.
        That saves a log.
        """
        replays = trained.replays if (trained := self._starts.get(key)) else []
        newest = self.newest
        if not replays and newest and _has_frozen(tensors) and _has_frozen(newest.tape.weights.parameters):
            replays, tensors = [newest], ()  # a step begins after its frozen layers
        if self.may_resume or not replays:
            return
        replay = max(replays, key=lambda replay: replay.uses)
        transcript = replay.tape.transcript
        variation = self._variations.get(hash(tuple(transcript.keys)))
        start.is_steady = variation is not None and not variation.has_varied and replay.uses > RECENT_STEPS
        inputs = [x.value for x in transcript.slots[: transcript.calls[1].first_slot] if x.role is SlotRole.INPUT]
        size = sum(x.numel() for x in tensors if type(x) is Tensor)
        if isinstance(replay, TapeReplay) and size <= MAX_SIZE_RATIO * sum(math.prod(x.shape) for x in inputs):
            cost = StepCost.of(transcript, has_grad=False)
            if cost.pays_as_region(0):
                start.cost, start.parameters = cost, frozenset(map(id, replay.tape.weights.parameters))

    def find_replay(self, start: StepStartRecord) -> ProgramReplay | None:
        """Return the last used program that is current, after dropping outdated ones."""
        for replay in start.replays[:]:
            if replay.is_current():
                if self._has_made_way and (replay is self.newest or replay.tape.program.arena_B > MAX_IDLE_ARENA_B):
                    self._has_made_way = False
                    process_memory.trim_heap()
                return replay
            if replay.flaw:
                self.drop(start, replay)
            elif replay.is_outdated():
                start.debt += 1
                start.replays.remove(replay)
                if isinstance(replay, TapeReplay):  # others would keep the old weights alive
                    self.clear()
                    break
        return None

    def make_way(self, start: StepStartRecord) -> None:
        """Free a large arena before torch computes a large step as an exception, so that both do not add up."""
        if (newest := self.newest) and not start.skips and not 0 < start.cost.eager_s < newest.cost.eager_s / 8:
            self._free_arena()

    def begin_evaluation(self) -> None:
        """Free a large arena after an epoch, since an evaluation needs less of it, and may need torch's memory."""
        if self.statistics.native_steps >= self._steps_at_evaluation + MIN_EPOCH_STEPS:
            self._free_arena()
        self._steps_at_evaluation = self.statistics.native_steps

    def _free_arena(self) -> None:
        if self.newest is not None and self._arena.peak_B > MAX_IDLE_ARENA_B:
            self._has_made_way = True
            self._arena.release()

    # -- decisions -------------------------------------------------------------------------------------------------

    def is_worth_logging(self, start: StepStartRecord) -> bool:
        """Count a step that no program fits; return whether to log it."""
        before_last, last = start.last_misses
        is_frequent = start.sightings - last <= RECENT_STEPS
        if start.cost.eager_s >= MIN_LONG_STEP_S:  # an epoch's last step and the next one's first often both differ
            is_frequent &= start.sightings - before_last <= 2 * RECENT_STEPS
        start.misses += 1
        start.last_misses = last, start.sightings
        if start.skips or (self._is_waiting and not start.logs and start.sightings <= self._patience):
            return False
        self._is_waiting &= bool(start.logs)
        if self._is_free(start):
            return True
        if start.is_training and (is_frequent or not start.replays):
            # If a gain is this small, so is the loss by waiting, and its estimate is the least certain.
            is_due = start.cost.pays_in_any_training() or start.cost.pays_within(start.misses / DOUBTFUL_GAIN_RATIO)
        else:  # it is expected to occur as often again as it has so far
            is_due = start.cost.pays_within(start.misses)
            is_due |= not start.is_training and is_frequent and self._budget.affords_evaluation(start.cost)
        if not is_due:
            return False
        return self._budget.has_funds() or (start.sightings > 1 and start.logs < RECENT_STEPS)

    def _is_free(self, start: StepStartRecord) -> bool:
        """Return whether a new kind of step is recorded at first sight."""
        unused = sum(replay.uses <= 1 for replay in start.replays)
        # A run that may resume gets symbols only after so many constant forms.
        if start.recordings >= FREE_RECORDINGS + self.may_resume or (unused >= MAX_UNUSED and not self.may_resume):
            return False
        if self.may_resume:
            return self.statistics.recordings < MAX_PROGRAMS
        return self._budget.is_trivial(start.cost)

    def _pays_as_region(self, start: StepStartRecord, nodes: int) -> bool:
        is_trial = self.may_resume or (start.is_training and start.cost.is_cheap_to_record())
        return start.cost.pays_as_region(nodes, is_trial=is_trial)

    def count_log(self, start: StepStartRecord, transcript: Transcript) -> None:
        """Pay for a log, complete or not."""
        start.logs += 1
        start.cost = StepCost.of(transcript)
        start.parameters = frozenset(id(slot.value) for slot in transcript.slots if slot.role is SlotRole.PARAMETER)
        start.used |= start.parameters
        self._model_logs += 1
        self._budget.spend(start.cost.log_s)

    def note_cut(self, start: StepStartRecord) -> None:
        """Let a region that has just become shorter be logged again, unless that keeps happening."""
        if len(start.cuts) <= RECENT_STEPS:
            start.logs = 0

    def find_objection(self, start: StepStartRecord, transcript: Transcript) -> str:
        """Count a complete log; return why no program should be made of it now, or an empty string."""
        self.count_log(start, transcript)
        if transcript.calls[-1].func is not END_OF_STEP and not self._pays_as_region(start, 0):
            return TOO_SMALL
        if len(self._variations) > MAX_REMEMBERED:
            self._variations.clear()
        start.forms.add(form := hash(tuple(transcript.keys)))
        variation = self._variations.setdefault(form, Variation())
        variation.add(transcript)
        if self._is_free(start):
            return ""
        is_expected = start.is_steady and start.logs == 1 and self._budget.affords_evaluation(start.cost)
        if variation.sightings == 1 and not is_expected:
            return RARE if start.logs <= MAX_UNUSED or any(x.uses > 1 for x in start.replays) else VARYING_CALLS
        if not start.has_advance:
            start.has_advance = True
            self._budget.advance(start.cost)
        elif not self._budget.has_funds(with_advance=not variation.failure):
            return variation.failure or RARE
        return "" if variation.is_repeated or not variation.needs_constants else RARE

    # -- recording -------------------------------------------------------------------------------------------------

    def record(self, start: StepStartRecord, tape: Tape, *, may_cut: bool) -> ProgramReplay:
        """Compile a logged step or region into a native program, and cache it. Raises `UnrecordableStep`."""
        transcript = tape.transcript
        if (variation := self._variations.get(hash(tuple(transcript.keys)))) is None:
            raise UnrecordableStep("its model is garbage")
        similar = [replay for replay in start.replays if replay.tape.transcript.keys == transcript.keys]
        for old in similar:
            transcript.kept |= old.tape.transcript.kept
        # A program of constant sizes binds nothing, so an epoch's short last batch gets one of its own.
        constant_forms = FREE_RECORDINGS if self.may_resume else 1 + any(replay.uses > 1 for replay in similar)
        varies = len(variation.samples) > constant_forms and not variation.needs_constants
        variation.has_varied |= varies
        guesses = not (self.may_resume or self.keeps_graph) and start.cost.eager_s >= MIN_LONG_STEP_S
        has_symbols = varies or (guesses and len(variation.samples) == 1)
        symbols = variation.make_symbols(transcript, may_cut=may_cut, guesses=guesses) if has_symbols else None
        for old in similar:
            keeps_more = transcript.kept != old.tape.transcript.kept
            if keeps_more or (symbols and not old.tape.program.sizes and old.uses <= 1):
                start.replays.remove(old)
                start.debt += keeps_more
        self._make_room()
        try:
            replay = self._compile(start, tape, symbols)
        except UnrecordableStep as error:
            if symbols is not None and type(error) is UnrecordableStep:
                variation.needs_constants |= not symbols.guessed
                variation.may_guess = False
            variation.failure = str(error) if symbols is None and type(error) is UnrecordableStep else ""
            raise
        start.replays.insert(0, replay)
        start.misses = 0
        self.statistics.programs += 1
        self.statistics.operators += replay.recording.operator_count
        self.statistics.torch_operators += count_torch_calls(replay.recording.code)
        return replay

    def _compile(self, start: StepStartRecord, tape: Tape, symbols: Symbols | None) -> ProgramReplay:
        transcript = tape.transcript
        parts = None if transcript.calls[-1].func is END_OF_STEP else partition(transcript)
        if parts is not None:
            nodes = sum(transcript.slots[numbers[0]].value.requires_grad for numbers in parts.heads.values())
            if not self._pays_as_region(start, nodes):
                raise UnrecordableStep(TOO_SMALL)
        self.statistics.recordings += 1
        start.recordings += 1
        self._budget.spend(start.cost.record_s)
        self._arena.release()
        tape.inputs.rewind()
        try:
            if parts is None:
                has_regions = not (self.keeps_graph or self.may_resume)
                return TapeReplay(
                    tape, symbols, self.homes, self._arena, keeps_graph=self.keeps_graph, has_regions=has_regions
                )
            process_memory.raise_mmap_threshold()  # or each step would get fresh pages for what the regions save
            return RegionReplay(
                tape, RegionRecording(tape, symbols, parts, arena=self._arena, backward_arena=self._backward_arena)
            )
        except (RuntimeError, TypeError, ValueError, IndexError) as error:
            raise UnrecordableStep(f"recording it fails ({str(error).partition(chr(10))[0]})") from error

    def _make_room(self) -> None:
        """Drop the programs that were not used for the longest time, until one more fits."""
        programs = [(replay, start) for start in self._starts.values() for replay in start.replays]
        programs.sort(key=lambda pair: -pair[0].last_use)
        while len(programs) >= MAX_PROGRAMS or sum(replay.tape.inputs.own_B for replay, _ in programs) > MAX_INPUTS_B:
            replay, start = programs.pop()
            start.replays.remove(replay)

    def drop(self, start: StepStartRecord, replay: ProgramReplay) -> None:
        """Discard a program. If it has a flaw, leave steps with the same first call to torch for a long time."""
        if replay in start.replays:
            start.replays.remove(replay)
        if replay.flaw:
            start.reason = replay.flaw
            start.debt += MAX_DEBT
            start.skips = MAX_SKIPPED_STEPS

    # -- outcomes --------------------------------------------------------------------------------------------------

    def count_native(self, start: StepStartRecord, replay: ProgramReplay) -> None:
        """Note that a program has computed a step or a region."""
        if isinstance(replay, TapeReplay):
            self.newest = replay
        self._uses = replay.last_use = self._uses + 1
        self._arena.note_run(replay.tape.program.arena_B)
        self.statistics.checks += replay.was_checked
        if replay.uses > 1:
            start.succeed()
            self._budget.earn(replay.cost, is_native=True)
            if replay.was_checked:
                self._budget.spend(replay.cost.eager_s)

    def count_divided(self, first: StepStartRecord, saved_s: float, passed_calls: int) -> None:
        """Note what the regions of a step have saved, and how many calls were intercepted in vain."""
        if not self.may_resume:
            first.loss_s = max(first.loss_s + passed_calls * CALL_S - saved_s, 0.0)

    def count_unfollowed(self, first: StepStartRecord) -> None:
        """Note that a step was left alone for its losses, which are forgiven in part now and then."""
        if not first.sightings % RETRY_STEPS:
            first.loss_s = 0.9 * MAX_LOSS_S

    def count_torch(self, start: StepStartRecord, reason: str | None) -> None:
        """Note that torch has computed a step or a region; with a ``reason``, back off if that keeps happening."""
        self._budget.earn(start.cost, is_native=False)
        if start.is_training and start.sightings == 2 and start.logs == 1 and start.cost.eager_s >= MIN_LONG_STEP_S:
            process_memory.keep_freed_memory()  # its recording has been put off, so torch computes many more
        if reason is not None and (start.skips or start.replays or (start.sightings > 2 and reason != RARE)):
            start.fail(reason)


def _has_frozen(tensors: Sequence[Tensor]) -> bool:
    return any(type(x) is nn.Parameter and not x.requires_grad for x in tensors)
