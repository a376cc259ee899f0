"""Ten networks of the kinds that people bring. Frozen: written before the trials were, and never used to tune them.

Each is ``validation.unseen:NAME``, with the data and loss of `NETWORKS`. Samples are random, since only time counts.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

SAMPLES, WORDS, LENGTH = 6144, 200, 16


def _seeded() -> torch.Generator:
    return torch.Generator().manual_seed(0)


def _labels() -> Tensor:
    return torch.arange(SAMPLES) % 10


def images() -> tuple[Tensor, Tensor]:
    """Color images of 16 × 16."""
    return torch.randn(SAMPLES, 3, 16, 16, generator=_seeded()), _labels()


def table() -> tuple[Tensor, Tensor]:
    """Rows of 40 features, with a class."""
    return torch.randn(SAMPLES, 40, generator=_seeded()), _labels()


def prices() -> tuple[Tensor, Tensor]:
    """Rows of 40 features, with a number."""
    rows, _ = table()
    return rows, rows[:, :1].sin()


def sentences() -> tuple[Tensor, Tensor]:
    """Words, with a class."""
    return torch.randint(WORDS, (SAMPLES, LENGTH), generator=_seeded()), _labels()


def text() -> tuple[Tensor, Tensor]:
    """Words, with the next word."""
    words, _ = sentences()
    return words[:, :-1], words[:, -1]


class Signals(Dataset[tuple[Tensor, int]]):
    """Signals that are read and normalized one by one."""

    def __init__(self) -> None:
        self.rows = torch.randn(SAMPLES, 2, 64, generator=_seeded())

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return self.rows[index] - self.rows[index].mean(), index % 10


def signals() -> Signals:
    """A data set of the user's own."""
    return Signals()


class Shortcut(nn.Sequential):
    """Layers beside a shortcut."""

    def forward(self, x: Tensor) -> Tensor:
        """Add the shortcut to the main path."""
        return torch.relu(x + super().forward(x))


class LastOutput(nn.Module):
    """Follows a recurrent layer."""

    def forward(self, outputs: tuple[Tensor, object]) -> Tensor:
        """The output at the last word."""
        return outputs[0][:, -1]


class FineTuned(nn.Module):
    """A frozen body, a head that learns and one that is not used."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(40, 256), nn.GELU(), nn.Linear(256, 128)).requires_grad_(False)
        self.head, self.unused = nn.Linear(128, 10), nn.Linear(128, 100)

    def forward(self, x: Tensor) -> Tensor:
        """Scores of the classes."""
        return self.head(self.body(x))


def _pooled(channels: int) -> nn.Module:
    return nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, 10))


def residual() -> nn.Module:
    """Three residual blocks."""
    blocks = (Shortcut(nn.Conv2d(16, 16, 3, padding=1), nn.BatchNorm2d(16)) for _ in range(3))
    return nn.Sequential(nn.Conv2d(3, 16, 3, 2, 1), *blocks, _pooled(16))


def convolutional() -> nn.Module:
    """Two convolutions."""
    first = (nn.Conv2d(3, 12, 3), nn.ReLU(), nn.MaxPool2d(2))
    return nn.Sequential(*first, nn.Conv2d(12, 24, 3), nn.ReLU(), nn.Flatten(), nn.Linear(600, 10))


def separable() -> nn.Module:
    """A depthwise and a pointwise convolution."""
    block = (nn.Conv2d(24, 24, 3, groups=24), nn.GroupNorm(4, 24), nn.SiLU(), nn.Conv2d(24, 48, 1))
    return nn.Sequential(nn.Conv2d(3, 24, 3, 2, 1), *block, _pooled(48))


def language() -> nn.Module:
    """An LSTM language model."""
    return nn.Sequential(nn.Embedding(WORDS, 32), nn.LSTM(32, 64, batch_first=True), LastOutput(), nn.Linear(64, WORDS))


def transformer() -> nn.Module:
    """One encoder layer."""
    layer = nn.TransformerEncoderLayer(32, 2, 64, batch_first=True)
    return nn.Sequential(nn.Embedding(WORDS, 32), layer, nn.Flatten(), nn.Linear(32 * LENGTH, 10))


def bag() -> nn.Module:
    """A bag of words with a large table."""
    return nn.Sequential(nn.EmbeddingBag(10_000, 32), nn.Linear(32, 10))


def fine_tuned() -> nn.Module:
    """Frozen and unused layers."""
    return FineTuned()


def regression() -> nn.Module:
    """A small regression."""
    return nn.Sequential(nn.Linear(40, 32), nn.Tanh(), nn.Linear(32, 1))


def wide() -> nn.Module:
    """Wide layers with dropout."""
    first = (nn.Linear(40, 512), nn.LayerNorm(512), nn.ReLU(), nn.Dropout(0.2))
    return nn.Sequential(*first, nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10))


def temporal() -> nn.Module:
    """Convolutions over time."""
    return nn.Sequential(nn.Conv1d(2, 16, 5, 2), nn.ELU(), nn.Conv1d(16, 16, 5, 2), nn.Flatten(), nn.Linear(208, 10))


SGD, ADAM = "sgd(lr=0.01, momentum=0.9)", "adam(lr=0.001)"
#: By network: its data, loss and optimizer.
NETWORKS = {
    "residual": ("images", "cross_entropy", SGD),
    "convolutional": ("images", "cross_entropy", SGD),
    "separable": ("images", "cross_entropy", ADAM),
    "language": ("text", "cross_entropy", ADAM),
    "transformer": ("sentences", "cross_entropy", ADAM),
    "bag": ("sentences", "cross_entropy", SGD),
    "fine_tuned": ("table", "cross_entropy", ADAM),
    "regression": ("prices", "torch.nn:MSELoss", SGD),
    "wide": ("table", "cross_entropy", ADAM),
    "temporal": ("signals", "cross_entropy", SGD),
}
BATCH_SIZES = (32, 96, 256)
