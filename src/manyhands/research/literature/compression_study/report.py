"""The compression study's report: a table of compressors, and learning curves by bytes sent and by time on `LINK`, a
slow network link.

    a step on the link = compute + update + payloads + rounds · latency + sent bytes / bandwidth

The times for computing, updating, and making and reading payloads are measured in the run (means of worker 0), and sent
bytes are counted. Latency and bandwidth are the link's, with the planner's cost model. So these curves are computed,
and drawn apart from measured ones.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from manyhands._internal.grouping import group_pairs
from manyhands._internal.reports.document import Analysis, AnalysisTable, Chart, Point, Series, SeriesRole
from manyhands._internal.reports.formatting import MISSING_VALUE, format_bytes, format_ms
from manyhands.planning.cluster import Link, Quantity
from manyhands.research.literature.compression_study.settings import SETTINGS
from manyhands.research.studies.analysis.cell_summary import CellSummary
from manyhands.research.studies.analysis.charts import slugify
from manyhands.research.studies.analysis.curves import compute_mean_curve, find_crossing, select_curve_metric
from manyhands.research.studies.analysis.primary_metric import (
    POINT_METRICS,
    MetricName,
    format_metric_name,
    get_metric_axis,
    to_score,
)
from manyhands.research.studies.analysis.sentences import describe_failures, describe_reliability
from manyhands.research.studies.grid import Study
from manyhands.research.studies.store import Row

LINK = Link(
    kind="Ethernet, TCP",
    latency=Quantity(50, "us", "assumed: TCP through one switch"),
    bandwidth=Quantity(100, "Mbit/s", "IEEE 802.3"),
)
LINK_NAME = "100 Mbit/s"
#: A scheme counts as good if it ends within this accuracy, or this fraction of the test loss, of dense exchange.
ACCURACY_TOLERANCE, LOSS_TOLERANCE = 0.005, 0.01
#: Schemes that share a chart; dense exchange is in each.
COMPRESSOR_FAMILIES = {
    "sparsifiers": ("strom", "strom_adaptive", "top_k", "random_k", "dgc", "entropy"),
    "quantizers of a few bits": ("one_bit", "sign_sgd", "terngrad", "qsgd", "two_bit", "sparse_loco"),
    "bytes, halves and low rank": ("int8", "float16", "bfloat16", "flexpoint", "powersgd"),
}


@dataclass(frozen=True)
class CompressorRun:
    """The result of one compressor on one task."""

    compress: str
    optimizer: str
    line: CellSummary
    curve: tuple[tuple[int, float], ...]  # (steps, accuracy or loss)
    rounds: int

    @property
    def scheme(self) -> str:
        """The compressor's name, without its options."""
        return self.compress.partition("(")[0]

    @property
    def sent_B(self) -> float:
        """Bytes sent in a step."""
        return self.line.sent_B_per_step or 0.0

    @property
    def final_value(self) -> float:
        """The accuracy or loss at the end of training."""
        return self.curve[-1][1]

    def estimate_step_s(self, link: Link) -> float:
        """Estimate the step time on ``link``, in seconds."""
        parts = self.line.parts_s
        local_s = (parts.compute + parts.update if parts is not None else 0.0) + (self.line.compression_s or 0.0)
        return local_s + self.rounds * link.latency.si + self.sent_B / link.bandwidth_Bps()


def analyze(study: Study, rows: Sequence[Row], lines: Sequence[CellSummary]) -> Analysis:
    """Compare each gradient compressor with uncompressed training, per task; return findings, charts and tables."""
    sentences, charts, tables = list[str](), list[Chart](), list[AnalysisTable]()
    by_task = group_pairs((f"{line.measured.model} on {line.measured.data}", line) for line in lines if line.measured)
    for task, task_lines in by_task.items():
        scale = _select_metric(task_lines, rows)
        if scale is None:
            continue
        runs = _collect_runs(task_lines, rows, scale)
        dense = [run for run in runs if run.compress == "none" and math.isfinite(run.final_value)]
        if not dense:
            continue
        sentences += _describe_task(task, runs, dense, scale)
        tables.append(_build_table(task, runs, dense, scale))
        for family, names in COMPRESSOR_FAMILIES.items():
            shown = [dense[0], *(run for run in runs if run.scheme in names)]
            if len(shown) > 1:
                charts += _plot_family(task, family, shown, scale)
    return Analysis(
        tuple([*sentences, *describe_failures(lines)][:5]),
        tuple(charts),
        notes=tuple(describe_reliability(lines)),
        tables=tuple(tables),
    )


def _select_metric(lines: Sequence[CellSummary], rows: Sequence[Row]) -> MetricName | None:
    """Select the metric to compare compressors by: the task's first, else accuracy or (for the GPT) test loss."""
    cells = {line.cell.id for line in lines}
    scale = select_curve_metric(row for row in rows if row.cell in cells)
    by_loss = lines[0].cell.task.get("model") == SETTINGS["gpt"].task["model"]
    return "test_loss" if scale is not None and by_loss and "metrics" not in lines[0].cell.task else scale


def _collect_runs(lines: Sequence[CellSummary], rows: Sequence[Row], scale: MetricName) -> list[CompressorRun]:
    runs = []
    for line in lines:
        histories = [row.history for row in rows if row.cell == line.cell.id and row.status == "done"]
        assert line.measured is not None
        curve = [
            (round(at.samples / line.measured.global_batch), at.value) for at in compute_mean_curve(histories, scale)
        ]
        compress = str(line.cell.plan.get("compress", "none"))
        if curve:
            run = CompressorRun(
                compress,
                str(line.cell.task.get("optimizer", "")),
                line,
                tuple(curve),
                _count_message_rounds(compress, line),
            )
            runs.append(run)
    return runs


def _count_message_rounds(compress: str, line: CellSummary) -> int:
    """Count the blocking message rounds per step: the compressor's collectives and the synchronizations before them."""
    from manyhands.communication.compression.common.state import VectorLayout
    from manyhands.communication.compression.compressor import parse_compressor

    assert line.measured is not None
    compressor, n = parse_compressor(compress), line.measured.parameters
    own = compressor.rounds(VectorLayout(((1, n),)), line.workers or 1, compressor.payload_B(VectorLayout(((1, n),))))
    return len(own) + (compressor.name == "powersgd" and len(own) == 1) + (compress != "none") + compressor.variable


def _compare_with_dense(run: CompressorRun, dense: Sequence[CompressorRun], scale: MetricName) -> tuple[float, bool]:
    """Return the difference from the uncompressed run (positive if better) and whether it is within the tolerance.

    The dense run is that of the same optimizer, or the first.
    """
    text = run.line.cell.task.get("model") == SETTINGS["gpt"].task["model"]
    bases = {s.compress: s.base for s in SETTINGS["gpt" if text else "cnn"].schemes}
    optimizer = bases.get(run.compress, run.optimizer)
    base = next((dense_run for dense_run in dense if dense_run.optimizer == optimizer), dense[0]).final_value
    difference = to_score(scale, run.final_value - base) / (1.0 if scale in POINT_METRICS else abs(base) or 1.0)
    return difference, difference >= -(ACCURACY_TOLERANCE if scale in POINT_METRICS else LOSS_TOLERANCE)


def _describe_task(
    task: str, runs: Sequence[CompressorRun], dense: Sequence[CompressorRun], scale: MetricName
) -> list[str]:
    others = [run for run in runs if run.compress != "none"]
    if not others:
        return []
    good = [run for run in others if _compare_with_dense(run, dense, scale)[1]]
    bound = f"{len(good)} of {len(others)} schemes end within {_format_tolerance(scale)} of dense exchange"
    sentences = [f"{task}: {bound}, after equal samples."]
    if good:
        least = min(good, key=lambda run: run.sent_B)
        fewer = dense[0].sent_B / least.sent_B if least.sent_B else float("inf")
        fastest = min(good, key=lambda run: run.estimate_step_s(LINK))
        speed = (
            f"on {LINK_NAME} a step would be quickest with {fastest.compress}, as computed: "
            f"{format_ms(fastest.estimate_step_s(LINK))} ms against {format_ms(dense[0].estimate_step_s(LINK))} ms "
            "dense"
        )
        if any(run.line.noisy for run in (dense[0], *good)):
            speed = "which is quickest is not known, as other work disturbed the runs"
        sentences.append(f"Of these {least.compress} sends least, {fewer:,.3g} times fewer bytes; {speed}.")
    return sentences


def _build_table(
    task: str, runs: Sequence[CompressorRun], dense: Sequence[CompressorRun], scale: MetricName
) -> AnalysisTable:
    unit = "accuracy, %" if scale == "test_accuracy" else format_metric_name(scale)
    head = ("scheme", unit, "against dense", "sent/step", "fewer bytes", "error", f"ms a step on {LINK_NAME}")
    body = []
    for run in runs:
        difference, good = _compare_with_dense(run, dense, scale)
        line = run.line
        body.append(
            (
                run.compress,
                f"{100 * run.final_value:.2f}" if scale == "test_accuracy" else f"{run.final_value:.4f}",
                f"{100 * difference:+.2f}" + ("" if good else " (too far)"),
                format_bytes(run.sent_B),
                f"{line.compression_ratio:,.4g}×" if line.compression_ratio else MISSING_VALUE,
                f"{line.compression_error:.3g}" if line.compression_error is not None else MISSING_VALUE,
                format_ms(run.estimate_step_s(LINK)),
            )
        )
    note = (
        f"All schemes see the same samples in the same order. Against dense: in points, or per cent of a loss; "
        f"above 0 is better. On {LINK_NAME}: computed, see the figures."
    )
    return AnalysisTable(task, head, tuple(body), note)


def _plot_family(task: str, family: str, runs: Sequence[CompressorRun], scale: MetricName) -> Iterator[Chart]:
    """Plot the learning curves of one family of compressors against bytes sent and estimated time on a slow link."""
    goal, axis = f"{_format_tolerance(scale)} of dense exchange ({task})", get_metric_axis(scale)[0]
    note = "All end after equal samples; further left is cheaper."
    series, first = _build_series(runs, scale, lambda run: run.sent_B / 1e6, "measured")
    title = f"{family.capitalize()}: {first} needs the fewest bytes to {goal}"
    yield Chart(slugify("by bytes", family, task), title, "sent by a worker, MB", axis, series, log_x=True, note=note)

    series, first = _build_series(runs, scale, lambda run: run.estimate_step_s(LINK), "computed")
    title = f"{family.capitalize()}: on {LINK_NAME} {first} would be first at {goal}"
    if any(run.line.noisy for run in runs):
        title = f"{family.capitalize()} on {LINK_NAME}, from disturbed runs ({task})"
    note = (
        "Computed, not measured: computing, updating and compressing as measured on shared memory, with "
        f"{LINK.latency} a round and {LINK.bandwidth} of the link. {note}"
    )
    x = f"seconds on a link of {LINK_NAME}, computed"
    yield Chart(slugify("by link", family, task), title, x, axis, series, log_x=True, note=note)


def _build_series(
    runs: Sequence[CompressorRun], scale: MetricName, step_cost: Callable[[CompressorRun], float], role: SeriesRole
) -> tuple[tuple[Series, ...], str]:
    """Return each compressor's metric-versus-cost series, and the first compressor to reach the dense run's result."""
    _, unit = get_metric_axis(scale)
    target = runs[0].final_value - to_score(
        scale, ACCURACY_TOLERANCE if scale in POINT_METRICS else LOSS_TOLERANCE * abs(runs[0].final_value)
    )
    series, reached = [], {}
    for run in runs:
        curve = [(step * step_cost(run), value) for step, value in run.curve]
        if points := tuple(Point(x, unit * y) for x, y in curve if x > 0):
            series.append(Series(run.compress, points, role))
        if (cost := find_crossing(curve, target, scale)) is not None:
            reached[run.compress] = cost
    return tuple(series), min(reached, key=reached.__getitem__)


def _format_tolerance(scale: MetricName) -> str:
    return (
        f"{100 * ACCURACY_TOLERANCE:g} points"
        if scale in POINT_METRICS
        else f"{100 * LOSS_TOLERANCE:g} % of the {format_metric_name(scale)}"
    )
