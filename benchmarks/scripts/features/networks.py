"""The models that both sides of a comparison use."""

from collections.abc import Sequence
from math import prod

from torch import Tensor, nn


class GatedNetwork(nn.Module):
    """Residual blocks with gated linear units."""

    def __init__(self, inputs: Sequence[int], classes: int, width: int = 96) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(prod(inputs), width), nn.Linear(width, classes)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GLU(), nn.Linear(2 * width, width))
            for _ in range(3)
        )

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits."""
        x = self.first(x.flatten(1))
        for block in self.blocks:
            x = x + block(x)
        return self.last(x)
