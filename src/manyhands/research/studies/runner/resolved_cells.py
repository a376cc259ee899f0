"""A study's cells with every ``auto`` decided for this machine, and the predicted time of their steps.

Each plan that trains is predicted once for all its seeds, before its first run, by the model of `api.predict` and a
fresh measurement: a shared machine may have had another speed hours ago. If that fails, the reason is stored and the
study continues.
"""

import contextlib
import os
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from manyhands import api
from manyhands._internal.grouping import group_by
from manyhands._internal.reports.document import Chart, Point, Series
from manyhands._internal.reports.formatting import format_count, format_rounded_percent
from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.errors import BadInput, ManyhandsError
from manyhands.planning.cluster import Cluster
from manyhands.research.studies.analysis.cell_summary import CellSummary, format_cell_name
from manyhands.research.studies.analysis.charts import MAX_CURVES
from manyhands.research.studies.grid import Cell
from manyhands.research.studies.store import Row
from manyhands.training.plan import ResolvedPlan
from manyhands.training.task import Task

#: Factors that a cell's name contains anyway.
ALWAYS_NAMED = ("plan.strategy", "plan.workers", "plan.threads", "plan.transport")


@dataclass(frozen=True)
class ResolvedCell:
    """A cell with its resolved task and plan, or the reason why it was rejected."""

    cell: Cell
    task: Task | None = None
    plan: ResolvedPlan | None = None
    refused: str = ""

    def get_task_and_plan(self) -> tuple[Task, ResolvedPlan]:
        """Return the resolved task and plan; raise `BadInput` if the cell was rejected."""
        if self.task is None or self.plan is None:
            raise BadInput(self.refused)
        return self.task, self.plan

    def get_local_batch_size(self) -> int:
        """Return the largest number of samples that one worker processes per step."""
        task, plan = self.get_task_and_plan()
        return task.batch_size if plan.strategy.uses_whole_batch else -(-task.batch_size // plan.workers)


def resolve_cell(
    cell: Cell, cluster: Cluster | None = None, data_dir: str | os.PathLike[str] | None = None
) -> ResolvedCell:
    """Resolve every ``auto`` setting of a cell, for this machine or for the simulated ``cluster``."""
    try:
        task, plan = cell.make()
        if cluster is None and plan.workers is None and plan.mesh is None:  # the default depends on the model
            decision = PlanResolver(task, plan)
            with contextlib.suppress(ManyhandsError):  # the cell's run reports it
                decision.build(data_dir)
            return ResolvedCell(cell, task, decision.plan)
        nodes = None if cluster is None else cluster.count_nodes(plan.workers or 1)
        return ResolvedCell(cell, task, api.resolve_for_machine(task, plan, nodes=nodes).plan)
    except BadInput as e:
        return ResolvedCell(cell, refused=str(e))


def format_cell_names(cells: Sequence[ResolvedCell]) -> dict[str, str]:
    """Return display names by cell id, made of each cell's plan and the other factors that vary in its grid."""
    grids = group_by(cells, lambda plan: plan.cell.grids[:1])
    varying = {name: _find_varying_factors(grid) for name, grid in grids.items()}
    labels = get_plan_labels([plan.cell for plan in cells])
    return {
        plan.cell.id: _format_name(plan, varying[name], labels.get(plan.cell.plan_key))
        for name, grid in grids.items()
        for plan in grid
    }


def get_plan_labels(cells: Sequence[Cell]) -> dict[str, str]:
    """Label each plan (by `Cell.plan_key`) with its grid's name; empty unless every plan has its own named grid."""
    labels = {cell.plan_key: cell.grids[0] if cell.grids else "" for cell in cells if cell.measure == "train"}
    return labels if all(labels.values()) and len(set(labels.values())) == len(labels) > 1 else {}


def _format_name(planned_cell: ResolvedCell, varying: Sequence[str], label: str | None) -> str:
    cell, plan = planned_cell.cell, planned_cell.plan
    placement = (plan.workers, plan.threads, plan.transport) if plan else (None, None, None)
    parts = [label or format_cell_name(cell, *placement)]
    named_factors = ALWAYS_NAMED if plan else ALWAYS_NAMED[:1]
    values = {factor: cell.value(factor) for factor in varying if factor not in named_factors}
    parts += [f"{factor.partition('.')[2]}={value}" for factor, value in values.items() if value is not None]
    return ", ".join(parts + ([cell.measure] if cell.measure != "train" else []))


def _find_varying_factors(cells: Sequence[ResolvedCell]) -> list[str]:
    factors = dict.fromkeys(factor for plan in cells for factor in plan.cell.factors)
    return [factor for factor in factors if len({plan.cell.value(factor) for plan in cells}) > 1]


def get_stored_predictions(cells: Iterable[Cell], rows: Iterable[Row]) -> dict[str, dict[str, Any]]:
    """Return the step-time predictions and error bars stored with earlier runs of these cells, by `Cell.plan_key`."""
    keys = {cell.id: cell.plan_key for cell in cells}
    return {
        keys[row.cell]: {"predicted_step_s": row.predicted_step_s, "prediction_error": row.prediction_error}
        for row in rows
        if row.predicted_step_s is not None
    }


def predict_step(planned: ResolvedCell, *, data_dir: str | os.PathLike[str] | None = None) -> dict[str, Any]:
    """Predict a cell's step time on this machine; return `Row` fields with the prediction, or with why it failed."""
    try:
        prediction = api.predict(*planned.get_task_and_plan(), memory=False, fresh=True, data_dir=data_dir)
    except Exception as e:
        return {"unpredicted": str(e) or type(e).__name__}
    return {"predicted_step_s": prediction.summary.step_s.median, "prediction_error": prediction.error}


def describe_predictions(lines: Sequence[CellSummary]) -> tuple[str, ...]:
    """Describe the errors of the step-time predictions, and the cells that could not be predicted."""
    known = [line for line in lines if line.prediction_off is not None]
    sentences = []
    if known:
        errors = [abs(line.prediction_off or 0.0) for line in known]
        worst = max(known, key=lambda line: abs(line.prediction_off or 0.0))
        inside = sum(error <= (line.prediction_error or 0.0) for error, line in zip(errors, known, strict=True))
        mean = format_rounded_percent(sum(errors) / len(errors))
        text = f"Steps of {format_count(len(known), 'plan')} were predicted with a mean error of {mean}"
        if len(known) > 1:
            middle, most = format_rounded_percent(statistics.median(errors)), format_rounded_percent(max(errors))
            text += f", median {middle}, {most} at most ({worst.name})"
        sentences.append(f"{text}; {inside} of them within the error bar.")
    missing = [line for line in lines if line.unpredicted]
    if missing:
        first = missing[0].unpredicted.strip().splitlines()[0].rstrip(".")
        sentences.append(f"{format_count(len(missing), 'plan')} could not be predicted ({missing[0].name}: {first}).")
    return tuple(sentences)


def _format_short_name(line: CellSummary) -> str:
    if line.workers == 1:
        return f"one process with {format_count(line.threads or 1, 'thread')}"
    return format_cell_name(
        line.cell, line.workers, line.threads, line.transport if "transport" in line.cell.plan else None
    )


def _plot_prediction_ratios(lines: Mapping[str, CellSummary], title: str) -> Chart:
    """Plot predicted over measured step time with one row per plan, for more strategies than a legend can show."""
    ratios = sorted(
        (1 + (line.prediction_off or 0.0), line.prediction_error or 0.0, name) for name, line in lines.items()
    )
    dots = Series("predicted", tuple(Point(name, y, y * max(0.0, 1 - bar), y * (1 + bar)) for y, bar, name in ratios))
    ideal = Series("as measured", tuple(Point(p.x, 1.0) for p in dots.points), "ideal")
    note = "Predictions were made before the runs, and bars are their own error bars."
    axes = "plan", "predicted step / measured step"
    return Chart("predicted-against-measured", title, *axes, (dots, ideal), "points", note=note)


def plot_predictions(lines: Sequence[CellSummary]) -> tuple[Chart, ...]:
    """Plot predicted against measured step time, with one series per strategy or named plan and the diagonal."""
    series: dict[str, list[Point]] = {}
    labels = get_plan_labels([line.cell for line in lines])
    lines = [line for line in lines if line.prediction_off is not None]
    for line in lines:
        assert line.step_s is not None
        assert line.predicted_step_s is not None
        x, y, bar = 1e3 * line.step_s.median, 1e3 * line.predicted_step_s, line.prediction_error or 0.0
        series.setdefault(labels.get(line.cell.plan_key, line.strategy), []).append(
            Point(x, y, y * (1 - bar) if bar < 1 else y / (1 + bar), y * (1 + bar))
        )
    if len(lines) < 2:
        return ()
    values = [value for points in series.values() for p in points for value in (float(p.x), p.y)]
    ends = (min(values), max(values))
    errors = [abs(line.prediction_off or 0.0) for line in lines]
    title = f"Predictions are off by {format_rounded_percent(sum(errors) / len(errors))} on average"
    if any(2 * line.noisy >= line.repeats for line in lines):
        title = "Predicted and measured steps, with disturbed runs"
    known = {labels.get(line.cell.plan_key) or _format_short_name(line): line for line in lines}
    if len(series) > MAX_CURVES and len(known) == len(errors):
        return (_plot_prediction_ratios(known, title),)
    ideal = Series("ideal: as measured", tuple(Point(end, end) for end in ends), "ideal")
    shown = (*(Series(name, tuple(points)) for name, points in series.items()), ideal)
    note = (
        "Each point is a plan, with medians over its runs; the prediction was made before them. Above the line a step "
        "was shorter than predicted. Bars are the predictions' own error bars. Both axes are logarithmic."
    )
    axes = "measured step, ms", "predicted step, ms"
    return (Chart("predicted-against-measured", title, *axes, shown, "points", log_x=True, log_y=True, note=note),)
