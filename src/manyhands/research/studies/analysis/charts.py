"""Charts shared by analyses: speed, cost, and learning over samples, seconds and batch sizes.

Each function takes plans and returns one chart for each task that has the data for it. A title states the finding,
computed from the same numbers as the points; a note says how to read the chart. Plans that use more cores than there
are appear in no chart of speed. `manyhands._internal.reports.charts` draws the charts.
"""

import functools
import math
import re
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from manyhands._internal.grouping import group_by, make_key_without
from manyhands._internal.reports.document import Chart, Point, Series
from manyhands._internal.reports.formatting import format_bytes, format_count, format_seconds
from manyhands.research.studies import fits
from manyhands.research.studies.analysis import plan_stats
from manyhands.research.studies.analysis.cell_summary import pair_step_times
from manyhands.research.studies.analysis.curves import (
    CostAxis,
    MeanCurvePoint,
    compute_mean_curve,
    find_crossing,
    get_test_set_size,
    is_no_worse,
    is_within_noise,
    select_curve_metric,
)
from manyhands.research.studies.analysis.plan_stats import (
    SPEED_TOLERANCE,
    PlanStats,
    group_by_task,
    select_best_per_strategy,
)
from manyhands.research.studies.analysis.primary_metric import (
    MetricName,
    describe_metric_value,
    format_metric_name,
    get_metric_axis,
    select_final_metric,
    to_score,
)
from manyhands.research.studies.grid import BATCH_PER_WORKER

#: The largest number of bars in a chart; more cannot be read.
MAX_BARS = 16
#: The largest number of curves in a chart.
MAX_CURVES = 6
#: The parts of a step and their names in charts.
_PHASE_LABELS = {
    "compute": "computing",
    "communicate": "communicating",
    "wait": "waiting",
    "update": "updating",
    "fetch": "fetching samples",
}
SPEED_UP_AXIS_LABEL = "speed-up, samples/s over those of one worker"
_RUNS_NOTE = "Means over runs; bars show the lowest and the highest run, not a confidence interval."


def slugify(*words: str) -> str:
    """Join words into a chart name that is also a valid file name."""
    return re.sub(r"[^A-Za-z0-9]+", "-", " ".join(words)).strip("-").lower()


def format_title(text: str, group: str = "") -> str:
    """Capitalize a title, unless it starts with an identifier such as slice_update, and append ``group``."""
    capital = text if "_" in text.partition(" ")[0] else text[:1].upper() + text[1:]
    return f"{capital} ({group})" if group else capital


def describe_omitted_plans(plans: int, which: str) -> str:
    """Return a sentence stating how many plans a chart omits, or an empty string."""
    return f" {format_count(plans, f'{which} plan')} {'is' if plans == 1 else 'are'} left out." if plans else ""


def describe_scaling(weak: bool) -> str:
    """Return a sentence stating whether the global batch grows with the number of workers."""
    return "The batch grows with the workers (weak scaling)." if weak else "The batch is the same for all."


def _for_each_task(build: Callable[..., Chart | None]) -> Callable[..., tuple[Chart, ...]]:
    """Turn a function that charts the plans of one task into one that charts each task, and names it in the chart."""

    @functools.wraps(build)
    def charts(plans: Iterable[PlanStats], **options: Any) -> tuple[Chart, ...]:
        return tuple(
            replace(chart, name=slugify(chart.name, group), title=format_title(chart.title, group))
            for group, task_plans in group_by_task(plans).items()
            if (chart := build(task_plans, **options)) is not None
        )

    return charts


# -- speed -------------------------------------------------------------------------------------------------------------


@_for_each_task
def plot_speed_up(plans: Sequence[PlanStats]) -> Chart | None:
    """Plot the speed-up over one worker of the same strategy against the number of workers, with the ideal line."""
    lines: dict[str, list[tuple[PlanStats, Point]]] = {}
    for plan in plans:
        gain = fits.bootstrap(compute_speed_ups(plan))
        if isinstance(gain, fits.Estimate) and not plan.oversubscribed:
            lines.setdefault(_format_series_name(plan, plans), []).append(
                (plan, Point.at(plan.workers, _widen_for_drift(gain, plan, plans)))
            )
    lines = {name: line for name, line in lines.items() if any(not plan.alone for plan, _ in line)}
    if not lines:
        return None
    parallel = [(plan, point.y) for line in lines.values() for plan, point in line if not plan.alone]
    best, most = max(parallel, key=lambda x: x[1])
    title = f"{best.strategy} with {best.workers} workers{best.options} does {most:.2f}× the work of one worker"
    others = [
        (y, p.strategy + p.options)
        for p, y in parallel
        if p.workers == best.workers and p.strategy != best.strategy and not p.disturbed
    ]
    if others:
        title += ", {1} {0:.2f}×".format(*min(others))
    bases = _find_baselines(best, plans)
    paired = [speed for base in bases if (speed := best.compute_speed_ratio(base))]
    title = plan_stats.choose_title(title, "speed-up over one worker", [best, *bases], most, paired)
    workers = {1, *(plan.workers for plan, _ in parallel)}
    weak = any(BATCH_PER_WORKER in plan.task for plan in plans)
    series = [Series(name, tuple(sorted((p for _, p in line), key=lambda p: p.x))) for name, line in lines.items()]
    ideal = Series("ideal", tuple(Point(n, n) for n in sorted(workers)), "ideal")
    note = (
        "Medians over runs, each against the base's run of the same seed and round; bars are 95 % bootstrap "
        f"intervals, widened where the machine's speed varied. {describe_scaling(weak)} Plans of more workers × "
        "threads than cores are left out."
    )
    return Chart("speed-up", title, "workers", SPEED_UP_AXIS_LABEL, (*series, ideal), note=note)


def _find_baselines(plan: PlanStats, plans: Sequence[PlanStats]) -> list[PlanStats]:
    cells = {line.base.cell.id for line in plan.lines if line.base}
    return [other for other in plans if any(line.cell.id in cells for line in other.lines)]


def _widen_for_drift(gain: fits.Estimate, plan: PlanStats, plans: Sequence[PlanStats]) -> fits.Estimate:
    """Widen the interval of a speed-up to cover drift in the machine's speed."""
    speed = next((plan.compute_speed_ratio(base) for base in _find_baselines(plan, plans)), None)
    if speed is None or max(speed.drift) == 1:
        return gain
    (low, high), (down, up) = gain.ends or (gain.value, gain.value), speed.drift
    return fits.Estimate(gain.value, min(low, gain.value / down), max(high, gain.value * up))


def compute_speed_ups(plan: PlanStats) -> list[float]:
    """Return the plan's speed-up over its baseline for each pair of runs; empty if they are not comparable."""
    ratios = []
    for line in plan.lines:
        if line.base is None or line.measured is None or line.base.measured is None or line.oversubscribed:
            continue
        if not plan.alone and line.base.threads != line.threads:
            continue  # the threads would make a difference, too
        batch_ratio = line.measured.global_batch / line.base.measured.global_batch
        ratios += [batch_ratio * base_s / line_s for line_s, base_s in pair_step_times(line, line.base)]
    return ratios


def _format_series_name(plan: PlanStats, plans: Iterable[PlanStats]) -> str:
    """Name a speed-up series by its strategy, plus its transport and options where these vary."""
    if plan.alone:
        return plan.strategy + (f", {format_count(plan.threads, 'thread')}" if plan.threads > 1 else "") + plan.options
    transports = {p.transport for p in plans if p.strategy == plan.strategy and not p.alone}
    return plan.strategy + (f" on {plan.transport}" if len(transports) > 1 else "") + plan.options


@_for_each_task
def plot_step_breakdown(plans: Sequence[PlanStats]) -> Chart | None:
    """Plot each plan's step time, broken down by phase."""
    eligible = [plan for plan in plans if not plan.oversubscribed and _sum_phases_s(plan) > 0]
    if not eligible:
        return None
    ordered = (
        sorted((plan for plan in eligible if not plan.alone), key=compute_overhead_fraction, reverse=True)
        or eligible[:1]
    )
    title = (
        f"{ordered[0].short} spends {100 * compute_overhead_fraction(ordered[0]):.0f} % of its step communicating and "
        "waiting"
    )
    if len(ordered) > 1:
        title += f", {ordered[-1].short} {100 * compute_overhead_fraction(ordered[-1]):.0f} %"
    title = plan_stats.choose_title(title, "the parts of a step", [ordered[0], ordered[-1]])
    named = [plan for plan in eligible if plan.alone or plan is ordered[0] or plan is ordered[-1]]
    shown = sorted([*named, *(plan for plan in eligible if plan not in named)][:MAX_BARS], key=_sum_phases_s)
    series = tuple(
        Series(name, tuple(Point(plan.short, 1e3 * getattr(plan.parts_s, part)) for plan in shown))
        for part, name in _PHASE_LABELS.items()
        if part != "fetch" or any(plan.parts_s.fetch for plan in shown)  # rows of earlier versions have none
    )
    note = (
        "Means over the steps of worker 0, medians over runs. Waiting is for slower workers, communicating is "
        "moving and adding what they send." + describe_omitted_plans(len(eligible) - len(shown), "further")
    )
    return Chart("step-parts", title, "plan", "time of a step, ms", series, "stack", note=note)


def compute_overhead_fraction(plan: PlanStats) -> float:
    """Return the fraction of a step spent communicating and waiting."""
    total = _sum_phases_s(plan)
    return (plan.parts_s.communicate + plan.parts_s.wait) / total if total else 0.0


def _sum_phases_s(plan: PlanStats) -> float:
    return float(sum(getattr(plan.parts_s, part) for part in _PHASE_LABELS))


@_for_each_task
def plot_throughput(plans: Sequence[PlanStats]) -> Chart | None:
    """Plot the samples per second of every plan, fastest first."""
    eligible = sorted((p for p in plans if not p.oversubscribed and p.speeds), key=lambda p: -p.samples_per_s)
    if len(eligible) < 2:
        return None
    best, *others = eligible
    second = next((plan for plan in others if plan.alone), others[0])
    points = []
    for plan in eligible[:MAX_BARS] if second in eligible[:MAX_BARS] else [*eligible[: MAX_BARS - 1], second]:
        middle = fits.bootstrap(plan.speeds.values())
        assert isinstance(middle, fits.Estimate)
        points.append(Point.at(plan.short, middle))
    title = f"{best.short} trains on {best.samples_per_s:,.0f} samples a second"
    title += f", {second.short} on {second.samples_per_s:,.0f}"
    title = plan_stats.choose_title(
        title, "samples a second", [best, second], best.samples_per_s / second.samples_per_s
    )
    note = "Global batch over the median step, medians over runs with 95 % bootstrap intervals."
    note += describe_omitted_plans(len(eligible) - len(points), "slower")
    return Chart("throughput", title, "plan", "samples/s", (Series("samples/s", tuple(points)),), "bars", note=note)


@_for_each_task
def plot_bytes_sent(plans: Sequence[PlanStats]) -> Chart | None:
    """Plot the bytes that one worker sends per step, for each strategy at the largest number of workers."""
    most = max((plan.workers for plan in plans), default=1)
    sent_B = {plan.strategy + plan.options: plan.sent_B_per_step for plan in plans if plan.workers == most > 1}
    if not any(sent_B.values()):
        return None
    high, low = max(sent_B, key=sent_B.__getitem__), min(sent_B, key=sent_B.__getitem__)
    title = f"{high} sends {format_bytes(sent_B[high])} in a step from each of {most} workers"
    if sent_B[high] > sent_B[low] * (1 + SPEED_TOLERANCE):
        title += f", {low} {format_bytes(sent_B[low])}"
    unit, size = next((u, d) for u, d in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3), ("B", 0.0)) if sent_B[high] >= d)
    bars = Series("sent", tuple(Point(name, value / (size or 1.0)) for name, value in sent_B.items()))
    note = "Payload, counted as the reference algorithms send it: the same on every transport and at every batch."
    return Chart("bytes-per-step", title, "strategy", f"sent by a worker in a step, {unit}", (bars,), "bars", note=note)


# -- learning ----------------------------------------------------------------------------------------------------------


@_for_each_task
def plot_final_metric(plans: Sequence[PlanStats]) -> Chart | None:
    """Plot each strategy's final metric, if learning curves are unavailable or too many to draw."""
    rows = [row for plan in plans for row in plan.rows.values()]
    scale = select_final_metric(rows)
    shown = select_best_per_strategy([plan for plan in plans if plan.get_final_values(scale)], _workers_sort_key)
    if scale is None or len(shown) <= (MAX_CURVES if len(rows[0].history) > 1 else 2):
        return None
    axis, unit = get_metric_axis(scale)
    first, *others = points = [_make_final_point(plan.short, plan, scale) for plan in shown]
    series = [Series(format_metric_name(scale), tuple(sorted(points, key=lambda point: -to_score(scale, point.y))))]
    title = f"{format_metric_name(scale)} at the end"
    if shown[0].alone and not math.isnan(first.y):
        good = sum(
            is_no_worse(point.y / unit, first.y / unit, scale, get_test_set_size(shown[0].lines[0])) for point in others
        )
        title = f"{good} of {len(others)} strategies learn{'s' if good == 1 else ''} as much as one process"
        series.append(Series("one process", tuple(Point(point.x, first.y) for point in points), "ideal"))
    note = f"Each strategy is shown by its plan with most workers, the best first. {_RUNS_NOTE}"
    return Chart("learned", title, "plan", axis, tuple(series), "points", note=note)


def _make_final_point(x: float | str, plan: PlanStats, scale: MetricName) -> Point:
    values = [get_metric_axis(scale)[1] * value for value in plan.get_final_values(scale).values()]
    return _make_point(x, (statistics.fmean(values), min(values), max(values)), len(values))


def plot_metric_by_samples(contenders: Sequence[PlanStats], *, target: float | None = None) -> tuple[Chart, ...]:
    """Plot the metric against samples seen, for one process and each strategy's plan with the most workers."""
    return _plot_curves(contenders, cost="samples", target=target)


def plot_metric_by_time(contenders: Sequence[PlanStats], *, target: float | None = None) -> tuple[Chart, ...]:
    """Plot the metric against training time, for one process and each strategy's fastest plan."""
    return _plot_curves([plan for plan in contenders if not plan.oversubscribed], cost="train_s", target=target)


@_for_each_task
def _plot_curves(plans: Sequence[PlanStats], cost: CostAxis, target: float | None) -> Chart | None:
    scale = select_curve_metric(row for plan in plans for row in plan.rows.values())
    if scale is None:
        return None
    by_samples = cost == "samples"
    rows = {plan.short: plan.rows if by_samples else plan.filter_undisturbed(plan.rows) for plan in plans}
    curves = {name: compute_mean_curve([row.history for row in runs.values()], scale) for name, runs in rows.items()}
    eligible = [plan for plan in plans if len(curves[plan.short]) > 1]
    shown = select_best_per_strategy(
        eligible,
        _workers_sort_key if by_samples else lambda p: -curves[p.short][-1].train_s / curves[p.short][-1].samples,
    )
    if not shown or (by_samples and len(shown) > MAX_CURVES and len(curves[shown[0].short]) < 3):
        return None  # in the second case `plot_final_metric` shows as much
    curves = {plan.short: curves[plan.short] for plan in shown}
    title = (
        _describe_final_values(curves, scale, get_test_set_size(shown[0].lines[0]))
        if by_samples
        else _describe_first_to_target(curves, scale, target)
    )
    if not by_samples:
        ends_s = [curve[-1].train_s / curve[-1].samples for curve in curves.values()]
        named = [plan for plan in shown if f" {plan.short}" in f" {title}"] or shown
        title = plan_stats.choose_title(
            title, f"{format_metric_name(scale)} over time", named, ends_s[0] / (min(ends_s) or 1.0)
        )
    kept = sorted(curves, key=lambda name: (name != shown[0].short, f" {name}" not in f" {title}"))[:MAX_CURVES]
    curves = {name: curve for name, curve in curves.items() if name in kept}
    axis, unit = get_metric_axis(scale)
    series = []
    for name, curve in curves.items():
        values = [[unit * value for value in (at.value, at.low, at.high)] for at in curve]
        points = (_make_point(getattr(at, cost), v, at.runs) for at, v in zip(curve, values, strict=True))
        series.append(Series(name, tuple(points)))
    if target is not None:
        places = [float(p.x) for s in series for p in s.points]
        ends = (Point(min(places), unit * target), Point(max(places), unit * target))
        series.append(Series("target", ends, "ideal"))
    name = format_metric_name(scale)
    runs = _RUNS_NOTE if any(at.runs > 1 for curve in curves.values() for at in curve) else "One run."
    runs += describe_omitted_plans(len(shown) - len(curves), "further")
    if by_samples:
        note = f"Each strategy is shown by its plan with most workers. {runs}"
        return Chart(f"{name} by samples", title, "samples seen", axis, tuple(series), note=note)
    note = f"Each strategy is shown by its fastest plan. {runs} "
    note += "Seconds of training by worker 0's clock, which stops during evaluations."
    if any(len(rows[plan.short]) < len(plan.rows) for plan in shown):
        note += " Disturbed runs are left out if two others remain."
    return Chart(f"{name} by seconds", title, "training, s", axis, tuple(series), note=note)


def _make_point(x: float | str, values: Sequence[float], runs: int) -> Point:
    """Build a chart point from (mean, min, max); the range is omitted if there was only one run."""
    return Point(x, *values) if runs > 1 else Point(x, values[0])


def _workers_sort_key(plan: PlanStats) -> tuple[float, ...]:
    return plan.workers, plan.samples_per_s


def _describe_final_values(
    curves: dict[str, tuple[MeanCurvePoint, ...]], scale: MetricName, samples_tested: int | None
) -> str:
    """Describe which plans have the best and the worst final metric."""
    ends = sorted(((curve[-1].value, name) for name, curve in curves.items()), key=lambda end: -to_score(scale, end[0]))
    (most, best), (least, worst) = ends[0], ends[-1]
    after = f"after {max(curve[-1].samples for curve in curves.values()):,.0f} samples"
    if best != worst and is_within_noise(most, least, scale, samples_tested):
        return f"all plans learn equally well: {describe_metric_value(least, scale)} or better {after}"
    title = f"{best} has {describe_metric_value(most, scale)} {after}"
    return title if best == worst else f"{title}, {worst} {describe_metric_value(least, scale)}"


def _describe_first_to_target(
    curves: dict[str, tuple[MeanCurvePoint, ...]], scale: MetricName, target: float | None
) -> str:
    """Describe which plan reaches the target first. The default target is the worst finite final value."""
    if target is None:
        ends = [curve[-1].value for curve in curves.values() if math.isfinite(curve[-1].value)]
        if not ends:
            return f"{format_metric_name(scale)} over time"
        target = min(ends, key=lambda end: to_score(scale, end))
    times_s = {
        name: find_crossing([(at.train_s, at.value) for at in curve], target, scale) for name, curve in curves.items()
    }
    reached_s = {name: time_s for name, time_s in times_s.items() if time_s is not None}
    if not reached_s:
        return f"no plan reaches {describe_metric_value(target, scale)}"
    first = min(reached_s, key=reached_s.__getitem__)
    title = f"{first} reaches {describe_metric_value(target, scale)} first, after {format_seconds(reached_s[first])}"
    other = next((name for name in times_s if name != first), None)  # one process, where there is one
    if other is None:
        return title
    return f"{title}; {other} " + (
        f"needs {format_seconds(reached_s[other])}" if other in reached_s else "does not reach it"
    )


def plot_metric_by_batch(contenders: Sequence[PlanStats]) -> tuple[Chart, ...]:
    """Plot the final metric against the global batch size, for one process and each strategy's largest plan."""
    scale = select_final_metric(row for plan in contenders for row in plan.rows.values())
    if scale is None:
        return ()
    axis, unit = get_metric_axis(scale)
    same = group_by(  # plans that differ only in the batch
        (plan for plan in contenders if plan.get_final_values(scale)),
        lambda plan: (
            make_key_without(plan.task, "batch_size", BATCH_PER_WORKER),
            BATCH_PER_WORKER in plan.task,
            plan.short,
        ),
    )
    lines = {id(plans[0]): plans for plans in same.values() if len({plan.batch for plan in plans}) > 1}
    kinds = [[p[0] for p in lines.values() if (BATCH_PER_WORKER in p[0].task) == weak] for weak in (False, True)]
    series = []
    for first in (plan for kind in kinds for plan in select_best_per_strategy(kind, _workers_sort_key)):
        points = [
            _make_final_point(plan.batch, plan, scale) for plan in sorted(lines[id(first)], key=lambda p: p.batch)
        ]
        per_worker = all(kinds) and BATCH_PER_WORKER in first.task
        series.append(Series(first.short + (", batch per worker" if per_worker else ""), tuple(points)))
    if not series:
        return ()
    most = max(series, key=lambda s: abs(s.points[-1].y - s.points[0].y))
    title = ", ".join(
        f"{describe_metric_value(p.y / unit, scale)} at batch {p.x:g}" for p in (most.points[0], most.points[-1])
    )
    note = f"{_describe_run_length([plan for plans in lines.values() for plan in plans])} {_RUNS_NOTE}"
    axes = "global batch, samples", axis
    name = slugify(format_metric_name(scale), "by batch")
    return (Chart(name, format_title(f"{most.name}: {title}"), *axes, tuple(series), log_x=True, note=note),)


def _describe_run_length(plans: Sequence[PlanStats]) -> str:
    """Return a chart note on what ended the training runs, and what that implies for larger batch sizes."""
    tasks = [plan.task for plan in plans]
    if any(key in task for task in tasks for key in ("seconds", "target_accuracy")):
        return "Runs may differ in length, as a time or a target ends them too."
    if all("steps" in task for task in tasks):
        return "All runs have equally many steps, so a larger batch has seen more samples."
    if any("steps" in task for task in tasks):
        return "The length of some runs is given in steps, of others in passes over the data."
    return "All runs pass over the data equally often, so a larger batch has fewer steps."
