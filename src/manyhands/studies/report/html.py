"""Writes a study's report as one HTML file that loads nothing and runs nothing; every string is escaped.

A content-security policy allows only the page's own style sheet, by its digest, and images that the page contains.
Equal rows give equal bytes.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import re
import urllib.parse
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from importlib import resources

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from manyhands._internal.grouping import group_by
from manyhands.reports.charts import NARROW, WIDE, draw, drawable, left_out_words, strategy_colours
from manyhands.reports.document import Analysis, Chart
from manyhands.reports.formatting import counted, number
from manyhands.studies.analysis.cell_summary import Line
from manyhands.studies.export import Value, as_csv, encodable
from manyhands.studies.grid import Study
from manyhands.studies.report import provenance
from manyhands.studies.store import Row
from manyhands.studies.text_table import Table

#: The largest number of rows in a figure's table, which keeps a report below 1 MB; the CSV has all.
_TABLE_ROWS = 200
#: The table of cells is folded if it has more rows than this.
_FOLDED = 30
#: The largest number of characters in all tracebacks together; rows.jsonl has them in full.
_TRACEBACKS = 150_000


@dataclass(frozen=True)
class Figure:
    """A chart with its data, drawn in two widths."""

    name: str  # unique in the report; also the name of its files
    chart: Chart
    wide: str  # SVG
    narrow: str
    csv: str
    note: str

    @property
    def head(self) -> tuple[str, ...]:
        """The head of its table, without the interval's ends if no point has an interval."""
        intervals = any(p.low is not None or p.high is not None for s in self.chart.series for p in s.points)
        return self.chart.table()[0][: 5 if intervals else 3]

    @property
    def body(self) -> list[list[tuple[str, bool]]]:
        """The text of each cell, and whether it is a number."""
        rows = self.chart.table()[1][:_TABLE_ROWS]
        return [[_cell(value) for value in row[: len(self.head)]] for row in rows]

    @property
    def more(self) -> int:
        """The number of rows that only the CSV has."""
        return max(0, len(self.chart.table()[1]) - _TABLE_ROWS)

    @property
    def link(self) -> str:
        """The CSV as a data URL."""
        return f"data:text/csv;charset=utf-8,{urllib.parse.quote(self.csv, safe=',()')}"


@dataclass(frozen=True)
class Trouble:
    """One reason for failures or refusals, and the cells that it concerns."""

    status: str
    reason: str
    cells: tuple[str, ...]
    traceback: str


def figures(charts: Sequence[Chart], strategies: Sequence[str] = ()) -> tuple[Figure, ...]:
    """Draw each chart, with one colour per strategy. Charts of equal names get different ones."""
    taken: set[str] = set()
    colours = strategy_colours(strategies)
    return tuple(_figure(chart, _unique(chart.name, taken), colours) for chart in charts)


def page(
    study: Study,
    rows: Sequence[Row],
    lines: Sequence[Line],
    analysis: Analysis,
    drawn_figures: Sequence[Figure],
    table: Table,
    *,
    command: str,
) -> str:
    """The text of the HTML file."""
    style = resources.files("manyhands.studies.report").joinpath("style.css").read_text(encoding="utf-8")
    template = _environment().get_template("report.html.j2")
    text = template.render(
        study=study,
        subject=provenance.subject(rows),
        machine=provenance.machine(rows),
        command=command,
        date=provenance.span(rows),
        scope=_scope(study, rows, lines),
        analysis=analysis,
        figures=drawn_figures,
        table=table,
        folded=len(table.body) > _FOLDED,
        left=_word_columns(table),
        statuses=[line.status for line in lines if line.cell.measure == "train"],
        troubles=list(_troubles(study, rows)),
        design=provenance.design(study),
        grids=provenance.grids(study),
        circumstances=provenance.circumstances(rows, command),
        columns=provenance.COLUMNS,
        style=Markup(style),
        digest=base64.b64encode(hashlib.sha256(style.encode()).digest()).decode(),
        svg=Markup,
        breakable=_breakable,
        bound=_keep_percent,
    )
    return encodable(text) + "\n"


@functools.cache
def _environment() -> Environment:
    return Environment(
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        loader=PackageLoader("manyhands.studies.report", package_path=""),
    )


def _figure(chart: Chart, name: str, colours: Mapping[str, str]) -> Figure:
    head, rows = chart.table()
    notes = (chart.note, left_out_words(drawable(chart)[1]))
    return Figure(
        name=name,
        chart=chart,
        wide=draw(chart, width=WIDE, prefix=f"{name}-w", colours=colours),
        narrow=draw(chart, width=NARROW, prefix=f"{name}-n", colours=colours),
        csv=as_csv(head, rows),
        note=" ".join(filter(None, notes)),
    )


def _unique(name: str, taken: set[str]) -> str:
    """A name of letters, digits and hyphens that is not yet taken."""
    base = re.sub(r"[^A-Za-z0-9]+", "-", name).strip("-")[:60] or "figure"
    candidate, number = base, 2
    while candidate.lower() in taken:
        candidate, number = f"{base}-{number}", number + 1
    taken.add(candidate.lower())
    return candidate


def _cell(value: Value) -> tuple[str, bool]:
    if value is None:
        return "", True
    if isinstance(value, str):
        return value, False
    return number(value, 5), True


def _scope(study: Study, rows: Sequence[Row], lines: Sequence[Line]) -> str:
    cells = len(study.cells())
    part = "" if len(lines) == cells else f"{len(lines):,} of "
    return f"{part}{counted(cells, 'cell')}, {counted(len(rows), 'run')}"


def _word_columns(table: Table) -> frozenset[int]:
    """The columns of words: those in which a cell begins with a letter."""
    columns = {i for row in table.body for i, text in enumerate(row) if text[:1].isalpha()}
    return frozenset(columns | table.left)


def _troubles(study: Study, rows: Sequence[Row]) -> Iterable[Trouble]:
    """Failures, then refusals; rows with the same reason are joined."""
    factors = {cell.id: cell.factors_text() for cell in study.cells()}
    unfinished = sorted((row for row in rows if row.status != "done"), key=lambda row: row.status)
    groups = group_by(unfinished, lambda row: (row.status, row.reason))
    room = _TRACEBACKS
    for (status, reason), group in groups.items():
        text = next((row.traceback for row in group if row.traceback), "")
        if len(text) > room:
            text = "This report has no room for more tracebacks; rows.jsonl in the study's folder has this one."
        room -= len(text)
        names = dict.fromkeys(factors.get(row.cell) or row.cell for row in group)
        yield Trouble(status, reason or "no reason was given", tuple(names), text)


def _breakable(text: str) -> Markup:
    """Let a long name break after a sign."""
    return Markup("<wbr>").join(Markup.escape(part) for part in re.split(r"(?<=[_(,.:])(?=.)", text))


def _keep_percent(text: str) -> str:
    """Keep a number and its per cent sign on one line."""
    return re.sub(r"(?<=\d) (?=%)", "\N{NO-BREAK SPACE}", text)
