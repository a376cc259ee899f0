"""A model and a loss that change every kind of state in each call, and a snapshot of that state."""

import random
import threading

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F


class Stateful(nn.Module):
    """A layer that initializes itself from its first batch, counts, caches and draws."""

    def __init__(self):
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(8))
        self.register_buffer("calls", torch.zeros(()))
        self.table = None
        self.log = {"sizes": [], "hooks": []}
        self.generators = torch.Generator().manual_seed(0), random.Random(0), np.random.default_rng(0)
        self.lock = threading.Lock()
        self.register_forward_pre_hook(self.count)
        self.register_forward_hook(lambda *_: self.log["hooks"].append("after"))

    def count(self, *_):
        self.log["hooks"].append("before")

    def forward(self, x):
        with self.lock:
            self.log["sizes"].append(len(x))
        self.calls += 1
        if self.table is None:
            self.table = torch.arange(8.0).cos()
            self.shift.data.copy_(-x.detach().mean(0))
        for generator in (self.generators[0], None):
            torch.rand(1, generator=generator)
        for generator in (*self.generators[1:], random, np.random):
            generator.random()
        return x + self.shift + self.table


class StatefulLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = Stateful()

    def forward(self, outputs, target):
        return F.cross_entropy(self.inner(outputs), target)


def build_stateful_model():
    """Return a model of tokens whose embedding is large enough to be shared, and rewrites its rows."""
    layers = nn.Embedding(4096, 8, max_norm=0.5), Stateful(), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.ReLU()
    return nn.Sequential(*layers, nn.Linear(8, 8))


def take_snapshot(*models):
    """Describe all state of the models and the global generators, with the addresses of tensors."""
    return describe([*models, torch.default_generator, random.getstate(), np.random.get_state()])


def describe(x):
    match x:
        case nn.Module():
            return type(x), describe(vars(x))
        case dict():
            return {key: describe(value) for key, value in x.items()}
        case list() | tuple():
            return [describe(item) for item in x]
        case torch.Tensor() if not nn.parameter.is_lazy(x):
            return id(x), x.data_ptr(), x._version, x.tolist(), x.is_leaf and describe(x.grad)
        case torch.Generator():
            return x.get_state().tolist()
        case random.Random():
            return x.getstate()
        case np.random.Generator():
            return x.bit_generator.state
    return repr(x)
