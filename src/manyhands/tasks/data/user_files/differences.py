"""Count how new samples differ from those of training, batch by batch, and say so with an example."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.data.user_files.magnitudes import MIN_NUMBERS, Magnitudes, UnitCheck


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
