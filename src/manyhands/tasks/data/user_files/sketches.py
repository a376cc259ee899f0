"""Choose the few columns by which a row is still recognized after its others have been rounded, converted or removed.

This is locality-sensitive hashing by bands (Indyk & Motwani 1998). Each *sketch* begins at another column, and takes as
many as tell the rows of this table apart. Some take numbers as they are, and some on a grid.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np

from manyhands.tasks.data.user_files.hashes import Hashes, SampleFields, estimate_agreement, place_hashes, sort_distinct

#: A distinctive sketch confuses at most about this share of unrelated rows with a known one.
CHANCE = 0.002
_STARTS = 4
_MAX_COLUMNS = 64
#: The steps of a grid, in standard deviations. The coarsest that tells rows apart is used.
_GRIDS = 1 / 4, 1 / 32, 1 / 256
#: Rows are copies if at most the first share is distinct, where at most the second would agree by chance.
_MAX_DISTINCT, _MAX_EXPECTED = 0.65, 0.1


class RowSketch(NamedTuple):
    """Some fields and their grids. One that is not distinctive has most fields, and rows of one table agree in it."""

    names: tuple[str, ...]
    steps: tuple[float, ...]
    is_distinctive: bool


def choose_sketches(fields: SampleFields) -> list[RowSketch]:
    """Return the sketches for these distinct rows; none if their columns have too few values."""
    names = list(fields.values)[:: math.ceil(len(fields.values) / _MAX_COLUMNS)]
    scales = {name: _measure_scale(fields, name) for name in names}
    sketches = list(_iter_sketches(fields, dict.fromkeys(names, 0.0), len(names) * (_STARTS - 1) // _STARTS))
    sketches += _find_stamped(fields, names)
    for grid in _GRIDS if any(scales.values()) else ():
        found = _iter_sketches(fields, {name: float(f"{grid * x:.4g}") for name, x in scales.items()}, len(names))
        # On the coarsest grid, unrelated rows agree if their columns are correlated.
        if kept := [sketch for sketch in found if sketch.is_distinctive or grid != _GRIDS[0]]:
            sketches += kept
            break
    return list({frozenset(zip(x.names, x.steps, strict=True)): x for x in sketches}.values())


def _find_stamped(fields: SampleFields, names: list[str]) -> list[RowSketch]:
    """Return a sketch without the one column, such as a time of loading, that hides copies of most rows; or none."""
    parts = {name: place_hashes(fields.hash_field(name), place) for place, name in enumerate(names, 1)}
    total = np.sum(list(parts.values()), axis=0)
    for stamp in (name for name in names if len(sort_distinct(total - parts[name])) < _MAX_DISTINCT * len(fields)):
        others = tuple(name for name in names if name != stamp)
        if len(fields) * math.prod(estimate_agreement(parts[name]) for name in others) < _MAX_EXPECTED:
            return [RowSketch(others, (0.0,) * len(others), is_distinctive=False)]
    return []


def _measure_scale(fields: SampleFields, name: str) -> float:
    """Return a quantity's standard deviation without its outliers; 0 for any other field."""
    values = fields.values[name]
    if not fields.is_quantity(name) or not len(known := values[~np.isnan(values)].astype(np.float64)):
        return 0.0
    return float(known.clip(*np.quantile(known, [0.02, 0.98])).std())


def _iter_sketches(fields: SampleFields, steps: Mapping[str, float], limit: int) -> Iterator[RowSketch]:
    names, count = list(steps), len(fields)
    hashed: dict[str, tuple[Hashes, float]] = {}
    for start in sorted({k * len(names) // _STARTS for k in range(_STARTS)}):
        window = (names[start:] + names[:start])[:limit]
        total, expected = np.zeros(count, np.uint64), float(count)  # of the rows that agree with one, if independent
        for place, name in enumerate(window, 1):
            if name not in hashed:
                hashed[name] = (hashes := fields.hash_field(name, steps[name])), estimate_agreement(hashes)
            total += place_hashes(hashed[name][0], place)
            expected *= hashed[name][1]
            if expected > CHANCE:
                continue
            is_distinctive = 2 * (count - len(sort_distinct(total))) <= CHANCE * count
            if is_distinctive or (place == limit and expected < CHANCE**2):
                yield RowSketch(tuple(window[:place]), tuple(steps[x] for x in window[:place]), is_distinctive)
                break
