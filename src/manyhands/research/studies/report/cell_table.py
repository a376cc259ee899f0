"""Build the tables of a study: one row for each cell, and those of its analysis."""

import dataclasses
import functools
from collections.abc import Callable, Sequence

from manyhands._internal.reports.document import AnalysisTable
from manyhands._internal.reports.formatting import (
    MISSING_VALUE,
    format_bytes,
    format_count,
    format_ms,
    format_optional,
    format_percent,
)
from manyhands._internal.reports.table import Table
from manyhands.research.studies.analysis.cell_summary import CellSummary, get_strategy_name
from manyhands.research.studies.analysis.primary_metric import LOSS

_ALWAYS_SHOWN_FACTORS = ("plan.strategy", "plan.workers", "plan.transport")  # factors that always have a column
_TEXT_COLUMNS = ("strategy", "transport", "engine", "remark")  # columns of words, besides the first
#: Columns that a narrow terminal leaves out, in this order; also for the table of `compare`.
_OPTIONAL_COLUMNS = (
    "compute + communicate + wait + update + fetch, ms",
    "sent/sample",
    "kept mass",
    "compressing, ms",
    "samples to target",
    "memory",
    "efficiency",
    "samples/s",
    "predicted ms",
    "sent/step",
    "step, ms",
    "time to target",
)
#: Columns that appear only if something was compressed.
COMPRESSION_COLUMNS: dict[str, Callable[[CellSummary], str]] = {
    "fewer bytes": lambda line: format_optional(line.compression_ratio, "{:,.4g}×"),
    "error": lambda line: format_optional(line.compression_error, "{:.3g}"),
    "kept mass": lambda line: format_optional(line.compression_kept, "{:.3g}"),
    "compressing, ms": lambda line: MISSING_VALUE if line.compression_s is None else format_ms(line.compression_s),
}


def convert_listing(listing: AnalysisTable) -> Table:
    """Convert a table produced by a study's analysis into a printable `Table`."""
    words = {i for i, title in enumerate(listing.head) if i == 0 or title in _TEXT_COLUMNS}
    remarks = (listing.note,) if listing.note else ()
    return Table(
        listing.head,
        listing.body,
        left=frozenset(words),
        remarks=remarks,
        title=listing.title,
        optional_columns=_OPTIONAL_COLUMNS,
    )


def build_cell_table(lines: Sequence[CellSummary]) -> Table:
    """Build the table with one row per trained cell and one column per varying factor."""
    lines = [line for line in lines if line.cell.measure == "train"]
    compressed = any(line.compression_s is not None for line in lines)
    predicted = any(line.predicted_step_s is not None for line in lines)
    metrics = dict.fromkeys(name for line in lines for name in line.metrics if name != "accuracy")
    classes = any(line.accuracy is not None for line in lines) or not any(line.scale for line in lines)
    columns: list[tuple[str, Callable[[CellSummary], str]]] = [
        ("strategy", lambda line: line.strategy),
        ("workers", lambda line: format_optional(line.workers or line.cell.plan.get("workers"))),
        *(
            (factor.partition(".")[2], functools.partial(_format_factor, factor=factor))
            for factor in _find_varying_factors(lines)
        ),
        ("transport", lambda line: format_optional(line.transport or line.cell.plan.get("transport"))),
        ("step ms [p10 … p90]", _format_step_time),
        *([("predicted ms", _format_prediction)] if predicted else []),
        ("samples/s", lambda line: format_optional(line.samples_per_s, "{:,.0f}")),
        ("speed-up", lambda line: format_optional(line.speed_up, "{:.2f}×")),
        ("efficiency", lambda line: MISSING_VALUE if line.efficiency is None else f"{100 * line.efficiency:.0f} %"),
        *([("accuracy", lambda line: format_percent(line.accuracy))] if classes else []),
        *([("test loss", _format_test_loss)] if any(line.scale == LOSS for line in lines) else []),
        *((name, lambda line, name=name: format_optional(line.metrics.get(name), "{:.4g}")) for name in metrics),
        ("sent/step", lambda line: format_bytes(line.sent_B_per_step)),
        ("sent/sample", lambda line: format_bytes(line.sent_B_per_sample)),
        *(COMPRESSION_COLUMNS.items() if compressed else []),
        *([("remark", _format_remark)] if any(map(_format_remark, lines)) else []),
    ]
    head = tuple(title for title, _ in columns)
    body = tuple(tuple(text(line) for _, text in columns) for line in lines)
    table = convert_listing(AnalysisTable("", head, body))
    return dataclasses.replace(table, remarks=_build_footnotes(lines), row_statuses=tuple(x.status for x in lines))


def _find_varying_factors(lines: Sequence[CellSummary]) -> list[str]:
    factors = dict.fromkeys(f for line in lines for f in line.cell.factors if f not in _ALWAYS_SHOWN_FACTORS)
    if len({line.engine for line in lines} - {None}) > 1:  # also if auto chose them
        factors["plan.engine"] = None
    return [f for f in factors if len({_format_factor(line, f) for line in lines}) > 1]


def _format_factor(line: CellSummary, factor: str) -> str:
    decided = {"plan.threads": line.threads, "plan.engine": line.engine}.get(factor)
    return format_optional(line.cell.value(factor) if decided is None else decided)


def _format_test_loss(line: CellSummary) -> str:
    return format_optional(line.result if line.scale == LOSS else None, "{:.4g}")


def _format_step_time(line: CellSummary) -> str:
    if line.step_s is None:
        return MISSING_VALUE
    s = line.step_s
    return f"{format_ms(s.median)} [{format_ms(s.p10)} … {format_ms(s.p90)}]"


def _format_prediction(line: CellSummary) -> str:
    if line.predicted_step_s is None:
        return MISSING_VALUE
    bar = "" if line.prediction_error is None else f" ± {100 * line.prediction_error:.0f} %"
    off = line.prediction_off
    return f"{format_ms(line.predicted_step_s)}{bar}" + ("" if off is None else f" ({100 * off:+.0f} %)")


def _format_remark(line: CellSummary) -> str:
    if line.status != "done":
        return line.status
    remarks = ["correctness only"] if line.oversubscribed else []
    if line.staleness_mean is not None:
        remarks.append(f"staleness {line.staleness_mean:.1f}, at most {line.staleness_max}")
    if line.noisy:
        remarks.append(f"{line.noisy} of {line.repeats} disturbed")
    if line.failures:
        remarks.append(f"{line.failures} of {line.failures + line.repeats} failed")
    return ", ".join(remarks)


def _build_footnotes(lines: Sequence[CellSummary]) -> tuple[str, ...]:
    repeats = max((line.repeats for line in lines), default=0)
    remarks = []
    if repeats:
        summary = f"medians over {repeats} repeats that took turns" if repeats > 1 else "one run each"
        remarks.append(f"Times: {summary}; warm-up left out. samples/s: global batch / step.")
    if any(line.predicted_step_s is not None for line in lines):
        remarks.append(
            "Predicted: the time of a step as predicted before the run, ± its error bar (and the actual error)."
        )
    if any(line.noisy for line in lines):
        remarks.append("Disturbed: cores were busy with other work; ratios leave out such runs if two others remain.")
    compared = [line for line in lines if line.base is not None]
    if compared:
        method = ", median of each round's ratio" if repeats > 1 else ""
        remarks.append(
            f"Speed-up: samples/s against {_describe_baselines(compared)}{method}. Efficiency: speed-up / ratio of "
            "cores used."
        )
    if any(line.sent_B_per_step is not None for line in lines):
        remarks.append("sent/step: payload that one worker sends; sent/sample: all workers together.")
    if any(line.compression_s is not None for line in lines):
        remarks.append(
            "Fewer bytes: those of a dense exchange / those sent. With x, the gradient and what was not sent before, "
            "and C(x), its compressed form: error ‖x − C(x)‖ / ‖x‖, kept mass ‖C(x)‖² / ‖x‖², in one step of 64."
        )
    if any(line.staleness_mean is not None for line in lines):
        remarks.append(
            "Staleness: updates of other workers (for ssp, steps) that a gradient's parameters did not include; mean."
        )
    if any(line.status == "done" and line.oversubscribed for line in lines):
        remarks.append(
            f"Correctness only: workers × threads exceed the {lines[0].cores} cores, so no speed-up is given."
        )
    return tuple(remarks)


def _describe_baselines(lines: Sequence[CellSummary]) -> str:
    bases = [line.base for line in lines if line.base is not None]
    threads = sorted({base.threads or 1 for base in bases})
    of_threads = (
        format_count(threads[0], "thread") if len(threads) == 1 else f"{' or '.join(map(str, threads))} threads"
    )
    weak = any("batch_per_worker" in line.cell.task for line in lines)
    text = f"one worker (single, {of_threads}) of the same strategy at the same batch{' per worker' if weak else ''}"
    borrowed = [
        line for line in lines if line.base is not None and get_strategy_name(line.base) != get_strategy_name(line)
    ]
    if borrowed:
        others = dict.fromkeys(f"{get_strategy_name(x)}: {x.base.strategy}'s" for x in borrowed if x.base is not None)
        strategies = {x.base.strategy for x in borrowed if x.base is not None}
        if len(others) > 2 and len(strategies) == 1:
            text += f" ({strategies.pop()}'s where its own was not measured: one worker is plain SGD under each)"
        else:
            text += f" ({', '.join(others)}, as its own was not measured)"
    return text
