"""Plan recommendation: the plan that reaches a target soonest, if it is significantly faster than one process.

    target       the task's own target_accuracy; else what every run of one process had at its end, less one point
                 (with several batches: at the batch with which one process learns best)
    time         seconds of training until the target, interpolated between evaluations
    gain         time of the best single process / time of the plan, run by run, with Student's 95 % interval, widened
                 for the number of plans that could have been the fastest (`plan_stats.estimate_mean`)
    it learns    its final accuracy is at least that of one process, or lower by no more than chance explains (at least
                 one point, `curves.compute_accuracy_margin`), or, with three seeds or more, not significantly lower; if
                 the task has a target: every run reached it

The plan with the largest gain wins if its interval lies above 1. With three seeds or more this is an interval over the
seeds' means; with fewer it is over runs, and each seed's own mean must lie above 1 too. If each plan ran once there is
no interval, and the gain must exceed what noise makes of equal plans (`plan_stats.MAX_NOISE_RATIO`). Learning is judged
by the task's own metric (`primary_metric`). A task without a test set is judged by samples per second; the advice then
says that learning is unknown.

A plan that uses more cores than there are is never advised, and nothing is advised from doubtful times (`plan_stats`).
"""

import math
import shlex
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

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
    """One plan's time to the target metric and final metric, compared with the best single-process plan."""

    plan: PlanStats
    samples: Mapping[RunKey, float] = field(default_factory=dict)  # until the target, for the runs that reached it
    seconds: Mapping[RunKey, float] = field(default_factory=dict)
    final: Mapping[RunKey, float] = field(default_factory=dict)  # accuracy or loss at the end
    learns: LearningOutcome = "unknown"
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
    alone: PlanAssessment | None  # the best single process
    fastest: PlanAssessment | None = None  # the largest gain among the plans of several workers that learn
    use: PlanAssessment | None = None  # the advised plan: `fastest` or `alone`; None without either
    objection: str = ""  # why the times allow no advice
    unranked: int = 0  # plans set aside because their runs were disturbed


def recommend_plan(plans: Sequence[PlanStats]) -> PlanRecommendation:
    """Recommend the plan that reaches the target metric soonest, or one process if none is significantly faster.

    The module docstring has the rules.
    """
    scale = select_final_metric(row for plan in plans for row in plan.rows.values())
    target = _choose_target(plans, scale)
    finals = (plan.get_final_values(scale) for plan in plans if plan.alone)
    singles = [final for final in finals if final and math.isfinite(sum(final.values()))]
    baseline_finals = max(singles, key=lambda final: to_score(scale, statistics.fmean(final.values())), default={})
    assessments = [_measure_to_target(plan, target, scale) for plan in plans]
    assessments = [
        replace(candidate, learns=_classify_learning(candidate, baseline_finals, target, scale))
        for candidate in assessments
    ]
    if alone := min(_filter_eligible(assessments, alone=True), key=_cost_sort_key, default=None):
        rivals = len(_filter_eligible(assessments, alone=False))
        assessments = [replace(candidate, gain=_compute_gain(candidate, alone, rivals)) for candidate in assessments]
        alone = min(_filter_eligible(assessments, alone=True), key=_cost_sort_key)
    parallel = _filter_eligible(assessments, alone=False)
    fastest = max(
        parallel, key=lambda candidate: (not _is_disturbed(candidate), _speed_sort_key(candidate)), default=None
    )
    if objection := _find_objection(alone, fastest):
        return PlanRecommendation(target, scale, tuple(assessments), alone, objection=objection)
    unranked = sum(_is_disturbed(j) for j in (*parallel, *_filter_eligible(assessments, alone=True)) if j is not alone)
    return PlanRecommendation(
        target, scale, tuple(assessments), alone, fastest, _choose_plan(alone, fastest), unranked=unranked
    )


def _is_disturbed(assessment: PlanAssessment) -> bool:
    return assessment.gain.disturbed if assessment.gain else assessment.plan.disturbed


def _cost_sort_key(assessment: PlanAssessment) -> tuple[bool, float]:
    return assessment.plan.disturbed, _compute_cost_s(assessment)


def _find_objection(alone: PlanAssessment | None, fastest: PlanAssessment | None) -> str:
    """Return why the measured times cannot support a recommendation, or an empty string.

    Gains from a larger batch or from needing fewer samples may exceed the number of cores.
    """
    if any(_is_disturbed(assessment) for assessment in (alone, fastest) if assessment):
        return plan_stats.DISTURBED_TEXT
    if alone is None or fastest is None:
        return ""
    cores, batches = fastest.plan.cores, max(1.0, fastest.plan.batch / alone.plan.batch)
    fewer = estimate_paired_ratio(alone.samples, fastest.samples)
    by_steps = plan_stats.find_objection(fastest.plan.compute_speed_ratio(alone.plan), cores, batches)
    return by_steps or plan_stats.find_objection(fastest.gain, cores, batches * (fewer.value if fewer else 1.0))


def _choose_plan(alone: PlanAssessment | None, fastest: PlanAssessment | None) -> PlanAssessment | None:
    if alone is None or fastest is None:
        return fastest or alone
    gain = fastest.gain
    if gain is None:
        return alone
    surely = (
        gain.value >= MAX_NOISE_RATIO
        if gain.low is None
        else gain.is_significantly_above_one and gain.value > 1 + SPEED_TOLERANCE
    )
    return fastest if surely else alone


def _filter_eligible(assessments: Sequence[PlanAssessment], *, alone: bool) -> list[PlanAssessment]:
    """Return the single-process (``alone``) or multi-worker plans that can be recommended."""
    timed = [j for j in assessments if j.plan.alone == alone and not j.plan.oversubscribed and j.plan.step_s > 0]
    return [j for j in timed if j.learns != "less" and j.reached]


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
    # No gain: no single process reached the target.
    return -_compute_cost_s(assessment) if assessment.seconds else assessment.plan.samples_per_s


def _compute_gain(assessment: PlanAssessment, alone: PlanAssessment, rivals: int) -> PairedRatio | None:
    if assessment.plan.oversubscribed or not assessment.reached:
        return None
    if not alone.seconds:  # there is no target
        return assessment.plan.compute_speed_ratio(alone.plan, plans=rivals)
    return assessment.plan.compute_ratio_to(alone.plan, alone.seconds, assessment.seconds, plans=rivals)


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
