"""Charts of the way to a target: the time that each plan needs, and its learning curve."""

import statistics

from manyhands._internal.reports.document import Chart, Point, Series
from manyhands._internal.reports.formatting import format_count, format_seconds
from manyhands.research.studies.analysis import charts, plan_stats
from manyhands.research.studies.analysis.advice import PlanAssessment, PlanRecommendation
from manyhands.research.studies.analysis.charts import MAX_BARS, describe_omitted_plans, format_title
from manyhands.research.studies.analysis.curves import extract_curve
from manyhands.research.studies.analysis.plan_stats import is_too_wide
from manyhands.research.studies.analysis.primary_metric import format_metric_name, get_metric_axis
from manyhands.research.studies.fits import Estimate
from manyhands.research.studies.store import Row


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
    if advice.baseline is not None and advice.baseline is not first and advice.baseline.time_s is not None:
        title += f"; {advice.baseline.plan.name} needs {format_seconds(advice.baseline.time_s.value)}"
        title += ", which is no clear difference" if first is advice.fastest and advice.use is not first else ""
    subject = f"time to {goal}"
    title = (
        f"{subject}, from doubtful runs" if advice.objection else plan_stats.choose_title(title, subject, [first.plan])
    )
    missing = [candidate for candidate in advice.judged if not candidate.reached and not candidate.plan.oversubscribed]
    note = f"{target.sentence} Geometric means over runs, with 95 % intervals where they give one; lower is better."
    if missing:
        note += f" Left out: {format_count(len(missing), 'plan')} that did not reach it in every run."
    kept = sorted(shown, key=lambda pair: pair[0] is not advice.baseline)[:MAX_BARS]
    times_s = {j.plan.name: Estimate(mean.value) if is_too_wide(mean) else mean for j, mean in kept}
    points = tuple(sorted((Point.at(name, time_s) for name, time_s in times_s.items()), key=lambda point: point.y))
    note += describe_omitted_plans(len(shown) - len(points), "slower")
    bars = Series("time to target", points)
    return (
        Chart(
            "time-to-target", format_title(title), "plan", "training until the target, s", (bars,), "bars", note=note
        ),
    )


def plot_median_runs(advice: PlanRecommendation) -> tuple[Chart, ...]:
    """Plot one run of each plan: runs end at different steps, so their mean would stop short of the target."""
    if (target := advice.target) is None:
        return ()
    axis, unit = get_metric_axis(target.scale)
    series = []
    for result in advice.judged:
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
