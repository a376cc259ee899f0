"""User code trains as in a plain loop: losses that ignore labels, random layers, and optimizer factories."""

import copy
import functools
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from tests.matrices import halved

HERE = __name__


def trained(model, data, workers, **options):
    """A copy of ``model`` after some steps."""
    plan = mh.Plan(workers=workers, threads=1, **options.pop("plan", {}))
    task = mh.Task(model=copy.deepcopy(model), data=data, **{"batch_size": len(data[0]), "steps": 8} | options)
    return mh.train(task, plan, evaluate="never", progress=False).model


def apart(a, b):
    return max(float((x - y).abs().max().detach()) for x, y in zip(a.parameters(), b.parameters(), strict=True))


SGD = functools.partial(torch.optim.SGD, lr=0.1)


def in_a_loop(model, x, y, loss, steps=8, make=SGD):
    model = copy.deepcopy(model)
    optimizer = make(model.parameters())
    for _ in range(steps):
        optimizer.zero_grad()
        loss(model(x), y).backward()
        optimizer.step()
    return model


# -- means that leave labels out ---------------------------------------------------------------------------------------

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(16) % 3
Y[torch.tensor([0, 1, 2, 3, 4, 5, 6, 7, 9])] = -100  # all that the first of two workers has
WEIGHTED_LOSS = nn.CrossEntropyLoss(weight=torch.tensor([1.0, 2.0, 4.0]))


def from_logarithms(outputs, target):
    return F.nll_loss(outputs, target)


@pytest.mark.parametrize(
    ("loss", "options"),
    [
        (nn.CrossEntropyLoss(), {}),
        (WEIGHTED_LOSS, {"micro_batches": 3}),
        (F.cross_entropy, {}),
        ("cross_entropy", {"micro_batches": 3}),
        pytest.param(WEIGHTED_LOSS, {"transport": "gloo"}, marks=pytest.mark.slow),
        pytest.param(nn.CrossEntropyLoss(), {"shard": 3}, marks=pytest.mark.slow),
    ],
    ids=["module", "weights", "function", "ours", "gloo", "sharded"],
)
def test_ignored_labels_have_no_weight(loss, options):
    model = nn.Linear(4, 3)
    plain = in_a_loop(model, X, Y, F.cross_entropy if isinstance(loss, str) else loss)
    for workers in (1, 2):
        found = trained(model, (X, Y), workers, loss=loss, optimizer="sgd(lr=0.1)", plan=options)
        assert apart(plain, found) < 1e-6


class Own(nn.Module):
    """Returns its own loss."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 3)

    def forward(self, x, y):
        return F.cross_entropy(self.layer(x), y)


def test_models_own_loss_is_weighted_by_its_labels():
    model = Own()
    one, two = (trained(model, (X, Y), workers, loss=None) for workers in (1, 2))
    assert apart(one, two) < 1e-6
    assert apart(model, one) > 1e-2


class Halves(nn.Module):
    """A mean that reports its weight: samples below zero count twice."""

    def forward(self, outputs, target):
        weights = 1.0 + (target < 0)
        return ((outputs[:, 0] - target).square() * weights).sum() / weights.sum()

    def counted(self, target):
        return (1.0 + (target < 0)).sum()


def test_loss_may_return_its_own_count():
    target = torch.linspace(-1, 3, 16)
    model = nn.Linear(4, 1)
    plain = in_a_loop(model, X, target, Halves())
    assert apart(plain, trained(model, (X, target), 2, loss=Halves(), optimizer="sgd(lr=0.1)")) < 1e-6


# -- random numbers ----------------------------------------------------------------------------------------------------


class Noisy:
    """Remembers in its model what it drew: an item is three numbers, by three generators."""

    def __len__(self):
        return 8

    def __getitem__(self, i):
        return torch.tensor([random.random(), float(np.random.rand()), float(torch.rand(()))]), i % 2


class Keeping(nn.Module):
    """Keeps the newest inputs."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(3, 2)
        self.register_buffer("seen", torch.zeros(4, 3))

    def forward(self, x):
        if len(x) == 4:
            self.seen.copy_(x)
        return self.layer(x)


def drawn(seed, buffers):
    task = mh.Task(model=f"{HERE}:Keeping", data=Noisy(), batch_size=8, steps=1, seed=seed)
    plan = mh.Plan(workers=2, threads=1, buffers=buffers)
    return mh.train(task, plan, evaluate="never", progress=False).model.seen


@pytest.mark.wide
def test_every_generator_differs_by_worker_and_repeats_by_seed():
    first = drawn(0, "rank0")
    assert torch.equal(first, drawn(0, "rank0"))
    assert (first != drawn(1, "rank0")).all()
    other = 2 * drawn(0, "average") - first  # what the other worker drew
    assert (other - first).abs().amax(0).min() > 1e-3


# -- optimizers by factories -------------------------------------------------------------------------------------------


def rates(params):
    """Counts what it gets."""
    return torch.optim.AdamW([{"params": [p], "lr": lr} for p, lr in zip(params, (1e-3, 1e-2), strict=True)])


def by_name(named_parameters):
    """Biases do not decay."""
    decays = [p for name, p in named_parameters if not name.endswith("bias")]
    others = [p for name, p in named_parameters if name.endswith("bias")]
    return torch.optim.AdamW([{"params": decays}, {"params": others, "weight_decay": 0.0}], lr=0.1)


def both(params, named_parameters, lr):
    assert [p for _, p in named_parameters] == list(params)
    return torch.optim.SGD(params, lr=lr)


@pytest.mark.parametrize(
    "optimizer", [rates, by_name, functools.partial(both, lr=0.1)], ids=["counts", "names", "both"]
)
def test_a_factory_gets_the_models_own_parameters(optimizer):
    model, y = nn.Linear(4, 3), torch.arange(16) % 3
    one, two = (trained(model, (X, y), workers, optimizer=optimizer) for workers in (1, 2))
    assert apart(one, two) < 1e-5
    assert apart(model, one) > 1e-3


# -- layers that are used now and then ---------------------------------------------------------------------------------


class Turns(nn.Module):
    """Uses its second layer in every other step."""

    def __init__(self):
        super().__init__()
        self.first, self.second, self.calls = nn.Linear(4, 3), nn.Linear(4, 3), 0

    def forward(self, x):
        self.calls += 1
        return self.first(x) + self.second(x) if self.calls % 2 else self.first(x)


OPTIMIZERS = {
    "sgd(lr=0.1, momentum=0.9)": functools.partial(torch.optim.SGD, lr=0.1, momentum=0.9),
    "adamw(lr=0.05)": functools.partial(torch.optim.AdamW, lr=0.05),
}


@pytest.mark.parametrize(("update", "optimizer"), halved(["sharded", "replicated"], OPTIMIZERS))
def test_a_layer_without_a_gradient_in_a_step_is_left_alone(optimizer, update):
    model, y = Turns(), torch.arange(16) % 3
    plain = in_a_loop(model, X, y, F.cross_entropy, make=OPTIMIZERS[optimizer])
    plan = {"strategy": f"synchronous(update={update!r})", "engine": "eager"}
    for workers in (1, 2):
        assert apart(plain, trained(model, (X, y), workers, optimizer=optimizer, plan=plan)) < 1e-5


# -- batches that do not divide ----------------------------------------------------------------------------------------


def normalising():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 3))


@pytest.mark.parametrize("samples", [11, 10])
def test_no_worker_normalizes_a_single_sample(samples):
    """The last batch has three samples or two, and one worker gets them all: one alone would fail."""
    found = trained(normalising(), (X[:samples], torch.arange(samples) % 3), 2, batch_size=8, steps=4)
    assert int(found[1].num_batches_tracked) == 4


def test_batch_of_one_sample_is_rejected_before_training():
    with pytest.raises(mh.errors.BadInput, match=r"batch_size=8 with 9 samples.*e\.g\. 9"):
        trained(normalising(), (X[:9], torch.arange(9) % 3), 2, batch_size=8, steps=4)
    trained(nn.Linear(4, 3), (X[:9], torch.arange(9) % 3), 2, batch_size=8, steps=4)
