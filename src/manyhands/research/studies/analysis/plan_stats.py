"""Statistics of one plan on one task over all its seeds and repeats, and paired comparisons between plans.

Each seed is a separate cell of a study. `PlanStats` joins the cells that differ only in the seed, so that it has seeds
× repeats runs. Two plans are compared in pairs of runs of the same seed and round, so that neither the seed nor drift
in the machine's speed distorts the ratio.
"""

import math
import statistics
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from manyhands._internal.grouping import find_varying_keys, group_by, group_pairs
from manyhands._internal.reports.formatting import format_count
from manyhands._internal.statistics import estimate_student_mean
from manyhands.parallel.interfaces import StepParts
from manyhands.research.studies.analysis.cell_summary import CellSummary, compute_field_medians, prefer_undisturbed
from manyhands.research.studies.analysis.primary_metric import MetricName, get_final_value
from manyhands.research.studies.fits import Estimate
from manyhands.research.studies.grid import BATCH_PER_WORKER
from manyhands.research.studies.store import Row

#: Identifies one run of a plan: its seed and its round.
RunKey = tuple[int, int]

#: With this many seeds, intervals are over their means. With two, Student's t is 12.7: too wide to show anything.
MIN_SEEDS = 3

#: Fields of a plan that have their own rule in a name.
_ALWAYS_NAMED = ("strategy", "workers", "threads", "transport", "mesh")

#: An interval whose ends differ by more than this factor is useless.
MAX_INTERVAL_RATIO = 10


#: A ratio this close to 1 is no difference on an ordinary machine.
SPEED_TOLERANCE = 0.03
#: Slowest over fastest median step of runs of one plan: on an ordinary machine it stays below this.
MAX_NOISE_RATIO = 1.25
DISTURBED_TEXT = "other work on the machine disturbed the runs"


@dataclass(frozen=True)
class PlanStats:
    """The finished runs (at least one) of one plan on one task, over all seeds and repeats."""

    lines: tuple[CellSummary, ...]
    rows: Mapping[RunKey, Row] = field(repr=False)
    name: str = ""  # for sentences and charts, unique in its study
    short: str = ""  # the same without the task, for charts of one task
    group: str = ""  # the name of its task, empty if the study has only one
    options: str = ""  # the end of ``short``: other fields in which plans differ, e.g. ", compress=int8"

    @property
    def key(self) -> str:
        """What identifies the plan and its task among the cells of a study, whatever the seed."""
        return self.lines[0].cell.plan_key

    @property
    def strategy(self) -> str:
        """The strategy with its options."""
        return self.lines[0].strategy

    @property
    def workers(self) -> int:
        """The number of workers."""
        return self.lines[0].workers or 1

    @property
    def threads(self) -> int:
        """The number of threads of each worker."""
        return self.lines[0].threads or 1

    @property
    def transport(self) -> str | None:
        """The name of the transport that the plan used, with ``auto`` resolved."""
        return self.lines[0].transport

    @property
    def task(self) -> dict[str, Any]:
        """The task's settings, without the seed."""
        return {k: v for k, v in self.lines[0].cell.task.items() if k != "seed"}

    @property
    def oversubscribed(self) -> bool:
        """Whether the plan needs more cores than the machine has, which invalidates its times but not its results."""
        return any(line.oversubscribed for line in self.lines)

    @property
    def alone(self) -> bool:
        """Whether the plan has a single worker, which is plain SGD under every strategy."""
        return self.workers == 1

    @property
    def batch(self) -> int:
        """Samples in a step, over all workers."""
        return next(line.measured.global_batch for line in self.lines if line.measured is not None)

    @property
    def step_s(self) -> float:
        """The step time in seconds: the median over seeds of each seed's median."""
        return statistics.median(line.step_s.median for line in self.lines if line.step_s is not None)

    @property
    def samples_per_s(self) -> float:
        """Samples per second at the median step."""
        return self.batch / self.step_s if self.step_s > 0 else 0.0

    @property
    def parts_s(self) -> StepParts:
        """The seconds spent in each phase of a training step, as medians over seeds."""
        return compute_field_medians([line.parts_s for line in self.lines if line.parts_s is not None])

    @property
    def sent_B_per_step(self) -> float:
        """The payload bytes that one worker sends per training step."""
        return statistics.median(line.sent_B_per_step for line in self.lines if line.sent_B_per_step is not None)

    @property
    def peak_memory_B(self) -> int:
        """The largest peak memory of any run, in bytes."""
        return max(m.peak_memory_B for m in (r.measurement for r in self.rows.values()) if m is not None)

    def get_final_values(self, scale: MetricName | None) -> dict[RunKey, float]:
        """Return the final value of the metric for each run that has one."""
        return {
            run: value for run, row in self.rows.items() if scale and (value := get_final_value(row, scale)) is not None
        }

    @property
    def cores(self) -> int:
        """The number of cores of the machine on which the plan ran."""
        return self.lines[0].cores

    @property
    def speeds(self) -> dict[RunKey, float]:
        """Samples per second of each run, at its median step."""
        measured = {run: row.measurement for run, row in self.rows.items() if row.measurement is not None}
        return {run: m.global_batch / m.step_s.median for run, m in measured.items() if m.step_s.median > 0}

    def compute_speed_ratio(self, base: PlanStats, *, plans: int = 1) -> PairedRatio | None:
        """Estimate this plan's throughput relative to ``base``; see `estimate_paired_ratio`."""
        return self.compute_ratio_to(base, self.speeds, base.speeds, plans=plans)

    def compute_ratio_to(
        self, base: PlanStats, of: Mapping[RunKey, float], to: Mapping[RunKey, float], *, plans: int
    ) -> PairedRatio | None:
        """Estimate the speed-up over another plan as the ratio of two per-run measurements, ``of`` / ``to``.

        Background load during the runs of either plan is taken into account.
        """
        slowed = None if self is base else (self.slowdowns, base.slowdowns)
        return estimate_paired_ratio(of, to, noisy=self.noisy | base.noisy, plans=plans, slowed=slowed)

    @property
    def slowdowns(self) -> dict[RunKey, float]:
        """The machine's slowdown factor around each run for which it exceeds `MAX_NOISE_RATIO`."""
        return {
            run: row.disturbance
            for run, row in self.rows.items()
            if row.disturbance and row.disturbance > MAX_NOISE_RATIO
        }

    @property
    def noisy(self) -> frozenset[RunKey]:
        """The keys of the training runs that background load on the machine slowed."""
        return frozenset(run for run, row in self.rows.items() if row.noisy)

    def filter_undisturbed[V](self, values: Mapping[RunKey, V]) -> dict[RunKey, V]:
        """Drop the values of runs slowed by background load, unless fewer than two would remain."""
        return {run: values[run] for run in prefer_undisturbed(list(values), self.noisy)}

    @property
    def disturbed(self) -> bool:
        """Whether background load slowed at least half of the plan's runs, so that even the median is unreliable."""
        return 2 * len(self.noisy) >= len(self.rows)

    @property
    def failures(self) -> int:
        """The number of failed runs."""
        return sum(line.failures for line in self.lines)


def collect_plan_stats(lines: Sequence[CellSummary], rows: Iterable[Row]) -> tuple[PlanStats, ...]:
    """Merge study cells that differ only in the seed into one `PlanStats` each, in order; skip unfinished cells."""
    trained = [row for row in rows if row.status == "done" and row.measurement is not None and row.measure == "train"]
    by_cell = group_by(sorted(trained, key=lambda row: row.repeat), lambda row: row.cell)
    measured = [line for line in lines if line.measured is not None and line.cell.id in by_cell]
    joined = []
    for group in group_by(measured, lambda line: line.cell.plan_key).values():
        runs = {(_get_seed(line), row.repeat): row for line in group for row in by_cell[line.cell.id]}
        joined.append(PlanStats(tuple(group), runs))
    return _assign_names(joined)


def _get_seed(line: CellSummary) -> int:
    seed = line.cell.task.get("seed", 0)
    return seed if isinstance(seed, int) else 0


def group_by_task(plans: Iterable[PlanStats]) -> dict[str, list[PlanStats]]:
    """Group plans by the name of their task."""
    return group_by(plans, lambda plan: plan.group)


def select_best_per_strategy(plans: Sequence[PlanStats], key: Callable[[PlanStats], Any]) -> list[PlanStats]:
    """Return the best single-process plan by ``key``, followed by the best plan of each strategy."""
    kinds = group_by(plans, lambda plan: "" if plan.alone else plan.strategy)
    return [max(kinds[kind], key=key) for kind in sorted(kinds, key=bool)]


# -- names -------------------------------------------------------------------------------------------------------------


def _assign_names(plans: Sequence[PlanStats]) -> tuple[PlanStats, ...]:
    """Give every plan the shortest name that distinguishes it from the others."""
    task_keys = find_varying_keys([plan.task for plan in plans])
    plan_keys = [k for k in find_varying_keys([plan.lines[0].cell.plan for plan in plans]) if k not in _ALWAYS_NAMED]
    single_strategies = {plan.strategy for plan in plans if plan.alone}
    threads = {plan.threads for plan in plans if not plan.alone}
    transports = group_pairs((plan.strategy, plan.transport) for plan in plans if not plan.alone)
    meshes = group_pairs(((plan.strategy, plan.workers), plan.lines[0].cell.plan.get("mesh")) for plan in plans)
    named = []
    for plan in plans:
        short = f"{plan.strategy} with {format_count(plan.workers, 'worker')}"
        if plan.alone and len(single_strategies) == 1:
            short = f"one process with {format_count(plan.threads, 'thread')}"
        elif len(threads) > 1 or (plan.alone and plan.threads > 1):
            short += f" of {format_count(plan.threads, 'thread')}"
        if not plan.alone and len(set(transports[plan.strategy])) > 1:
            short += f" on {plan.transport}"
        table = plan.lines[0].cell.plan
        keys = [*plan_keys, "mesh"] if len(set(meshes[plan.strategy, plan.workers])) > 1 else plan_keys
        options = "".join(f", {k}={table[k]}" for k in keys if k in table)
        short += options
        group = ", ".join(_format_setting(k, plan.task.get(k)) for k in task_keys)
        name = f"{short} at {group}" if task_keys in (["batch_size"], [BATCH_PER_WORKER]) else f"{short} ({group})"
        named.append(PlanStats(plan.lines, plan.rows, name if group else short, short, group, options))
    return tuple(named)


def _format_setting(key: str, value: Any) -> str:
    if key == "batch_size":
        return f"batch {value}"
    return f"{value} samples a worker" if key == BATCH_PER_WORKER else f"{key.replace('_', ' ')} {value}"


# -- ratios ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PairedRatio(Estimate):
    """The ratio of a measurement between two plans, estimated from paired runs."""

    pairs: int = 0  # number of pairs of runs
    seeds: Mapping[int, float] = field(default_factory=dict, hash=False)  # the mean ratio of each seed
    disturbed: bool = False  # whether it had to use runs that other work disturbed
    drift: tuple[float, float] = (1.0, 1.0)  # factors by which the machine's speed may have raised and lowered it

    @property
    def over(self) -> str:
        """The sample behind the confidence interval, as text: "3 seeds" or "2 pairs of runs"."""
        return (
            format_count(len(self.seeds), "seed")
            if len(self.seeds) >= MIN_SEEDS
            else f"{format_count(self.pairs, 'pair')} of runs"
        )

    @property
    def is_significantly_above_one(self) -> bool:
        """Whether the confidence interval lies above 1 and, with fewer than `MIN_SEEDS` seeds, so does every seed's
        mean.
        """
        seeds_agree = len(self.seeds) >= MIN_SEEDS or all(mean > 1 for mean in self.seeds.values())
        return self.low is not None and self.low > 1 and seeds_agree

    def exceeds(self, limit: float) -> bool:
        """Return whether the ratio lies above ``limit`` by more than noise and the machine's changing speed explain."""
        return self.value / self.drift[0] > limit * (1 + SPEED_TOLERANCE)


def is_too_wide(estimate: Estimate) -> bool:
    """Return whether the interval of a positive estimate is too wide to be informative."""
    return estimate.low is not None and estimate.high is not None and estimate.high > MAX_INTERVAL_RATIO * estimate.low


def estimate_paired_ratio(
    of: Mapping[RunKey, float],
    to: Mapping[RunKey, float],
    *,
    noisy: Collection[RunKey] = (),
    plans: int = 1,
    slowed: tuple[Mapping[RunKey, float], Mapping[RunKey, float]] | None = None,
) -> PairedRatio | None:
    """Estimate the geometric mean ratio of two per-run measurements, ``of`` / ``to``, with a 95 % Student's t interval.

    Runs are paired by seed and repeat; the result is None if there is no pair.

    The interval is computed on logarithms (see `estimate_mean`), so that a ratio and its inverse agree. ``noisy`` runs
    are left out if at least two others remain. ``plans``: from how many plans this one was picked as the best.

    ``slowed``: `PlanStats.slowdowns` of a plan and its base. A base that may have run at half speed may have doubled
    the ratio, however well the runs agree. The interval reaches at least that far, in logarithms divided by √pairs. One
    pair gets this range alone, widened by `MAX_NOISE_RATIO`.
    """
    both = [run for run in of if run in to and of[run] > 0 and to[run] > 0]
    logs = {run: math.log(of[run] / to[run]) for run in prefer_undisturbed(both, noisy)}
    if not logs:
        return None
    estimate = estimate_mean(logs, plans=plans).map(math.exp)
    seeds = {seed: math.exp(mean) for seed, mean in average_by_seed(logs).items()}
    up, down = (
        math.exp(sum(math.log(side.get(run, 1.0)) for run in logs) / len(logs) ** 1.5) for side in slowed or ({}, {})
    )
    value, low, high = estimate.value, estimate.low, estimate.high
    if max(up, down) > 1:
        low, high = estimate.ends or (value / down / MAX_NOISE_RATIO, value * up * MAX_NOISE_RATIO)
        low, high = min(low, value / down), max(high, value * up)
    return PairedRatio(value, low, high, len(logs), seeds, any(run in noisy for run in logs), (down, up))


def estimate_mean(values: Mapping[RunKey, float], *, plans: int = 1) -> Estimate:
    """Estimate the mean with Student's 95 % interval. A single value has no interval.

    With three seeds or more the interval is over the seeds' means. With fewer it is over runs, and runs of one seed
    count as independent: it then says how well times repeat, not what another seed would give.

    If the plan was picked as the best of m ``plans``, the interval has 1 − 0.05/m instead of 95 % (Bonferroni), so that
    all m hold together.
    """
    seeds = average_by_seed(values)
    return estimate_student_mean(
        list(seeds.values() if len(seeds) >= MIN_SEEDS else values.values()), 1 - 0.025 / max(plans, 1)
    )


def estimate_geometric_mean(values: Mapping[RunKey, float]) -> Estimate | None:
    """Return the geometric mean of times or counts with its interval; values of 0 are left out."""
    logs = {run: math.log(value) for run, value in values.items() if value > 0}
    return estimate_mean(logs).map(math.exp) if logs else None


def average_by_seed(values: Mapping[RunKey, float]) -> dict[int, float]:
    """Average a per-run measurement over the repeats of each seed."""
    seeds = group_pairs((seed, value) for (seed, _), value in values.items())
    return {seed: statistics.fmean(runs) for seed, runs in seeds.items()}


def choose_title(
    finding: str, subject: str, named: Sequence[PlanStats], speed_up: float = 1.0, ratios: Sequence[PairedRatio] = ()
) -> str:
    """Choose a chart title: the ``finding`` if the timings of the plans it names are reliable, else a neutral one.

    ``ratios``: those in the finding that pair runs. Most pairs can be disturbed where most runs of each plan are not.
    """
    if any(plan.disturbed for plan in named) or any(ratio.disturbed for ratio in ratios):
        return f"{subject}, from disturbed runs"
    if round(speed_up, 2) > named[0].cores:
        return f"{subject}; ratios above the {format_count(named[0].cores, 'core')} are doubtful"
    return finding
