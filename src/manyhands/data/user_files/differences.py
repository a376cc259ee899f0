"""Count how new samples differ from those of training, batch by batch, and say so with an example."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

#: Fewer numbers say nothing about their mean and spread.
MIN_COMPARED_NUMBERS = 30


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


@dataclass
class _Moments:
    """Sums of standardized numbers."""

    mean: float
    std: float
    count: int = 0
    total: float = 0.0
    squares: float = 0.0


class Differences:
    """What was different in all samples so far."""

    def __init__(self) -> None:
        self._findings: dict[tuple[str, str], _Finding] = {}
        self._moments: dict[str, _Moments] = {}

    def add(self, subject: str, problem: str, count: int, total: int, example: str, usual_share: float = 0.0) -> None:
        """Count that ``count`` of ``total`` values of a ``subject`` have a problem, as that share had in training."""
        finding = self._findings.setdefault((subject, problem), _Finding(usual_share))
        finding.count += count
        finding.total += total
        finding.example = finding.example or example

    def add_numbers(self, subject: str, values: NDArray[Any], mean: float, std: float) -> None:
        """Count numbers that had this mean and standard deviation in training."""
        moments, standardized = self._moments.setdefault(subject, _Moments(mean, std)), (values - mean) / std
        moments.count += len(values)
        moments.total += float(standardized.sum())
        moments.squares += float(np.square(standardized).sum())

    def describe(self) -> list[str]:
        """Return a sentence for each difference."""
        notes = [
            f"{subject}: {found.count:,} of {found.total:,} {problem}; {found.example}"
            for (subject, problem), found in self._findings.items()
            if found.is_unusual
        ]
        for subject, sums in self._moments.items():
            if sums.count < MIN_COMPARED_NUMBERS:
                continue
            shift = sums.total / sums.count
            spread = math.sqrt(max(sums.squares / sums.count - shift**2, 0))
            # A few numbers from a long tail have a small spread, too.
            is_narrow = 1e-6 < spread < 0.01 and abs(sums.mean + shift * sums.std) < 0.01 * abs(sums.mean)
            if is_narrow or abs(shift) > 0.75 + 4 / math.sqrt(sums.count):
                notes.append(
                    f"{subject}: the mean is {sums.mean + shift * sums.std:.4g} and the standard deviation "
                    f"{spread * sums.std:.4g}, where training had {sums.mean:.4g} and {sums.std:.4g}. Is the unit "
                    "the same?"
                )
        return notes
