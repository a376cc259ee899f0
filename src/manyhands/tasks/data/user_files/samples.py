"""Assemble the `Splits` of a file from its samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.tasks.data.dataset import Arrays, Dataset, Splits
from manyhands.tasks.data.sequences import RaggedRows
from manyhands.tasks.data.user_files.known import get_fingerprints
from manyhands.tasks.data.user_files.options import REGRESSION_LOSS, format_names
from manyhands.tasks.data.user_files.split import SampleSplit, repeats_by_chance


def split_arrays(inputs: Any, target: Tensor, is_test: NDArray[np.bool_]) -> tuple[Arrays, Arrays]:
    """Return the training and the test samples, each in their original order."""
    whole = Arrays(inputs, target)
    train, test = (Arrays(*whole.rows(torch.from_numpy(np.flatnonzero(mask)))) for mask in (~is_test, is_test))
    return train, test


def build_splits(
    train: Dataset,
    test: Dataset,
    *,
    sides: SampleSplit,
    known: Mapping[str, Any],
    unit: str,
    description: dict[str, Any],
    notes: Sequence[str],
    class_names: Sequence[str] | None = None,
    outputs: int | None = None,
    test_places: NDArray[np.intp] | None = None,
    differences: Sequence[str] = (),
    counted: str = "",
) -> Splits:
    """Return `Splits` that `reader.read_file` has yet to name. ``outputs`` counts if there are no ``class_names``.

    ``counted``: what the ``sides`` are of, if that is not the ``unit``.
    """
    inputs, target = train.rows(torch.tensor([0]))
    earlier, is_scored = get_fingerprints(known), known.get("is_scored", False)
    fingerprints = earlier if is_scored else earlier.add_training(sides.fields, sides.is_test)
    found: dict[str, Any] = {"split": dict(sides.rule)} if sides.rule else {}
    if len(test) or is_scored:
        overlap = fingerprints.compare(sides.fields, np.flatnonzero(sides.is_test | (not len(test))))._asdict()
        if sides.changed:
            overlap["unknown"] = f"the file has been edited: {sides.changed:,} changed copies were kept out of the test"
        elif overlap["trained"] < overlap["samples"]:
            overlap["unknown"] = earlier.explain_unknown(sides.fields)
        is_by_chance = {**known.get("split", {}), **sides.rule}.get("repeats_by_chance", False)
        is_by_chance = is_by_chance or bool(overlap["trained"] and not is_scored and repeats_by_chance(sides.fields))
        found["overlap"] = overlap | {"unit": counted or unit.partition(",")[0], "is_by_chance": is_by_chance}
    notes = [*notes, *sides.notes]
    for part, verb in ((train, "trained on"), (test, "tested")) if class_names and len(test) and not is_scored else ():
        counts = get_targets(part).bincount(minlength=len(class_names or ())).tolist()
        if absent := [name for name, count in zip(class_names or (), counts, strict=True) if not count]:
            notes.append(f"classes of which no sample is {verb}: {format_names(absent)}")
    return Splits(
        train,
        test if len(test) else None,
        inputs=tuple(inputs.shape[1:]) if isinstance(inputs, Tensor) else None,
        classes=outputs if class_names is None else len(class_names),
        name="",
        source=f"{len(train):,} training + {len(test):,} test {unit}",
        class_names=None if class_names is None else tuple(class_names),
        loss=REGRESSION_LOSS if target.is_floating_point() else None,
        notes=tuple(notes),
        description={"train_samples": len(train), "test_samples": len(test), **description, **found},
        fingerprints=None if is_scored else fingerprints.as_tensors(),
        differences=tuple(differences),
        test_places=None if test_places is None else torch.from_numpy(test_places),
    )


def get_targets(data: Any) -> Tensor:
    """Return the targets of all samples of a file's training or test set; for sequences, end to end."""
    target: Tensor | RaggedRows = getattr(data, "items", data).target
    return target.values if isinstance(target, RaggedRows) else target
