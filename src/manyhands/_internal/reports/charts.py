"""Draw charts as SVG: lines or points over a numeric axis, and bars or dots over categories.

Intervals are whiskers, or a band if there are many points. Series that were not measured have their own line style. A
strategy has the same color in all charts of a report, and series never differ by color alone.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from manyhands._internal.reports.document import Chart, Point, Series
from manyhands._internal.reports.formatting import format_number
from manyhands._internal.reports.svg import (
    BACKGROUND_COLOR,
    EXTRA_SERIES_COLORS,
    FONT_SIZE_PX,
    GRAY,
    MUTED_TEXT_COLOR,
    SERIES_COLORS,
    STACK_SHADES,
    TEXT_COLOR,
    render_svg,
    replace_unprintable,
    use_report_style,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis
    from matplotlib.figure import Figure

#: Widths in CSS pixels: for paper and desktops, and for phones.
WIDE_WIDTH_PX, NARROW_WIDTH_PX = 760.0, 350.0
#: A line with more points than this has a band instead of whiskers, and only about eight markers.
MAX_POINTS_WITH_WHISKERS = 16
#: The largest value drawn; Matplotlib overflows somewhere beyond it, and below its inverse on a logarithmic axis.
MAX_DRAWN_VALUE = 1e100

_PALETTE = (*SERIES_COLORS, *EXTRA_SERIES_COLORS)
_MARKERS = "osD^vPX"
_HATCHES = ("", "////", "\\\\\\\\", "----", "||||", "xxxx", "++++")
_LINE_STYLES = {
    "measured": "-",
    "ideal": "--",
    "fit": ":",
    "published": "-.",
    "simulated": "--",
    "computed": (0, (9, 3)),
}
_ROW_HEIGHT_PX, _CHAR_WIDTH_PX = 1.6 * FONT_SIZE_PX, 0.55 * FONT_SIZE_PX


def assign_strategy_colors(strategies: Sequence[str]) -> dict[str, str]:
    """Assign each strategy a color for all charts; return an empty dict for a single strategy."""
    names = dict.fromkeys(strategies)
    return dict(zip(names, itertools.cycle(_PALETTE))) if len(names) > 1 else {}


def render_chart_svg(
    chart: Chart, *, width: float = WIDE_WIDTH_PX, prefix: str = "", colors: Mapping[str, str] | None = None
) -> str:
    """Render the chart as SVG. ``prefix`` makes its element ids unique on a page with several charts."""
    from matplotlib.figure import Figure

    shown, left_out = drop_undrawable_points(chart)
    if _is_clearer_as_dot_plot(shown):
        shown = _convert_to_dot_plot(shown)
        names = _list_categories(
            dataclasses.replace(shown, series=shown.series[::-1])
        )  # ordered by the value at the largest x
    else:
        names = _list_categories(shown)
    with use_report_style():
        figure = Figure((width / 72, 90 / 72), layout="constrained")
        if shown.series:
            axes = figure.subplots()
            if names:
                height = _draw_categorical_chart(axes, shown, names, width, colors or {})
            else:
                height = _draw_numeric_chart(axes, shown, width, colors or {})
            figure.set_figheight((height + _draw_legend(figure, axes, width)) / 72)
        else:
            figure.text(0.5, 0.5, "There are no values to draw.", ha="center", color=MUTED_TEXT_COLOR)
        return render_svg(figure, prefix or chart.name, title=chart.title, description=describe_chart(chart, left_out))


# -- what can be drawn -------------------------------------------------------------------------------------------------


def drop_undrawable_points(chart: Chart) -> tuple[Chart, int]:
    """Return the chart without the points that its axes cannot show, and the number of points dropped."""
    named = chart.kind in ("bars", "stack") or bool(_list_categories(chart))
    series, left_out = [], 0
    for s in chart.series:
        points = [
            Point(
                replace_unprintable(p.x) if isinstance(p.x, str) else format_number(p.x) if named else p.x,
                p.y,
                *((p.low, p.high) if _is_drawable(p.low, chart.log_y) and _is_drawable(p.high, chart.log_y) else ()),
            )
            for p in s.points
            if _is_drawable(p.y, chart.log_y) and (isinstance(p.x, str) or _is_drawable(p.x, chart.log_x and not named))
        ]
        left_out += len(s.points) - len(points)
        if points:
            series.append(Series(replace_unprintable(s.name), tuple(points), s.role))
    return dataclasses.replace(
        chart, series=tuple(series), x=replace_unprintable(chart.x), y=replace_unprintable(chart.y)
    ), left_out


def _is_drawable(value: object, log: bool) -> bool:
    if not isinstance(value, int | float) or not abs(value) <= MAX_DRAWN_VALUE:  # not >: a NaN fits nowhere
        return False
    return value >= 1 / MAX_DRAWN_VALUE if log else True


def describe_chart(chart: Chart, left_out: int = 0) -> str:
    """Describe the chart in words, for screen readers."""
    kind = {"lines": "Lines", "points": "Points", "bars": "Bars", "stack": "Stacked bars"}[chart.kind]
    names = ", ".join(s.name if s.role == "measured" else f"{s.name} ({s.role})" for s in chart.series)
    return f"{kind}: {chart.y} over {chart.x}, for {names or 'nothing'}. {describe_omitted_points(left_out)}".strip()


def describe_omitted_points(count: int) -> str:
    """Return a sentence that reports ``count`` points as missing from the drawing, or "" if there are none."""
    if not count:
        return ""
    return f"{count} {'value' if count == 1 else 'values'} cannot be drawn; see the table."


def _list_categories(chart: Chart) -> list[str]:
    return list(dict.fromkeys(p.x for s in chart.series for p in s.points if isinstance(p.x, str)))


def _list_measured_x(chart: Chart) -> list[float]:
    return sorted({float(p.x) for s in chart.series if s.role == "measured" for p in s.points})


def _is_clearer_as_dot_plot(chart: Chart) -> bool:
    """Return whether a chart of several lines has too few distinct x values: at most two, or four for many lines."""
    if chart.kind != "lines" or _list_categories(chart) or not {s.role for s in chart.series} <= {"measured", "ideal"}:
        return False
    has_many_lines = sum(s.role == "measured" for s in chart.series) > len(SERIES_COLORS)
    return len(chart.series) > 1 and 1 <= len(_list_measured_x(chart)) <= (4 if has_many_lines else 2)


def _convert_to_dot_plot(chart: Chart) -> Chart:
    """Convert a line chart to a dot plot with one labeled row for each line."""
    rows = [s for s in chart.series if s.role != "ideal"]
    rows.sort(key=lambda s: max((p.x, p.y) for p in s.points), reverse=True)
    places = _list_measured_x(chart)
    series = [
        Series(
            f"{chart.x}: {format_number(x)}",
            tuple(dataclasses.replace(p, x=s.name) for s in rows for p in s.points if p.x == x),
        )
        for x in places
    ]
    for ideal in (s for s in chart.series if s.role == "ideal"):
        ends = [p.y for p in ideal.points if p.x == places[-1]]
        series.append(Series(ideal.name, tuple(Point(s.name, y) for s in rows for y in ends), "ideal"))
        if (start := ideal.points[0]).y not in ends:  # e.g. a speed-up of 1; a name with _ stays out of the legend
            series.append(Series("_start", tuple(Point(s.name, start.y) for s in rows), "ideal"))
    return dataclasses.replace(chart, kind="points", x="", series=tuple(s for s in series if s.points))


# -- drawing -----------------------------------------------------------------------------------------------------------


def _find_color(name: str, colors: Mapping[str, str], default: str) -> str:
    """Return the color of the strategy with which ``name`` begins, or ``default``."""
    if name.startswith("one process"):
        return TEXT_COLOR
    matching = [strategy for strategy in colors if name.startswith(strategy)]
    return colors[max(matching, key=len)] if matching else default


def _compute_error_bars(points: Sequence[Point]) -> list[list[float]]:
    """Compute the length of the interval below and above each point, NaN if it has none."""
    return [
        [math.nan if p.low is None else max(0.0, p.y - p.low) for p in points],
        [math.nan if p.high is None else max(0.0, p.high - p.y) for p in points],
    ]


def _draw_numeric_chart(axes: Axes, chart: Chart, width: float, colors: Mapping[str, str]) -> float:
    """Draw lines or points over a numeric x axis, and return the height in pixels."""
    measured = [s for s in chart.series if s.role == "measured"]
    for i, s in enumerate(chart.series):
        # The measured series that this one belongs to, such as a fit's.
        related = [k for k, m in enumerate(measured) if m is s or (m.name and m.name in s.name)]
        style_index = max(related, key=lambda k: (measured[k] is s, len(measured[k].name)), default=i)
        color = _find_color(s.name, colors, _PALETTE[style_index % len(_PALETTE)])
        if s.role == "ideal" or (s.role == "published" and not related):
            color = GRAY
        points = sorted(s.points, key=lambda p: p.x)
        xs, ys, errors = [p.x for p in points], [p.y for p in points], _compute_error_bars(points)
        is_scatter = s.role == "measured" and chart.kind == "points"
        is_dense = len(points) > MAX_POINTS_WITH_WHISKERS and not is_scatter
        plot_options: dict[str, Any] = {
            "label": _format_legend_label(s),
            "color": color,
            "linestyle": "none" if is_scatter else _LINE_STYLES[s.role],
        }
        if s.role in ("measured", "simulated"):
            hollow = s.role == "simulated" or style_index >= len(_MARKERS)
            plot_options |= {
                "marker": _MARKERS[style_index % len(_MARKERS)],
                "markerfacecolor": BACKGROUND_COLOR if hollow else color,
            }
            plot_options |= {"markeredgecolor": color if hollow else BACKGROUND_COLOR}
            plot_options |= {"markevery": (i, len(points) // 8)} if is_dense else {}
        axes.plot(xs, ys, **plot_options)
        if is_dense:
            band = [[p.low for p in points], [p.high for p in points]]
            axes.fill_between(xs, *np.array(band, float), color=color, alpha=0.16, linewidth=0)
        else:
            axes.errorbar(xs, ys, errors, fmt="none", ecolor=color)
    axes.set(xscale="log" if chart.log_x else "linear", yscale="log" if chart.log_y else "linear")
    _set_ticks(axes.xaxis, chart.log_x, x_values := sorted({float(p.x) for s in chart.series for p in s.points}))
    _set_ticks(axes.yaxis, chart.log_y, values := [p.y for s in chart.series for p in s.points])
    positions = [math.log(x) if chart.log_x else x for x in x_values]
    min_gap = min((b - a for a, b in itertools.pairwise(positions)), default=0) * width
    if len(positions) < 10 and min_gap > max(30, 1.5 * _CHAR_WIDTH_PX * len(f"{x_values[-1]:,.6g}")) * (
        positions[-1] - positions[0]
    ):
        axes.set_xticks(x_values)  # few, well separated values, such as 1, 2, 4 and 8 workers
    if not chart.log_y and 0 <= min(values) < 0.5 * max(values):
        axes.set_ylim(bottom=0)
    axes.grid(axis="x", visible=False)
    axes.set_xlabel(chart.x)
    axes.set_title(_wrap_text(chart.y, int(width / _CHAR_WIDTH_PX)))
    return 200 + 0.15 * width


def _draw_categorical_chart(
    axes: Axes, chart: Chart, names: Sequence[str], width: float, colors: Mapping[str, str]
) -> float:
    """Draw a row of bars or dots for each category, and return the height in pixels."""
    measured = [s for s in chart.series if s.role == "measured"]
    bars_per_row = max(1, len(measured)) if chart.kind == "bars" else 1
    sums: dict[tuple[str, bool], float] = {}  # lengths of a stack to the right and to the left of zero
    for s in chart.series:
        rows, values = [names.index(str(p.x)) for p in s.points], [p.y for p in s.points]
        if s.role == "ideal" and len(set(values)) == 1 and len(rows) == len(names):
            style = "-" if s.name.startswith("_") else "--"
            axes.axvline(values[0], color=GRAY, linestyle=style, linewidth=1.2, label=s.name, zorder=1)
            continue
        if s.role != "measured":
            axes.plot(
                values,
                rows,
                "|",
                color=GRAY,
                markersize=_ROW_HEIGHT_PX,
                markeredgewidth=2,
                label=_format_legend_label(s),
            )
            continue
        series_index, errors = measured.index(s), _compute_error_bars(s.points)
        color_by_category = len(measured) == 1 or chart.kind == "points"
        palette = STACK_SHADES if chart.kind == "stack" and colors else SERIES_COLORS
        series_color = _find_color(s.name, colors, palette[series_index % len(palette)])
        point_colors = [
            _find_color(str(p.x), colors, SERIES_COLORS[0]) if color_by_category else series_color for p in s.points
        ]
        if chart.kind == "points":
            _draw_dots(axes, s, rows, point_colors, len(measured) - 1 - series_index)
            continue
        starts = [sums.get((str(p.x), p.y < 0), 0.0) if chart.kind == "stack" else 0.0 for p in s.points]
        sums |= {(str(p.x), p.y < 0): start + p.y for p, start in zip(s.points, starts, strict=True)}
        thickness = 0.75 / bars_per_row
        positions = [row + (series_index % bars_per_row - (bars_per_row - 1) / 2) * thickness for row in rows]
        plot_options: dict[str, Any] = {
            "hatch": _HATCHES[series_index % len(_HATCHES)],
            "edgecolor": BACKGROUND_COLOR,
            "error_kw": {"ecolor": TEXT_COLOR},
        }
        bars = axes.barh(
            positions, values, thickness, starts, color=point_colors, xerr=errors, label=s.name, **plot_options
        )
        if chart.kind == "bars":
            axes.bar_label(bars, [format_number(value, 3) for value in values], padding=5)
    for (name, below_zero), total in sums.items():
        if chart.kind == "stack" and not below_zero:
            axes.annotate(format_number(total, 3), (total, names.index(name)), (5, -4), textcoords="offset points")
    axes.set_xscale("log" if chart.log_y else "linear")
    _set_ticks(
        axes.xaxis, chart.log_y, [p.y for s in chart.series for p in s.points], 6 if width > NARROW_WIDTH_PX else 3
    )
    labels, common = _strip_common_worker_count(names)
    wrapped = [_wrap_text(label, int(0.4 * width / _CHAR_WIDTH_PX)) for label in labels]
    axes.set_yticks(range(len(names)), wrapped, color=TEXT_COLOR)
    axes.set_ylim(len(names) - 0.4, -0.6)
    axes.margins(x=0.08 if chart.kind == "points" else 80 / width)
    axes.grid(axis="y", visible=chart.kind == "points")
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(chart.kind != "points")
    axes.set_xlabel(_wrap_text(chart.y, int(0.55 * width / _CHAR_WIDTH_PX)))
    axes.set_title(_wrap_text(f"{chart.x}{common}".strip(), int(0.5 * width / _CHAR_WIDTH_PX)))
    lines = max(name.count("\n") + 1 for name in wrapped)  # rows are equally high
    return 80 + _ROW_HEIGHT_PX * len(names) * max(0.75 * lines + 0.1, 0.4 + 0.8 * bars_per_row)


def _draw_dots(axes: Axes, series: Series, rows: Sequence[int], colors: Sequence[str], from_last: int) -> None:
    """Draw one series of a dot plot. The last series is drawn filled, with its values printed on the right."""
    plot_options: dict[str, Any] = {"marker": _MARKERS[from_last % len(_MARKERS)], "markersize": 8, "linestyle": "none"}
    plot_options |= {"markerfacecolor": BACKGROUND_COLOR, "markersize": 6} if from_last else {}
    for p, row, color in zip(series.points, rows, colors, strict=True):
        if p.low is not None and p.high is not None:
            axes.plot([p.low, p.high], [row, row], color=color, linewidth=3, alpha=0.45, solid_capstyle="round")
        axes.plot(p.y, row, color=color, **plot_options)
        if not from_last:
            text = f"{p.y:#.3g}" if 1 <= p.y < 99.95 else format_number(p.y, 3)
            axes.annotate(text, (1, row), (6, -4), xycoords=("axes fraction", "data"), textcoords="offset points")
    axes.plot([], [], color=MUTED_TEXT_COLOR, label=series.name, **plot_options)


def _strip_common_worker_count(names: Sequence[str]) -> tuple[list[str], str]:
    """Strip a phrase such as " with 2 workers" that the names have in common; return the names and the phrase."""
    counts = [words for name in names for words in re.findall(r" with [\d,]+ workers?(?: of \d+ threads?)?", name)]
    if len(counts) < 3 or len(set(counts)) > 1:
        return list(names), ""
    return [name.replace(counts[0], "") for name in names], counts[0]


def _wrap_text(text: str, max_chars: int) -> str:
    """Break the text into lines of at most ``max_chars``, if possible at a space or punctuation."""
    lines = re.findall(rf".{{1,{max_chars}}}(?:(?<=[ (,_])|$)|.{{1,{max_chars}}}", text)
    return "\n".join(line.strip() for line in lines)


def _set_ticks(axis: Axis, log: bool, values: Sequence[float], ticks: int = 6) -> None:
    """Set round ticks, with numbers written as in the rest of the report."""
    from matplotlib import ticker

    if log:
        decades = math.log10(max(values) / min(values))
        steps = (1, 2, 3, 5, 7) if decades < 1 else (1, 2, 5) if decades < 3 else (1,)
        axis.set_major_locator(ticker.LogLocator(subs=steps))
        axis.set_minor_locator(ticker.NullLocator())
    else:
        all_integers = all(value == int(value) for value in values)
        axis.set_major_locator(ticker.MaxNLocator(ticks, steps=[1, 2, 5, 10], integer=all_integers))
    axis.set_major_formatter(ticker.FuncFormatter(lambda value, _: format_number(value, 6)))


def _format_legend_label(series: Series) -> str:
    known = series.role == "measured" or series.role in series.name.lower() or series.name == "target"
    return series.name if known else f"{series.name} ({series.role})"


def _draw_legend(figure: Figure, axes: Axes, width: float) -> float:
    """Draw a legend above the axes if there are several series, and return its height in pixels."""
    handles, labels = axes.get_legend_handles_labels()
    if len(labels) < 2:
        return 0.0
    columns = max(1, int(width / (_CHAR_WIDTH_PX * max(map(len, labels)) + 45)))
    labels = [_wrap_text(label, int((width - 45) / _CHAR_WIDTH_PX)) for label in labels]
    figure.legend(handles, labels, loc="outside upper left", ncols=columns, borderaxespad=0, columnspacing=1.2)
    lines: int = sum(label.count("\n") + 1 for label in labels)
    return _ROW_HEIGHT_PX * -(-lines // columns)
