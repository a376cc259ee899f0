"""Assemble the `Splits` of a file from its samples."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.data.dataset import Arrays, Dataset, Splits
from manyhands.data.sequences import RaggedRows
from manyhands.data.user_files.options import REGRESSION_LOSS


def split_arrays(inputs: Any, target: Tensor, is_test: NDArray[np.bool_]) -> tuple[Arrays, Arrays]:
    """Return the training and the test samples, each in their original order."""
    whole = Arrays(inputs, target)
    train, test = (Arrays(*whole.rows(torch.from_numpy(np.flatnonzero(mask)))) for mask in (~is_test, is_test))
    return train, test


def build_splits(
    train: Dataset,
    test: Dataset,
    *,
    unit: str,
    description: dict[str, Any],
    notes: Sequence[str],
    class_names: Sequence[str] | None = None,
    outputs: int | None = None,
    test_places: NDArray[np.intp] | None = None,
    differences: Sequence[str] = (),
) -> Splits:
    """Return `Splits` that `reader.read_file` has yet to name. ``outputs`` counts if there are no ``class_names``."""
    inputs, target = train.rows(torch.tensor([0]))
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
        description={"train_samples": len(train), "test_samples": len(test), **description},
        differences=tuple(differences),
        test_places=None if test_places is None else torch.from_numpy(test_places),
    )


def get_targets(data: Any) -> Tensor:
    """Return the targets of all samples of a file's training or test set; for sequences, end to end."""
    target: Tensor | RaggedRows = getattr(data, "items", data).target
    return target.values if isinstance(target, RaggedRows) else target
