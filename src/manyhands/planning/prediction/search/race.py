"""Compares the timed trial runs of candidate plans, and chooses which to run again: those that may still be fastest.
All functions are pure.

    log t = a_plan + b_round + noise          bar(n) = exp(Z · σ / √n) − 1

t is the step of a run. A shared machine changes its speed by half within seconds, so plans run in rounds, and b takes
out what all runs of a round have in common; a and b are fitted by least squares. σ is the standard deviation of the
noise, n the runs of a plan. A plan stays in the race while the bars allow that it beats the leader by `MIN_GAIN`. This
is successive elimination (Even-Dar, Mannor & Mansour 2006, JMLR 7).
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from manyhands.planning.prediction.search.ranking import Ranked, get_sort_key
from manyhands.training.plan import ResolvedPlan

#: Two bars of this many standard errors do not overlap if the plans differ by 2.8 of their difference's.
Z_SCORE = 2.0
#: The prior for σ, and its weight as a number of runs.
PRIOR_SIGMA, PRIOR_RUNS = 0.1, 2
#: The fit expects a round's b to be 0, with this weight beside its runs; so a run that was alone in its round counts.
ROUND_PRIOR_WEIGHT = 0.3
#: The minimum error bar after one run and after two, which may both have hit a slow period.
MIN_ERROR_BY_RUNS = {1: 0.45, 2: 0.15}
#: By its number of runs, how far behind a plan must be to leave the race. The noise is not normal: a core that is slow
#: for a second spoils the runs of that second, and a plan that has left the race never shows that it was unlucky.
ELIMINATION_GAP_BY_RUNS = {1: 0.7, 2: 0.4, 3: 0.25, 4: 0.15}
#: A smaller gain is not worth further runs.
MIN_GAIN = 0.02
#: The leader is run at least `MIN_RUNS` times, a rival `ENOUGH_RUNS` times, and `MAX_RUNS` times if there is time.
MIN_RUNS, ENOUGH_RUNS, MAX_RUNS = 3, 8, 24
#: The maximum number of rivals that run in a round beside the leader.
MAX_RIVALS = 3


class PlanRun(NamedTuple):
    """The step time of one trial run of a plan, and the benchmark round in which it ran."""

    plan: ResolvedPlan
    round: int
    step_s: float


class StepEstimate(NamedTuple):
    """A plan's estimated step time at the machine's usual speed, and its relative error."""

    step_s: float
    bar: float


def fit_step_times(laps: Sequence[PlanRun]) -> dict[ResolvedPlan, StepEstimate]:
    """Estimate each plan's step time and error bar from trial runs, correcting for machine speed in each benchmark
    round.
    """
    if not laps:
        return {}
    runs = Counter(lap.plan for lap in laps)
    logs = np.log([lap.step_s for lap in laps])
    rounds = dict.fromkeys(lap.round for lap in laps)
    of_plan = np.array([[lap.plan == plan for plan in runs] for lap in laps], dtype=float)
    of_round = np.array([[lap.round == number for number in rounds] for lap in laps], dtype=float)
    design = np.hstack([of_plan, of_round])
    solver = np.linalg.solve(
        design.T @ design + np.diag([0.0] * len(runs) + [ROUND_PRIOR_WEIGHT] * len(rounds)), design.T
    )
    fitted = solver @ logs
    squares = np.square(logs - design @ fitted).sum()
    freedom = len(laps) - np.trace(design @ solver)
    sigma = math.sqrt((squares + PRIOR_RUNS * PRIOR_SIGMA**2) / (freedom + PRIOR_RUNS))
    return {
        plan: StepEstimate(
            math.exp(level), max(math.expm1(Z_SCORE * sigma / math.sqrt(n)), MIN_ERROR_BY_RUNS.get(n, 0.0))
        )
        for (plan, n), level in zip(runs.items(), fitted, strict=False)
    }


def choose_next_round(entries: Sequence[Ranked], most_runs: int = MAX_RUNS) -> list[ResolvedPlan]:
    """Return the plans to benchmark next: the fastest so far and those that may still beat it; empty when done."""
    if not entries:
        return []
    leader, *others = sorted(entries, key=get_sort_key)

    def doubt(entry: Ranked) -> float:
        return 1 + max(entry.prediction.error, ELIMINATION_GAP_BY_RUNS.get(entry.prediction.runs, 0.0))

    def low_s(entry: Ranked) -> float:
        return get_sort_key(entry)[0] / doubt(entry)

    high_s = get_sort_key(leader)[0] * doubt(leader) / (1 + MIN_GAIN)
    rivals = sorted((e for e in others if e.prediction.runs < most_runs and low_s(e) < high_s), key=low_s)[:MAX_RIVALS]
    if not rivals and leader.prediction.runs >= min(MIN_RUNS, most_runs):
        return []
    return [entry.plan for entry in (*rivals[:1], leader, *rivals[1:])]
