"""Fingerprints of a built model and of loaded data, for the keys of caches.

A description is not enough for a key: ``auto`` is MNIST or the digits, depending on the files that are found, and a
live model keeps its identity when layers are added or frozen.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from manyhands._internal.cache import hash_key
from manyhands.tasks.data import Splits


def fingerprint_model(model: nn.Module) -> str:
    """Hash the layers of ``model`` with their options, and the layout of its tensors, but not their values."""
    tensors = [*model.named_parameters(), *model.named_buffers()]
    return _hash(repr(model), [(name, _layout(x), x.requires_grad) for name, x in tensors])


def fingerprint_data(splits: Splits) -> str:
    """Hash the origin of the data, its number of samples and the layout of the first one."""
    with torch.random.fork_rng(devices=[]):  # a data set may augment at random
        sample = splits.train.rows(torch.tensor([0]))
    return _hash(splits.name, splits.source, len(splits.train), splits.inputs, splits.classes, _layout(sample))


def _layout(tree: Any) -> Any:
    if isinstance(tree, torch.Tensor):
        return tuple(tree.shape), tree.dtype
    if isinstance(tree, Mapping):
        return {key: _layout(value) for key, value in tree.items()}
    return [_layout(item) for item in tree] if isinstance(tree, tuple | list) else type(tree).__name__


def _hash(*values: object) -> str:
    return hash_key(repr(values))
