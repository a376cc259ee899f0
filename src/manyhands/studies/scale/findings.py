"""The sentences, tables and charts of time and money to a result as workers grow."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from manyhands.costs.search.ranking import KNEE
from manyhands.simulation.scaling import Curve, Scaling, Size
from manyhands.studies.analysis import Analysis, Chart, Listing, Point, Series
from manyhands.studies.words import counted, number, percent, seconds


def analyse(scaling: Scaling) -> Analysis:
    """All that is shown, on the terminal and on the page."""
    return Analysis(
        sentences=tuple(map(_sentence, scaling.curves)),
        charts=_charts(scaling),
        tables=tuple(map(_table, scaling.curves)),
        notes=tuple(_notes(scaling)),
    )


def duration(time_s: float) -> str:
    """A duration of any length.

    >>> duration(12.0), duration(5400.0), duration(864000.0)
    ('12 s', '90 min', '10 days')
    """
    unit_s, unit = _unit(time_s)
    return seconds(time_s) if unit_s == 1 else f"{number(time_s / unit_s, 3)} {unit}"


def _unit(time_s: float) -> tuple[int, str]:
    return next((unit for unit in ((86400, "days"), (3600, "h"), (60, "min")) if time_s >= 2 * unit[0]), (1, "s"))


def _cost(size: Size) -> float:
    return size.worker_hours if size.money is None else size.money


def _cost_name(size: Size) -> str:
    return "worker-hours" if size.money is None else "money"


def _sentence(curve: Curve) -> str:
    knee, fastest = curve.knee, curve.fastest
    where = "no knee up to" if knee is curve.sizes[-1] else "the knee is at"
    cost = f"{number(_cost(knee), 3)}{' worker-hours' if knee.money is None else ''}"
    text = f"{curve.strategy}: {where} {counted(knee.workers, 'worker')}, where the result takes "
    text += f"{duration(knee.time_s)} and costs {cost}."
    if fastest is not knee:
        text += f" The fastest run has {fastest.workers:,}: {duration(fastest.time_s)}, at "
        text += f"{number(_cost(fastest) / _cost(knee), 3)} times the cost."
    return text


def _table(curve: Curve) -> Listing:
    first = curve.sizes[0]
    head = ("workers", "time", _cost_name(first), "sites", "batch", "steps", "step", "downtime")
    body = tuple(
        (
            f"{size.workers:,}{' (knee)' if size is curve.knee and size is not curve.sizes[-1] else ''}",
            ("≈ " if size.approximations else "") + duration(size.time_s),
            number(_cost(size), 3),
            *(f"{count:,}" for count in (size.sites, size.global_batch, size.steps)),
            duration(size.step_s),
            percent(1 - size.useful),
        )
        for size in curve.sizes
    )
    approximations = dict.fromkeys(text for size in curve.sizes for text in size.approximations)
    return Listing(
        curve.strategy, head, body, f"≈ Approximated: {'; '.join(approximations)}." if approximations else ""
    )


def _charts(scaling: Scaling) -> tuple[Chart, ...]:
    curves, first = scaling.curves, scaling.curves[0].sizes[0]
    unit_s, unit = _unit(min(curve.knee.time_s for curve in curves))
    counts = sorted({size.workers for curve in curves for size in curve.sizes})

    def chart(name: str, y: str, value: Callable[[Size], float], power: int) -> Chart:
        lines = [Series(c.strategy, tuple(Point(s.workers, value(s)) for s in c.sizes), "simulated") for c in curves]
        bent = [c for c in curves if c.knee is not c.sizes[-1]]
        knees = [Series(f"{c.strategy}, knee", (Point(c.knee.workers, value(c.knee)),)) for c in bent]
        perfect = tuple(Point(n, value(first) * (n / first.workers) ** power) for n in counts)
        series = (*lines, *knees, Series("perfect scaling", perfect, "ideal"))
        return Chart(name, f"{name.capitalize()} to the result", "workers", y, series, log_x=True, log_y=True)

    cost = _cost_name(first)
    return chart("time", f"time, {unit}", lambda size: size.time_s / unit_s, -1), chart(cost, cost, _cost, 0)


def _notes(scaling: Scaling) -> Iterator[str]:
    yield f"Up to the knee, each doubling of the workers is at least {KNEE:g} times as fast."
    yield from scaling.assumptions
    for strategy in dict.fromkeys(entry[0] for entry in scaling.refused):
        counts, reasons = zip(*(entry[1:] for entry in scaling.refused if entry[0] == strategy), strict=True)
        yield f"Left out: {strategy} with workers={','.join(map(str, counts))}. {' '.join(reasons[0].split())}"
