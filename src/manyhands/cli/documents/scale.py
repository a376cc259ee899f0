"""Present the simulated time and cost of training as the number of workers grows."""

import re
from collections.abc import Callable, Iterator, Sequence

from manyhands._internal.grouping import group_by
from manyhands._internal.reports.document import (
    Chart,
    Document,
    Element,
    Point,
    Section,
    Sentences,
    Series,
)
from manyhands._internal.reports.formatting import format_count, format_number, format_percent, format_seconds
from manyhands._internal.reports.html import PageFrame, render_page
from manyhands._internal.reports.table import Table
from manyhands.planning.simulation.scaling import MIN_DOUBLING_GAIN, Scaling, ScalingCurve, ScalingPoint


def build_document(scaling: Scaling) -> Document:
    """Build the output of ``manyhands scale``: each strategy's time and cost by worker count, and the assumptions."""
    blocks: list[Element] = [f"{scaling.title}, simulated"]
    for curve in scaling.curves:
        table = _build_table(curve)
        blocks += ["", Section(_summarize_curve(curve), [Table(table.head, table.body), *table.remarks])]
    return Document([*blocks, "", *list_assumptions(scaling)], scaling.as_dict())


def render_scale_page(scaling: Scaling) -> str:
    """Render the scaling results with charts, as the text of an HTML file."""
    sections = [
        Section(
            "Summary", [Sentences([_summarize_curve(curve) for curve in scaling.curves], lead=True)], anchor="summary"
        ),
        Section("Figures", build_charts(scaling), anchor="figures"),
        Section("Assumptions", [Sentences(list(list_assumptions(scaling)))], anchor="notes"),
        Section("Tables", [_build_table(curve) for curve in scaling.curves], anchor="tables"),
    ]
    frame = PageFrame(
        window_title=f"{scaling.title} · manyhands scale",
        label="manyhands scale",
        title="Time and cost as workers grow",
        subtitle=f"{scaling.title} · simulated, not measured",
    )
    return render_page(Document(sections), frame, series_names=[curve.strategy for curve in scaling.curves]).text


def format_duration(time_s: float) -> str:
    """Format a duration in the unit that suits it, up to days.

    >>> format_duration(12.0), format_duration(5400.0), format_duration(864000.0)
    ('12 s', '90 min', '10 days')
    """
    unit_s, unit = _choose_time_unit(time_s)
    return format_seconds(time_s) if unit_s == 1 else f"{format_number(time_s / unit_s, 3)} {unit}"


def _choose_time_unit(time_s: float) -> tuple[int, str]:
    return next((unit for unit in ((86400, "days"), (3600, "h"), (60, "min")) if time_s >= 2 * unit[0]), (1, "s"))


def _get_cost(size: ScalingPoint) -> float:
    return size.worker_hours if size.money is None else size.money


def _get_cost_label(size: ScalingPoint) -> str:
    return "worker-hours" if size.money is None else "money"


def _summarize_curve(curve: ScalingCurve) -> str:
    knee, fastest = curve.knee, curve.fastest
    where = "no knee up to" if knee is curve.points[-1] else "the knee is at"
    cost = f"{format_number(_get_cost(knee), 3)}{' worker-hours' if knee.money is None else ''}"
    text = f"{curve.strategy}: {where} {format_count(knee.workers, 'worker')}, where the result takes "
    text += f"{format_duration(knee.time_s)} and costs {cost}."
    if fastest is not knee:
        text += (
            f" The fastest run has {format_count(fastest.workers, 'worker')}: {format_duration(fastest.time_s)}, at "
        )
        text += f"{format_number(_get_cost(fastest) / _get_cost(knee), 3)} times the cost."
    return text


def _build_table(curve: ScalingCurve) -> Table:
    first = curve.points[0]
    head = ("workers", "time", _get_cost_label(first), "sites", "batch", "steps", "step", "downtime")
    body = tuple(
        (
            f"{size.workers:,}{' (knee)' if size is curve.knee and size is not curve.points[-1] else ''}",
            ("≈ " if size.approximations else "") + format_duration(size.time_s),
            format_number(_get_cost(size), 3),
            *(f"{count:,}" for count in (size.sites, size.global_batch, size.steps)),
            format_duration(size.step_s),
            format_percent(1 - size.useful),
        )
        for size in curve.points
    )
    approximations = dict.fromkeys(text for size in curve.points for text in size.approximations)
    remarks = (f"≈ Approximated: {'; '.join(approximations)}.",) if approximations else ()
    return Table(head, body, left=frozenset({0}), remarks=remarks, title=curve.strategy)


def build_charts(scaling: Scaling) -> tuple[Chart, ...]:
    """Chart time and cost against the number of workers."""
    curves, first = scaling.curves, scaling.curves[0].points[0]
    unit_s, unit = _choose_time_unit(min(curve.knee.time_s for curve in curves))
    sizes = [size for curve in curves for size in curve.points]
    counts = sorted({size.workers for size in sizes})

    def chart(name: str, y: str, value: Callable[[ScalingPoint], float], power: int, note: str = "") -> Chart:
        lines = [Series(c.strategy, tuple(Point(s.workers, value(s)) for s in c.points), "simulated") for c in curves]
        perfect = tuple(Point(n, value(first) * (n / first.workers) ** power) for n in counts)
        values = [*map(value, sizes), *(point.y for point in perfect)]
        series = (
            *lines,
            Series("perfect scaling", perfect, "ideal"),
            *_build_knee_lines(curves, min(values), max(values)),
        )
        return Chart(name, f"{name.capitalize()} to the result", "workers", y, series, "lines", True, True, note)

    cost, ratio = _get_cost_label(first), max(map(_get_cost, sizes)) / min(map(_get_cost, sizes))
    # The axis fits the values, so a few per cent look as steep as a factor of 100.
    span = (
        f"The most expensive run costs {format_number(ratio, 3)} times as much as the cheapest."
        if len(sizes) > 1
        else ""
    )
    return (
        chart("time", f"time, {unit}", lambda size: size.time_s / unit_s, -1),
        chart(cost, cost if first.money is None else "money, in the currency of the price", _get_cost, 0, span),
    )


def _build_knee_lines(curves: Sequence[ScalingCurve], low: float, high: float) -> Iterator[Series]:
    """Yield a vertical chart line at each scaling curve's knee, the worker count beyond which doubling gains little.

    A name that begins with a strategy gives the line its color.
    """
    bent = [curve for curve in curves if curve.knee is not curve.points[-1]]
    for workers, group in group_by(bent, lambda curve: curve.knee.workers).items():
        whose = "" if len(group) == len(curves) else f"{', '.join(curve.strategy for curve in group)}: "
        yield Series(f"{whose}knee at {workers:,}", (Point(workers, low), Point(workers, high)), "computed")


def list_assumptions(scaling: Scaling) -> Iterator[str]:
    """Yield what the simulation assumes, and which runs it left out."""
    yield f"Up to the knee, each doubling of the workers is at least {MIN_DOUBLING_GAIN:g} times as fast."
    yield from scaling.assumptions
    if any(size.workers > size.global_batch for curve in scaling.curves for size in curve.points):
        yield "Where workers outnumber the samples of a batch, the others are idle but paid for."
    # Reasons that differ only in their numbers are given once.
    for entries in group_by(scaling.refused, lambda e: (e[0], re.sub(r"\d[\d.,e+-]*", "", e[2]))).values():
        strategy, _, reason = entries[0]
        counts = ",".join(str(entry[1]) for entry in entries)
        yield f"Left out: {strategy} with workers={counts}. {' '.join(reason.split())}"
