"""Pad token sequences of different lengths into batches: our own, and samples as Hugging Face's libraries make them."""

import inspect
import itertools
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from manyhands._internal.number_checks import IGNORED_LABEL

LABEL_KEYS = ("labels", "label")


@dataclass(frozen=True)
class RaggedRows:
    """Rows of integers: row ``i`` is ``values[bounds[i] : bounds[i + 1]]``."""

    values: Tensor
    bounds: Tensor
    padding: int

    @classmethod
    def from_lists(cls, rows: Sequence[Sequence[int]], padding: int) -> RaggedRows:
        """Join rows that are to be padded with ``padding``."""
        values = np.fromiter(itertools.chain.from_iterable(rows), np.int32)
        return cls(torch.from_numpy(values), torch.tensor([0, *map(len, rows)]).cumsum(0), padding)

    def pad(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        """Return some rows, padded on the right, and a mask that is 0 at the padding."""
        starts, ends = self.bounds[indices], self.bounds[indices + 1]
        places = starts[:, None] + torch.arange(int((ends - starts).max()) if len(indices) else 1)
        mask = places < ends[:, None]
        return self.values[places * mask].long().masked_fill(~mask, self.padding), mask.long()


@dataclass(frozen=True)
class TokenSequences:
    """A data set for a model of transformers, with one target for each sequence or for each token."""

    inputs: Mapping[str, RaggedRows]  # ``input_ids``, and any ``decoder_input_ids`` or ``token_type_ids``
    target: RaggedRows | Tensor

    def __len__(self) -> int:
        return len(self.inputs["input_ids"].bounds) - 1

    @property
    def lengths(self) -> Tensor:
        """The tokens of each sample."""
        return torch.stack([rows.bounds.diff() for rows in self.inputs.values()]).sum(0)

    def __getitem__(self, index: int, /) -> tuple[dict[str, Tensor], Tensor]:
        inputs, target = self.rows(torch.tensor([range(len(self))[index]]))
        return {name: x[0] for name, x in inputs.items()}, target[0]

    def rows(self, indices: Tensor) -> tuple[dict[str, Tensor], Tensor]:
        """Return samples ``indices`` as one batch, whose inputs include an ``attention_mask``."""
        target = self.target[indices] if isinstance(self.target, Tensor) else self.target.pad(indices)[0]
        return pad_tokens(self.inputs, indices), target


def pad_tokens(inputs: Mapping[str, RaggedRows], indices: Tensor) -> dict[str, Tensor]:
    """Return some rows as the keyword arguments of a model, with an ``attention_mask``."""
    padded = {name: rows.pad(indices) for name, rows in inputs.items()}
    return {name: values for name, (values, _) in padded.items()} | {"attention_mask": padded["input_ids"][1]}


def has_token_targets(data: object) -> bool:
    """Return whether a data set has sequences of different lengths with a target for each token."""
    return isinstance(data, TokenSequences) and isinstance(data.target, RaggedRows)


def is_arrow_dataset(items: object, kind: str = "Dataset") -> bool:
    """Return whether ``items`` is a ``Dataset``, or another ``kind`` of object, of the library datasets."""
    return isinstance(items, getattr(sys.modules.get("datasets"), kind, ()))


def is_tokenized(items: object, first: object) -> bool:
    """Return whether samples, such as the ``first``, are inputs for transformers that torch alone cannot batch."""
    if not isinstance(first, Mapping):
        return False
    inputs = first.get("input_ids", first.get("pixel_values"))
    return isinstance(inputs, list) or (inputs is not None and is_arrow_dataset(items))


class PaddingCollator:
    """Pads each field of a batch on the right to its longest sample. Fields that are not numbers stay lists."""

    def __init__(self) -> None:
        self._padding_token = 0
        self._accepted: set[str] | None = None

    def adapt_to_model(self, model: nn.Module) -> None:
        """For a model of transformers, pad with its token and keep only its arguments, as ``Trainer`` does."""
        inner: Any = next((module for module in model.modules() if hasattr(type(module), "config_class")), None)
        if inner is not None and hasattr(model, "save_pretrained"):
            self._padding_token = getattr(inner.config, "pad_token_id", None) or 0
            self._accepted = {*inspect.signature(inner.forward).parameters, "labels"}

    def __call__(self, samples: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Return one batch."""
        fields = {name: [sample[name] for sample in samples] for name in samples[0]}
        if self._accepted is not None:
            if "label" in fields:
                fields.setdefault("labels", fields["label"])
            if "input_ids" in fields:
                fields.setdefault("attention_mask", [[1] * len(row) for row in fields["input_ids"]])
            fields = {name: values for name, values in fields.items() if name in self._accepted}
        return {name: self._join(name, values) for name, values in fields.items()}

    def _join(self, name: str, values: list[Any]) -> Tensor | list[Any]:
        try:
            rows = [torch.as_tensor(value) for value in values]
        except TypeError, ValueError, RuntimeError:
            return values
        if not rows[0].dim():
            return torch.stack(rows)
        padding = IGNORED_LABEL if name in LABEL_KEYS else self._padding_token if name.endswith("input_ids") else 0
        return pad_sequence(rows, batch_first=True, padding_value=padding)


def find_class_names(items: Any) -> tuple[str, ...] | None:
    """Return the names of a ``datasets.Dataset``'s labels, if it declares them."""
    features = items.features if is_arrow_dataset(items) else {}
    feature = next((features[key] for key in LABEL_KEYS if key in features), None)
    names = getattr(getattr(feature, "feature", feature), "names", None)
    return None if names is None else tuple(names)


def find_highest_label(items: Any) -> int | None:
    """Return the highest of the ``labels`` of samples that are mappings in memory; None for other data."""
    if is_arrow_dataset(items):
        key = next((key for key in LABEL_KEYS if key in items.column_names), None)
        batches = [] if key is None else items.select_columns(key).with_format("numpy").iter(batch_size=1000)
        labels = (label for batch in batches for label in batch[key])
    elif isinstance(items, list | tuple):
        labels = (item[key] for item in items for key in LABEL_KEYS if key in item)
    else:
        return None
    arrays = (np.asarray(label.cpu() if isinstance(label, Tensor) else label) for label in labels)
    return max((int(array.max()) for array in arrays if array.size and array.dtype.kind in "iu"), default=None)
