"""What is asked of a published model, and what is known about it once it is built."""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

import torch

from manyhands._internal.model_names import PretrainedSpec
from manyhands.errors import BadInput

RANDOM_WEIGHTS_NOTE = "it has a configuration but no weights, so it starts from random ones"


@dataclass(frozen=True)
class ModelRequest:
    """A published model's name and options, and the data that it is built for."""

    spec: PretrainedSpec
    dtype: torch.dtype
    loads_weights: bool
    options: dict[str, Any]  # those for the library
    inputs: tuple[int, ...] | None
    classes: int | None
    sample: tuple[Any, Any] | None  # a batch of one, if the data is known
    returns_loss: bool
    class_names: tuple[str, ...] | None = None

    def make_error(self, reason: str) -> BadInput:
        """Return the error that rejects this model for ``reason``."""
        return self.spec.make_error(reason)


@dataclass
class BuildReport:
    """How a published model was built. With ``options`` and ``adapter``, it can be built again without the data."""

    notes: list[str] = field(default_factory=list)  # for the user
    options: dict[str, Any] = field(default_factory=dict)  # what the data and the hub have decided
    has_weights: bool = True  # otherwise it starts from random ones
    adapter: dict[str, Any] | None = None  # the fields of a ``LoraConfig``
    weights_digest: str | None = None  # of the files that were loaded

    @property
    def base_digest(self) -> str | None:
        """The checksum of the weights below an adapter, which checkpoints leave out; None without an adapter."""
        return None if self.adapter is None else self.weights_digest

    def note_unloaded(self, keys: Collection[str]) -> None:
        """Add a note on the stored tensors that the model has no place for, if there are any."""
        if keys:
            more = f" and {len(keys) - 4:,} more" if len(keys) > 4 else ""
            self.notes.append(f"stored tensors that are not loaded: {', '.join(sorted(keys)[:4])}{more}")
