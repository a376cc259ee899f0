"""Draw a curve with the characters of a terminal."""

import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Sequence

#: The bit of each dot in a Braille character, by row and column.
_BRAILLE_BITS = ((0x01, 0x08), (0x02, 0x10), (0x04, 0x20), (0x40, 0x80))
_BLANK_BRAILLE = 0x2800
#: Positive values that differ by more than this factor get a logarithmic axis.
LOG_AXIS_RATIO = 20
#: A value is averaged with this fraction of the curve on either side.
SMOOTHING_RADIUS = 0.025


def plot_curve(points: Sequence[tuple[int, float]], *, width: int, height: int, is_ascii: bool) -> list[str]:
    """Return ``height`` lines of a curve and one for its x axis; none if fewer than two x have a finite value.

    Points, in the order of x, are averaged in each column and smoothed. A ``!`` marks values that are not finite.
    """
    if len({x for x, y in points if math.isfinite(y)}) < 2:
        return []
    across, down = (1, 1) if is_ascii else (2, 4)  # dots in a character
    label_width = 9
    columns = max(width - label_width - 2, 2)
    first, last = points[0][0], points[-1][0]
    values: dict[int, list[float]] = defaultdict(list)
    marked = set()
    for x, y in points:
        dot = round((x - first) / (last - first) * (columns * across - 1))
        if math.isfinite(y):
            values[dot].append(y)
        else:
            marked.add(dot // across)
    means = dict(zip(values, _smooth([_compute_mean(ys) for ys in values.values()]), strict=True))
    low, high = min(means.values()), max(means.values())
    is_log = low > 0 and high > LOG_AXIS_RATIO * low
    scale = math.log if is_log else float
    span = 0.0 if math.isclose(low, high) else scale(high) - scale(low)
    depths = [(dot, (scale(high) - scale(y)) / span if span else 0.5) for dot, y in means.items()]

    cells = [[0] * columns for _ in range(height)]
    rows = [(dot, round(depth * (height * down - 1))) for dot, depth in depths]
    for (x0, y0), (x1, y1) in itertools.pairwise([rows[0], *rows]):
        length = max(x1 - x0, abs(y1 - y0), 1)
        for i in range(length + 1):
            x, y = round(x0 + (x1 - x0) * i / length), round(y0 + (y1 - y0) * i / length)
            cells[y // down][x // across] |= _BRAILLE_BITS[y % down][x % across]

    labels = {height // 2: "(log)" if is_log else "", 0: f"{high:.3g}", height - 1: f"{low:.3g}"}
    lines = []
    for index, row in enumerate(cells):
        curve = "".join(" " if not bits else "*" if is_ascii else chr(_BLANK_BRAILLE + bits) for bits in row)
        lines.append(f"{labels.get(index, ''):>{label_width}} {'|' if is_ascii else '│'}{curve}".rstrip())
    margin = " " * (label_width + 2)
    if marked:
        lines.append(margin + "".join("!" if column in marked else " " for column in range(columns)).rstrip())
    left, right = f"step {first:,}", f"{last:,}"
    return [*lines, f"{margin}{left} {right:>{max(columns - len(left) - 1, 0)}}"]


def _smooth(values: Sequence[float]) -> list[float]:
    """Return a moving average, which is narrower at the start, where a loss falls steeply."""
    radius = int(SMOOTHING_RADIUS * len(values))
    return [_compute_mean(values[max(i - radius, 0) : i + min(i, radius) + 1]) for i in range(len(values))]


def _compute_mean(values: Sequence[float]) -> float:
    """Return the mean, limited so that differences do not overflow."""
    return statistics.fmean(min(max(value, -1e300), 1e300) for value in values)
