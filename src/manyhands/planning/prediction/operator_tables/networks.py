"""Small benchmark networks of many kinds and sizes, whose training steps supply the table of operator times.

Each network has several batch sizes, from one that fits a cache to one that does not. Each batch size uses another
optimizer, since updates depend on parameters, not on samples. A step takes less than about 50 ms of a core, so that a
slot of a few tenths of a second holds several. The order is chosen so that a run cut short still covers every kind.

Not covered, so estimated by rooflines: attention with a mask, 3D convolutions, sparse tables and lower precision.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, zip_longest
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.tasks import models

OPTIMIZERS = ("sgd(lr=0.001)", "sgd(lr=0.001, momentum=0.9)", "adam(lr=0.0001)", "adamw(lr=0.0001)")


@dataclass(frozen=True)
class BenchmarkNetwork:
    """A benchmark model, given as a spec string that can be sent to workers, with its input shape and batch sizes."""

    model: str
    inputs: tuple[int, ...]
    classes: int
    batches: tuple[int, ...]
    #: Whether inputs are token ids instead of values; each position then has its own class, unless ``one_class``.
    words: bool = False
    one_class: bool = False

    def build(self) -> nn.Module:
        """Build the model with new random weights."""
        return models.build(self.model, inputs=self.inputs, classes=self.classes).train()

    def make_samples(self, n: int) -> tuple[Tensor, Tensor]:
        """Return ``n`` random inputs and targets."""
        shape = (n, *self.inputs)
        inputs = torch.randint(self.classes, shape) if self.words else torch.randn(shape)
        return inputs, torch.randint(self.classes, shape if self.words and not self.one_class else (n,))


@dataclass(frozen=True)
class BenchmarkWorkload:
    """One benchmark network at one batch size with one optimizer."""

    network: BenchmarkNetwork
    batch: int
    optimizer: str


_THIS_MODULE = "manyhands.planning.prediction.operator_tables.networks"


def _make_perceptron(
    hidden: Any, inputs: int, classes: int, *batches: int, activation: str = "relu"
) -> BenchmarkNetwork:
    return BenchmarkNetwork(f"perceptron(hidden={hidden}, activation='{activation}')", (inputs,), classes, batches)


NETWORKS: tuple[BenchmarkNetwork, ...] = (
    _make_perceptron(128, 784, 10, 8, 64, 512),
    BenchmarkNetwork("cnn", (1, 28, 28), 10, (4, 32, 128)),
    BenchmarkNetwork("gpt(layers=1, width=128, heads=4)", (64,), 65, (2, 8, 24), words=True),
    BenchmarkNetwork(f"{_THIS_MODULE}:Lstm(width=128)", (28,), 10, (8, 32, 128), words=True, one_class=True),
    BenchmarkNetwork("alexnet(scale=0.25)", (3, 64, 64), 10, (4, 16, 64)),
    BenchmarkNetwork(f"{_THIS_MODULE}:residual(width=16)", (3, 32, 32), 10, (4, 12, 32)),
    _make_perceptron(32, 784, 10, 16, 128, 1024),
    BenchmarkNetwork("gpt(layers=1, width=64, heads=4)", (32,), 65, (4, 16, 64), words=True),
    BenchmarkNetwork(f"{_THIS_MODULE}:plain(width=16)", (3, 32, 32), 10, (8, 40)),
    BenchmarkNetwork("logistic", (784,), 10, (16, 128, 1024)),
    _make_perceptron((512, 512), 784, 10, 8, 64, 512),
    BenchmarkNetwork("cnn", (3, 32, 32), 10, (8, 64)),
    BenchmarkNetwork(f"{_THIS_MODULE}:Words(width=64)", (64,), 4000, (8, 64), words=True, one_class=True),
    BenchmarkNetwork("gpt(layers=1, width=256, heads=8)", (64,), 65, (1, 3, 8), words=True),
    BenchmarkNetwork(f"{_THIS_MODULE}:Lstm(width=32)", (28,), 10, (16, 64, 256), words=True, one_class=True),
    _make_perceptron((64, 64, 64), 64, 10, 4, 32, 256, activation="tanh"),
    BenchmarkNetwork("alexnet(scale=0.125)", (3, 64, 64), 100, (8, 32)),
    BenchmarkNetwork(f"{_THIS_MODULE}:Lstm(width=64)", (16,), 40, (4, 24, 96), words=True, one_class=True),
    BenchmarkNetwork(f"{_THIS_MODULE}:residual(width=32)", (3, 32, 32), 100, (2, 8)),
    _make_perceptron((1024, 256), 256, 100, 8, 64, 256),
    BenchmarkNetwork(f"{_THIS_MODULE}:plain(width=48)", (16, 16, 16), 100, (4, 16)),
    BenchmarkNetwork(f"{_THIS_MODULE}:Lstm(width=256)", (16,), 65, (4, 16, 48), words=True, one_class=True),
    BenchmarkNetwork("gpt(layers=1, width=96, heads=2)", (128,), 200, (2, 8), words=True),
    _make_perceptron((2048,), 1024, 10, 16, 128, activation="gelu"),
    BenchmarkNetwork("cnn(channels_last=False)", (1, 28, 28), 10, (4, 32)),
    _make_perceptron((256, 128), 32, 2, 32, 256, 2048, activation="sigmoid"),
    BenchmarkNetwork(f"{_THIS_MODULE}:Words(width=256)", (32,), 1000, (8, 64), words=True, one_class=True),
)


def list_workloads(networks: Sequence[BenchmarkNetwork] = NETWORKS) -> list[BenchmarkWorkload]:
    """List every network at its middle batch size, then at its other sizes, cycling through the optimizers."""
    rows = []
    for i, network in enumerate(networks):
        middle = len(network.batches) // 2
        batches = [network.batches[middle], *network.batches[:middle], *network.batches[middle + 1 :]]
        rows.append(
            [
                BenchmarkWorkload(network, batch, OPTIMIZERS[(i + k) % len(OPTIMIZERS)])
                for k, batch in enumerate(batches)
            ]
        )
    return [cell for cell in chain(*zip_longest(*rows)) if cell is not None]


# -- kinds that the registry of models does not have -------------------------------------------------------------------


class Lstm(nn.Module):
    """Classifies a text by the last state of an LSTM over its embedded words, ``(n, length) → (n, classes)``."""

    def __init__(self, inputs: tuple[int, ...], classes: int, *, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(classes, width)
        self.layer = nn.LSTM(width, width, batch_first=True)
        self.output = nn.Linear(width, classes)

    def forward(self, words: Tensor) -> Tensor:
        states, _ = self.layer(self.embedding(words))
        logits: Tensor = self.output(states[:, -1])
        return logits


class Words(nn.Module):
    """Classifies a text by the mean of its embedded words and two linear layers, ``(n, length) → (n, classes)``."""

    def __init__(self, inputs: tuple[int, ...], classes: int, *, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(classes, width)
        self.hidden = nn.Linear(width, width)
        self.output = nn.Linear(width, classes)

    def forward(self, words: Tensor) -> Tensor:
        logits: Tensor = self.output(torch.relu(self.hidden(self.embedding(words).mean(1))))
        return logits


class _ResidualBlock(nn.Module):
    def __init__(self, c_in: int, c_out: int, stride: int) -> None:
        super().__init__()
        self.main = nn.Sequential(
            nn.Conv2d(c_in, c_out, 3, stride, 1, bias=False),
            nn.BatchNorm2d(c_out),
            nn.ReLU(),
            nn.Conv2d(c_out, c_out, 3, 1, 1, bias=False),
            nn.BatchNorm2d(c_out),
        )
        same = c_in == c_out and stride == 1
        self.shortcut = nn.Identity() if same else nn.Conv2d(c_in, c_out, 1, stride, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(self.main(x) + self.shortcut(x))


def residual(inputs: tuple[int, ...], classes: int, *, width: int) -> nn.Module:
    """Build a small residual network, ``(n, channels, height, width) → (n, classes)``."""
    return nn.Sequential(
        nn.Conv2d(inputs[0], width, 3, 1, 1, bias=False), nn.BatchNorm2d(width), nn.ReLU(),
        _ResidualBlock(width, width, 1), _ResidualBlock(width, 2 * width, 2), _ResidualBlock(2 * width, 4 * width, 2),
        nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4 * width, classes),
    )  # fmt: skip


def plain(inputs: tuple[int, ...], classes: int, *, width: int) -> nn.Module:
    """Build a VGG-like network: 3×3 and 1×1 convolutions with pooling and without normalization."""
    return nn.Sequential(
        nn.Conv2d(inputs[0], width, 3, padding=1), nn.ReLU(), nn.Conv2d(width, width, 3, padding=1), nn.ReLU(),
        nn.MaxPool2d(2), nn.Conv2d(width, 2 * width, 3, padding=1), nn.ReLU(), nn.Conv2d(2 * width, 2 * width, 1),
        nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(0.1), nn.Flatten(),
        nn.Linear(2 * width * (inputs[1] // 4) * (inputs[2] // 4), 128), nn.ReLU(), nn.Linear(128, classes),
    )  # fmt: skip
