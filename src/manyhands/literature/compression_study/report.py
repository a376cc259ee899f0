"""The report on compression: a table of schemes, and learning against bytes and against time on a link of `LINK`.

    a step on the link = compute + update + payloads + rounds · latency + sent bytes / bandwidth

The times for computing, updating, and making and reading payloads are measured in the run (means of worker 0), and sent
bytes are counted. Latency and bandwidth are the link's, with the planner's cost model. So these curves are computed,
and drawn apart from measured ones.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from manyhands._internal.grouping import by_key
from manyhands.cluster import Figure, Link
from manyhands.literature.compression_study.settings import SETTINGS
from manyhands.reports.document import Analysis, Chart, Listing, Point, Role, Series
from manyhands.reports.formatting import NONE, in_bytes, in_ms
from manyhands.studies.analysis.cell_summary import Line
from manyhands.studies.analysis.charts import slug
from manyhands.studies.analysis.curves import crossing, mean_curve, scale_of
from manyhands.studies.analysis.primary_metric import IN_POINTS, Scale, axis_of, name_of, signed
from manyhands.studies.analysis.sentences import trust, wrong
from manyhands.studies.grid import Study
from manyhands.studies.store import Row

LINK = Link(
    kind="Ethernet, TCP",
    latency=Figure(50, "us", "assumed: TCP through one switch"),
    bandwidth=Figure(100, "Mbit/s", "IEEE 802.3"),
)
LINK_NAME = "100 Mbit/s"
#: A scheme counts as good if it ends within this accuracy, or this fraction of the test loss, of dense exchange.
POINTS, LOSS_SHARE = 0.005, 0.01
#: Schemes that share a chart; dense exchange is in each.
FAMILIES = {
    "sparsifiers": ("strom", "strom_adaptive", "top_k", "random_k", "dgc", "entropy"),
    "quantizers of a few bits": ("one_bit", "sign_sgd", "terngrad", "qsgd", "two_bit"),
    "bytes, halves and low rank": ("int8", "float16", "bfloat16", "flexpoint", "powersgd"),
}


@dataclass(frozen=True)
class Run:
    """The result of one compressor on one task."""

    compress: str
    optimizer: str
    line: Line
    curve: tuple[tuple[int, float], ...]  # (steps, accuracy or loss)
    rounds: int

    @property
    def scheme(self) -> str:
        """The compressor without its options."""
        return self.compress.partition("(")[0]

    @property
    def sent_B(self) -> float:
        """Bytes sent in a step."""
        return self.line.sent_B_per_step or 0.0

    @property
    def last(self) -> float:
        """Accuracy or loss at the end."""
        return self.curve[-1][1]

    def on(self, link: Link) -> float:
        """Estimate the step time on ``link``, in seconds."""
        parts = self.line.parts_s
        local_s = (parts.compute + parts.update if parts is not None else 0.0) + (self.line.compression_s or 0.0)
        return local_s + self.rounds * link.latency.si + self.sent_B / link.bandwidth_Bps()


def analyse(study: Study, rows: Sequence[Row], lines: Sequence[Line]) -> Analysis:
    """Compare each task's schemes with dense exchange."""
    sentences, charts, tables = list[str](), list[Chart](), list[Listing]()
    by_task = by_key((f"{line.measured.model} on {line.measured.data}", line) for line in lines if line.measured)
    for task, task_lines in by_task.items():
        scale = _scale(task_lines, rows)
        if scale is None:
            continue
        runs = _runs(task_lines, rows, scale)
        dense = [run for run in runs if run.compress == "none" and math.isfinite(run.last)]
        if not dense:
            continue
        sentences += _sentences(task, runs, dense, scale)
        tables.append(_listing(task, runs, dense, scale))
        for family, names in FAMILIES.items():
            shown = [dense[0], *(run for run in runs if run.scheme in names)]
            if len(shown) > 1:
                charts += _charts(task, family, shown, scale)
    return Analysis(
        tuple([*sentences, *wrong(lines)][:5]), tuple(charts), notes=tuple(trust(lines)), tables=tuple(tables)
    )


def _scale(lines: Sequence[Line], rows: Sequence[Row]) -> Scale | None:
    """Select the task's first metric, else accuracy or test loss as `SETTINGS` specifies for the task."""
    cells = {line.cell.id for line in lines}
    scale = scale_of(row for row in rows if row.cell in cells)
    by_loss = lines[0].cell.task.get("model") == SETTINGS["gpt"].task["model"]
    return "test_loss" if scale is not None and by_loss and "metrics" not in lines[0].cell.task else scale


def _runs(lines: Sequence[Line], rows: Sequence[Row], scale: Scale) -> list[Run]:
    runs = []
    for line in lines:
        histories = [row.history for row in rows if row.cell == line.cell.id and row.status == "done"]
        assert line.measured is not None
        curve = [(round(at.samples / line.measured.global_batch), at.value) for at in mean_curve(histories, scale)]
        compress = str(line.cell.plan.get("compress", "none"))
        if curve:
            run = Run(compress, str(line.cell.task.get("optimizer", "")), line, tuple(curve), _rounds(compress, line))
            runs.append(run)
    return runs


def _rounds(compress: str, line: Line) -> int:
    """Count the blocking message rounds per step: the compressor's collectives and the synchronizations before them."""
    from manyhands.communication.compression.common.layout import Layout
    from manyhands.communication.compression.compressor import compressor_from

    assert line.measured is not None
    compressor, n = compressor_from(compress), line.measured.parameters
    own = compressor.rounds(Layout(((1, n),)), line.workers or 1, compressor.payload_B(Layout(((1, n),))))
    return len(own) + (compressor.name == "powersgd" and len(own) == 1) + (compress != "none") + compressor.variable


def _difference(run: Run, dense: Sequence[Run], scale: Scale) -> tuple[float, bool]:
    """Return the difference from the uncompressed run (positive if better) and whether it is within the tolerance.

    The dense run is that of the same optimizer, or the first.
    """
    text = run.line.cell.task.get("model") == SETTINGS["gpt"].task["model"]
    bases = {s.compress: s.base for s in SETTINGS["gpt" if text else "cnn"].schemes}
    optimizer = bases.get(run.compress, run.optimizer)
    base = next((dense_run for dense_run in dense if dense_run.optimizer == optimizer), dense[0]).last
    difference = signed(scale, run.last - base) / (1.0 if scale in IN_POINTS else abs(base) or 1.0)
    return difference, difference >= -(POINTS if scale in IN_POINTS else LOSS_SHARE)


def _sentences(task: str, runs: Sequence[Run], dense: Sequence[Run], scale: Scale) -> list[str]:
    others = [run for run in runs if run.compress != "none"]
    if not others:
        return []
    good = [run for run in others if _difference(run, dense, scale)[1]]
    bound = f"{len(good)} of {len(others)} schemes end within {_tolerance(scale)} of dense exchange"
    sentences = [f"{task}: {bound}, after equal samples."]
    if good:
        least = min(good, key=lambda run: run.sent_B)
        fewer = dense[0].sent_B / least.sent_B if least.sent_B else float("inf")
        fastest = min(good, key=lambda run: run.on(LINK))
        speed = (
            f"on {LINK_NAME} a step would be quickest with {fastest.compress}, as computed: "
            f"{in_ms(fastest.on(LINK))} ms against {in_ms(dense[0].on(LINK))} ms dense"
        )
        if any(run.line.noisy for run in (dense[0], *good)):
            speed = "which is quickest is not known, as other work disturbed the runs"
        sentences.append(f"Of these {least.compress} sends least, {fewer:,.3g} times fewer bytes; {speed}.")
    return sentences


def _listing(task: str, runs: Sequence[Run], dense: Sequence[Run], scale: Scale) -> Listing:
    unit = "accuracy, %" if scale == "test_accuracy" else name_of(scale)
    head = ("scheme", unit, "against dense", "sent/step", "fewer bytes", "error", f"ms a step on {LINK_NAME}")
    body = []
    for run in runs:
        difference, good = _difference(run, dense, scale)
        line = run.line
        body.append(
            (
                run.compress,
                f"{100 * run.last:.2f}" if scale == "test_accuracy" else f"{run.last:.4f}",
                f"{100 * difference:+.2f}" + ("" if good else " (too far)"),
                in_bytes(run.sent_B),
                f"{line.compression_ratio:,.4g}×" if line.compression_ratio else NONE,
                f"{line.compression_error:.3g}" if line.compression_error is not None else NONE,
                in_ms(run.on(LINK)),
            )
        )
    note = (
        f"All schemes see the same samples in the same order. Against dense: in points, or per cent of a loss; "
        f"above 0 is better. On {LINK_NAME}: computed, see the figures."
    )
    return Listing(task, head, tuple(body), note)


def _charts(task: str, family: str, runs: Sequence[Run], scale: Scale) -> Iterator[Chart]:
    """Plot the metric against bytes sent and against estimated time on the link."""
    goal, axis = f"{_tolerance(scale)} of dense exchange ({task})", axis_of(scale)[0]
    note = "All end after equal samples; further left is cheaper."
    series, first = _series(runs, scale, lambda run: run.sent_B / 1e6, "measured")
    title = f"{family.capitalize()}: {first} needs the fewest bytes to {goal}"
    yield Chart(slug("by bytes", family, task), title, "sent by a worker, MB", axis, series, log_x=True, note=note)

    series, first = _series(runs, scale, lambda run: run.on(LINK), "computed")
    title = f"{family.capitalize()}: on {LINK_NAME} {first} would be first at {goal}"
    if any(run.line.noisy for run in runs):
        title = f"{family.capitalize()} on {LINK_NAME}, from disturbed runs ({task})"
    note = (
        "Computed, not measured: computing, updating and compressing as measured on shared memory, with "
        f"{LINK.latency} a round and {LINK.bandwidth} of the link. {note}"
    )
    x = f"seconds on a link of {LINK_NAME}, computed"
    yield Chart(slug("by link", family, task), title, x, axis, series, log_x=True, note=note)


def _series(
    runs: Sequence[Run], scale: Scale, step_cost: Callable[[Run], float], role: Role
) -> tuple[tuple[Series, ...], str]:
    """Return each compressor's metric-versus-cost series, and the first compressor to reach the dense run's result."""
    _, unit = axis_of(scale)
    target = runs[0].last - signed(scale, POINTS if scale in IN_POINTS else LOSS_SHARE * abs(runs[0].last))
    series, reached = [], {}
    for run in runs:
        curve = [(step * step_cost(run), value) for step, value in run.curve]
        if points := tuple(Point(x, unit * y) for x, y in curve if x > 0):
            series.append(Series(run.compress, points, role))
        if (cost := crossing(curve, target, scale)) is not None:
            reached[run.compress] = cost
    return tuple(series), min(reached, key=reached.__getitem__)


def _tolerance(scale: Scale) -> str:
    return f"{100 * POINTS:g} points" if scale in IN_POINTS else f"{100 * LOSS_SHARE:g} % of the {name_of(scale)}"
