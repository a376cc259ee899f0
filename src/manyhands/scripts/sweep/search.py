"""Adds the trials of a search to its sweep: first its candidates, and then their leaders' confirmation."""

import logging
import math
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from manyhands.errors import ManyhandsError
from manyhands.scripts.sweep.curves import MetricCourse
from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.inputs import CodeVersion
from manyhands.scripts.sweep.metrics import parse_metrics
from manyhands.scripts.sweep.optimizer import CandidateScore, TrialPruner, draw_values
from manyhands.scripts.sweep.settings import Settings, name_trial
from manyhands.scripts.sweep.space import LEADERS
from manyhands.scripts.sweep.sweep import ScriptSweep

log = logging.getLogger(__name__)

#: If so many trials end and none has a value, the command is wrong rather than its values.
MAX_BLIND_TRIALS = 8


class _Outcome(NamedTuple):
    """``loss`` is the objective with the sign by which lower is better, and infinite for a trial that has none."""

    loss: float
    stopped_at: int = 0
    is_outdated: bool = False


class SweepSearch:
    """It extends the sweep's grid and its search in place, and stores them before any new trial starts."""

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder) -> None:
        assert sweep.search is not None
        self._sweep = sweep
        self._space = space = sweep.search
        self._folder = folder
        self._metric = next(x for x in parse_metrics(sweep.metrics) if x.name == sweep.objective)
        self._sign = -1 if sweep.is_maximized else 1
        self._outcomes: dict[str, _Outcome] = {}
        self._has_value = self._has_chosen_leaders = False
        #: For each search, its candidates with the names of their trials.
        self._tried: dict[tuple[str, ...], list[tuple[Settings, list[str]]]] = {
            space.get_group(x): [] for x in space.fixed
        }
        #: By the fixed settings, which include the seed. Each needs a trial that is done.
        self._pruners: dict[tuple[str, ...], TrialPruner] = {}
        self._unjudged: dict[tuple[str, ...], dict[str, list[float]]] = defaultdict(dict)
        self._has_running_values = False
        #: By the same key, the length of the first whole curve, and the time that it has taken.
        self._wholes: dict[tuple[str, ...], tuple[int, float]] = {}
        #: When each attempt was first seen, and how long one has taken from then until its first value.
        self._began: dict[Path, float] = {}
        self._start_s: float | None = None
        for candidate in space.candidates:
            self._register(candidate)
        self._version = CodeVersion(sweep)
        for settings in sweep.grid:
            self._read_earlier(settings)

    def _register(self, candidate: Settings) -> list[Settings]:
        trials = self._space.list_trials(candidate)
        self._tried.get(self._space.get_group(candidate), []).append((candidate, list(map(name_trial, trials))))
        return trials

    def extend(self) -> list[int]:
        """Add trials, and return their numbers. There are none while the leaders are not known, and at the end."""
        if len(self._outcomes) >= MAX_BLIND_TRIALS and not self._has_value:
            raise ManyhandsError(
                f"None of the first {len(self._outcomes)} trials has given a number for {self._metric.name}, so the "
                "search ends."
            )
        numbers: list[int] = []
        grid, before = self._sweep.grid, (self._sweep.grid.size, list(self._space.leaders), len(self._space.exhausted))
        while not numbers and (trials := self._add_candidate() or self._add_leaders()):
            for settings in trials:
                grid.append(settings)
                numbers += [grid.size - 1] * (not self._read_earlier(settings))
        if before != (grid.size, self._space.leaders, len(self._space.exhausted)):
            self._folder.store(self._sweep)
        return numbers

    def _read_earlier(self, settings: Settings) -> bool:
        """Take the result that an earlier command has left for a trial, and return whether there is one."""
        if (record := self._folder.get_record(settings)).status != "missing":
            is_outdated = record.status != "failed" and self._version.find_change(record) is not None
            self.note_result(record, is_outdated=is_outdated)
        return record.status != "missing"

    def _add_candidate(self) -> list[Settings]:
        space = self._space
        for group, tried in sorted(self._tried.items(), key=lambda item: len(item[1])):
            if len(tried) >= space.count or group in space.exhausted:
                continue
            if (values := draw_values(space, [(x, self._score(names)) for x, names in tried])) is None:
                log.warning("the search has found no further values after %d candidates", len(tried))
                space.exhausted.append(group)
                continue
            fixed = (name for name in space.fixed.names if name not in space.repeated)
            space.candidates.append(candidate := {**values, **dict(zip(fixed, group, strict=True))})
            space.leaders.clear()
            return self._register(candidate)
        return []

    def _add_leaders(self) -> list[Settings]:
        space = self._space
        if not space.fresh_seeds or self._has_chosen_leaders:
            return []
        leaders = []
        for tried in self._tried.values():
            scores = [(self._score(names), x) for x, names in tried if not self._is_outdated(names)]
            if any(score.loss is None for score, _ in scores):
                return []
            done = [(score.loss or 0.0, x) for score, x in scores if not score.stopped_at and score.loss != math.inf]
            leaders += [x for _, x in sorted(done, key=lambda pair: pair[0])[:LEADERS]]
        space.leaders[:] = leaders
        self._has_chosen_leaders = True
        known = set(map(name_trial, self._sweep.grid))
        return [
            x for leader in leaders for x in space.list_trials(leader, are_fresh=True) if name_trial(x) not in known
        ]

    def _is_outdated(self, names: Sequence[str]) -> bool:
        return any(self._outcomes[name].is_outdated for name in names if name in self._outcomes)

    def _score(self, names: Sequence[str]) -> CandidateScore:
        if not all(name in self._outcomes for name in names):
            return CandidateScore()
        outcomes = [self._outcomes[name] for name in names]
        if (loss := statistics.fmean(x.loss for x in outcomes)) == math.inf:
            return CandidateScore(loss)
        return CandidateScore(loss, min((x.stopped_at for x in outcomes if x.stopped_at), default=0))

    def note_result(self, record: TrialRecord, *, is_outdated: bool = False) -> None:
        """Take a trial that has ended."""
        settings, name = record.settings, name_trial(record.settings)
        trial, has_ended_well = self._folder.trials / name, record.status != "failed"
        needs_curve = self._space.stops_early or self._sweep.at_best_epoch or record.status == "stopped"
        course = self._metric.read_course(trial, settings) if has_ended_well and needs_curve else None
        losses = self._convert([x.value for x in course.points]) if course else []
        if (
            has_ended_well
            and not (losses and self._sweep.at_best_epoch)
            and (last := self._metric.read(trial, settings))
        ):
            loss = self._convert([last.value])[0]
        else:
            loss = losses[-1] if losses else math.inf
        self._has_value |= loss != math.inf
        self._outcomes[name] = _Outcome(loss, max(len(losses), 1) * (record.status == "stopped"), is_outdated)
        is_fresh = settings.get(self._space.seed) in self._space.fresh_seeds
        if course and self._space.stops_early and not (is_outdated or is_fresh):
            self._note_curve(record, course, is_whole=record.status == "done" and loss != math.inf)

    def _note_curve(self, record: TrialRecord, course: MetricCourse, *, is_whole: bool) -> None:
        key = self._get_key(record.settings)
        self._unjudged[key][name_trial(record.settings)] = self._convert([x.value for x in course.points])
        if is_whole and len(course.points) < 2:
            log.warning("trials report %s only once, so none can be stopped early", self._metric.name)
        elif is_whole:
            self._wholes.setdefault(key, (len(course.points), record.seconds or 0.0))
            self._has_running_values = len(course.readings) >= 2 * len(course.points)

    def should_stop(self, settings: Settings, attempt: Path) -> bool:
        """Return whether a running trial has fallen so far behind that it should end now."""
        key = self._get_key(settings)
        if not self._space.stops_early or (self._start_s is not None and key not in self._wholes):
            return False
        began = self._began.setdefault(attempt, time.monotonic())
        points = self._metric.read_course(attempt, settings).points
        if points and self._start_s is None and not (self._folder.paused / name_trial(settings)).exists():
            self._start_s = time.monotonic() - began
        if self._start_s is None or key not in self._wholes:
            return False
        if (pruner := self._pruners.get(key)) is None:
            length, total_s = self._wholes[key]
            pruner = self._pruners[key] = TrialPruner(length, start_s=self._start_s, total_s=total_s)
            if not pruner.can_stop:
                log.warning("trials spend most of their time before their first value, so none is stopped early")
        while self._unjudged[key]:
            pruner.judge(*self._unjudged[key].popitem())
        # Where an epoch has many values, as in a progress bar, only the next epoch shows that the last is final.
        final = points[:-1] if self._has_running_values else points
        return pruner.judge(name_trial(settings), self._convert([x.value for x in final]))

    def _get_key(self, settings: Settings) -> tuple[str, ...]:
        return tuple(settings[name] for name in self._space.fixed.names)

    def _convert(self, values: Sequence[float]) -> list[float]:
        """Return the loss that a trial would have if it ended after each value."""
        losses = [self._sign * x if math.isfinite(x) else math.inf for x in values]
        return list(accumulate(losses, min)) if self._sweep.at_best_epoch else losses
