"""The analysis of a study that compares plans, and its presets ``general``, ``compare`` and ``speedup``.

All rank the plans by the rules of `advice`, and describe learning, the bottleneck, reliability and failures.
"""

import dataclasses
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from manyhands._internal.reports.document import Analysis, Chart
from manyhands._internal.reports.formatting import format_count
from manyhands.research.studies.analysis import charts, sentences
from manyhands.research.studies.analysis.advice import (
    PlanAssessment,
    PlanRecommendation,
    format_train_command,
    recommend_plan,
)
from manyhands.research.studies.analysis.cell_summary import CellSummary
from manyhands.research.studies.analysis.curves import select_curve_metric
from manyhands.research.studies.analysis.headline import describe_choice, describe_ties
from manyhands.research.studies.analysis.plan_stats import (
    PlanStats,
    collect_plan_stats,
    group_by_task,
)
from manyhands.research.studies.analysis.plan_table import build_plan_table
from manyhands.research.studies.analysis.scaling_laws import describe_scaling_laws
from manyhands.research.studies.analysis.target_charts import plot_median_runs, plot_time_to_target
from manyhands.research.studies.grid import Study
from manyhands.research.studies.runner import simulated_cells
from manyhands.research.studies.runner.resolved_cells import get_plan_labels
from manyhands.research.studies.store import Row
from manyhands.training.plan.engines import EAGER


@dataclass(frozen=True)
class AnalysisPreset:
    """What an analysis compares and shows. Call it with a study, its rows and the summaries of its cells."""

    charts: tuple[str, ...]  # see `_plot`
    #: Rank all plans by their time to a target, with a table and a command. Otherwise rank those of each task by
    #: samples per second, and add surprises and scaling laws.
    to_target: bool = False
    #: The baseline is the study's first plan, plans have the names of their grids, and a terminal shows little.
    against_first: bool = False

    def __call__(self, study: Study, rows: Sequence[Row], lines: Sequence[CellSummary]) -> Analysis:
        trained = [line for line in lines if line.cell.measure == "train"]
        plans: Sequence[PlanStats] = collect_plan_stats(trained, rows)
        first_plan: str | None = None
        if self.against_first:
            labels, first_plan = get_plan_labels(study.cells()), study.cells()[0].plan_key
            plans = [_rename(plan, labels.get(plan.key)) for plan in plans]
        groups: Iterable[Sequence[PlanStats]] = (
            group_by_task(plans).values() if plans and not self.to_target else [plans]
        )
        comparisons = [recommend_plan(group, to_target=self.to_target, first_plan=first_plan) for group in groups]
        advice = comparisons[0]
        choices = [" ".join(describe_choice(c)) for c in comparisons if self.to_target or len(c.judged) > 1]
        caveats = _list_caveats(study, trained, plans) if self.against_first else []
        failures = sentences.describe_failures(trained)
        summary = [
            *choices[:1],
            *caveats,
            *sentences.describe_learning(comparisons),
            *sentences.describe_bottleneck(advice.fastest.plan if advice.fastest else None),
            *sentences.describe_reliability(trained),
            *failures,
        ]
        if self.to_target:
            details = _describe_method(advice)
        else:
            weak = [sentence for comparison in comparisons for sentence in sentences.describe_weak_learners(comparison)]
            details = [*choices[1:], *weak, *sentences.describe_anomalies(trained), *describe_scaling_laws(plans)]
        analysis = Analysis(
            tuple(summary[:5]),
            _plot(self.charts, advice, plans, lines),
            command=format_train_command(advice.use.plan) if self.to_target and advice.use else "",
            notes=(*summary[5:], *details, *simulated_cells.describe_simulations(lines)),
            tables=(build_plan_table(advice, trained, brief=self.against_first),) if self.to_target and trained else (),
        )
        if not self.against_first:
            return analysis
        return dataclasses.replace(
            analysis,
            command="" if advice.use is advice.baseline else analysis.command,
            brief=(describe_choice(advice)[0], *failures, *caveats, *describe_ties(advice))[:3],
            plan_names=tuple(plan.name for plan in plans if plan.key != first_plan),
        )


#: For a study of any kind.
GENERAL = AnalysisPreset(
    ("speed-up", "simulated", "learned", "parts", "throughput", "by samples", "by time", "by batch", "sent")
)
#: All plans against one process, for your own model and data.
COMPARE = AnalysisPreset(
    ("to target", "by time", "speed-up", "learned", "parts", "by samples", "by batch", "throughput", "sent"),
    to_target=True,
)
#: How much sooner than the first plan each other one reaches a target.
SPEEDUP = AnalysisPreset(
    ("median runs", "to target, or throughput", "parts", "simulated"), to_target=True, against_first=True
)


def _rename(plan: PlanStats, label: str | None) -> PlanStats:
    return plan if label is None else dataclasses.replace(plan, name=label, short=label)


def _plot(
    names: Sequence[str], advice: PlanRecommendation, plans: Sequence[PlanStats], lines: Sequence[CellSummary]
) -> tuple[Chart, ...]:
    curve_metric = select_curve_metric(row for plan in plans for row in plan.rows.values())
    target = advice.target.value if advice.target is not None and advice.target.scale == curve_metric else None
    plots: dict[str, Callable[[], Sequence[Chart]]] = {
        "to target": lambda: plot_time_to_target(advice),
        "to target, or throughput": lambda: plot_time_to_target(advice) or charts.plot_throughput(plans),
        "median runs": lambda: plot_median_runs(advice),
        "speed-up": lambda: charts.plot_speed_up(plans),
        "simulated": lambda: simulated_cells.plot_simulated_speed_ups(lines),
        "throughput": lambda: charts.plot_throughput(plans),
        "parts": lambda: charts.plot_step_breakdown(plans),
        "sent": lambda: charts.plot_bytes_sent(plans),
        "learned": lambda: charts.plot_final_metric(plans),
        "by samples": lambda: charts.plot_metric_by_samples(plans, target=target),
        "by time": lambda: charts.plot_metric_by_time(plans, target=target),
        "by batch": lambda: charts.plot_metric_by_batch(plans),
    }
    return tuple(chart for name in names for chart in plots[name]())


def _list_caveats(study: Study, lines: Sequence[CellSummary], plans: Sequence[PlanStats]) -> list[str]:
    caveats = []
    planned = {cell.plan_key for cell in study.cells() if cell.measure == "train"}
    if missing := planned - {line.cell.plan_key for line in lines}:
        caveats.append(f"{len(missing)} of {len(planned)} plans did not run; the report says how to continue.")
    if plans and all(plan.lines[0].engine == EAGER for plan in plans):
        caveats.append("No plan ran on the native engine. `manyhands doctor` shows whether it lacks a C++ compiler.")
    if noisy := sum(len(plan.noisy) for plan in plans):
        runs = sum(len(plan.rows) for plan in plans)
        caveats.append(f"Other work on the machine disturbed {noisy} of {runs} runs; repeat the study when it is idle.")
    return caveats


def _describe_method(advice: PlanRecommendation) -> list[str]:
    no_target = "There is no target to reach, so that plans are compared only by samples a second."
    notes = [no_target if advice.target is None else advice.target.sentence]
    if at_once := [candidate for candidate in advice.judged if _has_reached_at_first_evaluation(candidate)]:
        notes.append(
            f"{format_count(len(at_once), 'plan')} had already reached the target at the first evaluation, so that the "
            "time is an upper bound; a higher target would separate them better."
        )
    comparable = [candidate for candidate in advice.judged if not candidate.plan.alone and candidate.gain is not None]
    if (
        not advice.against_first
        and len(comparable) > 1
        and any(candidate.gain is not None and candidate.gain.low is not None for candidate in comparable)
    ):
        notes.append(
            "The interval of the gain is Student's, over runs of the same seed and round, or over the means of "
            f"three or more seeds. It is widened, as the plan was chosen as the fastest of {len(comparable)}."
        )
    return notes


def _has_reached_at_first_evaluation(assessment: PlanAssessment) -> bool:
    """Return whether any run had already reached the target at its first evaluation."""
    firsts = {run: row.history[0]["samples"] for run, row in assessment.plan.rows.items() if row.history}
    return any(assessment.samples.get(run) == samples for run, samples in firsts.items())
