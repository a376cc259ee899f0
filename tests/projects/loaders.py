"""Projects whose samples come from a `DataLoader` or a stream."""

import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, WeightedRandomSampler

from tests.projects.layers import X, Y, perceptron
from tests.projects.project import Project


def weighted_sampler():
    """Rare classes are drawn as often as others."""
    weights = (1 / Y.bincount())[Y]
    sampler = WeightedRandomSampler(weights, 30, generator=torch.Generator().manual_seed(7))
    return Project(perceptron, DataLoader(TensorDataset(X, Y), batch_size=8, sampler=sampler))


class Recordings:
    """Sequences of varying lengths."""

    def __len__(self):
        return len(X)

    def __getitem__(self, i):
        return X[i].repeat(1 + i % 3), Y[i]


def padded(items):
    sounds, kinds = zip(*items, strict=True)
    return pad_sequence(sounds, batch_first=True), torch.stack(kinds)


class Listener(nn.Module):
    """Is invariant to trailing zeros, since each worker pads to the longest sequence of its share."""

    def __init__(self):
        super().__init__()
        self.convolution, self.last = nn.Conv1d(1, 4, 3, padding=2, bias=False), nn.Linear(4, 3)

    def forward(self, x):
        return self.last(self.convolution(x[:, None]).relu().amax(2))


def own_collate_fn():
    options = {"shuffle": True, "drop_last": True, "generator": torch.Generator().manual_seed(8)}
    return Project(Listener, DataLoader(Recordings(), batch_size=7, collate_fn=padded, **options))


class Lines(IterableDataset):
    """Streams the lines of a log in order."""

    def __iter__(self):
        yield from zip(X, Y, strict=True)


def stream():
    return Project(perceptron, Lines(), batch_size=7)
