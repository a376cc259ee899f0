"""The table of a comparison: a row for each plan, with its costs, its gain and what it has learned."""

import dataclasses
from collections.abc import Callable, Sequence

from manyhands._internal.reports.document import AnalysisTable
from manyhands._internal.reports.formatting import MISSING_VALUE, format_bytes, format_count, format_ms, format_seconds
from manyhands.research.studies.analysis.advice import (
    PlanAssessment,
    PlanRecommendation,
)
from manyhands.research.studies.analysis.cell_summary import CellSummary
from manyhands.research.studies.analysis.plan_stats import (
    MAX_INTERVAL_RATIO,
    PairedRatio,
    estimate_geometric_mean,
    is_too_wide,
)
from manyhands.research.studies.analysis.primary_metric import format_metric_name, format_metric_value
from manyhands.research.studies.fits import Estimate
from manyhands.research.studies.report.page import describe_task

#: The columns of each table. "metric" is headed by the name of the task's metric. A brief table has only one ratio,
#: the gain, and heads it "speed-up".
BRIEF_COLUMNS = ("plan", "workers", "engine", "metric", "time", "gain", "step, ms", "predicted")
FULL_COLUMNS = (
    *("plan", "step, ms", "compute + communicate + wait + update + fetch, ms", "speed-up", "samples to target"),
    *("time to target", "gain", "sent/step", "memory", "metric", "remark"),
)
_NOTES_BY_COLUMN = {
    "speed-up": "Speed-up: samples a second over those of the baseline.",
    "step, ms": "Step: the measured median.",
    "compute + communicate + wait + update + fetch, ms": "Parts of a step are means over worker 0's steps.",
    "predicted": "Predicted: the same step, predicted before the first run.",
    "memory": "Memory is the largest worker's, sent/step the payload of one worker.",
}


def build_plan_table(advice: PlanRecommendation, lines: Sequence[CellSummary], *, brief: bool) -> AnalysisTable:
    """Build a ``brief`` table in the study's order, or a full one with the largest gain first and failed cells last."""
    columns = BRIEF_COLUMNS if brief else FULL_COLUMNS
    ordered = list(advice.judged)
    if not brief:
        ordered.sort(key=lambda j: (j.plan.oversubscribed, not j.reached, -(j.gain.value if j.gain else 0.0)))
    rows = [_format_cells(candidate, advice) for candidate in ordered]
    if not brief:
        rows += [{"plan": line.name, "remark": line.status} for line in lines if line.status != "done"]
    titles = {"metric": format_metric_name(advice.scale), "gain": "speed-up" if brief else "gain"}
    head = tuple(titles.get(column, column) for column in columns)
    body = tuple(
        tuple(MISSING_VALUE if (text := row.get(column)) is None else text for column in columns) for row in rows
    )
    notes = [_explain_comparison(advice, titles["gain"]), *filter(None, map(_NOTES_BY_COLUMN.get, columns))]
    return AnalysisTable(_format_title(advice), head, body, " ".join(notes))


def _format_title(advice: PlanRecommendation) -> str:
    subject = "Speed of training" if advice.target is None else f"Training time to {advice.target}"
    if not advice.judged:
        return subject
    counts = sorted({len(candidate.plan.rows) for candidate in advice.judged})
    runs = format_count(counts[0], "run") if len(counts) == 1 else f"{counts[0]} to {counts[-1]} runs"
    task = describe_task([row for candidate in advice.judged for row in candidate.plan.rows.values()])
    facts = (task, format_count(advice.judged[0].plan.cores, "core"), f"{runs} per plan")
    return f"{subject}: {', '.join(filter(None, facts))}"


def _explain_comparison(advice: PlanRecommendation, gain: str) -> str:
    if advice.baseline is None:
        baseline = "There is no baseline to compare with."
    elif advice.against_first:
        baseline = (
            f"The baseline is {advice.baseline.plan.name} with {format_count(advice.baseline.plan.threads, 'thread')}. "
            "Each interval is that plan's own, so plans whose intervals overlap may change places."
        )
    else:
        baseline = (
            f"The baseline is the best single process, {advice.baseline.plan.name}. The interval of a {gain} is "
            "widened, as the best of several plans was picked."
        )
    if advice.target is None:
        ratio = f"This task has no target, so the {gain} is in samples a second."
    else:
        ratio = (
            f"{advice.target.sentence} Time: seconds of training until the target, without start-up and evaluations; "
            f"the geometric mean over runs. {gain.capitalize()}: the baseline's time over the plan's."
        )
    return (
        f"{baseline} {ratio} Ratios pair runs of one seed and round. In brackets: 95 % intervals by Student's t, over "
        "the means of three or more seeds, else over runs. [?]: the runs are too few or differ too much, so that the "
        f"ends would be more than {MAX_INTERVAL_RATIO} times apart. Ratios and times leave out disturbed runs if two "
        "others remain."
    )


def _format_cells(assessment: PlanAssessment, advice: PlanRecommendation) -> dict[str, str | None]:
    """Format all that is known of a plan, by column."""
    plan, baseline, final, time_s = assessment.plan, advice.baseline, assessment.mean_final, assessment.time_s
    predicted_s = next((line.predicted_step_s for line in plan.lines if line.predicted_step_s is not None), None)
    speed = plan.compute_speed_ratio(baseline.plan) if baseline and not plan.oversubscribed else None
    samples = _format_estimate(estimate_geometric_mean(assessment.samples), "{:,.0f}".format)
    if assessment.reached:
        no_time = "too few cores" if plan.oversubscribed else None
    else:
        no_time = f"missed in {len(plan.rows) - len(assessment.seconds)}"
    return {
        "plan": plan.name,
        "workers": str(plan.workers),
        "engine": plan.lines[0].engine,
        "step, ms": format_ms(plan.step_s),
        "predicted": None if predicted_s is None else format_ms(predicted_s),
        "compute + communicate + wait + update + fetch, ms": " + ".join(
            map(format_ms, dataclasses.astuple(plan.parts_s))
        ),
        "speed-up": format_gain(advice, speed),
        "samples to target": samples if assessment.reached else "not reached",
        "time": no_time if time_s is None else format_seconds(time_s.value),
        "time to target": _format_estimate(time_s, format_seconds),
        "gain": "baseline" if assessment is baseline else format_gain(advice, assessment.gain),
        "sent/step": format_bytes(plan.sent_B_per_step),
        "memory": format_bytes(plan.peak_memory_B),
        "metric": None if final is None else format_metric_value(final, advice.scale),
        "remark": _format_remarks(assessment, advice),
    }


def _format_remarks(assessment: PlanAssessment, advice: PlanRecommendation) -> str:
    plan = assessment.plan
    remarks = {
        "recommended": advice.use is assessment,
        "best single process": advice.baseline is assessment,
        "oversubscribed: no speed": plan.oversubscribed,
        "learns less": assessment.learns == "less",
        f"target in {len(assessment.seconds)} of {len(plan.rows)} runs": assessment.learns != "less"
        and not assessment.reached,
        f"{len(plan.noisy)} of {len(plan.rows)} disturbed": plan.noisy,
        f"{plan.failures} failed": plan.failures,
    }
    return ", ".join(remark for remark, applies in remarks.items() if applies)


def format_gain(advice: PlanRecommendation, gain: PairedRatio | None) -> str:
    """Format a ratio as it was measured, with its interval. Those between engines are larger, and have one decimal."""
    text = "{:,.1f}".format if advice.against_first else "{:,.2f}".format
    if gain is not None and gain.disturbed:
        return f"{text(gain.value)}× [disturbed]"
    return _format_estimate(gain, text, "×")


def _format_estimate(estimate: Estimate | None, text: Callable[[float], str], unit: str = "") -> str:
    if estimate is None:
        return MISSING_VALUE
    value = text(estimate.value) + unit
    if estimate.low == estimate.high:  # also without an interval
        return value
    return f"{value} [{'?' if is_too_wide(estimate) else estimate.format_range(text)}]"
