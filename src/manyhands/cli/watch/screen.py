"""Lay out a run's snapshot as lines of text that fit a terminal, and as data for ``--json``."""

import dataclasses
import math
import textwrap
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from manyhands._internal.records import to_plain
from manyhands._internal.reports.formatting import (
    MISSING_VALUE,
    format_bytes,
    format_count,
    format_duration,
    format_ms,
    format_optional,
)
from manyhands._internal.reports.table import Table
from manyhands._internal.reports.text_plot import plot_curve
from manyhands.cli.watch.diagnosis import RunDiagnosis
from manyhands.cli.watch.snapshot import ENDED_STATES, RunSnapshot, WorkerRow, is_number
from manyhands.errors import escape_controls

MAX_EVENTS = 5
MIN_PLOT_HEIGHT, MAX_PLOT_HEIGHT = 3, 10
#: What a narrow terminal omits, in this order.
OPTIONAL_COLUMNS = ("GPU", "memory", "host", "state", "step", "fetch", "exchange", "compute", "wait")
#: Events that recur; only the newest of each group is shown.
_ROUTINE_EVENTS = {"epoch": "evaluation", "record": "evaluation", "evaluated": "evaluation"} | {
    kind: kind for kind in ("checkpoint", "checkpoint_not_written", "shares", "skipped")
}
_STATE_STYLES = {"failed": "bold red", "silent": "bold red", "interrupted": "bold yellow"}
_CAUSE_STYLES = {"none": "green", "unknown": ""} | dict.fromkeys(("failed", "silent", "stalled", "nonfinite"), "red")
_TO_ASCII = str.maketrans({"µ": "u", MISSING_VALUE: "-", "…": "~", "━": "#", "─": ".", "−": "-"})


class ScreenLine(NamedTuple):
    """One line of text without control characters, and its style in rich's notation."""

    text: str = ""
    style: str = ""


def format_screen(
    run: RunSnapshot, diagnosis: RunDiagnosis, *, width: int, height: int | None = None, is_ascii: bool = False
) -> list[ScreenLine]:
    """Return the view of a run. To fit ``height``, it gives up the curve first, then events, then ordinary workers."""
    sentence = textwrap.wrap(clean(diagnosis.text), width)
    top = [
        *(ScreenLine(text, _STATE_STYLES.get(run.state, "bold")) for text in textwrap.wrap(_format_title(run), width)),
        *map(ScreenLine, _format_progress(run, width)),
        ScreenLine(),
        *(ScreenLine(text, _CAUSE_STYLES.get(diagnosis.cause, "yellow")) for text in sentence),
    ]
    room = math.inf if height is None else height - len(top)
    workers = _format_workers(run, diagnosis, width, room)
    room -= len(workers)
    recent = select_events(run.events)
    shown = recent[len(recent) - int(max(min(len(recent), room - 1), 0)) :]
    events = [ScreenLine(), *(ScreenLine(_format_event(event), "dim") for event in shown)] if shown else []
    curve = _format_curve(run, width, room - len(events), is_ascii=is_ascii)
    return fit_lines([*top, *workers, *curve, *events], width, is_ascii=is_ascii)


def fit_lines(lines: Sequence[ScreenLine], width: int, *, is_ascii: bool) -> list[ScreenLine]:
    """Shorten lines to the terminal's width, and replace the signs that it lacks."""
    lines = [line._replace(text=truncate(line.text, width)) for line in lines]
    return [line._replace(text=line.text.translate(_TO_ASCII)) if is_ascii else line for line in lines]


def _format_title(run: RunSnapshot) -> str:
    title = f"{run.folder}: {run.state}"
    if run.attempt is not None and run.workers:
        hosts = len(set(run.attempt.hosts))
        on_hosts = f" on {hosts} hosts" if hosts > 1 else ""
        title += f", {format_count(len(run.workers), 'worker')}{on_hosts}, {run.attempt.strategy}"
    return clean(title)


def _format_progress(run: RunSnapshot, width: int) -> list[str]:
    parts = [f"step {run.step:,}" + (f" of {run.total_steps:,}" if run.total_steps else "")]
    has_result = run.state in ENDED_STATES and any(x.get("step") == run.step and "test_loss" in x for x in run.events)
    if run.losses.points and not has_result:
        parts.append(f"{clean(run.losses.name)} {run.losses.points[-1][1]:.4g}")
    if run.left_s is not None:
        parts.append(f"{format_duration(run.left_s)} left")
    elif run.elapsed_s is not None and run.workers:
        parts.append(f"{format_duration(run.elapsed_s)} taken")
    return format_bar(", ".join(parts), run.step, run.total_steps, width)


def format_bar(text: str, done: int, total: int | None, width: int) -> list[str]:
    """Return a progress bar with a text beside it, or only the text if there is no room."""
    if total and (length := min(width - len(text) - 2, 20)) >= 5:
        return [f"{'━' * min(length * done // total, length):─<{length}}  {text}"]
    return textwrap.wrap(text, width)


def _format_workers(run: RunSnapshot, diagnosis: RunDiagnosis, width: int, room: float) -> list[ScreenLine]:
    if not run.workers or run.attempt is None:
        return []
    remark = "ms a step, " + ("over all steps" if run.state in ENDED_STATES else "recently")
    if not run.attempt.separates_wait and len(run.workers) > 1:
        remark += f"; on {clean(run.attempt.transport)}, wait is inferred by comparing the workers"
    remarks = textwrap.wrap(remark, width)
    rows = list(run.workers)
    if len(rows) > (fitting := room - 2 - len(remarks)):
        rows.sort(key=lambda row: (row.rank not in diagnosis.ranks, row.state not in ("lost", "silent")))
        rows = sorted(rows[: max(int(fitting) - 1, 1)], key=lambda row: row.rank)
        remarks.insert(0, f"{len(run.workers) - len(rows)} more; --once shows all")
    cells = [_format_cells(row) for row in rows]
    head = [name for name in cells[0] if name != "GPU" or any(row.gpu_memory_B for row in rows)]

    def format_table() -> list[str]:
        left = frozenset(i for i, name in enumerate(head) if name in ("host", "state"))
        return Table(head, [[row[name] for name in head] for row in cells], left).plain().split("\n")

    for name in OPTIONAL_COLUMNS:
        if name in head and max(map(len, format_table())) > width:
            head.remove(name)
    header, *body = format_table()
    styles = ["yellow" if row.rank in diagnosis.ranks else "dim" if row.state == "lost" else "" for row in rows]
    return [
        ScreenLine(),
        ScreenLine(header, "bold"),
        *map(ScreenLine, body, styles),
        *(ScreenLine(text, "dim") for text in remarks),
    ]


def _format_cells(row: WorkerRow) -> dict[str, str]:
    phases = {
        phase: MISSING_VALUE if row.step_s is None else format_ms(getattr(row.step_s, phase))
        for phase in ("fetch", "compute", "exchange", "wait")
    }
    return {
        "worker": str(row.rank),
        "host": truncate(clean(row.host), 24),
        "step": format_optional(row.step, "{:,}"),
        **phases,
        "memory": format_bytes(row.memory_B),
        "GPU": format_bytes(row.gpu_memory_B),
        "age": " ".join(format_duration(row.age_s).split()[:2]),
        "state": row.state,
    }


def _format_curve(run: RunSnapshot, width: int, room: float, *, is_ascii: bool) -> list[ScreenLine]:
    if not run.losses.points and run.attempt is not None and run.attempt.is_user_loop and room >= 2:
        return [ScreenLine(), ScreenLine("For a loss curve, call worker.log(loss=loss) in the loop.", "dim")]
    has_marks = not all(math.isfinite(loss) for _, loss in run.losses.points)
    if (height := int(min(room - 3 - has_marks, MAX_PLOT_HEIGHT))) < MIN_PLOT_HEIGHT:
        return []
    plot = plot_curve(run.losses.points, width=width, height=height, is_ascii=is_ascii)
    title = clean(run.losses.name) + ", smoothed" + " (! marks NaN or infinity)" * has_marks
    return [ScreenLine(), ScreenLine(title, "bold"), *(ScreenLine(text, "cyan") for text in plot)] if plot else []


def select_events(events: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the newest events, oldest first, with only the last of each routine kind."""
    newest: dict[object, dict[str, Any]] = {}
    for index, event in reversed(list(enumerate(events))):
        newest.setdefault(_ROUTINE_EVENTS.get(event["event"], index), event)
    return list(newest.values())[:MAX_EVENTS][::-1]


def _format_event(event: Mapping[str, Any]) -> str:
    kind, time_s, step = event["event"], event.get("time_s"), event.get("step")
    clock = time.strftime("%H:%M:%S  ", time.localtime(time_s)) if is_number(time_s) and 0 <= time_s < 2**32 else ""
    name = _ROUTINE_EVENTS.get(kind, kind).replace("_", " ")
    details = ", ".join(_iter_details(event))
    return clean(f"{clock}{name}{f' at step {step:,}' if is_number(step) else ''}{f': {details}' * bool(details)}")


def _iter_details(event: Mapping[str, Any]) -> Iterator[str]:
    is_evaluation = _ROUTINE_EVENTS.get(event["event"]) == "evaluation"
    for key in ("test_accuracy", "test_loss", "train_loss") if is_evaluation else event:
        value = event.get(key)
        if key in ("event", "time_s", "step", "path", "number", "nonfinite") or value in (None, "", []):
            continue
        items = value if isinstance(value, list) else [value]
        text = " ".join(f"{item:.4g}" if isinstance(item, float) else str(item) for item in items)
        yield text if key in ("reason", "message", "error", "why") else f"{key.replace('_', ' ')} {text}"


def clean(text: str) -> str:
    """Make a text from the folder safe to print in one line."""
    return escape_controls(text).replace("\n", " ").replace("\t", " ")


def truncate(text: str, width: int) -> str:
    """Shorten a text that is longer than ``width``."""
    return text if len(text) <= width else f"{text[: width - 1]}…"


def build_data(run: RunSnapshot, diagnosis: RunDiagnosis) -> dict[str, Any]:
    """Return the document of ``--json``. The curve has null for a loss that is not finite."""
    points = run.losses.points
    return {
        "folder": str(run.folder),
        "state": run.state,
        "error": run.error or None,
        "age_s": run.age_s,
        "step": run.step,
        "total_steps": run.total_steps,
        "elapsed_s": run.elapsed_s,
        "left_s": run.left_s,
        "loss": points[-1][1] if points else None,
        "strategy": None if run.attempt is None else run.attempt.strategy,
        "diagnosis": dataclasses.asdict(diagnosis),
        "is_wait_inferred": run.attempt is not None and not run.attempt.separates_wait,
        "workers": to_plain(list(run.workers)),
        "events": select_events(run.events),
        "curve": [[step, loss if math.isfinite(loss) else None] for step, loss in points],
    }
