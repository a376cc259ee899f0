"""The mean and spread of a sweep's metrics over seeds or folds, as a table and as charts."""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

from manyhands._internal.reports.document import Chart, Point, Series
from manyhands._internal.reports.formatting import MISSING_VALUE, choose_column_format
from manyhands._internal.reports.table import Table
from manyhands.scripts.sweep.curves import COUNT
from manyhands.scripts.sweep.readings import MetricReading
from manyhands.scripts.sweep.settings import Settings, format_settings
from manyhands.scripts.sweep.space import SweepSpace

#: Settings that are averaged over unless the user names others.
_REPETITION = re.compile(r"(?i)(.*[_.-])?(seed|manualseed|fold|repeat|random.state)")
_SPREAD_NOTE = "Each point is a mean, and its bar reaches one standard deviation to either side. "
MAX_CHART_ROWS, MAX_CHART_SERIES, MAX_CHART_POINTS, MAX_CURVE_POINTS = 40, 7, 1000, 200


def list_repetitions(names: Sequence[str]) -> list[str]:
    """Return the settings that by their names only repeat an experiment."""
    return list(filter(_REPETITION.fullmatch, names))


@dataclass(slots=True)
class MetricMoments:
    """Welford's mean and sample standard deviation."""

    count: int = 0
    mean: float = 0.0
    squares: float = 0.0

    def add(self, value: float) -> None:
        """Count a value. One that is not finite spoils the mean, so that a diverged trial is not overlooked."""
        self.count += 1
        step = value - self.mean
        self.mean += step / self.count
        self.squares += step * (value - self.mean)

    @property
    def std(self) -> float | None:
        """None for fewer than two values."""
        return math.sqrt(abs(self.squares) / (self.count - 1)) if self.count > 1 else None

    def as_dict(self) -> dict[str, float | None]:
        """Return the values for JSON and CSV."""
        return {"mean": self.mean if self.count else None, "std": self.std, "count": self.count}

    def format(self, done: int, format_value: Callable[[float], str]) -> str:
        """Format the mean and the spread, with their count if some of the ``done`` trials have no value."""
        if not self.count:
            return MISSING_VALUE
        spread = "" if self.std is None or not math.isfinite(self.mean) else f" ± {format_value(self.std)}"
        return format_value(self.mean) + spread + f" (of {self.count})" * (self.count != done)


def choose_mean_format(column: Sequence[MetricMoments], digits: int = 4) -> Callable[[float], str]:
    """Return the format for the means and deviations of one column."""
    return choose_column_format((x.mean for x in column), (x.std for x in column), digits)


@dataclass(slots=True)
class _TrialGroup:
    moments: list[MetricMoments]  # of each metric, and of the time
    trials: int = 0


class SweepSummary:
    """Groups trials that agree in the settings ``names``."""

    def __init__(self, names: Sequence[str], metrics: Sequence[str]) -> None:
        self.names = names
        self.columns = [*metrics, "seconds"]
        self.groups: dict[tuple[str, ...], _TrialGroup] = defaultdict(
            lambda: _TrialGroup([MetricMoments() for _ in self.columns])
        )

    def add(self, settings: Settings, values: Sequence[float | None]) -> None:
        """Count a trial, which has no ``values`` for the `columns` unless it is done."""
        group = self.groups[tuple(settings[name] for name in self.names)]
        group.trials += 1
        for moments, value in zip(group.moments, values, strict=False):
            if value is not None:
                moments.add(value)

    def iter_rows(self) -> Iterator[Mapping[str, Any]]:
        """Yield each group as values for JSON."""
        for key, group in self.groups.items():
            values = {name: x.as_dict() for name, x in zip(self.columns, group.moments, strict=True)}
            yield {"settings": dict(zip(self.names, key, strict=True)), "trials": group.trials, "values": values}

    def format_table(self, title: str, max_rows: int) -> Table:
        """Format the first groups."""
        shown = dict(islice(self.groups.items(), max_rows))
        *metrics, seconds = zip(*(group.moments for group in shown.values()), strict=True)
        formats = [*map(choose_mean_format, metrics), choose_mean_format(seconds, 3)]
        body = []
        for key, group in shown.items():
            done = group.moments[-1].count
            cells = (x.format(done, own) for x, own in zip(group.moments, formats, strict=True))
            body.append([*key, f"{done} of {group.trials}", *cells])
        remarks = (f"summary.csv has all {len(self.groups):,} rows.",) * (len(self.groups) > max_rows)
        return Table([*self.names, "done", *self.columns], body, frozenset(range(len(self.names))), remarks, title)

    def plot(self, column: int) -> Chart:
        """Plot a column over the numeric setting that has the most values, or else with a row for each group."""
        metric = self.columns[column]
        found = {key: group.moments[column] for key, group in self.groups.items() if group.moments[column].count}
        has_spread = any(x.std is not None for x in found.values())
        note = _SPREAD_NOTE * has_spread
        numbers = [{to_number(key[index]) for key in found} for index in range(len(self.names))]
        counts = [len(x) if all(map(math.isfinite, x)) else 0 for x in numbers]
        axis = counts.index(max(counts))
        lines = defaultdict(list)
        for key, moments in found.items():
            others = {name: x for name, x in zip(self.names, key, strict=True) if name != self.names[axis]}
            lines[format_settings(others) or metric].append(_make_point(to_number(key[axis]), moments))
        title = f"{metric} by {', '.join(self.names)}"
        if counts[axis] > 2 and len(lines) <= MAX_CHART_SERIES and len(found) <= MAX_CHART_POINTS:
            is_ordered = not list_repetitions([self.names[axis]])
            is_wide = is_ordered and 0 < 20 * min(numbers[axis]) < max(numbers[axis])
            series = tuple(Series(name, tuple(points)) for name, points in lines.items())
            return Chart(
                metric, title, self.names[axis], metric, series, "lines" if is_ordered else "points", is_wide, note=note
            )
        ranked = sorted(found, key=lambda key: (math.isnan(found[key].mean), -found[key].mean))
        if len(ranked) > MAX_CHART_ROWS:
            del ranked[MAX_CHART_ROWS // 2 : -MAX_CHART_ROWS // 2]
            note += f"These are the {MAX_CHART_ROWS // 2} highest and lowest of {len(found):,}."
        rows = (_make_point(format_settings(dict(zip(self.names, key, strict=True))), found[key]) for key in ranked)
        return Chart(metric, title, "settings", metric, (Series(metric, tuple(rows)),), "points", note=note)

    def plot_search(self, column: int, space: SweepSpace) -> Iterator[Chart]:
        """Plot a column over each searched setting, with the mean of the candidates that have each value."""
        metric, searched = self.columns[column], {x.name for x in space.ranges}
        found = [(key, group.moments[column]) for key, group in self.groups.items() if group.moments[column].count]
        note = "These candidates have run to their end, and differ in their other settings too. "
        note += f"They are the first {MAX_CHART_POINTS:,}. " * (len(found) > MAX_CHART_POINTS)
        for span in (x for x in space.ranges if x.name in self.names):
            values: dict[str, dict[str, MetricMoments]] = defaultdict(lambda: defaultdict(MetricMoments))
            for key, moments in found[:MAX_CHART_POINTS]:
                settings = dict(zip(self.names, key, strict=True))
                search = format_settings({name: x for name, x in settings.items() if name not in searched})
                values[search or metric][settings[span.name]].add(moments.mean)
            series = tuple(
                Series(name, tuple(_make_point(to_number(x) if span.is_range else x, y) for x, y in own.items()))
                for name, own in values.items()
            )
            title = f"{metric} by {span.name}"
            spread = _SPREAD_NOTE * any(point.low is not None for x in series for point in x.points)
            yield Chart(metric, title, span.name, metric, series, "points", span.is_logarithmic, note=note + spread)


def plot_curves(metric: str, curves: Mapping[str, Sequence[Sequence[MetricReading]]], remark: str) -> Chart | None:
    """Plot the mean of each setting's curves; return None if no trial has several values."""
    axes = Counter(curve[0].axis for own in curves.values() for curve in own if len(curve) > 1)
    if not axes:
        return None
    [(axis, _)], series = axes.most_common(1), []
    for name, own in curves.items():
        moments: dict[float, MetricMoments] = defaultdict(MetricMoments)
        for reading in (x for curve in own for x in curve if x.axis == axis):
            moments[reading.position].add(reading.value)
        positions = sorted(moments)[:: -math.ceil(len(moments) / MAX_CURVE_POINTS) or -1][::-1]
        series += [Series(name, tuple(_make_point(x, moments[x]) for x in positions))] * bool(positions)
    values = [point.y for x in series for point in x.points if math.isfinite(point.y)]
    has_spread = any(point.low is not None for x in series for point in x.points)
    note = "Each line is a mean, shown with one standard deviation to either side. " * has_spread + remark
    label = "number of the value" if axis == COUNT else axis
    is_wide = bool(values) and 0 < 100 * min(values) < max(values)
    return Chart(
        f"{metric}-curves", f"{metric} during training", label, metric, tuple(series), log_y=is_wide, note=note
    )


def to_number(text: str) -> float:
    """Return a setting's value as a number, or NaN."""
    try:
        return float(text)
    except ValueError:
        return math.nan


def _make_point(x: float | str, y: MetricMoments) -> Point:
    return Point(x, y.mean) if y.std is None else Point(x, y.mean, y.mean - y.std, y.mean + y.std)
