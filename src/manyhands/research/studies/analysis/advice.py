"""Plan recommendation: the plan that reaches a target soonest, if it is significantly faster than the baseline.

    baseline     the best single process, or the study's first plan
    target       the task's own target_accuracy; else what every run of one process had at its end, less one point
                 (with several batches: at the batch with which one process learns best)
    time         seconds of training until the target, interpolated between evaluations
    gain         time of the baseline / time of the plan, run by run, with Student's 95 % interval; without a target,
                 the ratio of samples per second
    it learns    its final accuracy is at least that of one process, or lower by no more than chance explains (at least
                 one point, `curves.compute_accuracy_margin`), or, with three seeds or more, not significantly lower; if
                 the task has a target: every run reached it

The plan with the largest gain wins if its interval lies above 1. With three seeds or more this is an interval over the
seeds' means; with fewer it is over runs, and each seed's own mean must lie above 1 too. If each plan ran once there is
no interval, and the gain must exceed what noise makes of equal plans (`plan_stats.MAX_NOISE_RATIO`). If the runs cannot
tell several such plans apart, the first of those with the fewest workers wins. Learning is judged by the task's own
metric (`primary_metric`).

Against the best single process, only plans of several workers compete. Intervals are widened for their number
(`plan_stats.estimate_mean`), and a gain that the cores cannot explain is doubtful. Against the first plan, all others
compete, and may differ in their engine and so gain more. Each has its own interval, and those with most runs lead.

A plan that uses more cores than there are is never advised, and nothing is advised from doubtful times (`plan_stats`).
"""

import math
import shlex
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from manyhands._internal.reports.formatting import format_count
from manyhands.research.studies.analysis import curves, plan_stats
from manyhands.research.studies.analysis.curves import RELATIVE_LOSS_MARGIN, find_cost_to_target, get_last_finite_value
from manyhands.research.studies.analysis.plan_stats import (
    MAX_NOISE_RATIO,
    MIN_SEEDS,
    SPEED_TOLERANCE,
    PairedRatio,
    PlanStats,
    RunKey,
    average_by_seed,
    estimate_geometric_mean,
    estimate_mean,
    estimate_paired_ratio,
    group_by_task,
)
from manyhands.research.studies.analysis.primary_metric import (
    POINT_METRICS,
    MetricName,
    describe_metric_value,
    select_final_metric,
    to_score,
)
from manyhands.research.studies.fits import Estimate
from manyhands.training.task import DEFAULT_EPOCHS, Task

LearningOutcome = Literal["as much", "less", "unknown"]


@dataclass(frozen=True)
class LearningTarget:
    """The metric value that a run must reach."""

    value: float
    scale: MetricName
    from_task: bool  # whether the task sets it
    batch: int | None = None  # the batch with which one process learns best

    def __str__(self) -> str:
        return describe_metric_value(self.value, self.scale)

    @property
    def why(self) -> str:
        """An explanation of how the target was chosen."""
        if self.from_task:
            return "the task's target_accuracy"
        allowance = "one point" if self.scale in POINT_METRICS else f"{100 * RELATIVE_LOSS_MARGIN:.0f} %"
        sign = "minus" if to_score(self.scale, 1) > 0 else "plus"
        return f"what every run of one process at batch {self.batch} reached at its end, {sign} {allowance}"

    @property
    def sentence(self) -> str:
        """The target and its explanation, as reports state them."""
        return f"Target: {self}, {self.why}."


@dataclass(frozen=True)
class PlanAssessment:
    """One plan's time to the target metric and final metric, compared with the baseline."""

    plan: PlanStats
    samples: Mapping[RunKey, float] = field(default_factory=dict)  # until the target, for the runs that reached it
    seconds: Mapping[RunKey, float] = field(default_factory=dict)
    final: Mapping[RunKey, float] = field(default_factory=dict)  # accuracy or loss at the end
    learns: LearningOutcome = "unknown"
    single_final: float | None = None  # the mean final metric of the single process that learns best
    reached: bool = True  # whether every run reached the target, if there is one
    gain: PairedRatio | None = None  # in time to the target, or in samples/s without one; None: speeds do not compare

    @property
    def mean_final(self) -> float | None:
        """The plan's final accuracy or loss, averaged over its training runs."""
        return statistics.fmean(self.final.values()) if self.final else None

    @property
    def undisturbed_seconds(self) -> Mapping[RunKey, float]:
        """The time to the target per run, without runs slowed by background load, which would distort a mean."""
        return self.plan.filter_undisturbed(self.seconds)

    @property
    def time_s(self) -> Estimate | None:
        """The geometric mean time to the target; None if the plan is oversubscribed or any run missed the target.

        Averaging only the runs that reached the target would leave out the slowest.
        """
        is_timed = self.reached and not self.plan.oversubscribed
        return estimate_geometric_mean(self.undisturbed_seconds) if is_timed else None


@dataclass(frozen=True)
class PlanRecommendation:
    """Which plan to use, and the comparison behind it."""

    target: LearningTarget | None
    scale: MetricName | None
    judged: tuple[PlanAssessment, ...]
    baseline: PlanAssessment | None  # None if it has no time to compare with
    first_plan: str | None  # see `recommend_plan`
    fastest: PlanAssessment | None = None  # the winner among the baseline's rivals that learn
    tied: tuple[PlanAssessment, ...] = ()  # other clear gains that the runs cannot tell from it
    objection: str = ""  # why the times allow no advice
    unranked: int = 0  # plans set aside because their runs were disturbed

    @property
    def against_first(self) -> bool:
        """Whether the baseline is the study's first plan, instead of the best single process."""
        return self.first_plan is not None

    @property
    def use(self) -> PlanAssessment | None:
        """The advised plan: `fastest` if it clearly beats the baseline or there is none, else the baseline."""
        if self.objection or (self.against_first and self.baseline is None):
            return None
        if self.fastest is not None and (self.baseline is None or _is_clear_gain(self.fastest)):
            return self.fastest
        return self.baseline


def recommend_plan(
    plans: Sequence[PlanStats], *, to_target: bool = True, first_plan: str | None = None
) -> PlanRecommendation:
    """Recommend the fastest plan, or the baseline if none is significantly faster; the module docstring has the rules.

    - ``to_target``: compare times to a target if there is one, instead of samples per second
    - ``first_plan``: the `Cell.plan_key` of the baseline; None for the best single process
    """
    scale = select_final_metric(row for plan in plans for row in plan.rows.values())
    target = _choose_target(plans, scale) if to_target else None
    judged = _assess_learning(plans, target, scale)
    against_first = first_plan is not None

    def is_rival(candidate: PlanAssessment) -> bool:
        is_other = candidate.plan.key != first_plan if against_first else not candidate.plan.alone
        return is_other and _is_eligible(candidate)

    baseline = _choose_baseline(judged, first_plan)
    if baseline is not None:
        picked_from = 1 if against_first else sum(map(is_rival, judged))
        judged = [replace(candidate, gain=_compute_gain(candidate, baseline, picked_from)) for candidate in judged]
        baseline = _choose_baseline(judged, first_plan)
    rivals = list(filter(is_rival, judged))
    fastest = max(
        rivals,
        key=lambda j: (not _is_disturbed(j), len(j.plan.rows) if against_first else 0, _speed_sort_key(j)),
        default=None,
    )
    advice = PlanRecommendation(target, scale, tuple(judged), baseline, first_plan)
    if any(_is_disturbed(j) for j in (baseline, fastest) if j):
        return replace(advice, objection=plan_stats.DISTURBED_TEXT)
    if baseline and fastest and not against_first and _exceeds_cores(fastest, baseline):
        cores = format_count(fastest.plan.cores, "core")
        objection = f"a plan seems faster than {cores} can explain, so one process was probably slowed down"
        return replace(advice, objection=objection)
    tied = [j for j in rivals if j is fastest or _is_tie(fastest, j)] if fastest and _is_clear_gain(fastest) else []
    fastest = min(tied, key=lambda j: j.plan.workers, default=fastest)
    unranked = sum(_is_disturbed(j) for j in judged if _is_eligible(j))
    return replace(advice, fastest=fastest, tied=tuple(j for j in tied if j is not fastest), unranked=unranked)


def _choose_baseline(judged: Sequence[PlanAssessment], first_plan: str | None) -> PlanAssessment | None:
    if first_plan is not None:
        return next((j for j in judged if j.plan.key == first_plan and j.reached and not j.plan.oversubscribed), None)
    singles = [j for j in judged if j.plan.alone and _is_eligible(j)]
    return min(singles, key=lambda j: (j.plan.disturbed, _compute_cost_s(j)), default=None)


def _is_disturbed(assessment: PlanAssessment) -> bool:
    return assessment.gain.disturbed if assessment.gain else assessment.plan.disturbed


def _exceeds_cores(fastest: PlanAssessment, alone: PlanAssessment) -> bool:
    """Return whether a plan gains more than the cores, a larger batch and a need for fewer samples explain."""
    explained = fastest.plan.cores * max(1.0, fastest.plan.batch / alone.plan.batch)
    speed = fastest.plan.compute_speed_ratio(alone.plan)
    fewer = estimate_paired_ratio(alone.samples, fastest.samples)
    if speed is not None and speed.exceeds(explained):
        return True
    return fastest.gain is not None and fastest.gain.exceeds(explained * (fewer.value if fewer else 1.0))


def _is_clear_gain(assessment: PlanAssessment) -> bool:
    gain = assessment.gain
    if gain is None:
        return False
    if gain.low is None:
        return gain.value >= MAX_NOISE_RATIO
    return gain.is_significantly_above_one and gain.value > 1 + SPEED_TOLERANCE


def _is_tie(best: PlanAssessment, other: PlanAssessment) -> bool:
    """Return whether ``other`` is a clear gain too, whose times the runs cannot tell from those of ``best``."""
    if not _is_clear_gain(other) or _is_disturbed(other) or len(other.plan.rows) < len(best.plan.rows):
        return False
    ratio = _compute_gain(best, other, 1)
    return ratio is not None and (bool(ratio.contains(1.0)) or abs(ratio.value - 1) <= SPEED_TOLERANCE)


def _is_eligible(assessment: PlanAssessment) -> bool:
    """Return whether a plan can be recommended: it has a valid time, and learns."""
    is_timed = not assessment.plan.oversubscribed and assessment.plan.step_s > 0
    return is_timed and assessment.learns != "less" and assessment.reached


# -- the target --------------------------------------------------------------------------------------------------------


def _choose_target(contenders: Sequence[PlanStats], scale: MetricName | None) -> LearningTarget | None:
    task_target = next((v for plan in contenders if (v := plan.task.get("target_accuracy")) is not None), None)
    if task_target is not None:
        return LearningTarget(float(task_target), "test_accuracy", from_task=True)
    if scale is None:
        return None
    groups = group_by_task(plan for plan in contenders if plan.alone)
    ends = {
        group: [get_last_finite_value(row.history, scale) for plan in plans for row in plan.rows.values()]
        for group, plans in groups.items()
    }
    known = {group: [v for v in values if v is not None] for group, values in ends.items() if None not in values}
    if not known:
        return None
    chosen = max(known, key=lambda group: to_score(scale, statistics.fmean(known[group])))
    return LearningTarget(
        curves.compute_default_target(known[chosen], scale), scale, from_task=False, batch=groups[chosen][0].batch
    )


def _measure_to_target(contender: PlanStats, target: LearningTarget | None, scale: MetricName | None) -> PlanAssessment:
    final = contender.get_final_values(scale)
    if target is None:
        return PlanAssessment(contender, final=final)
    samples, seconds = {}, {}
    for run, row in contender.rows.items():
        samples_to_target = find_cost_to_target(row.history, target.value, target.scale, "samples")
        seconds_to_target = find_cost_to_target(row.history, target.value, target.scale, "train_s")
        if samples_to_target is not None and seconds_to_target is not None:
            samples[run], seconds[run] = samples_to_target, seconds_to_target
    return PlanAssessment(contender, samples, seconds, final, reached=len(samples) == len(contender.rows))


# -- what is learned ---------------------------------------------------------------------------------------------------


def _assess_learning(
    plans: Sequence[PlanStats], target: LearningTarget | None, scale: MetricName | None
) -> list[PlanAssessment]:
    """Return each plan's costs until the target, and how it ends compared with the single process that learns best."""
    finals = (plan.get_final_values(scale) for plan in plans if plan.alone)
    singles = [final for final in finals if final and math.isfinite(sum(final.values()))]
    best = max(singles, key=lambda final: to_score(scale, statistics.fmean(final.values())), default={})
    single_final = statistics.fmean(best.values()) if best else None
    measured = [_measure_to_target(plan, target, scale) for plan in plans]
    return [replace(j, learns=_classify_learning(j, best, target, scale), single_final=single_final) for j in measured]


def _classify_learning(
    assessment: PlanAssessment,
    baseline_finals: Mapping[RunKey, float],
    target: LearningTarget | None,
    scale: MetricName | None,
) -> LearningOutcome:
    """Classify a plan's final metric against ``baseline_finals``, the values of the best-learning single process."""
    if target is not None and target.from_task:
        return "as much" if assessment.reached else "less"
    if scale is None or not assessment.final or not baseline_finals:
        return "unknown"
    mean = statistics.fmean(assessment.final.values())
    if curves.is_no_worse(
        mean, statistics.fmean(baseline_finals.values()), scale, curves.get_test_set_size(assessment.plan.lines[0])
    ):
        return "as much"
    if not math.isfinite(mean):
        return "less"
    own, base = average_by_seed(assessment.final), average_by_seed(baseline_finals)
    differences = {(seed, 0): own[seed] - base[seed] for seed in own if seed in base}
    return "as much" if len(differences) >= MIN_SEEDS and estimate_mean(differences).contains(0.0) else "less"


# -- speed -------------------------------------------------------------------------------------------------------------


def _compute_cost_s(assessment: PlanAssessment) -> float:
    """Return the mean seconds to the target, or seconds per sample if there is no target."""
    return (
        statistics.fmean(assessment.undisturbed_seconds.values())
        if assessment.seconds
        else 1 / assessment.plan.samples_per_s
    )


def _speed_sort_key(assessment: PlanAssessment) -> float:
    if assessment.gain is not None:
        return assessment.gain.value
    # There is no gain without a baseline.
    return -_compute_cost_s(assessment) if assessment.seconds else assessment.plan.samples_per_s


def _compute_gain(assessment: PlanAssessment, base: PlanAssessment, rivals: int) -> PairedRatio | None:
    if assessment.plan.oversubscribed or not assessment.reached:
        return None
    if not base.seconds:  # there is no target
        return assessment.plan.compute_speed_ratio(base.plan, plans=rivals)
    return assessment.plan.compute_ratio_to(base.plan, base.seconds, assessment.seconds, plans=rivals)


# -- the command -------------------------------------------------------------------------------------------------------

#: Fields of a task and of a plan that are options of `manyhands train`, in the order in which they are written.
_TASK_OPTIONS = ("loss", "schedule", "clip", "metrics", "ema", "nonfinite")
_PLAN_OPTIONS = (
    "transport",
    "mesh",
    "shard",
    "micro_batches",
    "buffers",
    "precision",
    "device",
    "allocator",
    "engine",
    "batch_norm",
)
#: Fields of a plan that are written whatever their value: for most of them auto is not the default.
_VERBATIM_PLAN_OPTIONS = ("compress", "tensor", "pipeline", "fetchers", "shares")


def format_train_command(stats: PlanStats) -> str:
    """Format the ``manyhands train`` command that runs this plan.

    It names a seed only if the study has a single one that is not the default.
    """
    line = stats.lines[0]
    task, plan, default = line.cell.task, line.cell.plan, Task()
    options: dict[str, object] = {key: task.get(key, getattr(default, key)) for key in ("model", "data", "optimizer")}
    options |= {key: task[key] for key in _TASK_OPTIONS if key in task}
    options |= {"strategy": line.strategy, "workers": stats.workers, "threads": stats.threads}
    options |= {key: plan[key] for key in _PLAN_OPTIONS if key in plan and plan[key] != "auto"}
    options |= {key: plan[key] for key in _VERBATIM_PLAN_OPTIONS if key in plan}
    if "timeout_s" in plan:
        options["timeout"] = plan["timeout_s"]
    options["batch_size"] = stats.batch
    if "steps" in task:
        options["steps"] = task["steps"]
    else:
        options["epochs"] = task.get("epochs", DEFAULT_EPOCHS)
    options |= {key: task[key] for key in ("seconds", "target_accuracy") if key in task}
    if len(stats.lines) == 1 and task.get("seed"):
        options["seed"] = task["seed"]
    words = [word for key, value in options.items() for word in (f"--{key.replace('_', '-')}", str(value))]
    return shlex.join(["manyhands", "train", *words, *(["--recompute"] if plan.get("recompute") else [])])
