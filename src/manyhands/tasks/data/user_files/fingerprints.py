"""What a model remembers of the samples that it was trained on, so that a score can say how many of them it includes.

The file is in the format of safetensors. Each tensor holds sorted hashes, and its name is a `FingerprintKey` as JSON.
"""

import hashlib
import json
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import safetensors.torch
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands._internal import files
from manyhands._internal.model_names import find_export_fingerprints
from manyhands.tasks.data.user_files.hashes import (
    Hashes,
    Mask,
    SampleFields,
    estimate_agreement,
    is_among,
    place_hashes,
    sort_distinct,
)
from manyhands.tasks.data.user_files.options import format_names
from manyhands.tasks.data.user_files.overlap import TrainingOverlap

FINGERPRINT_FILE = "data.fingerprints"
#: The maximum number of a training's rows that are sketched, and of trainings whose sketches are kept.
MAX_SKETCHED_ROWS, MAX_GENERATIONS = 2**15, 3
#: A column has been rounded if its values lie this many times farther apart than in training.
_COARSER = 5
#: Some sketches outlast a smaller factor on all columns.
_RESCALED = 1.08
_MIN_VALUES = 30

#: Whole samples that any training has learned from, and those on which the last one was tested.
TRAINED, TESTED = "trained", "tested"
#: The two kinds of `sketches`.
DISTINCTIVE, CLOSE = "distinctive", "close"
#: Without hashes: a training has left no fingerprints; its quantities' smallest gaps, and their mean sizes.
_UNRECORDED, _PRECISION, _SCALES = "unrecorded", "precision", "scales"
#: The groups that were trained on, by their column. Without a column, it marks a training that had none.
_GROUPS = "groups"
_NONE = np.zeros(0, np.uint64)
#: A distinctive sketch confuses at most about this share of unrelated rows with a known one.
CHANCE = 0.002
_STARTS = 4
_MAX_COLUMNS = 64
#: The steps of a grid, in standard deviations. The coarsest that tells rows apart is used.
_GRIDS = 1 / 4, 1 / 32, 1 / 256
#: Rows are copies if at most the first share is distinct, where at most the second would agree by chance.
_MAX_DISTINCT, _MAX_EXPECTED = 0.65, 0.1


class FingerprintKey(NamedTuple):
    """What some hashes stand for, and the fields of which they are."""

    role: str
    names: tuple[str, ...] = ()
    steps: tuple[float, ...] = ()
    generation: int = 0


class Fingerprints:
    """The hashes of all samples in a model's history. Without arguments, those of a new model."""

    def __init__(self, hashes: Mapping[FingerprintKey, Hashes] | None = None) -> None:
        self._hashes = dict(hashes or {})

    @classmethod
    def read(cls, folder: Path) -> Fingerprints:
        """Read those of a run or an export. If it has none, its samples count as unknown."""
        path = find_export_fingerprints(folder) or folder / FINGERPRINT_FILE
        try:
            return cls.from_tensors(safetensors.torch.load(path.read_bytes()))
        except OSError, ValueError, TypeError, safetensors.SafetensorError:
            return cls({FingerprintKey(_UNRECORDED): _NONE})

    def write(self, folder: Path) -> None:
        """Write the file into the folder of a run."""
        with files.atomic_path(folder / FINGERPRINT_FILE) as path:
            path.write_bytes(safetensors.torch.save(self.as_tensors()))

    def write_beside(self, folder: Path) -> str:
        """Write those of an export beside its folder, with which they must not be shared. Return the file's name."""
        content = safetensors.torch.save(self.as_tensors())
        name = f"{hashlib.sha256(content).hexdigest()[:16]}.fingerprints"  # so that it replaces no other content
        with files.atomic_path(folder.parent / name) as path:
            path.write_bytes(content)
        return name

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Tensor]) -> Fingerprints:
        """Undo `as_tensors`."""
        hashes = {}
        for name, tensor in tensors.items():
            role, names, steps, generation = json.loads(name)
            hashes[FingerprintKey(role, tuple(names), tuple(steps), generation)] = tensor.numpy().view(np.uint64)
        return cls(hashes)

    def as_tensors(self) -> dict[str, Tensor]:
        """Return the form that is stored, and sent to workers."""
        return {json.dumps(key): torch.tensor(x.view(np.int64)) for key, x in self._hashes.items()}

    @property
    def is_incomplete(self) -> bool:
        """Whether the model has learned from samples of which there are no fingerprints."""
        return FingerprintKey(_UNRECORDED) in self._hashes

    def add_training(self, fields: SampleFields, is_test: Mask) -> Fingerprints:
        """Return the fingerprints after a training on these samples."""
        names, digest = tuple(fields.values), fields.digest()
        new = _thin_out(np.flatnonzero(~is_test & ~self.find(fields, TRAINED)))
        added = {}
        generation = max((key.generation for key in self._hashes), default=0)
        if fields.are_columns and len(new):
            generation += 1
            rows = fields.take(new[np.unique(digest[new], return_index=True)[1]])
            for sketch in choose_sketches(rows):
                key = FingerprintKey(DISTINCTIVE if sketch.is_distinctive else CLOSE, *sketch[:2], generation)
                added[key] = sort_distinct(rows.digest(key.names, steps=key.steps))
            distinct = {x: _list_distinct(rows.values[x][:1000]) for x in names if rows.is_quantity(x)}
            gaps = {x: float(np.diff(values).min()) for x, values in distinct.items() if len(values) >= _MIN_VALUES}
            added[FingerprintKey(_PRECISION, tuple(gaps), tuple(gaps.values()), generation)] = _NONE
            scales = {x: _measure_size(rows.values[x]) for x in gaps if x not in rows.times}
            added[FingerprintKey(_SCALES, tuple(scales), tuple(scales.values()), generation)] = _NONE
        trained = FingerprintKey(TRAINED, names)
        added[trained] = sort_distinct(np.append(self._hashes.get(trained, _NONE), digest[~is_test]))
        added[FingerprintKey(TESTED, names)] = sort_distinct(digest[is_test])
        groups = FingerprintKey(_GROUPS, fields.groups[:1] if fields.groups else ())
        own = fields.groups[1][~is_test] if fields.groups else _NONE
        added[groups] = sort_distinct(np.append(self._hashes.get(groups, _NONE), own))
        outdated = range(1, generation - MAX_GENERATIONS + 1)
        kept = {key: x for key, x in self._hashes.items() if key.role != TESTED and key.generation not in outdated}
        return Fingerprints(kept | added)

    def _list_keys(self, fields: SampleFields, *roles: str) -> list[FingerprintKey]:
        return [key for key in self._hashes if key.role in roles and fields.values.keys() >= set(key.names)]

    def find(self, fields: SampleFields, *roles: str, rows: NDArray[np.intp] | slice = slice(None)) -> Mask:
        """Return which of the samples ``rows`` have a hash with one of the ``roles``."""
        found = np.zeros(len(fields), dtype=bool)[rows]
        for key in self._list_keys(fields, *roles):
            found |= is_among(fields.digest(key.names, steps=key.steps)[rows], self._hashes[key])
        return found

    def find_groups(self, fields: SampleFields) -> Mask | None:
        """Return which samples are in a group that was trained on; None if no training had these groups."""
        if fields.groups is None or (known := self._hashes.get(FingerprintKey(_GROUPS, fields.groups[:1]))) is None:
            return None
        return is_among(fields.groups[1], known)

    def count_tested(self) -> int:
        """Return the number of different samples on which the last training was tested."""
        return sum(len(hashes) for key, hashes in self._hashes.items() if key.role == TESTED)

    def find_changed(self, fields: SampleFields, rows: NDArray[np.intp], *roles: str) -> NDArray[np.intp]:
        """Return those of ``rows`` that agree with a training row in a sketch, unless they are as few as by chance."""
        if not (keys := self._list_keys(fields, *roles)):
            return rows[:0]
        found = rows[self.find(fields.take(rows), *roles)]
        hits, total = (len(sort_distinct(fields.digest()[x])) for x in (found, rows))
        return found if hits >= 3 + 2 * CHANCE * len(keys) * total else rows[:0]

    def compare(self, fields: SampleFields, rows: NDArray[np.intp]) -> TrainingOverlap:
        """Count the samples among ``rows`` that the model has been trained on."""
        others = rows[~self.find(fields, TRAINED, rows=rows)]
        similar = self.find_changed(fields, _thin_out(others), DISTINCTIVE, CLOSE)
        grouped = 0 if (in_groups := self.find_groups(fields)) is None else int(in_groups[others].sum())
        return TrainingOverlap(len(rows), len(rows) - len(others), len(similar), grouped=grouped)

    def explain_unknown(self, fields: SampleFields) -> str:
        """Return why a file may have training samples that are not recognized; nothing if there is no sign of that."""
        if self.is_incomplete:
            return f"one of its trainings has left no {FINGERPRINT_FILE}"
        names = {name for key in self._hashes if key.role == TRAINED for name in key.names}
        if lacking := sorted(names - fields.values.keys()):
            return f"an earlier training read {format_names(lacking, 3)}, and this one does not"
        if fields.groups and any(key.role == _GROUPS and key.names != fields.groups[:1] for key in self._hashes):
            return "an earlier training was not split by these groups"
        rows = _thin_out(np.flatnonzero(~self.find(fields, TRAINED, TESTED)))
        return self._explain_other_numbers(fields.take(rows)) if len(rows) >= _MIN_VALUES else ""

    def _explain_other_numbers(self, fields: SampleFields) -> str:
        for key in self._list_keys(fields, _SCALES):
            ratios = {x: _measure_size(fields.values[x]) / size for x, size in zip(key.names, key.steps, strict=True)}
            limit = _RESCALED + len(fields) ** -0.5
            moved = max(
                [name for name, ratio in ratios.items() if ratio > limit or ratio < 1 / 2],
                [name for name, ratio in ratios.items() if ratio < 1 / limit or ratio > 2],
                key=len,
            )
            if len(moved) >= max(3, 0.75 * len(ratios)):
                return f"this file has other scales in {format_names(moved, 3)}"
        for precision in self._list_keys(fields, _PRECISION):
            gaps = {x: _find_rounding(fields.values[x][:1000]) for x in precision.names}
            gaps = {
                x: gap for (x, gap), usual in zip(gaps.items(), precision.steps, strict=True) if gap > _COARSER * usual
            }
            keys = (x for x in self._list_keys(fields, DISTINCTIVE, CLOSE) if x.generation == precision.generation)
            if gaps and all(any(gaps.get(x, 0) > step for x, step in zip(k.names, k.steps, strict=True)) for k in keys):
                return f"this file has coarser numbers in {format_names(gaps, 3)}"
        return ""


def _thin_out(rows: NDArray[np.intp]) -> NDArray[np.intp]:
    return rows[np.linspace(0, len(rows) - 1, min(len(rows), MAX_SKETCHED_ROWS)).round().astype(np.intp)]


def _measure_size(values: NDArray[Any]) -> float:
    return float(np.nansum(np.abs(values), dtype=np.float64)) / max(int((~np.isnan(values)).sum()), 1)


def _list_distinct(values: NDArray[Any]) -> NDArray[Any]:
    return np.unique(values[~np.isnan(values)])


def _find_rounding(values: NDArray[Any]) -> float:
    """Return the step to which numbers are rounded; 0 unless most of them lie one such step from the next."""
    gaps = np.diff(_list_distinct(values))
    return float(gaps.min()) if len(gaps) > 2 and np.median(gaps) < 1.5 * gaps.min() else 0.0


# -- sketches ----------------------------------------------------------------------------------------------------------
# Choose the few columns by which a row is still recognized after its others have been rounded, converted or removed.
#
# This is locality-sensitive hashing by bands (Indyk & Motwani 1998). Each *sketch* begins at another column, and takes
# as many as tell the rows of this table apart. Some take numbers as they are, and some on a grid.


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
