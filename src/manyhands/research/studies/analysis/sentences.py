"""The sentences of a study's report: learning, bottleneck, reliability, failures and surprises."""

import math
from collections.abc import Sequence

from manyhands._internal.grouping import group_pairs
from manyhands._internal.reports.formatting import format_count
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import StepParts
from manyhands.research.studies.analysis.advice import PlanAssessment, PlanRecommendation
from manyhands.research.studies.analysis.cell_summary import CellSummary
from manyhands.research.studies.analysis.plan_stats import (
    MAX_NOISE_RATIO,
    SPEED_TOLERANCE,
    PlanStats,
)
from manyhands.research.studies.analysis.primary_metric import (
    MetricName,
    describe_metric_value,
    format_metric_name,
    format_metric_value,
    to_score,
)
from manyhands.training.plan import parse_strategy

#: An efficiency below this is reported.
LOW_EFFICIENCY = 0.5
#: An efficiency above this is suspicious.
SUPERLINEAR_EFFICIENCY = 1.1


# -- sentences for the top of a report, at most one each ---------------------------------------------------------------


def describe_learning(comparisons: Sequence[PlanRecommendation]) -> list[str]:
    """Describe whether the plans of all comparisons learn as much as one process, or else which learns least."""
    scale = next((advice.scale for advice in comparisons if advice.scale), None)
    if scale is None:
        unknown = "It is not known what was learned: the task has no test set, or was not evaluated."
        return [unknown] if any(advice.judged for advice in comparisons) else []
    judged = [candidate for advice in comparisons if advice.scale == scale for candidate in advice.judged]
    to_target = any(advice.target is not None and advice.target.from_task for advice in comparisons)
    if less := [candidate for candidate in judged if candidate.learns == "less"]:
        worst = min(less, key=lambda j: to_score(scale, (j.mean_final or 0.0) - (j.single_final or 0.0)))
        verdict = describe_shortfall(len(less), to_target=to_target)
        count = f"{format_count(len(less), 'plan')} of {len(judged)}"
        return [f"{count} {verdict}; {worst.plan.name} learns least: {_format_final(worst, scale)}."]
    finals = [candidate.mean_final for candidate in judged if candidate.mean_final is not None]
    numbers = [final for final in finals if not math.isnan(final)] or finals
    low, high = (format_metric_value(pick(numbers), scale) for pick in (min, max))
    ends = f"{format_metric_name(scale)} at the end is " + (low if low == high else f"{low} to {high}")
    if unknown_plans := sum(candidate.learns == "unknown" for candidate in judged):
        return [f"The {ends}; for {format_count(unknown_plans, 'plan')} there is no single process to compare with."]
    if len(judged) == 1:
        return [f"The {ends}."]
    return [f"Every plan {'reaches the target' if to_target else 'learns as much as one process'}: the {ends}."]


def describe_shortfall(plans: int, *, to_target: bool) -> str:
    """Describe how plans fell short: they missed the target, or else learned less than one process."""
    if to_target:
        return "did not reach the target in every run"
    return f"learn{'s' if plans == 1 else ''} less than one process"


def _format_final(assessment: PlanAssessment, scale: MetricName) -> str:
    if assessment.mean_final is None:
        return "it was never evaluated"
    text = describe_metric_value(assessment.mean_final, scale)
    if assessment.single_final in (None, assessment.mean_final):
        return text
    return f"{text} against {format_metric_value(assessment.single_final or 0.0, scale)}"


def describe_bottleneck(plan: PlanStats | None) -> list[str]:
    """Describe the phase that dominates a plan's step, and the fractions of the other phases."""
    if plan is None or plan.disturbed:
        return []
    step = plan.parts_s
    phases_s = {
        "computing": step.compute,
        "communicating and waiting": step.communicate + step.wait,
        "updating": step.update,
    }
    total = sum(phases_s.values())
    if not total:
        return []
    (first, largest_s), *rest = sorted(phases_s.items(), key=lambda x: -x[1])
    others = ", ".join(f"{name} {100 * part / total:.0f} %" for name, part in rest)
    return [f"What limits {plan.name} is {first}, {100 * largest_s / total:.0f} % of its step ({others})."]


def describe_reliability(lines: Sequence[CellSummary]) -> list[str]:
    """Describe how many times the plans were run, and what makes their timings uncertain."""
    done = [line for line in lines if line.repeats]
    if not done:
        return []
    runs, noisy = sum(line.repeats for line in done), sum(line.noisy for line in done)
    cores = max(line.cores for line in done)
    parts = [_describe_repeats(done)]
    slowest = max((line.disturbance or 1.0 for line in done if not line.noisy), default=1.0)
    if slowest > MAX_NOISE_RATIO:
        parts.append(f"the machine's own speed varied by {slowest:.1f}×, which widens the ranges")
    if noisy:
        verb, whose = ("was", "its") if noisy == 1 else ("were", "their")
        parts.append(
            f"{noisy} of {format_count(runs, 'run')} {verb} disturbed by other work, and {whose} times are uncertain"
        )
    engines = sorted({line.engine for line in done if line.engine and "engine" not in line.cell.plan})
    if len(engines) > 1:
        parts.append(f"plans chose different engines ({', '.join(engines)}), which is part of their speed")
    worst = max(done, key=_compute_repeat_spread)
    if _compute_repeat_spread(worst) > MAX_NOISE_RATIO:
        parts.append(f"repeats differ by up to {_compute_repeat_spread(worst):.1f}× ({worst.name})")
    over = [line for line in done if line.oversubscribed]
    if over:
        oversubscribed_text = (
            f"{format_count(len(over), 'cell')} with more workers × threads than the {format_count(cores, 'core')}"
        )
        parts.append(f"no speed is given for {oversubscribed_text}")
    return ["; ".join(parts) + "."]


def _describe_repeats(done: Sequence[CellSummary]) -> str:
    plans = group_pairs((line.cell.plan_key, line.repeats) for line in done)  # the runs of each seed
    seeds = [len(runs) for runs in plans.values()]
    if max(seeds) == min(seeds):
        often = _format_run_count([n_runs for runs in plans.values() for n_runs in runs])
        if often == "once" and seeds[0] == 1:
            return "Every plan ran once, so that differences may be noise"
        return f"Every plan ran {often}" + (f" with each of {seeds[0]} seeds" if seeds[0] > 1 else "")
    several = [n_runs for n_runs in seeds if n_runs > 1]
    how_many = f"{several[0]}" if max(several) == min(several) else f"{min(several)} to {max(several)}"
    others = "" if len(several) == len(seeds) else ", the others with one"
    return (
        f"Every plan ran {_format_run_count([sum(runs) for runs in plans.values()])} in all, {len(several)} of "
        f"{len(seeds)} plans with {how_many} seeds{others}"
    )


def _format_run_count(runs: Sequence[int]) -> str:
    least, most = min(runs), max(runs)
    return "once" if most == 1 else f"{most} times" if least == most else f"{least} to {most} times"


def describe_failures(lines: Sequence[CellSummary]) -> list[str]:
    """Describe how many plans were rejected and how many runs failed, each with the first reason."""
    refused = [line for line in lines if line.status == "refused"]
    failed = [line for line in lines if line.failures and line.status != "refused"]
    remarks = []
    if refused:
        verb = "was" if len(refused) == 1 else "were"
        remarks.append(
            f"{format_count(len(refused), 'plan')} {verb} refused ({_format_factors(refused[0])}: "
            f"{_shorten_reason(refused[0])})"
        )
    if failed:
        runs = sum(line.failures for line in failed)
        remarks.append(f"{format_count(runs, 'run')} failed ({failed[0].name}: {_shorten_reason(failed[0])})")
    return ["; ".join(remarks) + "."] if remarks else []


def _shorten_reason(line: CellSummary) -> str:
    """Return the first line of the failure reason, limited to 160 characters and without its final period."""
    first = line.reason.strip().splitlines()[0] if line.reason.strip() else "no reason is known"
    return (first if len(first) <= 160 else first[:159].rstrip() + "…").rstrip(".")


# -- in detail ---------------------------------------------------------------------------------------------------------


def describe_weak_learners(advice: PlanRecommendation) -> list[str]:
    """Describe each plan that learns less than one process."""
    return [
        f"{candidate.plan.name} learns less: {_format_final(candidate, advice.scale)} of one process."
        for candidate in advice.judged
        if advice.scale is not None and candidate.learns == "less"
    ]


def describe_anomalies(lines: Sequence[CellSummary]) -> list[str]:
    """Describe each cell that failed, or that is slower or faster than expected."""
    return [sentence for line in lines for sentence in _describe_cell_anomalies(line)]


def _describe_cell_anomalies(line: CellSummary) -> list[str]:
    sentences = []
    if line.status == "refused":
        sentences.append(f"{_format_factors(line)} is refused: {line.reason}")
    elif line.failures:
        runs = line.failures + line.repeats
        sentences.append(f"{line.name} failed in {line.failures} of {format_count(runs, 'run')}: {line.reason}")
    if line.base is None or line.speed_up is None or line.efficiency is None or line.cores_used == 1:
        return sentences
    if any(2 * x.noisy >= x.repeats for x in (line, line.base)):
        return sentences
    if line.speed_up < 1 - SPEED_TOLERANCE:
        threads = format_count(line.base.threads or 1, "thread")
        sentences.append(
            f"{line.name} is slower than one worker with {threads} ({line.speed_up:.2f}×): {_explain_low_speed(line)}."
        )
    elif line.efficiency < LOW_EFFICIENCY:
        sentences.append(
            f"{line.name} gains only {line.speed_up:.2f}× from {line.cores_used} cores: {_explain_low_speed(line)}."
        )
    elif line.efficiency > SUPERLINEAR_EFFICIENCY:
        sentences.append(
            f"{line.name} gains {line.speed_up:.2f}× from {line.cores_used} cores, more than dividing the work "
            "explains: smaller shares fit the caches better, or the base was disturbed."
        )
    return sentences


def _format_factors(line: CellSummary) -> str:
    return line.cell.factors_text() or line.name


def _explain_low_speed(line: CellSummary) -> str:
    """Describe the most likely cause of a low speed-up, judging by the step's phases."""
    if _computes_whole_batch(line):
        return "every worker computes the whole batch, by design; only the update is divided"
    parts = line.parts_s or StepParts()
    total = parts.compute + parts.communicate + parts.wait + parts.update
    share = (parts.communicate + parts.wait) / total if total else 0.0
    if share >= 0.2:
        return f"communication and waiting are {100 * share:.0f} % of its step"
    whole_s = line.base.parts_s.compute if line.base and line.base.parts_s else 0.0
    if line.workers == 1:
        return "each operation is too short to divide over threads, or other work uses the cores"
    if whole_s and parts.compute > 0.75 * whole_s:
        return (
            f"computing a share takes {1e3 * parts.compute:.2g} ms where the whole takes {1e3 * whole_s:.2g} ms: it "
            "is too short to divide, or other work uses the cores"
        )
    return "no part of the step stands out; the cores share caches and memory"


def _computes_whole_batch(line: CellSummary) -> bool:
    try:
        return parse_strategy(line.cell.make()[1].strategy).uses_whole_batch
    except BadInput:
        return False


def _compute_repeat_spread(line: CellSummary) -> float:
    """Return the step time of the slowest repeat over that of the fastest; 1 for oversubscribed cells."""
    medians = [step for _, step in line.medians_s]
    unknown = line.oversubscribed or len(medians) < 2 or min(medians) <= 0
    return 1.0 if unknown else max(medians) / min(medians)
