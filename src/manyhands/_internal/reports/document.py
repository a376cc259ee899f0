"""The document model: what a result shows, independent of how it is rendered.

A `Document` is a sequence of blocks (sentences, tables, charts, sections) and the same result as plain data. The
modules `terminal` and `html` render it. All strings are plain text; the renderers escape them.

A study's analysis, a pure function ``analyse(study, rows, lines)``, returns an `Analysis`, whose parts become blocks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from manyhands._internal.reports.formatting import format_number
from manyhands._internal.reports.table import Table

if TYPE_CHECKING:  # it imports NumPy, which `manyhands list` does without
    from manyhands._internal.statistics import Estimate

#: Whether a study's measurements support a claim.
ClaimOutcome = Literal["supported", "not supported", "undecided"]
#: measured: results of this study; ideal, fit, published and computed are drawn as lines without points, simulated as
#: dashed lines with hollow points.
SeriesRole = Literal["measured", "ideal", "fit", "published", "simulated", "computed"]
#: lines and points have numbers on the x axis; bars and stack (stacked bars) have names.
ChartKind = Literal["lines", "points", "bars", "stack"]


@dataclass(frozen=True)
class Point:
    """One data point of a chart, with its 95 % interval if it has one."""

    x: float | str
    y: float
    low: float | None = None
    high: float | None = None

    @classmethod
    def at(cls, x: float | str, y: Estimate) -> Point:
        """Create the point at ``x`` from an estimate and its interval."""
        return cls(x, y.value, y.low, y.high)


@dataclass(frozen=True)
class Series:
    """The points of a chart that share a name in its legend."""

    name: str
    points: tuple[Point, ...]
    role: SeriesRole = "measured"


@dataclass(frozen=True)
class Chart:
    """One figure as data; it is drawn as SVG and written as a table and as CSV."""

    name: str  # file name: letters, digits and hyphens
    title: str  # the finding, in words
    x: str  # axis with its unit
    y: str
    series: tuple[Series, ...]
    kind: ChartKind = "lines"
    log_x: bool = False
    log_y: bool = False
    note: str = ""  # how to read it

    def table(self) -> tuple[tuple[str, ...], tuple[tuple[str | float | None, ...], ...]]:
        """Return the header and rows of the chart's data: series, x, y and the ends of the interval."""
        head = ("series", self.x, self.y, "low", "high")
        return head, tuple((s.name, p.x, p.y, p.low, p.high) for s in self.series for p in s.points)

    def format_table(self) -> Table:
        """Format the data for a reader, without the ends of the interval if no point has one."""
        head, rows = self.table()
        has_intervals = any(p.low is not None or p.high is not None for s in self.series for p in s.points)
        width = 5 if has_intervals else 3
        body = [
            [
                "" if value is None else value if isinstance(value, str) else format_number(value, 5)
                for value in row[:width]
            ]
            for row in rows
        ]
        has_named_x = any(isinstance(p.x, str) for s in self.series for p in s.points)
        return Table(head[:width], body, left=frozenset({0, 1} if has_named_x else {0}))


@dataclass(frozen=True)
class Verdict:
    """A study's claim, and whether the measurements support it."""

    claim: str
    outcome: ClaimOutcome
    why: str  # the numbers, in a sentence
    test: str  # the rule that turns the numbers into the outcome


@dataclass(frozen=True)
class AnalysisTable:
    """A formatted table of an analysis; the first column holds names, the others are right-aligned."""

    title: str
    head: tuple[str, ...]
    body: tuple[tuple[str, ...], ...]
    note: str = ""  # how to read it


@dataclass(frozen=True)
class Analysis:
    """The findings of a study, which its report shows in addition to the table of results."""

    sentences: tuple[str, ...]  # the summary, at most five
    charts: tuple[Chart, ...] = ()
    verdicts: tuple[Verdict, ...] = ()
    command: str = ""  # the recommended command
    notes: tuple[str, ...] = ()  # further findings, in full
    tables: tuple[AnalysisTable, ...] = ()
    left_out: str = ""  # what did not fit into the study's budget
    brief: tuple[str, ...] = ()  # if given, all that a terminal shows below the tables
    plan_names: tuple[str, ...] = ()  # if given, charts take their colours by these names instead of by strategy


@dataclass(frozen=True)
class Sentences:
    """A list of findings, one sentence each. In HTML, a ``lead`` list is set in large type."""

    items: Sequence[str]
    lead: bool = False


@dataclass(frozen=True)
class Remark:
    """A side note in small type, optionally followed by a shell command."""

    text: str
    command: str = ""


@dataclass(frozen=True)
class CodeBlock:
    """Preformatted text, such as a command to copy."""

    text: str
    title: str = ""


@dataclass(frozen=True)
class Definitions:
    """A document block that lists (name, value) pairs."""

    pairs: Sequence[tuple[str, str]]
    title: str = ""


@dataclass(frozen=True)
class FailureGroup:
    """One reason why runs failed or were rejected, and the study's configurations that it affects."""

    status: str
    reason: str
    cells: tuple[str, ...]
    traceback: str = ""


@dataclass(frozen=True)
class Section:
    """A document section: a heading and its content, which is indented on a terminal."""

    title: str
    blocks: Sequence[Element]
    anchor: str = ""  # its id on a page, which links to it from the table of contents
    indent: int = 2


@dataclass(frozen=True)
class Collapsed:
    """Document content that an HTML page hides until the reader expands it."""

    title: str
    blocks: Sequence[Element]


@dataclass(frozen=True)
class SideBySide:
    """Document content that a wide HTML page lays out in columns."""

    blocks: Sequence[Element]


#: A block of a document. A string is a paragraph; an empty one is a blank line on a terminal, and nothing on a page.
Element = (
    str
    | Sentences
    | Remark
    | CodeBlock
    | Definitions
    | Table
    | Chart
    | Verdict
    | FailureGroup
    | Section
    | Collapsed
    | SideBySide
)


@dataclass(frozen=True)
class Document:
    """A result in two forms: blocks (text, tables, charts) for display, and plain data for JSON output."""

    blocks: Sequence[Element]
    data: Mapping[str, Any] = field(default_factory=dict)
    styled: bool = False  # a terminal gets styled tables, and text that is fitted to its width
