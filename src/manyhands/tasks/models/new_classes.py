"""Give a trained classifier outputs for the classes that further training appends."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from manyhands.tasks.models.weights import StoredTensor


def is_extension(stored: Sequence[str], wanted: Sequence[str] | None) -> bool:
    """Return whether the ``wanted`` classes are the ``stored`` ones, and further ones after them."""
    return wanted is not None and 1 < len(stored) < len(wanted) and list(wanted[: len(stored)]) == list(stored)


def is_longer(shape: Sequence[int], stored: Sequence[int]) -> bool:
    """Return whether a tensor differs from a stored one only by further rows."""
    return len(shape) == len(stored) > 0 and shape[0] > stored[0] and tuple(shape[1:]) == tuple(stored[1:])


def append_rows(stored: Tensor, count: int) -> Tensor:
    """Return ``count`` rows, of which the new ones are the mean. So no new class wins until it has been learned."""
    return torch.cat([stored, stored.mean(0, keepdim=True).expand(count - len(stored), *stored.shape[1:])])


@torch.no_grad()
def load_shorter_tensors(model: nn.Module, stored: Mapping[str, StoredTensor], classes: int) -> list[str]:
    """Load the tensors with a row for each of the stored ``classes``, if the model has more; return their names."""
    loaded = []
    for name, tensor in model.state_dict(keep_vars=True).items():
        if name in stored and is_longer(tensor.shape, stored[name].shape) and stored[name].shape[0] == classes:
            if not tensor.is_meta:
                tensor.copy_(append_rows(stored[name].map(), len(tensor)))
            loaded.append(name)
    return loaded
