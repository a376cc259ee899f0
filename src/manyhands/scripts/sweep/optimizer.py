"""Asks Optuna for a search's next values, and whether a trial should stop.

Optuna stores nothing. Its studies are rebuilt from the sweep's folder, which is the only record of a search.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import optuna
from optuna.distributions import BaseDistribution, CategoricalDistribution, FloatDistribution, IntDistribution
from optuna.trial import TrialState

from manyhands.scripts.sweep.settings import Settings
from manyhands.scripts.sweep.space import SearchRange, SweepSpace

#: After so many draws of values that were tried before, the space counts as exhausted. All but the first are random.
MAX_DRAWS = 200
#: One in so many trials passes each rung of successive halving.
REDUCTION = 3
#: No rung lies before the first of these parts of a training, or beyond the second.
FIRST_RUNG, LAST_RUNG = 1 / 16, 3 / 4

optuna.logging.set_verbosity(optuna.logging.WARNING)


class CandidateScore(NamedTuple):
    """A lower ``loss`` is better, and it is None while trials run. ``stopped_at`` counts a stopped one's values."""

    loss: float | None = None
    stopped_at: int = 0


def make_seed(search_seed: int, count: int) -> int:
    """Return the seed of the draw after ``count`` candidates, so that a command which continues repeats none."""
    return (search_seed * 2**16 + count) % 2**32


def make_distribution(span: SearchRange) -> BaseDistribution:
    """Return a range in Optuna's terms."""
    if not span.is_range:
        return CategoricalDistribution(span.values)
    low, high = span.values
    if span.has_integers:
        return IntDistribution(int(low), int(high), log=span.is_logarithmic)
    return FloatDistribution(float(low), float(high), log=span.is_logarithmic)


def _parse(span: SearchRange, text: str) -> Any:
    """Return an earlier candidate's value. Raises ValueError if the range has changed and no longer has it."""
    value: Any = int(text) if span.has_integers else float(text) if span.is_range else text
    if not (float(span.values[0]) <= value <= float(span.values[1]) if span.is_range else text in span.values):
        raise ValueError(text)
    return value


def draw_values(space: SweepSpace, tried: Sequence[tuple[Settings, CandidateScore]]) -> Settings | None:
    """Return values that no candidate of a search has had; None if none can be found."""
    distributions = {x.name: make_distribution(x) for x in space.ranges}
    seed = make_seed(space.sampler_seed, len(tried))
    random = optuna.samplers.RandomSampler(seed)
    study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=seed) if space.sampler == "tpe" else random)
    for candidate, score in tried if space.sampler == "tpe" else ():
        try:
            params = {x.name: _parse(x, candidate[x.name]) for x in space.ranges}
        except ValueError:
            continue
        study.add_trial(optuna.create_trial(params=params, distributions=distributions, **_describe(score)))
    known = {tuple(candidate[name] for name in distributions) for candidate, _ in tried}
    for _ in range(MAX_DRAWS):
        drawn = study.ask(distributions).params
        values = {x.name: x.format(drawn[x.name]) for x in space.ranges}
        if tuple(values.values()) not in known:
            return values
        study.sampler = random
    return None


def _describe(score: CandidateScore) -> Mapping[str, Any]:
    if score.loss is None:
        return {"state": TrialState.RUNNING}
    if score.stopped_at:
        return {"state": TrialState.PRUNED, "intermediate_values": {score.stopped_at: score.loss}}
    return {"state": TrialState.COMPLETE, "value": score.loss}


class TrialPruner:
    """Asynchronous successive halving (Li et al. 2020, arXiv:1810.05934) for curves of ``length`` values.

    A trial takes ``start_s`` until its first value, and ``total_s`` in all. An early verdict is often wrong, and saves
    little beside a slow start, so no trial is judged before it has trained for as long as its start has taken.
    """

    def __init__(self, length: int, *, start_s: float, total_s: float) -> None:
        first = math.ceil(length * max(FIRST_RUNG, start_s / max(total_s - start_s, start_s, 1e-9)))
        self._last = LAST_RUNG * length
        self._rungs: list[int] = [first * REDUCTION**n for n in range(3)]
        self._length = length
        self._best = math.inf
        pruner = optuna.pruners.SuccessiveHalvingPruner(first, REDUCTION)
        self._study = optuna.create_study(sampler=optuna.samplers.RandomSampler(), pruner=pruner)
        self._trials: dict[str, tuple[optuna.Trial, int]] = {}

    @property
    def can_stop(self) -> bool:
        """Whether any rung lies early enough."""
        return self._rungs[0] <= self._last

    def judge(self, name: str, losses: Sequence[float]) -> bool:
        """Take a trial's losses so far, and return whether it should stop. One that leads all whole ones goes on."""
        trial, passed = self._trials.get(name) or (self._study.ask(), 0)
        should_stop = False
        for rung in self._rungs[passed:]:
            if rung > min(len(losses), self._last):
                break
            trial.report(losses[rung - 1], rung)
            should_stop = trial.should_prune()  # a trial that has got further is judged where it is
            passed += 1
        self._trials[name] = trial, passed
        if len(losses) >= self._length:
            self._best = min(self._best, losses[-1])
        return should_stop and len(losses) <= self._last and losses[-1] >= self._best
