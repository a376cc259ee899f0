"""Models with stateful, normalizing, frozen, unused or shared layers."""

import functools
import warnings

import torch
from torch import nn
from torch.nn.utils import parametrizations

import manyhands as mh
from tests.projects.project import Project

X = torch.randn(24, 6, generator=torch.Generator().manual_seed(1))
Y = (X[:, 0] * 2 + X[:, 1]).round().long().clamp(-1, 1) + 1


def perceptron(wrap=lambda layer: layer):
    return nn.Sequential(wrap(nn.Linear(6, 12)), nn.Tanh(), nn.Linear(12, 3))


def normalised():
    convolutions = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Conv2d(4, 4, 3), nn.BatchNorm2d(4)
    return nn.Sequential(*convolutions, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4, 3))


def batch_norm():
    x = torch.randn(24, 1, 8, 8, generator=torch.Generator().manual_seed(2)) + Y[:, None, None, None]
    return Project(normalised, (x, Y), in_parts=True)


def contrastive(outputs, target):
    """Return a contrastive loss: each sample has to be matched with its other half within the batch."""
    a, b = (mh.gather(nn.functional.normalize(half, dim=1)) for half in outputs.chunk(2, dim=1))
    return nn.functional.cross_entropy(a @ b.T / 0.5, torch.arange(len(a)))


def projection():
    return nn.Linear(6, 8)


def whole_batch():
    return Project(projection, (X, Y), loss=contrastive, tested=False)


class Tuned(nn.Module):
    """A pretrained body with a new head."""

    def __init__(self, *, frozen):
        super().__init__()
        self.body, self.head = perceptron(), nn.Linear(3, 3)
        self.body.requires_grad_(not frozen)

    def forward(self, x):
        return self.head(self.body(x))


def frozen_layers():
    return Project(functools.partial(Tuned, frozen=True), (X, Y))


def head_alone(named_parameters):
    return torch.optim.SGD([p for name, p in named_parameters if name.startswith("head")], lr=0.1)


def optimizer_of_a_part():
    return Project(functools.partial(Tuned, frozen=False), (X, Y), optimizer=head_alone)


def first_rows(gradient):
    """Of the first layer only these are learnt."""
    return gradient * (torch.arange(len(gradient)) < 5).view(-1, *(1,) * (gradient.dim() - 1))


def half_frozen():
    model = perceptron()
    model[0].weight.register_hook(first_rows)
    return model


def masked_gradients():
    return Project(half_frozen, (X, Y))


class NowAndThen(nn.Module):
    """Skips its middle layer in every other step."""

    def __init__(self):
        super().__init__()
        self.first, self.middle, self.last = nn.Linear(6, 8), nn.Linear(8, 8), nn.Linear(8, 3)
        self.calls = 0

    def forward(self, x):
        self.calls += self.training
        x = self.first(x).tanh()
        return self.last(x + self.middle(x).tanh() if self.calls % 2 else x)


def used_now_and_then():
    return Project(NowAndThen, (X, Y))


def weight_norm():
    return Project(functools.partial(perceptron, parametrizations.weight_norm), (X, Y))


def old_norm(layer):
    with warnings.catch_warnings(action="ignore"):  # torch would rather have the new one
        return nn.utils.weight_norm(layer)


def old_weight_norm():
    return Project(functools.partial(perceptron, old_norm), (X, Y))


def spectral_norm():
    return Project(functools.partial(perceptron, parametrizations.spectral_norm), (X, Y))


def old_spectral_norm():
    return Project(functools.partial(perceptron, nn.utils.spectral_norm), (X, Y))


class Mixture(nn.Module):
    """Has parameters that belong to no layer."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(6, 3), nn.Linear(6, 3)])
        self.temperature = nn.Parameter(torch.tensor(1.0))
        self.weights = nn.ParameterDict({"first": torch.ones(3), "second": torch.zeros(3)})

    def forward(self, x):
        outputs = (layer(x) * w for layer, w in zip(self.layers, self.weights.values(), strict=True))
        return sum(outputs) / self.temperature


def own_parameters():
    return Project(Mixture, (X, Y))


class Centred(nn.Module):
    """Subtracts a moving average of its inputs, which no parameter learns."""

    def __init__(self):
        super().__init__()
        self.last = nn.Linear(6, 3)
        self.register_buffer("mean", torch.ones(6))

    def forward(self, x):
        centred = x - self.mean
        if self.training:
            self.mean.lerp_(x.mean(0), 0.1)
        return self.last(centred)


def moving_average():
    return Project(Centred, (X, Y))


class Growing(nn.Module):
    """Has a position table that it extends on demand."""

    def __init__(self):
        super().__init__()
        self.last = nn.Linear(1, 3)
        self.register_buffer("places", torch.zeros(2))

    def forward(self, x):
        if len(self.places) < x.shape[1]:
            self.places = torch.arange(x.shape[1]).cos()
        return self.last((x * self.places).sum(1, keepdim=True))


def growing_table():
    return Project(Growing, (X, Y))


class Remembering(nn.Module):
    """Stores its activations for inspection, and has been called before training."""

    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(6, 8), nn.Linear(8, 3)
        self.states = []
        self(X)

    def forward(self, x):
        self.inner = self.first(x).tanh()
        self.states = [x, self.inner]
        return self.last(self.inner)


def kept_activations():
    return Project(Remembering, (X, Y))


def double():
    return perceptron().double()


def float64():
    return Project(double, (X.double(), Y))
