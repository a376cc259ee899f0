"""Count how new samples differ from those of training, batch by batch, and say so with an example."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

#: Fewer numbers say nothing about their level, unless several are foreign to training.
MIN_NUMBERS = 30
_MIN_PART = 8
#: The smallest factor that counts as another unit: a mile has 1.6 kilometers.
_MIN_SHIFT = math.log(1.5)
#: The margin by which a level has to lie beyond those of all parts.
_MARGIN = math.log(1.2)

Magnitudes = dict[str, Any]


@dataclass
class _Finding:
    usual_share: float
    count: int = 0
    total: int = 0
    example: str = ""

    @property
    def is_unusual(self) -> bool:
        """Whether it is clearly more frequent than in training. What never occurred there always is."""
        share, total = self.usual_share, self.total
        margin = total * min(share, 1 - share) / 2 + 3 * math.sqrt(total * share * (1 - share))
        return self.count > total * share + margin


class Differences:
    """What was different in all samples so far."""

    def __init__(self) -> None:
        self._findings: dict[tuple[str, str], _Finding] = {}
        self._units: dict[str, UnitCheck] = {}
        self._varying: dict[str, tuple[int, set[float]]] = {}
        #: The earliest and the latest time in each column of dates.
        self.spans: dict[str, tuple[float, float]] = {}
        #: Whether all samples are from the model's own files, and so cannot differ; None before the first.
        self.are_familiar: bool | None = None

    def add(self, subject: str, problem: str, count: int, total: int, example: str, usual_share: float = 0.0) -> None:
        """Count that ``count`` of ``total`` values of a ``subject`` have a problem, as that share had in training."""
        finding = self._findings.setdefault((subject, problem), _Finding(usual_share))
        finding.count += count
        finding.total += total
        finding.example = finding.example or example

    def add_numbers(self, subject: str, values: NDArray[Any], usual: Magnitudes) -> None:
        """Count numbers that had these magnitudes in training."""
        self._units.setdefault(subject, UnitCheck(usual)).add(values)

    def add_varying(self, subject: str, values: NDArray[Any]) -> None:
        """Count numbers that seldom repeated in training."""
        count, kinds = self._varying.get(subject, (0, set()))
        known = values[~np.isnan(values)]
        self._varying[subject] = count + len(known), kinds if len(kinds) > 1 else kinds | {*np.unique(known)[:2]}

    def add_times(self, subject: str, seconds: NDArray[Any]) -> None:
        """Extend a column's span of time."""
        if len(known := np.append(seconds[~np.isnan(seconds)], self.spans.get(subject, ()))):
            self.spans[subject] = float(known.min()), float(known.max())

    def describe(self) -> list[str]:
        """Return a sentence for each difference."""
        notes = [
            f"{subject}: {found.count:,} of {found.total:,} {problem}; {found.example}"
            for (subject, problem), found in self._findings.items()
            if found.is_unusual
        ]
        notes += [f"{subject}: {text}" for subject, check in self._units.items() if (text := check.describe())]
        notes += [
            f"{subject}: all {count:,} values are {min(kinds):.6g}, whereas they varied in training"
            for subject, (count, kinds) in self._varying.items()
            if count >= MIN_NUMBERS and len(kinds) == 1 and not any(x.startswith(f"{subject}:") for x in notes)
        ]
        return [] if self.are_familiar else notes


# -- magnitudes --------------------------------------------------------------------------------------------------------
# Notice that a column has another unit than in training, and not merely another season or kind of customer.
#
# A unit multiplies all values. So it shifts their *level*, the mean logarithm of those that are not zero, and keeps the
# spread of these logarithms, however long the tail. Training stores how far the level varies between parts of its file.


def measure_magnitudes(values: NDArray[np.float64], partitions: Sequence[NDArray[Any]]) -> Magnitudes | None:
    """Describe a column of training. Each of ``partitions`` has a part's number for each value."""
    sizes = np.abs(values[counts := np.abs(values) > 0])
    if not len(sizes):
        return None
    logs = np.log(sizes)
    levels = [float(logs.mean())]
    for parts in (x[counts] for x in partitions):
        is_large = (members := np.bincount(parts)) >= _MIN_PART
        means, squares = (np.bincount(parts, x)[is_large] / members[is_large] for x in (logs, logs**2))
        errors = np.sqrt(np.maximum(squares - means**2, 0) / members[is_large])  # so far a part differs by chance
        levels += (means - np.clip(means - levels[0], -errors, errors)).tolist()
    return {
        "level": levels[0],
        "spread": float(logs.std()),
        "levels": [min(levels), max(levels)],
        "sizes": [float(sizes.min()), float(sizes.max())],
        "are_whole": bool((sizes % 1 == 0).mean() > 0.95),
    }


def merge_magnitudes(earlier: Magnitudes, now: Magnitudes) -> Magnitudes:
    """Describe a column after two trainings."""
    ranges = {key: [min(earlier[key] + now[key]), max(earlier[key] + now[key])] for key in ("levels", "sizes")}
    return now | ranges | {"are_whole": earlier["are_whole"] and now["are_whole"]}


def assume_magnitudes(mean: float, std: float, lowest: float) -> Magnitudes:
    """Describe a column of an encoding that has not stored this. Only much smaller values are then noticed."""
    size = math.hypot(mean, std)
    sizes = [lowest if lowest > 0 else abs(mean) ** 2 / size / 100, math.inf]
    return {"level": math.log(size), "spread": 0.0, "levels": [-math.inf, math.inf], "sizes": sizes, "are_whole": False}


@dataclass
class UnitCheck:
    """Sums over the new values of one column."""

    usual: Mapping[str, Any]
    count: int = 0
    total: float = 0.0
    squares: float = 0.0
    foreign: int = 0  # of a size that training did not have, or fractions among whole numbers

    def add(self, values: NDArray[np.float64]) -> None:
        """Count more values."""
        sizes, (smallest, largest) = np.abs(values[np.abs(values) > 0]), self.usual["sizes"]
        shifts = np.log(sizes) - self.usual["level"]
        self.count += len(sizes)
        self.total += float(shifts.sum())
        self.squares += float(np.square(shifts).sum())
        is_foreign = (sizes < smallest / 1.1) | (sizes > largest * 1.1) | (self.usual["are_whole"] and sizes % 1 > 0)
        self.foreign += int(is_foreign.sum())

    def describe(self) -> str:
        """Return what suggests another unit; nothing if nothing does."""
        if self.count < MIN_NUMBERS and self.foreign < _MIN_PART:
            return ""
        shift, usual = self.total / self.count, self.usual
        spread = math.sqrt(max(self.squares / self.count - shift**2, 0))
        error, level = 3 * spread / math.sqrt(self.count), usual["level"] + shift
        is_beyond_parts = max(usual["levels"][0] - level, level - usual["levels"][1]) > _MARGIN + error
        is_scaled = is_beyond_parts and (2 / 3 * usual["spread"] <= spread or self.foreign > self.count / 20)
        if abs(shift) < max(_MIN_SHIFT, error) or not (is_scaled or self.foreign > self.count / 4):
            return ""
        return (
            f"a typical value has the size {math.exp(level):.3g}, where training had {math.exp(usual['level']):.3g}. "
            "Is the unit the same?"
        )
