"""The types of an analysis: sentences, verdicts on claims, tables and charts.

`general`, `speedup`, `compare`, `compression` and `xin_ma` compute them, each by a pure function
``analyse(study, rows, lines)``; `report` draws them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from manyhands._internal.statistics import Estimate

#: What the rows say about a claim.
Outcome = Literal["supported", "not supported", "undecided"]
#: measured: results of this study; ideal, fit, published and computed are drawn as lines without points, simulated as
#: dashed lines with hollow points.
Role = Literal["measured", "ideal", "fit", "published", "simulated", "computed"]
#: lines and points have numbers on the x axis; bars and stack (stacked bars) have names.
Kind = Literal["lines", "points", "bars", "stack"]


@dataclass(frozen=True)
class Point:
    """One value, with its 95 % interval if it has one."""

    x: float | str
    y: float
    low: float | None = None
    high: float | None = None

    @classmethod
    def at(cls, x: float | str, y: Estimate) -> Point:
        """The point of an estimate."""
        return cls(x, y.value, y.low, y.high)


@dataclass(frozen=True)
class Series:
    """The points of a chart that share a name in its legend."""

    name: str
    points: tuple[Point, ...]
    role: Role = "measured"


@dataclass(frozen=True)
class Chart:
    """One figure as data; it is drawn as SVG and written as a table and as CSV."""

    name: str  # file name: letters, digits and hyphens
    title: str  # the finding, in words
    x: str  # axis with its unit
    y: str
    series: tuple[Series, ...]
    kind: Kind = "lines"
    log_x: bool = False
    log_y: bool = False
    note: str = ""  # how to read it

    def table(self) -> tuple[tuple[str, ...], tuple[tuple[str | float | None, ...], ...]]:
        """Head and rows of its table: series, x, y and the interval's ends."""
        head = ("series", self.x, self.y, "low", "high")
        return head, tuple((s.name, p.x, p.y, p.low, p.high) for s in self.series for p in s.points)


@dataclass(frozen=True)
class Verdict:
    """A claim, and whether the rows support it."""

    claim: str
    outcome: Outcome
    why: str  # the numbers, in a sentence
    test: str  # the rule that turns the numbers into the outcome


@dataclass(frozen=True)
class Listing:
    """A table of an analysis as text; the first column holds names, the others are aligned right."""

    title: str
    head: tuple[str, ...]
    body: tuple[tuple[str, ...], ...]
    note: str = ""  # how to read it


@dataclass(frozen=True)
class Analysis:
    """What a report shows beside the table of cells."""

    sentences: tuple[str, ...]  # the summary, at most five
    charts: tuple[Chart, ...] = ()
    verdicts: tuple[Verdict, ...] = ()
    command: str = ""  # the recommended command
    notes: tuple[str, ...] = ()  # further findings, in full
    tables: tuple[Listing, ...] = ()
    left_out: str = ""  # what did not fit into the study's budget
    brief: tuple[str, ...] = ()  # if given, all that a terminal shows below the tables
    plan_names: tuple[str, ...] = ()  # if given, charts take their colours by these names instead of by strategy
