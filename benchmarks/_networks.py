"""What every candidate of engine.py trains: a network with the same initial weights, and the same images.

The images are MNIST's where its files are at hand, else uniformly random; for networks on 3×32×32 they are framed with
zeros and repeated in three channels. One process writes them to a folder, the candidates read their batches from there.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands.data.built_in import mnist
from manyhands.models.architectures.cnn import ChannelsLast, cnn
from manyhands.models.architectures.perceptron import perceptron

#: Batches that follow one another, and then again.
BATCHES = 8
LARGEST = 1000
IMAGES, LABELS = "images.npy", "labels.npy"


class Network(NamedTuple):
    """The shape of a sample, and the layers in order."""

    inputs: tuple[int, ...]
    layers: Callable[[], list[nn.Module]]


def _perceptron(*widths: int) -> list[nn.Module]:
    return list(perceptron((1, 28, 28), 10, hidden=widths))


def _cnn() -> list[nn.Module]:
    return list(cnn((1, 28, 28), 10, channels_last=False))


def _lenet() -> list[nn.Module]:
    first = [nn.Conv2d(3, 6, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)]
    last = [nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)]
    return [*first, nn.Flatten(), *last]


def _small_kernels() -> list[nn.Module]:
    first = [nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2)]
    return [*first, nn.Flatten(), nn.Linear(9216, 128), nn.ReLU(), nn.Linear(128, 10)]


def _vgg() -> list[nn.Module]:
    layers: list[nn.Module] = []
    for inputs, outputs in ((3, 32), (32, 64)):
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.ReLU()]
        layers += [nn.Conv2d(outputs, outputs, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)]
    return [*layers, nn.Flatten(), nn.Linear(4096, 10)]


NETWORKS = {
    "perceptron 784-50-10": Network((1, 28, 28), lambda: _perceptron(50)),
    "perceptron 784-512-512-10": Network((1, 28, 28), lambda: _perceptron(512, 512)),
    "cnn": Network((1, 28, 28), _cnn),
    "LeNet 6-16-120-84-10": Network((3, 32, 32), _lenet),
    "3×3 kernels 32-64-128-10": Network((1, 28, 28), _small_kernels),
    "VGG-like 32-32-64-64": Network((3, 32, 32), _vgg),
}


@dataclass(frozen=True)
class Work:
    """What one row trains: a network of `NETWORKS` with a global batch, on the images in ``folder``."""

    network: str
    batch: int
    folder: str

    @property
    def convolves(self) -> bool:
        """Whether the layout of images in memory matters."""
        return "perceptron" not in self.network

    def model(self, *, channels_last: bool) -> nn.Sequential:
        """Build the model, with the same initial weights at every call."""
        torch.manual_seed(0)
        layers = NETWORKS[self.network].layers()
        if not (channels_last and self.convolves):
            return nn.Sequential(*layers)
        model: nn.Sequential = nn.Sequential(ChannelsLast(), *layers).to(memory_format=torch.channels_last)  # type: ignore[call-overload]
        return model

    def batches(self, rank: int = 0, size: int = 1) -> list[tuple[Tensor, Tensor]]:
        """Return the contiguous shard of ``rank`` in each batch."""
        images = np.load(Path(self.folder, IMAGES), mmap_mode="r")
        labels = np.load(Path(self.folder, LABELS))
        result = []
        for i in range(BATCHES):
            lo, hi = (i * self.batch + r * self.batch // size for r in (rank, rank + 1))
            x = torch.from_numpy(images[lo:hi].copy())
            if NETWORKS[self.network].inputs == (3, 32, 32):
                x = F.pad(x, (2, 2, 2, 2)).repeat(1, 3, 1, 1)
            result.append((x, torch.from_numpy(labels[lo:hi].copy())))
        return result


def write_images(folder: Path) -> str:
    """Put the images of all batches into ``folder``; returns what they are."""
    n = BATCHES * LARGEST
    if mnist.find_local_folder() is None:
        torch.manual_seed(0)
        images, labels, source = torch.rand(n, 1, 28, 28), torch.randint(0, 10, (n,)), "uniformly random images"
    else:
        images, labels = mnist.mnist(limit=n).train.rows(torch.arange(n))
        source = "MNIST's images"
    np.save(folder / IMAGES, images.numpy())
    np.save(folder / LABELS, labels.numpy())
    return source
