"""The report of the default study: how much sooner than a baseline each plan reaches a target.

    time       seconds of training until the target, interpolated between evaluations; geometric mean over runs
    speed-up   time of the baseline / time of the plan, for each pair of runs of one seed and round; geometric mean
               with Student's 95 % interval (`plan_stats.estimate_paired_ratio`)

The baseline is the study's first plan. Plans differ in their engine, so a speed-up may exceed the number of cores.
`manyhands.research.studies.analysis.advice` chooses the target.
"""

import dataclasses
import statistics
from collections.abc import Sequence

from manyhands._internal.reports.document import Analysis, AnalysisTable, Chart, Point, Series
from manyhands._internal.reports.formatting import MISSING_VALUE, format_count, format_ms, format_seconds
from manyhands.research.studies.analysis import charts, plan_stats, sentences
from manyhands.research.studies.analysis.advice import (
    LearningTarget,
    PlanAssessment,
    format_train_command,
    recommend_plan,
)
from manyhands.research.studies.analysis.cell_summary import CellSummary
from manyhands.research.studies.analysis.curves import extract_curve
from manyhands.research.studies.analysis.plan_stats import (
    SPEED_TOLERANCE,
    PairedRatio,
    PlanStats,
    collect_plan_stats,
    is_too_wide,
)
from manyhands.research.studies.analysis.primary_metric import format_metric_name, format_metric_value, get_metric_axis
from manyhands.research.studies.fits import Estimate
from manyhands.research.studies.grid import Study
from manyhands.research.studies.report.page import describe_task
from manyhands.research.studies.runner import simulated_cells
from manyhands.research.studies.runner.resolved_cells import get_plan_labels
from manyhands.research.studies.store import Row
from manyhands.training.plan.engines import EAGER

#: More would not fit into a terminal's line.
MAX_NAMED_TIES = 3


def analyze(study: Study, rows: Sequence[Row], lines: Sequence[CellSummary]) -> Analysis:
    """Compare each plan's time to the target with that of the study's first plan."""
    trained = [line for line in lines if line.cell.measure == "train"]
    labels = get_plan_labels(study.cells())
    plans = [_rename(plan, labels) for plan in collect_plan_stats(trained, rows)]
    advice = recommend_plan(plans)
    target = advice.target
    results = [dataclasses.replace(result, gain=None) for result in advice.judged]  # gains here are over the baseline
    baseline = next((r for r in results if r.plan.lines[0].cell.plan_key == study.cells()[0].plan_key), None)
    if baseline is None or target is None:
        reason = (
            "the baseline was not measured" if baseline is None else "the task has no test set to reach a target on"
        )
        summary = (f"No speed-up can be given: {reason}.", *sentences.describe_failures(trained))
        return Analysis(summary, (*charts.plot_throughput(plans), *charts.plot_step_breakdown(plans)))
    results = [r if r is baseline else _add_speedup(r, baseline) for r in results]
    best = _find_best(results)
    tied = _list_ties(best, results) if best else []
    best = min(tied, key=lambda r: (r is baseline, r.plan.workers), default=None)  # of equals, the first and smallest
    is_faster = best is not None and best.gain is not None and best.gain.value > 1 and baseline not in tied
    headline = _describe_best(best, tied, results, baseline, target)
    ties = _describe_ties([r.plan.name for r in tied if r is not best and is_faster])
    caveats = [*sentences.describe_failures(trained), *_list_caveats(study, trained, results), *ties]
    return Analysis(
        (
            headline,
            *caveats,
            *sentences.describe_bottleneck(best.plan if best else None),
            *sentences.describe_reliability(trained),
        )[:5],
        (
            *_plot_curves(results, target),
            *_plot_times(results, target),
            *charts.plot_step_breakdown(plans),
            *simulated_cells.plot_simulated_speed_ups(lines),
        ),
        command=format_train_command(best.plan) if best and is_faster else "",
        notes=(target.sentence, *simulated_cells.describe_simulations(lines)),
        tables=(_build_table(results, baseline, target, rows),),
        brief=(headline, *caveats[:2]),
        plan_names=tuple(result.plan.name for result in results if result is not baseline),
    )


def _rename(plan: PlanStats, labels: dict[str, str]) -> PlanStats:
    label = labels.get(plan.lines[0].cell.plan_key)
    return plan if label is None else dataclasses.replace(plan, name=label, short=label)


def _add_speedup(result: PlanAssessment, baseline: PlanAssessment) -> PlanAssessment:
    if result.time_s is None or baseline.time_s is None:
        return result
    speedup = result.plan.compute_ratio_to(baseline.plan, baseline.seconds, result.seconds, plans=1)
    return dataclasses.replace(result, gain=speedup)


def _find_best(results: Sequence[PlanAssessment]) -> PlanAssessment | None:
    """Return the plan with the largest speed-up among the most often run; ignore those slowed by background load."""
    candidates = [((len(r.plan.rows), r.gain.value), r) for r in results if r.gain and not r.gain.disturbed]
    return max(candidates, key=lambda pair: pair[0])[1] if candidates else None


def _list_ties(best: PlanAssessment, results: Sequence[PlanAssessment]) -> list[PlanAssessment]:
    """Return ``best`` and the plans whose times its runs cannot tell from its own, in the study's order."""

    def is_tie(other: PlanAssessment) -> bool:
        is_disturbed = other.gain is not None and other.gain.disturbed
        if other.time_s is None or is_disturbed or len(other.plan.rows) < len(best.plan.rows):
            return False
        ratio = best.plan.compute_ratio_to(other.plan, other.seconds, best.seconds, plans=1)
        return ratio is not None and (bool(ratio.contains(1.0)) or abs(ratio.value - 1) <= SPEED_TOLERANCE)

    return [r for r in results if r is best or is_tie(r)]


# -- sentences ---------------------------------------------------------------------------------------------------------


def _describe_best(
    best: PlanAssessment | None,
    tied: Sequence[PlanAssessment],
    results: Sequence[PlanAssessment],
    baseline: PlanAssessment,
    target: LearningTarget,
) -> str:
    if not baseline.reached:
        return f"No speed-up can be given: {baseline.plan.name} did not reach {target} in every run."
    if best is None or best.gain is None:
        if baseline.plan.noisy:
            return f"No speed-up can be given: {plan_stats.DISTURBED_TEXT}."
        return f"No speed-up can be given: no other plan has undisturbed runs that all reached {target}."
    name = "PyTorch" if baseline.plan.lines[0].engine == EAGER and baseline.plan.alone else "the baseline"
    text = f"reaches {target} {_format_speedup(best.gain)} as fast as {name}"
    if best.gain.value <= 1 or baseline in tied:
        verdict = "No plan is faster" if best.gain.value <= 1 else "No clear gain"
    else:
        verdict = "Tied for fastest" if len(tied) > 1 else "Fastest"
    if any(r.gain and r.gain.value > best.gain.value and r not in tied for r in results):
        verdict += f" over {format_count(best.gain.pairs, 'run')}"
    return f"{verdict}: {best.plan.name} {text}."


def _describe_ties(others: Sequence[str]) -> list[str]:
    names = " or ".join(others) if len(others) <= MAX_NAMED_TIES else format_count(len(others), "other plan")
    return [f"The runs cannot tell it from {names}."] if others else []


def _list_caveats(study: Study, lines: Sequence[CellSummary], results: Sequence[PlanAssessment]) -> list[str]:
    caveats = []
    planned = {cell.plan_key for cell in study.cells() if cell.measure == "train"}
    if missing := planned - {line.cell.plan_key for line in lines}:
        caveats.append(f"{len(missing)} of {len(planned)} plans did not run; the report says how to continue.")
    if all(result.plan.lines[0].engine == EAGER for result in results):
        caveats.append("No plan ran on the native engine. `manyhands doctor` shows whether it lacks a C++ compiler.")
    if noisy := sum(len(result.plan.noisy) for result in results):
        runs = sum(len(result.plan.rows) for result in results)
        caveats.append(f"Other work on the machine disturbed {noisy} of {runs} runs; repeat the study when it is idle.")
    return caveats


def _format_speedup(speedup: PairedRatio) -> str:
    if speedup.disturbed:
        return f"{speedup.value:.1f}× [disturbed]"
    interval = "?" if is_too_wide(speedup) else speedup.format_range("{:.1f}".format)
    return f"{speedup.value:.1f}×" + (f" [{interval}]" if interval else "")


# -- the table ---------------------------------------------------------------------------------------------------------


def _build_table(
    results: Sequence[PlanAssessment], baseline: PlanAssessment, target: LearningTarget, rows: Sequence[Row]
) -> AnalysisTable:
    head = ("plan", "workers", "engine", format_metric_name(target.scale), "time", "speed-up", "step, ms", "predicted")
    body = tuple(_build_row(result, target, is_baseline=result is baseline) for result in results)
    counts = sorted({len(result.plan.rows) for result in results})
    runs = format_count(counts[0], "run") if len(counts) == 1 else f"{counts[0]} to {counts[-1]} runs"
    task = f"{describe_task(rows)}, " if describe_task(rows) else ""
    title = f"Training time to {target}: {task}{format_count(baseline.plan.cores, 'core')}, {runs} per plan"
    note = (
        f"The baseline is {baseline.plan.name} with {format_count(baseline.plan.threads, 'thread')}. Time: seconds of "
        "training until the target, without start-up and evaluations; the geometric mean over runs. Speed-up: the "
        "baseline's time over the plan's, with Student's 95 % interval over pairs of runs of one seed and round. Each "
        "interval is that plan's own, so plans whose intervals overlap may change places. [?]: the runs differ too "
        "much for an interval. Step: the measured median. Predicted: the same step, predicted before the first run."
    )
    return AnalysisTable(title, head, body, note)


def _build_row(result: PlanAssessment, target: LearningTarget, *, is_baseline: bool) -> tuple[str, ...]:
    plan, final = result.plan, result.mean_final
    predicted_s = next((line.predicted_step_s for line in plan.lines if line.predicted_step_s is not None), None)
    if result.time_s is not None:
        time = format_seconds(result.time_s.value)
    else:
        time = "too few cores" if result.reached else f"missed in {len(plan.rows) - len(result.seconds)}"
    return (
        plan.name,
        str(plan.workers),
        plan.lines[0].engine or MISSING_VALUE,
        MISSING_VALUE if final is None else format_metric_value(final, target.scale),
        time,
        "baseline" if is_baseline else MISSING_VALUE if result.gain is None else _format_speedup(result.gain),
        format_ms(plan.step_s),
        MISSING_VALUE if predicted_s is None else format_ms(predicted_s),
    )


# -- charts ------------------------------------------------------------------------------------------------------------


def _plot_curves(results: Sequence[PlanAssessment], target: LearningTarget) -> tuple[Chart, ...]:
    """Plot one run of each plan: runs end at different steps, so their mean would stop short of the target."""
    axis, unit = get_metric_axis(target.scale)
    series = []
    for result in results:
        curve = extract_curve(_find_median_run(result).history, target.scale, "train_s")
        if curve and not result.plan.oversubscribed:
            series.append(Series(result.plan.name, tuple(Point(x, unit * y) for x, y in curve)))
    if not series:
        return ()
    end_s = max(float(s.points[-1].x) for s in series)
    series.append(Series("target", (Point(0.0, unit * target.value), Point(end_s, unit * target.value)), "ideal"))
    name = format_metric_name(target.scale)
    note = "Each line is the plan's run with the median time to the target. The clock stops during evaluations."
    title = charts.format_title(f"{name} over training time")
    return (Chart(charts.slugify(name, "over time"), title, "training, s", axis, tuple(series), note=note),)


def _find_median_run(result: PlanAssessment) -> Row:
    times_s = result.undisturbed_seconds
    if not times_s:
        return next(iter(result.plan.rows.values()))
    median_s = statistics.median_high(times_s.values())
    return next(result.plan.rows[run] for run, time_s in times_s.items() if time_s == median_s)


def _plot_times(results: Sequence[PlanAssessment], target: LearningTarget) -> tuple[Chart, ...]:
    times_s = {r.plan.name: Estimate(t.value) if is_too_wide(t) else t for r in results if (t := r.time_s)}
    bars = sorted((Point.at(name, time_s) for name, time_s in times_s.items()), key=lambda point: point.y)
    if len(bars) < 2:
        return ()
    note = "Geometric means over runs, with Student's 95 % intervals where the runs give one; lower is better."
    series = (Series("time to target", tuple(bars)),)
    return (Chart("time-to-target", f"Time to {target}", "plan", "training, s", series, "bars", note=note),)
