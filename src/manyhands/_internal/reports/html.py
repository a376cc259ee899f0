"""Render a document as one HTML file that loads nothing and runs nothing; every string is escaped.

A content-security policy allows only the page's own style sheet, by its digest, and images that the page contains.
Equal documents give equal bytes.
"""

import base64
import dataclasses
import functools
import hashlib
import re
import urllib.parse
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import resources

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from manyhands._internal.reports.charts import (
    NARROW_WIDTH_PX,
    WIDE_WIDTH_PX,
    assign_strategy_colors,
    describe_omitted_points,
    drop_undrawable_points,
    render_chart_svg,
)
from manyhands._internal.reports.csv import escape_surrogates, format_csv
from manyhands._internal.reports.document import Chart, Document
from manyhands._internal.reports.table import Table

#: The largest number of rows in a chart's table, which keeps a report below 1 MB; the CSV has all.
_MAX_CHART_ROWS = 200


@dataclass(frozen=True)
class PageFrame:
    """The titles and the footer that surround a document on an HTML page."""

    window_title: str
    label: str  # above the title
    title: str
    subtitle: str
    footer: str = ""
    reload_s: int = 0  # the browser loads the page again after this time, unless it is 0


@dataclass(frozen=True)
class DrawnChart:
    """A chart rendered as wide and narrow SVG, with its data as a table and as CSV."""

    name: str  # unique on the page; also the name of its files
    wide: str  # SVG
    narrow: str
    csv: str
    note: str
    table: Table
    omitted_rows: int  # that only the CSV has

    @property
    def csv_url(self) -> str:
        """The CSV as a data URL."""
        return f"data:text/csv;charset=utf-8,{urllib.parse.quote(self.csv, safe=',()')}"


@dataclass(frozen=True)
class Page:
    """The text of an HTML file, and the charts in it."""

    text: str
    charts: tuple[DrawnChart, ...]


def render_page(document: Document, frame: PageFrame, *, series_names: Sequence[str] = ()) -> Page:
    """Render the document as an HTML page; each of ``series_names`` has the same color in all charts."""
    colors = assign_strategy_colors(series_names)
    taken: set[str] = set()
    charts: list[DrawnChart] = []

    def add_chart(chart: Chart) -> DrawnChart:
        charts.append(draw_chart(chart, _reserve_name(chart.name, taken), colors))
        return charts[-1]

    style = resources.files("manyhands._internal.reports").joinpath("page.css").read_text(encoding="utf-8")
    text = (
        _get_environment()
        .get_template("page.html.j2")
        .render(
            blocks=document.blocks,
            frame=frame,
            add_chart=add_chart,
            style=Markup(style),
            digest=base64.b64encode(hashlib.sha256(style.encode()).digest()).decode(),
        )
    )
    return Page(escape_surrogates(text) + "\n", tuple(charts))


def draw_chart(chart: Chart, name: str, colors: Mapping[str, str]) -> DrawnChart:
    """Render a chart as wide and narrow SVG, and format its data as a table and as CSV."""
    table = chart.format_table()
    notes = (chart.note, describe_omitted_points(drop_undrawable_points(chart)[1]))
    return DrawnChart(
        name=name,
        wide=render_chart_svg(chart, width=WIDE_WIDTH_PX, prefix=f"{name}-w", colors=colors),
        narrow=render_chart_svg(chart, width=NARROW_WIDTH_PX, prefix=f"{name}-n", colors=colors),
        csv=format_csv(*chart.table()),
        note=" ".join(filter(None, notes)),
        table=dataclasses.replace(table, body=table.body[:_MAX_CHART_ROWS]),
        omitted_rows=max(0, len(table.body) - _MAX_CHART_ROWS),
    )


@functools.cache
def _get_environment() -> Environment:
    environment = Environment(
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        loader=PackageLoader("manyhands._internal.reports", package_path=""),
    )
    environment.filters["kind"] = lambda block: "str" if isinstance(block, str) else type(block).__name__
    environment.filters["allow_breaks"] = _allow_breaks
    environment.filters["bind_units"] = _bind_units
    return environment


def _reserve_name(name: str, taken: set[str]) -> str:
    """Return a name of letters, digits and hyphens that is not in ``taken``, and add it."""
    base = re.sub(r"[^A-Za-z0-9]+", "-", name).strip("-")[:60] or "figure"
    candidate = base
    number = 2
    while candidate.lower() in taken:
        candidate = f"{base}-{number}"
        number += 1
    taken.add(candidate.lower())
    return candidate


def _allow_breaks(text: str) -> Markup:
    """Allow line breaks after punctuation in a long name."""
    return Markup("<wbr>").join(Markup.escape(part) for part in re.split(r"(?<=[_(,.:])(?=.)", text))


def _bind_units(text: str) -> str:
    """Keep a number on one line with its percent sign or unit of time."""
    return re.sub(r"(?<=\d) (?=%|([mµ]?s|min|h)\b)", "\N{NO-BREAK SPACE}", text)
