"""The report of a comparison: how much faster each plan is than one process, and whether it still learns.

`manyhands.research.studies.analysis.advice` has the rules; this file writes the sentences, the table and the charts.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence

from manyhands._internal.reports.document import Analysis, AnalysisTable, Chart, Point, Series
from manyhands._internal.reports.formatting import MISSING_VALUE, format_bytes, format_count, format_ms, format_seconds
from manyhands.research.studies.analysis import charts, plan_stats
from manyhands.research.studies.analysis.advice import (
    PlanAssessment,
    PlanRecommendation,
    format_train_command,
    recommend_plan,
)
from manyhands.research.studies.analysis.cell_summary import CellSummary
from manyhands.research.studies.analysis.charts import MAX_BARS, describe_omitted_plans, format_title
from manyhands.research.studies.analysis.curves import select_curve_metric
from manyhands.research.studies.analysis.plan_stats import (
    MAX_INTERVAL_RATIO,
    SPEED_TOLERANCE,
    collect_plan_stats,
    estimate_geometric_mean,
    estimate_paired_ratio,
    is_too_wide,
)
from manyhands.research.studies.analysis.primary_metric import (
    describe_metric_value,
    format_metric_name,
    format_metric_value,
    to_score,
)
from manyhands.research.studies.analysis.sentences import describe_bottleneck, describe_failures, describe_reliability
from manyhands.research.studies.fits import Estimate
from manyhands.research.studies.grid import Study
from manyhands.research.studies.store import Row

_MISSED_TARGET_TEXT = "did not reach the target in every run"


def analyze(study: Study, rows: Sequence[Row], lines: Sequence[CellSummary]) -> Analysis:
    """Compare all plans with one process, for your own model and data."""
    plans = collect_plan_stats(lines, rows)
    advice = recommend_plan(plans)
    curve_metric = select_curve_metric(row for plan in plans for row in plan.rows.values())
    target = advice.target.value if advice.target is not None and advice.target.scale == curve_metric else None
    sentences = [
        describe_recommendation(advice) + plan_stats.describe_unranked(advice.unranked),
        *describe_learning(advice),
        *describe_bottleneck(advice.fastest.plan if advice.fastest else None),
        *describe_reliability(lines),
        *describe_failures(lines),
    ]
    all_charts = (
        *plot_time_to_target(advice),
        *charts.plot_metric_by_time(plans, target=target),
        *charts.plot_speed_up(plans),
        *charts.plot_final_metric(plans),
        *charts.plot_step_breakdown(plans),
        *charts.plot_metric_by_samples(plans, target=target),
        *charts.plot_metric_by_batch(plans),
        *charts.plot_throughput(plans),
        *charts.plot_bytes_sent(plans),
    )
    tables = (build_comparison_table(advice, lines),) if lines else ()
    return Analysis(
        tuple(sentences[:5]),
        all_charts,
        command=format_train_command(advice.use.plan) if advice.use is not None else "",
        notes=(*_describe_method(advice), *sentences[5:]),
        tables=tables,
    )


# -- sentences ---------------------------------------------------------------------------------------------------------


def describe_recommendation(advice: PlanRecommendation) -> str:
    """Describe which plan to use, why, and with what confidence."""
    chosen, alone, fastest = advice.use, advice.alone, advice.fastest
    if advice.objection:
        return f"No plan can be recommended: {advice.objection}. {plan_stats.MEASURE_AGAIN_TEXT}"
    if chosen is None:
        return f"No plan can be recommended: {_explain_no_recommendation(advice)}."
    if chosen is fastest and alone is None:
        return f"Use {chosen.plan.name}{_describe_plan_time(chosen, advice)}; {_explain_missing_baseline(advice)}."
    assert alone is not None
    if chosen is fastest:
        return (
            f"Use {chosen.plan.name}{_describe_plan_time(chosen, advice)}, {_format_gain(chosen)} as the best single "
            f"process ({alone.plan.name}{_describe_baseline_time(alone, advice)}), because "
            f"{_explain_gain(chosen, alone)}{_describe_uncertainty(chosen)}."
        )
    name = alone.plan.name.removeprefix("one process with ").replace(" at ", ", ")
    return f"Stay with one process ({name}{_describe_baseline_time(alone, advice)}): {_explain_single_process(advice)}."


def _describe_plan_time(chosen: PlanAssessment, advice: PlanRecommendation) -> str:
    if advice.target is None:
        return f": {chosen.plan.samples_per_s:,.0f} samples a second"
    return f": it reaches {advice.target} in {_format_time(chosen)} of training"


def _describe_baseline_time(alone: PlanAssessment, advice: PlanRecommendation) -> str:
    if advice.target is None:
        return f", {alone.plan.samples_per_s:,.0f} samples a second"
    return f", {_format_time(alone)} to {advice.target}"


def _format_gain(assessment: PlanAssessment) -> str:
    """Format the speed-up, with its interval if that is narrow enough to be useful."""
    gain = assessment.gain
    assert gain is not None
    cores = assessment.plan.cores
    if gain.value / gain.drift[0] > cores * (
        1 + SPEED_TOLERANCE
    ):  # through fewer samples or a larger batch; the table has it
        return f"at least {cores}× as fast" if (gain.low or 0) >= cores else f"probably at least {cores}× as fast"
    remark = f", 95 % over {gain.over}" if gain.pairs > 1 else ", as the machine's speed varied"
    return f"{plan_stats.format_speed_ratio(gain, cores, interval=not is_too_wide(gain), remark=remark)} as fast"


def _describe_uncertainty(assessment: PlanAssessment) -> str:
    """Return a caveat if a plan's speed-up has no useful confidence interval, else an empty string."""
    gain = assessment.gain
    if gain is None or gain.low is None or gain.pairs == 1:
        return "; measured only once, so that its uncertainty is not known"
    return f"; its {gain.over} differ too much for a useful interval" if is_too_wide(gain) else ""


def _explain_gain(chosen: PlanAssessment, alone: PlanAssessment) -> str:
    """Explain whether a plan reaches the target sooner through higher throughput or through needing fewer samples."""
    speed = chosen.plan.compute_speed_ratio(alone.plan)
    fewer_samples = estimate_paired_ratio(alone.samples, chosen.samples)
    reasons = []
    if speed is not None and abs(math.log(speed.value)) > math.log(1 + SPEED_TOLERANCE):
        more = f"{speed.value:.2f}× as many" if round(speed.value, 2) <= chosen.plan.cores else "more"
        reasons.append(f"it trains on {more} samples a second")
    if fewer_samples is not None and abs(math.log(fewer_samples.value)) > math.log(1 + SPEED_TOLERANCE):
        reasons.append(f"it needs {1 / fewer_samples.value:.2f}× as many samples")
    return " and ".join(reasons) or "it is slightly better in both speed and learning"


def _explain_single_process(advice: PlanRecommendation) -> str:
    fastest = advice.fastest
    if fastest is None:
        return _explain_no_recommendation(advice)
    if fastest.gain is None:
        return f"{fastest.plan.name} has no run of the same seed and round to compare with it"
    gain = fastest.gain
    text = f"the best plan of several workers that learns as much, {fastest.plan.name}, is {_format_gain(fastest)}"
    if gain.high is not None and gain.high < 1:
        overhead = charts.compute_overhead_fraction(fastest.plan)
        why = f", as communication and waiting are {100 * overhead:.0f} % of its step" if overhead >= 0.1 else ""
        return f"{text}, clearly slower{why}"
    if gain.low is None:
        return (
            text
            + (", too small a gain to rely on after one run" if gain.value > 1 else "")
            + _describe_uncertainty(fastest)
        )
    if is_too_wide(gain):
        return text + _describe_uncertainty(fastest)
    if gain.low > 1 and gain.value > 1 + SPEED_TOLERANCE:
        return f"{text}, but not with every seed"
    more = "; more repeats (--repeats) could show one" if gain.value > 1 + SPEED_TOLERANCE else ""
    return f"{text}, and these runs show no clear difference{more}"


def _explain_no_recommendation(advice: PlanRecommendation) -> str:
    """Explain why no multi-worker plan can be recommended."""
    parallel = [candidate for candidate in advice.judged if not candidate.plan.alone]
    if not parallel:
        return "none was measured" if not advice.judged else "no plan of several workers was measured"
    timed = [candidate for candidate in parallel if not candidate.plan.oversubscribed]
    less = sum(candidate.learns == "less" for candidate in timed)
    reasons = {
        f"of several workers {_describe_shortfall(advice, less)}": less,
        _MISSED_TARGET_TEXT: sum(not j.reached and j.learns != "less" for j in timed),
        "would need more cores than there are": len(parallel) - len(timed),
    }
    return (
        ", ".join(f"{format_count(n, 'plan')} {reason}" for reason, n in reasons.items() if n) or "no time was measured"
    )


def _describe_shortfall(advice: PlanRecommendation, plans: int) -> str:
    """Describe how plans fell short: they missed the task's own target, or else learned less than one process."""
    if advice.target is not None and advice.target.from_task:
        return _MISSED_TARGET_TEXT
    return f"learn{'s' if plans == 1 else ''} less than one process"


def _explain_missing_baseline(advice: PlanRecommendation) -> str:
    if not any(candidate.plan.alone for candidate in advice.judged):
        return "there is no single process to compare it with"
    return "no single process reached the target in every run, so that no speed-up can be given"


def describe_learning(advice: PlanRecommendation) -> list[str]:
    """Describe whether the recommended plan learns as well as one process, and which plans do not."""
    if not advice.judged:
        return []
    if advice.scale is None:
        return ["It is not known whether it still learns: the task has no test set, or was not evaluated."]
    parts = []
    best, alone, scale = advice.use, advice.alone, advice.scale
    if best is not None and alone is not None and best is not alone and best.learns == "as much":
        parts.append(
            f"It still learns: {_format_final_metric(best, advice)} at the end against "
            f"{_format_final_metric(alone, advice)} of the single process"
        )
    less = [candidate for candidate in advice.judged if candidate.learns == "less"]
    parallel = [candidate for candidate in advice.judged if not candidate.plan.alone]
    to_target = advice.target is not None and advice.target.from_task
    if less:
        worst = min(less, key=lambda j: to_score(scale, j.mean_final or 0.0))
        short = f"{format_count(len(less), 'plan')} of {len(advice.judged)} {_describe_shortfall(advice, len(less))}"
        least = f"; {worst.plan.name} learns least" if to_target else f", {worst.plan.name} least"
        parts.append(f"{short}{least} ({_format_final_metric(worst, advice)})")
    elif parallel and to_target:
        parts.append("every plan reaches the target")
    elif any(candidate.learns == "unknown" for candidate in parallel):
        parts.append("it is not known whether several workers learn as much as one process")
    elif parallel:
        parts.append("no plan learns less than one process")
    text = "; ".join(parts)
    return [f"{text[:1].upper()}{text[1:]}."] if text else []


def _format_final_metric(assessment: PlanAssessment, advice: PlanRecommendation) -> str:
    assert advice.scale is not None
    if assessment.mean_final is None:
        return "never evaluated"
    return describe_metric_value(assessment.mean_final, advice.scale)


def _describe_method(advice: PlanRecommendation) -> list[str]:
    no_target = "There is no target to reach, so that plans are compared only by samples a second."
    notes = [no_target if advice.target is None else advice.target.sentence]
    if at_once := [candidate for candidate in advice.judged if _has_reached_at_first_evaluation(candidate)]:
        notes.append(
            f"{format_count(len(at_once), 'plan')} had already reached the target at the first evaluation, so that the "
            "time is an upper bound; a higher target would separate them better."
        )
    comparable = [candidate for candidate in advice.judged if not candidate.plan.alone and candidate.gain is not None]
    if len(comparable) > 1 and any(
        candidate.gain is not None and candidate.gain.low is not None for candidate in comparable
    ):
        notes.append(
            f"The interval of the gain is Student's, over runs of the same seed and round, or over the means of three "
            f"or more seeds. It is widened, as the plan was chosen as the fastest of {len(comparable)}."
        )
    return notes


def _has_reached_at_first_evaluation(assessment: PlanAssessment) -> bool:
    """Return whether any run had already reached the target at its first evaluation."""
    firsts = {run: row.history[0]["samples"] for run, row in assessment.plan.rows.items() if row.history}
    return any(assessment.samples.get(run) == samples for run, samples in firsts.items())


# -- the table ---------------------------------------------------------------------------------------------------------


def build_comparison_table(advice: PlanRecommendation, lines: Sequence[CellSummary]) -> AnalysisTable:
    """Build the table of every plan's costs and final metric, largest gain first."""
    head = (
        "plan",
        "step, ms",
        "compute + communicate + wait + update + fetch, ms",
        "speed-up",
        "samples to target",
        "time to target",
        "gain",
        "sent/step",
        "memory",
        format_metric_name(advice.scale),
        "remark",
    )
    ordered = sorted(
        advice.judged, key=lambda j: (j.plan.oversubscribed, not j.reached, -(j.gain.value if j.gain else 0.0))
    )
    body = [_build_row(candidate, advice) for candidate in ordered]
    body += [
        (line.name, *[MISSING_VALUE] * (len(head) - 2), line.status)
        for line in lines
        if line.status != "done" and line.cell.measure == "train"
    ]
    note = "There is no single process to compare with. "
    if advice.alone is not None:
        note = f"Speed-up and gain compare with the best single process, {advice.alone.plan.name}: in samples a second"
        note += ", and in time to the target. " + ("This task has no target. " if advice.target is None else "")
    if advice.target is not None:
        note += f"{advice.target.sentence} "
    note += (
        "In brackets: 95 % intervals by Student's t, over the means of three or more seeds, else over runs; that of "
        "the gain is widened, as the best of several plans was picked. [?]: the runs are too few or differ too much, "
        f"so that the ends would be more than {MAX_INTERVAL_RATIO} times apart. Ratios and times to the target leave "
        "out disturbed runs if two others remain. Parts of a step are means over worker 0's steps. Memory is the "
        "largest worker's, sent/step the payload of one worker."
    )
    return AnalysisTable("Every plan against one process", head, tuple(body), note)


def _build_row(assessment: PlanAssessment, advice: PlanRecommendation) -> tuple[str, ...]:
    plan, alone, final = assessment.plan, advice.alone, assessment.mean_final
    return (
        plan.name,
        format_ms(plan.step_s),
        " + ".join(map(format_ms, dataclasses.astuple(plan.parts_s))),
        _format_estimate(plan.compute_speed_ratio(alone.plan), unit="×")
        if alone and not plan.oversubscribed
        else MISSING_VALUE,
        _format_estimate(estimate_geometric_mean(assessment.samples), "{:,.0f}".format)
        if assessment.reached
        else "not reached",
        _format_estimate(assessment.time_s, format_seconds),
        _format_estimate(assessment.gain, unit="×"),
        format_bytes(plan.sent_B_per_step),
        format_bytes(plan.peak_memory_B),
        MISSING_VALUE if final is None else format_metric_value(final, advice.scale),
        _format_remarks(assessment, advice),
    )


def _format_remarks(assessment: PlanAssessment, advice: PlanRecommendation) -> str:
    plan = assessment.plan
    remarks = {
        "recommended": advice.use is assessment,
        "best single process": advice.alone is assessment,
        "oversubscribed: no speed": plan.oversubscribed,
        "learns less": assessment.learns == "less",
        f"target in {len(assessment.seconds)} of {len(plan.rows)} runs": assessment.learns != "less"
        and not assessment.reached,
        f"{len(plan.noisy)} of {len(plan.rows)} disturbed": plan.noisy,
        f"{plan.failures} failed": plan.failures,
    }
    return ", ".join(remark for remark, applies in remarks.items() if applies)


def _format_estimate(estimate: Estimate | None, text: Callable[[float], str] = "{:,.2f}".format, unit: str = "") -> str:
    if estimate is None:
        return MISSING_VALUE
    value = text(estimate.value) + unit
    if estimate.low == estimate.high:  # also without an interval
        return value
    return f"{value} [{'?' if is_too_wide(estimate) else estimate.format_range(text)}]"


def _format_time(assessment: PlanAssessment) -> str:
    return format_seconds(assessment.time_s.value if assessment.time_s else 0.0)


# -- the chart ---------------------------------------------------------------------------------------------------------


def plot_time_to_target(advice: PlanRecommendation) -> tuple[Chart, ...]:
    """Plot each plan's training time to the target, fastest first."""
    target = advice.target
    means = [(candidate, mean) for candidate in advice.judged if (mean := candidate.time_s)]
    shown = sorted(means, key=lambda pair: pair[1].value)
    if target is None or not shown:
        return ()
    first, time = shown[0]
    goal = str(target)
    title = f"{first.plan.name} reaches {goal} first, after {format_seconds(time.value)} of training"
    if advice.alone is not None and advice.alone is not first:
        title += f"; the best single process needs {_format_time(advice.alone)}"
        title += ", which is no clear difference" if first is advice.fastest and advice.use is not first else ""
    subject = f"time to {goal}"
    title = (
        f"{subject}, from doubtful runs" if advice.objection else plan_stats.choose_title(title, subject, [first.plan])
    )
    missing = [candidate for candidate in advice.judged if not candidate.reached and not candidate.plan.oversubscribed]
    note = f"{target.sentence} Geometric means over runs with Student's 95 % interval; lower is better."
    if missing:
        note += f" Left out: {format_count(len(missing), 'plan')} that did not reach it in every run."
    kept = sorted(shown, key=lambda pair: pair[0] is not advice.alone)[:MAX_BARS]
    points = tuple(sorted((Point.at(j.plan.name, mean) for j, mean in kept), key=lambda point: point.y))
    note += describe_omitted_plans(len(shown) - len(points), "slower")
    bars = Series("time to target", points)
    return (
        Chart(
            "time-to-target", format_title(title), "plan", "training until the target, s", (bars,), "bars", note=note
        ),
    )
