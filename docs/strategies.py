"""Draw docs/strategies.svg.

    python docs/strategies.py

Traffic and promises are computed from the classes. Only whom a strategy waits for is written down here, in `PLACES`.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from matplotlib.axes import Axes

from manyhands._internal.reports.svg import (
    BACKGROUND_COLOR,
    GRAY,
    GRID_COLOR,
    MUTED_TEXT_COLOR,
    SERIES_COLORS,
    TEXT_COLOR,
    create_canvas,
    render_svg,
    use_report_style,
)
from manyhands.parallel.interfaces import PlanContext, Strategy
from manyhands.parallel.strategies.ssp import StaleSynchronous
from manyhands.training.plan import parse_strategy

PICTURE = Path(__file__).with_suffix(".svg")

FEWEST, SHOWN, MOST = 2, 8, 64  # workers: the ends of a bar, and its mark
N = 2**20  # parameters: enough to be cut among 64 workers without rounding

#: Whom a worker waits for, in two lines, and who does: from lock-step to lock-free.
PLACES: Sequence[tuple[str, str, Sequence[str]]] = (
    (
        "everybody,",
        "every step",
        (
            "synchronous",
            "synchronous(aggregate=median)",
            "replica_average",
            "slice_update",
            "slice_own_batch",
            "sandblaster(units=3)",
        ),
    ),
    ("all but the b", "slowest", ("backup_workers", "backup_workers(backups=0, aggregate=median)")),
    (
        "everybody,",
        "every k-th step",
        ("local", "diloco", "elastic", "elastic(mode='round_robin')", "elastic(momentum=0.9)"),
    ),
    ("neighbours", "in a graph", ("gossip(graph='one_peer')", "push_sum", "gossip")),
    ("the slowest,", "s steps back", ("ssp",)),
    (
        "nobody",
        "",
        ("asynchronous", "asynchronous_gossip", "downpour(fetch=4, push=4)", "hogwild", "parallel_sgd"),
    ),
)
#: How the picture calls what would be too long, or would say less than it means.
CALLED = {
    "synchronous(aggregate=median)": "synchronous(aggregate=…)",
    "gossip(graph='one_peer')": "gossip(one_peer)",
    "gossip": "gossip(ring)",
    "sandblaster(units=3)": "sandblaster(3)",
    "local": "local(16)",
    "diloco": "diloco(16)",
    "elastic": "elastic(4)",
    "elastic(mode='round_robin')": "elastic(round_robin)",
    "elastic(momentum=0.9)": "elastic(momentum=…)",
    "backup_workers(backups=0, aggregate=median)": "backup_workers(aggregate=…)",
    "downpour(fetch=4, push=4)": "downpour(4, 4)",
    "ssp": "ssp(3)",
}


class Promise(NamedTuple):
    """What is promised, and its mark."""

    label: str
    colour: str
    marker: str


EXACT = Promise("equal to one worker", SERIES_COLORS[0], "o")
REPEATS = Promise("approximate, repeats bit for bit", SERIES_COLORS[1], "s")
RACES = Promise("approximate, a race decides", SERIES_COLORS[2], "D")


#: Payload of a worker and step over n with `FEWEST`, `SHOWN` and `MOST` workers.
Sent = tuple[float, float, float]


#: Plain SGD on enough workers for any rule.
SETTING = PlanContext(SHOWN, "shared", shares_memory=True, elementwise=True, stateless=True)


def promise(strategy: Strategy) -> Promise:
    """How the picture shows what a strategy promises with plain SGD."""
    if strategy.exact(SETTING):
        return EXACT
    return REPEATS if strategy.deterministic else RACES


def sent(strategy: Strategy, workers: int) -> float:
    """Payload of a worker and step over n, a mean over many steps."""
    return strategy.traffic(N, workers, 1).sent_B_per_step / N


def places(names: Iterable[str]) -> dict[Sent, list[str]]:
    """Those that send as much share a place; what grows most comes first."""
    found: dict[Sent, list[str]] = defaultdict(list)
    for name in names:
        strategy = parse_strategy(name)
        few, some, many = (sent(strategy, workers) for workers in (FEWEST, SHOWN, MOST))
        if isinstance(strategy, StaleSynchronous):  # a pull a step at most; one in s + 1 where workers keep pace
            few = 1 + 1 / (strategy.staleness + 1)
        found[few, some, many].append(name)
    return dict(sorted(found.items(), key=lambda item: -item[0][2]))


# -- the picture -------------------------------------------------------------------------------------------------------

WIDTH, HEIGHT = 848, 482
LEFT, TOP, BOTTOM = 64, 34, 384  # of the field in which marks stand
COLUMNS = (196, 106, 102, 134, 84, 160)
NOTHING = BOTTOM + 22
LOW, HIGH = 1 / 24, 90.0
TICKS = ((1 / 16, "n/16"), (1 / 4, "n/4"), (1, "n"), (4, "4 n"), (16, "16 n"), (64, "64 n"))
LINE = 14.0


def height(times_n: float) -> float:
    """Where so much stands, on a logarithmic scale; nothing below it."""
    if not times_n:
        return NOTHING
    return BOTTOM - (BOTTOM - TOP) * math.log(times_n / LOW) / math.log(HIGH / LOW)


def draw() -> str:
    """The picture, as SVG."""
    with use_report_style():
        figure, axes = create_canvas(WIDTH, HEIGHT)
        edges = list(itertools.accumulate(COLUMNS, initial=LEFT))
        for times_n, label in TICKS:
            axes.plot(
                [LEFT, edges[-1]], [height(times_n)] * 2, color=GRID_COLOR, linewidth=1.6 if times_n == 1 else 1.0
            )
            axes.text(LEFT - 8, height(times_n) + 4, label, ha="right", color=MUTED_TEXT_COLOR)
        axes.text(LEFT - 8, NOTHING + 4, "nothing", ha="right", color=MUTED_TEXT_COLOR)
        axes.text(4, 16, "What a worker sends in a step")
        axes.text(
            194,
            16,
            f"n parameters; the mark: {SHOWN} workers, its bar: from {FEWEST} to {MOST}",
            color=MUTED_TEXT_COLOR,
        )
        axes.vlines(edges[1:-1], TOP, NOTHING + 16, color=GRID_COLOR, linewidth=1)
        axes.plot([LEFT, edges[-1]], [NOTHING + 16] * 2, color=GRAY, linewidth=1)
        for left, (first, second, names) in zip(edges, PLACES, strict=False):
            axes.text(left + 8, NOTHING + 22, f"{first}\n{second}", va="top", linespacing=1.1)
            _column(axes, left + 14, places(names))
        _axis(axes, edges[-1])
        for i, each in enumerate((EXACT, REPEATS, RACES)):  # where nothing else stands, on paper that hides the lines
            axes.text(
                LEFT + COLUMNS[0] + 26,
                height(36) + 18 * i + 4,
                each.label,
                color=MUTED_TEXT_COLOR,
                backgroundcolor=BACKGROUND_COLOR,
            )
            _mark(axes, LEFT + COLUMNS[0] + 14, height(36) + 18 * i, each)
        return render_svg(
            figure,
            "spectrum",
            title="The spectrum of strategies",
            description="From lock-step to lock-free, by whom a worker waits for, and what it sends in a step.",
        )


def _mark(axes: Axes, x: float, y: float, of: Promise) -> None:
    axes.plot(x, y, of.marker, color=of.colour, markersize=8.5, markeredgecolor=BACKGROUND_COLOR, zorder=4)


def _column(axes: Axes, x: float, placed: Mapping[Sent, Sequence[str]]) -> None:
    """Bars beside each other where they overlap; on each the names that share it, a row each about its height."""
    taken: list[tuple[float, float]] = []
    for (few, some, many), names in placed.items():
        low, high = sorted((height(few) + 8, height(many) - 8))
        at = x + 13 * sum(1 for begin, end in taken if begin < high and low < end)
        taken.append((low, high))
        if few != many:
            axes.plot([at, at], [height(few), height(many)], "_-", color=GRAY, linewidth=2, markersize=7)
        for i, name in enumerate(names):
            y = height(some) + LINE * (i - (len(names) - 1) / 2)
            _mark(axes, at, y, promise(parse_strategy(name)))
            axes.text(at + 10, y + 4, CALLED.get(name, name))


def _axis(axes: Axes, right: float) -> None:
    y, middle = HEIGHT - 10, (LEFT + right) / 2
    axes.text(LEFT + 8, y, "lock-step", color=MUTED_TEXT_COLOR)
    axes.text(right - 4, y, "lock-free", ha="right", color=MUTED_TEXT_COLOR)
    axes.text(middle, y, "whom a worker waits for", ha="center", color=TEXT_COLOR)
    axes.plot([LEFT + 70, middle - 82], [y - 4] * 2, color=GRAY, linewidth=1)
    axes.annotate("", (right - 66, y - 4), (middle + 82, y - 4), arrowprops={"arrowstyle": "->", "color": GRAY})


if __name__ == "__main__":
    PICTURE.write_text(draw(), encoding="utf-8")
