"""Arrange a study's findings, tables, failures and measurement conditions as the sections of ``report.html``."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from manyhands._internal.grouping import group_by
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
from manyhands._internal.reports.formatting import format_count
from manyhands._internal.reports.html import Page, PageFrame, render_page
from manyhands._internal.reports.table import Table
from manyhands.research.studies.grid import Study
from manyhands.research.studies.report import provenance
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
    subject = provenance.describe_task(result.rows)
    cells = len(result.study.cells())
    fraction = "" if len(result.summary) == cells else f"{len(result.summary):,} of "
    scope = f"{fraction}{format_count(cells, 'cell')}, {format_count(len(result.rows), 'run')}"
    return PageFrame(
        window_title=f"{name} · manyhands study",
        label=f"manyhands study · {name}" if subject else "manyhands study",
        title=f"Training {subject} in parallel" if subject else name,
        subtitle=" · ".join(
            filter(None, [provenance.describe_machine(result.rows), scope, provenance.format_time_span(result.rows)])
        ),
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
    settings = [Definitions(provenance.describe_design(study), "Design")]
    settings += [Definitions(factors, name) for name, factors in provenance.describe_grids(study)]
    for title, options in (("Every task", study.task), ("Every plan", study.plan)):
        if options:
            settings.append(Definitions([(name, str(value)) for name, value in options.items()], title))
    return [
        SideBySide(settings),
        Definitions(provenance.describe_environment(result.rows, command), "Circumstances"),
        Collapsed("What the columns mean", [Definitions(provenance.COLUMN_DESCRIPTIONS)]),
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
