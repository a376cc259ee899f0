"""Five small tasks whose gradients differ in size by a factor of a million, each at a rate that suits plain SGD."""

import functools

import torch
from torch import nn

import manyhands as mh

BATCH, STEPS, WORKERS = 64, 400, 4


def _split(x, y):
    return (x[512:], y[512:]), (x[:512], y[:512])


@functools.cache
def prices():
    """A smooth function of 16 features, with noise."""
    draw = torch.Generator().manual_seed(0)
    x, weights = torch.randn(8704, 16, generator=draw), torch.randn(16, 4, generator=draw) / 4
    return _split(x, torch.tanh(x @ weights).sum(1, keepdim=True) + 0.5 * torch.randn(len(x), 1, generator=draw))


@functools.cache
def pictures():
    """Ten patterns of 8 × 8 pixels under much noise."""
    draw = torch.Generator().manual_seed(0)
    patterns, labels = torch.randn(10, 1, 8, 8, generator=draw), torch.randint(10, (8704,), generator=draw)
    return _split(0.3 * patterns[labels] + torch.randn(len(labels), 1, 8, 8, generator=draw), labels)


@functools.cache
def words():
    """Three words of twenty, and a next one that depends on the last two."""
    draw = torch.Generator().manual_seed(0)
    x, odds = torch.randint(20, (8704, 3), generator=draw), torch.randn(2, 20, 20, generator=draw)
    return _split(x, torch.multinomial((odds[0, x[:, 1]] + odds[1, x[:, 2]]).softmax(1), 1, generator=draw)[:, 0])


@functools.cache
def scans():
    """Fifty features of five classes that overlap."""
    draw = torch.Generator().manual_seed(0)
    centres, labels = torch.randn(5, 50, generator=draw), torch.randint(5, (8704,), generator=draw)
    return _split(0.25 * centres[labels] + torch.randn(len(labels), 50, generator=draw), labels)


def regressor():
    return nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 1))


def convolutional():
    return nn.Sequential(nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Flatten(), nn.Linear(288, 10))


def language():
    return nn.Sequential(nn.Embedding(20, 16), nn.Flatten(), nn.Linear(48, 20))


def deep():
    return nn.Sequential(nn.Linear(50, 32), nn.LayerNorm(32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 5))


def large_error(outputs, target):
    return 1000 * nn.functional.mse_loss(outputs, target)


def small_error(outputs, target):
    return nn.functional.cross_entropy(outputs, target) / 1000


#: By name: the parts of a task, and its learning rate.
TASKS = {
    "digits": ({"model": "perceptron(hidden=32)", "data": "digits"}, 0.3),
    "pictures": ({"model": convolutional, "data": pictures}, 0.05),
    "words": ({"model": language, "data": words}, 0.2),
    "large gradients": ({"model": regressor, "data": prices, "loss": large_error}, 2e-5),
    "small gradients": ({"model": deep, "data": scans, "loss": small_error}, 50.0),
}


@functools.cache
def best_loss(name, strategy="synchronous", compress=None, *, slower=1, steps=STEPS, workers=WORKERS):
    """The lowest test loss of an evaluation every 40 steps; ``slower`` divides the learning rate."""
    parts, rate = TASKS[name]
    task = mh.Task(**parts, optimizer=f"sgd(lr={rate / slower})", batch_size=BATCH, steps=steps)
    plan = mh.Plan(strategy=strategy, compress=compress, workers=workers)
    return min(record["test_loss"] for record in mh.simulate(task, plan, compute_s=0.001, evaluate=40).history)
