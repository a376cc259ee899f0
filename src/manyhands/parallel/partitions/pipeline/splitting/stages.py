"""The stages of a model, whether `sequential` or `replay` has split it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torch import nn

from manyhands.errors import BadInput


@dataclass(frozen=True)
class PipelineStages:
    """A model split into stages; prints the first module and the parameter count of each."""

    stages: tuple[nn.Module, ...]
    #: The names of the modules with which stages begin.
    first_modules: tuple[str, ...]

    def __str__(self) -> str:
        lines = [
            f"stage {k} from {name}: {sum(p.numel() for p in stage.parameters()):,} parameters"
            for k, (name, stage) in enumerate(zip(self.first_modules, self.stages, strict=True))
        ]
        return "\n".join(lines)


def check_split_order(names: Sequence[str], name: str, start: int, previous_start: int) -> None:
    """Raise `BadInput` unless the stage from ``name``, one of ``names``, begins at a later part than the one before."""
    if start <= previous_start:
        raise BadInput(
            f'cut="{", ".join(names)}": {name} '
            f"{'is the first module' if start == 0 else 'does not come after the module named before it'}. Name "
            "modules in the order of the forward pass, without the first."
        )
