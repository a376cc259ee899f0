"""Arrange a study's findings, tables, failures and measurement conditions as the sections of ``report.html``."""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from manyhands._internal.grouping import group_by, group_pairs
from manyhands._internal.reports.document import (
    CodeBlock,
    Collapsed,
    Definitions,
    Document,
    Element,
    FailureGroup,
    Remark,
    Section,
    Sentences,
    SideBySide,
)
from manyhands._internal.reports.formatting import format_count, format_duration
from manyhands._internal.reports.html import Page, PageFrame, render_page
from manyhands._internal.reports.table import Table
from manyhands.research.studies.grid import FactorGrid, Study
from manyhands.research.studies.report.cell_table import convert_listing
from manyhands.research.studies.store import Row

if TYPE_CHECKING:
    from manyhands.research.studies.result import StudyResult

#: The table of cells is collapsed if it has more rows than this.
_MAX_OPEN_ROWS = 30
#: The largest number of characters in all tracebacks together; rows.jsonl has them in full.
_MAX_TRACEBACK_CHARS = 150_000
_FOOTER = (
    "Written by manyhands report from rows.sqlite in the study's folder, which also has the rows as text (rows.jsonl) "
    "and every figure as SVG and CSV (figures)."
)
Facts = tuple[tuple[str, str], ...]

#: Explains the columns of the table (see `manyhands.research.studies.analysis.cell_summary`).
COLUMN_DESCRIPTIONS: Facts = (
    (
        "step ms [p10 … p90]",
        "Time of an optimizer step: the median over repeats of each run's median, tenth and ninetieth percentile. "
        "Steps before caches and allocators have settled do not count.",
    ),
    ("samples/s", "Samples of a step, of all workers together, over the median time of a step."),
    (
        "speed-up",
        "samples/s over those of one worker with the same task, strategy and batch: a ratio within each repeat, as "
        "repeats take turns and lie close in time, and the median of the ratios.",
    ),
    ("efficiency", "Speed-up divided by the factor by which more cores are used. Cores used: workers × threads."),
    ("accuracy", "Share of the test set that is classified correctly at the end: the median over repeats."),
    (
        "sent/step, sent/sample",
        "Payload that one worker sends in a step, and that all workers send for a sample, counted as the reference "
        "algorithms send it: the same on every transport.",
    ),
    (
        "correctness only",
        "Workers × threads exceed the machine's cores: the results are valid, but the speed is not, and none is given.",
    ),
)


def render_report(result: StudyResult, command: str) -> Page:
    """Render a study's HTML report; ``command`` is the shell command that resumes the study."""
    analysis = result.analysis
    sections = [
        Section("Summary", list(_build_summary(result, command)), anchor="summary"),
        Section("Claims", analysis.verdicts, anchor="claims"),
        Section("Figures", analysis.charts, anchor="figures"),
        Section("Tables", [convert_listing(listing) for listing in analysis.tables], anchor="tables"),
        Section("Every cell", _build_cells(result.drawn), anchor="table"),
        Section("Further findings", [Sentences(analysis.notes)] if analysis.notes else [], anchor="notes"),
        Section("Failed and refused runs", list(_group_failures(result.study, result.rows)), anchor="troubles"),
        Section("How it was measured", _build_method(result, command), anchor="method"),
    ]
    document = Document([section for section in sections if section.blocks])
    names = analysis.plan_names or [line.strategy for line in result.summary]
    return render_page(document, _build_frame(result), series_names=names)


def _build_frame(result: StudyResult) -> PageFrame:
    name = result.study.name
    subject = describe_task(result.rows)
    cells = len(result.study.cells())
    fraction = "" if len(result.summary) == cells else f"{len(result.summary):,} of "
    scope = f"{fraction}{format_count(cells, 'cell')}, {format_count(len(result.rows), 'run')}"
    return PageFrame(
        window_title=f"{name} · manyhands study",
        label=f"manyhands study · {name}" if subject else "manyhands study",
        title=f"Training {subject} in parallel" if subject else name,
        subtitle=" · ".join(filter(None, [describe_machine(result.rows), scope, format_time_span(result.rows)])),
        footer=_FOOTER,
    )


def _build_summary(result: StudyResult, command: str) -> Iterator[Element]:
    analysis = result.analysis
    if analysis.sentences:
        yield Sentences(analysis.sentences, lead=True)
    else:
        yield "Nothing in the rows is remarkable." if result.drawn.body else "Nothing was measured yet."
    if analysis.command:
        yield CodeBlock(analysis.command, title="Recommended")
    if analysis.left_out:
        yield Remark(f"{analysis.left_out} To continue:", command)


def _build_cells(table: Table) -> list[Element]:
    if not table.body:
        return []
    # A column holds words if one of its cells begins with a letter.
    words = {i for row in table.body for i, text in enumerate(row) if table.is_left_aligned(i) or text[:1].isalpha()}
    table = dataclasses.replace(table, left=frozenset(words))
    if len(table.body) <= _MAX_OPEN_ROWS:
        return [table]
    rows = dataclasses.replace(table, remarks=())
    return [Collapsed(f"All {len(table.body)} rows", [rows]), *map(Remark, table.remarks)]


def _build_method(result: StudyResult, command: str) -> list[Element]:
    study = result.study
    settings = [Definitions(describe_design(study), "Design")]
    settings += [Definitions(factors, name) for name, factors in describe_grids(study)]
    for title, options in (("Every task", study.task), ("Every plan", study.plan)):
        if options:
            settings.append(Definitions([(name, str(value)) for name, value in options.items()], title))
    return [
        SideBySide(settings),
        Definitions(describe_environment(result.rows, command), "Circumstances"),
        Collapsed("What the columns mean", [Definitions(COLUMN_DESCRIPTIONS)]),
    ]


def _group_failures(study: Study, rows: Sequence[Row]) -> Iterator[FailureGroup]:
    """Group failed, then rejected runs by their reason."""
    factors = {cell.id: cell.factors_text() for cell in study.cells()}
    unfinished = sorted((row for row in rows if row.status != "done"), key=lambda row: row.status)
    groups = group_by(unfinished, lambda row: (row.status, row.reason))
    room = _MAX_TRACEBACK_CHARS
    for (status, reason), group in groups.items():
        text = next((row.traceback for row in group if row.traceback), "")
        if len(text) > room:
            text = "This report has no room for more tracebacks; rows.jsonl in the study's folder has this one."
        room -= len(text)
        names = dict.fromkeys(factors.get(row.cell) or row.cell for row in group)
        yield FailureGroup(status, reason or "no reason was given", cells=tuple(names), traceback=text)


def describe_task(rows: Sequence[Row]) -> str:
    """Describe what a study trained, e.g. ``cnn on mnist``; return an empty string if its runs differ in that."""
    measured = [row.measurement for row in rows if row.measurement is not None]
    tasks = {f"{m.model.partition('(')[0]} on {m.data.partition('(')[0]}" for m in measured}
    return tasks.pop() if len(tasks) == 1 else ""


def describe_machine(rows: Sequence[Row]) -> str:
    """Describe the core count and the processor."""
    return _join_unique(f"{format_count(row.cores, 'core')} of {row.processor}" for row in rows)


def describe_design(study: Study) -> Facts:
    """Describe the number of cells and repeats, the evaluation interval and the time limit."""
    cells = study.cells()
    when = {"end": "at the end", "epoch": "after every epoch", "never": "never"}
    head = [
        ("cells", f"{len(cells):,}"),
        ("repeats", f"{study.repeats}, taking turns"),
        ("evaluated", f"every {study.evaluate} steps" if isinstance(study.evaluate, int) else when[study.evaluate]),
    ]
    if study.budget_s is not None:
        head.append(("budget", f"{study.budget_s:g} s"))
    elif study.limit_s is not None:
        head.append(("limit", f"{study.limit_s:g} s"))
    return tuple(head)


def describe_grids(study: Study) -> tuple[tuple[str, Facts], ...]:
    """List the settings that each grid of a study varies; grids with the same name are merged, as in analyses."""
    named = group_pairs(
        (f"Grid: {grid.name}" if grid.name else f"Grid {i}", grid) for i, grid in enumerate(study.grids, 1)
    )
    return tuple((name, _describe_grid(study, group)) for name, group in named.items())


def _describe_grid(study: Study, same_name: Sequence[FactorGrid]) -> Facts:
    values: dict[str, dict[str, None]] = {}
    for grid in same_name:
        for factor, factor_values in grid.factors.items():
            values.setdefault(factor, {}).update(dict.fromkeys(map(str, factor_values)))
    facts = [(factor, ", ".join(texts)) for factor, texts in values.items()]
    cells = len(dataclasses.replace(study, grids=tuple(same_name)).cells())
    remark = "" if cells == math.prod(map(len, values.values())) else ", not every combination"
    facts.append(("cells", f"{cells:,}{remark}"))
    repeats = dict.fromkeys(str(study.repeats if grid.repeats is None else grid.repeats) for grid in same_name)
    if list(repeats) != [str(study.repeats)]:
        facts.append(("repeats", _join_unique(repeats)))
    if any(grid.measure != "train" for grid in same_name):
        facts.append(("measures", _join_unique(grid.measure for grid in same_name)))
    return tuple(facts)


def describe_environment(rows: Sequence[Row], command: str) -> Facts:
    """Describe the command, machine, versions and time, listing all values where rows differ."""
    measured = [row.measurement for row in rows if row.measurement is not None]
    versions = group_pairs(pair for m in measured for pair in m.versions.items())
    facts = {
        "command": command,
        "machine": _join_unique(f"{row.host}, {row.processor}, {row.cores} cores" for row in rows),
        "device": _join_unique(m.device for m in measured),
        "engine": _join_unique(row.engine for row in rows if row.engine is not None),
        "data": _join_unique(m.data for m in measured),
        "parameters": _join_unique(f"{m.parameters:,}" for m in measured),
        "versions": ", ".join(f"{name} {_join_unique(numbers)}" for name, numbers in versions.items()),
        "measured": format_time_span(rows),
        "runs": describe_runs(rows),
        "load average before a run": _format_range([row.load_average for row in rows]),
        "disturbance": describe_disturbance(rows),
    }
    return tuple((name, text) for name, text in facts.items() if text)


def format_time_span(rows: Sequence[Row]) -> str:
    """Format the time span from the start of the first run to the start of the last."""
    if not rows:
        return ""
    first, last = (_format_timestamp(f(row.started_at for row in rows)) for f in (min, max))
    if first == last:
        return first
    if first.endswith(" UTC") and first[:10] == last[:10]:
        return f"{first.removesuffix(' UTC')} … {last[11:]}"
    return f"{first} … {last}"


def _format_timestamp(iso: str) -> str:
    """Format an ISO timestamp such as 2030-01-01T10:20:30+00:00 without its seconds."""
    day, _, time = iso.partition("T")
    return f"{day} {time[:5]} UTC" if iso.endswith("+00:00") and len(time) >= 5 else iso


def describe_runs(rows: Sequence[Row]) -> str:
    """Describe the number of runs by status and their total time."""
    if not rows:
        return "none"
    counts = {status: sum(row.status == status for row in rows) for status in ("done", "failed", "refused")}
    text = ", ".join(f"{count:,} {status}" for status, count in counts.items() if count)
    return f"{text}; {format_duration(sum(row.seconds for row in rows))} in all"


def _format_range(values: Sequence[float]) -> str:
    return f"{min(values):.1f} … {max(values):.1f}" if values else ""


def describe_disturbance(rows: Sequence[Row]) -> str:
    """Describe the background load that the calibration loop detected around the runs."""
    factors = [row.disturbance for row in rows if row.disturbance is not None]
    if not factors:
        return ""
    noisy, again = sum(row.noisy for row in rows), sum(row.attempts > 1 for row in rows)
    text = (
        f"a short loop before and after each run took {statistics.median(factors):.2f} times its shortest time "
        f"(median), {max(factors):.2f} at most; {noisy} of {len(rows)} rows count as noisy"
    )
    return f"{text}, {again} {'was' if again == 1 else 'were'} measured again" if again else text


def _join_unique(values: Iterable[str]) -> str:
    return " and ".join(dict.fromkeys(values))
