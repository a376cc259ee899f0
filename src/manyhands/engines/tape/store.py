"""Caches the native programs of one training loop, and decides which steps are worth logging and recording.

Recording takes as long as about ten steps, and logging as one or two. The decisions depend on counts alone, not on
times, so a run repeats bit for bit.
"""

from __future__ import annotations

import collections
from collections.abc import Hashable
from dataclasses import dataclass, field

from manyhands.engines.tape.arena import Arena
from manyhands.engines.tape.calls import Transcript
from manyhands.engines.tape.gradients import GradientBuffers
from manyhands.engines.tape.replay import TapeReplay
from manyhands.engines.tape.tape import Tape

#: How many kinds of step are recorded at first sight; further ones once they have occurred `MIN_SIGHTINGS` times.
FREE_RECORDINGS = 4
MIN_SIGHTINGS = 3
#: That ends sooner if so many programs with the same first call were used only once.
MAX_UNUSED = 2
#: Limits of all programs together. They share their arenas, but each has copies of strided and of written inputs.
MAX_PROGRAMS = 256
MAX_INPUTS_B = 2**25
#: After more steps than this in torch, each further one doubles the number of steps that are not even logged.
MAX_DEBT = 3
MAX_SKIPPED_STEPS = 4096
#: A step that is only logged to count its form costs less, and may pay later.
RARE, RARE_DEBT = "a step of this form is rare", 1 / 8
#: The counts of first calls and of forms are cleared at this size.
MAX_REMEMBERED = 4096


@dataclass
class StepStartRecord:
    """The programs and usage counts of the training steps that begin with the same torch call."""

    replays: list[TapeReplay] = field(default_factory=list)  # the last used one first
    sightings: int = 0
    #: Grows with each step that was logged or followed in vain, and shrinks with each native one.
    debt: float = 0.0
    #: How many further steps go straight to torch, and why.
    skips: int = 0
    reason: str = ""


@dataclass
class ReplayStatistics:
    """Counts of the training steps computed natively or by torch, and of the recorded programs and their operators."""

    native_steps: int = 0
    #: The steps that torch has computed, by their reason.
    torch_steps: collections.Counter[str] = field(default_factory=collections.Counter)
    recordings: int = 0
    #: The native steps that torch has repeated for a comparison.
    checks: int = 0
    #: The recordings that have become programs, their operators, and those of them that stay torch's.
    programs: int = 0
    operators: int = 0
    torch_operators: collections.Counter[str] = field(default_factory=collections.Counter)


class ProgramStore:
    """A cache of native programs, keyed by the first torch call of their step. See `Recording` for ``keeps_graph``."""

    def __init__(self, homes: GradientBuffers, *, keeps_graph: bool) -> None:
        self.statistics = ReplayStatistics()
        self._homes = homes
        self._keeps_graph = keeps_graph
        self._arena = Arena()
        #: These hold the copies of a step's inputs and parameters.
        self.input_arena = Arena()
        self.weight_arena = Arena()
        #: The program of the last native step.
        self.newest: TapeReplay | None = None
        self._starts: dict[Hashable, StepStartRecord] = {}
        self._sightings: collections.Counter[int] = collections.Counter()

    def find_start(self, key: Hashable) -> StepStartRecord:
        """Count a step that begins with the call ``key``, and return its record, after dropping outdated programs."""
        start = self._starts.get(key)
        if start is None:
            if len(self._starts) > MAX_REMEMBERED:
                self._starts = {key: start for key, start in self._starts.items() if start.replays}
            start = self._starts[key] = StepStartRecord()
        start.sightings += 1
        if start.replays and not start.replays[0].is_current():
            start.debt += 1
            self.clear()
        return start

    def is_worth_logging(self, start: StepStartRecord) -> bool:
        """Return whether to log a step for which there is no program."""
        is_early = self.statistics.recordings < FREE_RECORDINGS and len(self._starts) <= FREE_RECORDINGS
        return is_early or start.sightings >= MIN_SIGHTINGS

    def is_worth_recording(self, start: StepStartRecord, transcript: Transcript) -> bool:
        """Count a logged step; return whether to make a program of it."""
        if len(self._sightings) > MAX_REMEMBERED:
            self._sightings.clear()
        key = hash(tuple(transcript.keys))
        self._sightings[key] += 1
        is_first_log = start.sightings == MIN_SIGHTINGS and not start.replays and not start.debt
        unused = sum(replay.uses <= 1 for replay in start.replays)
        is_free = self.statistics.recordings < FREE_RECORDINGS and unused < MAX_UNUSED
        if is_free or is_first_log or self._sightings[key] >= MIN_SIGHTINGS:
            del self._sightings[key]
            return True
        if all(len(replay.tape.transcript.calls) != len(transcript.calls) for replay in start.replays):
            start.debt += 1  # not just shapes vary, but the calls, as with the length of an episode
        return False

    def record(self, start: StepStartRecord, tape: Tape) -> TapeReplay:
        """Compile a logged step into a native program, and cache it. Raises `UnrecordableStep`."""
        for old in [replay for replay in start.replays if replay.tape.transcript.keys == tape.transcript.keys]:
            tape.transcript.kept |= old.tape.transcript.kept  # the loop keeps other results now
            start.replays.remove(old)
            start.debt += 1
        self._make_room()
        statistics = self.statistics
        statistics.recordings += 1
        replay = TapeReplay(tape, self._homes, self._arena, keeps_graph=self._keeps_graph)
        start.replays.insert(0, replay)
        statistics.programs += 1
        statistics.operators += replay.recording.operator_count
        statistics.torch_operators += replay.recording.program.count_torch_calls()
        return replay

    def _make_room(self) -> None:
        """Drop the programs that were not used for the longest time, until one more fits."""
        programs = [(replay, start) for start in self._starts.values() for replay in start.replays]
        programs.sort(key=lambda pair: -pair[0].last_step)
        while len(programs) >= MAX_PROGRAMS or sum(replay.tape.inputs.own_B for replay, _ in programs) > MAX_INPUTS_B:
            replay, start = programs.pop()
            start.replays.remove(replay)
            start.sightings = 0

    def count_native_step(self, start: StepStartRecord, replay: TapeReplay) -> None:
        """Update the statistics after a native program has computed a step."""
        self.newest = replay
        self.statistics.native_steps += 1
        self.statistics.checks += replay.was_checked
        replay.last_step = self.statistics.native_steps
        if start.debt and replay.uses > 1:
            start.debt = max(start.debt - 1, 0.0)

    def count_torch_step(self, start: StepStartRecord | None, reason: str) -> None:
        """Count a step that fell back to torch, and back off from logging such steps if that keeps happening."""
        self.statistics.torch_steps[reason] += 1
        if start is not None and start.skips:
            start.skips -= 1
        elif start is not None and (start.replays or start.sightings >= MIN_SIGHTINGS):
            start.reason = reason
            start.debt += RARE_DEBT if reason == RARE else 1
            if start.debt > MAX_DEBT:
                start.skips = int(min(2 ** (start.debt - MAX_DEBT), MAX_SKIPPED_STEPS))

    def drop(self, start: StepStartRecord, replay: TapeReplay) -> None:
        """Discard a wrong program, and leave steps with the same first call to torch for a long time."""
        if replay in start.replays:
            start.replays.remove(replay)
        start.reason = replay.flaw
        start.debt += MAX_DEBT
        start.skips = MAX_SKIPPED_STEPS

    def clear(self) -> None:
        """Free all programs."""
        for start in self._starts.values():
            start.replays.clear()
        self.newest = None
        self._homes.clear()
        self.input_arena = Arena()
        self.weight_arena = Arena()
        self._arena = Arena()
