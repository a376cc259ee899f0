"""Token sequences of different lengths, which are stored end to end and padded to the longest of each batch."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor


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
