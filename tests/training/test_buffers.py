"""Buffers that a forward pass changes may have any shape, and are identical on all workers if training reads them."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands.tasks.data import Arrays, Splits
from tests.training import factories

PLACES = [
    (1, "single", "auto"),
    (2, "shared", "auto"),
    (2, "gloo", "auto"),
    *(pytest.param(2, "shared", policy, marks=pytest.mark.slow) for policy in ("average", "rank0", "local")),
    pytest.param(2, "threads", "auto", marks=pytest.mark.slow),
]


class Texts:
    """Text i has 3 words, the last 9; a batch is as wide as its longest."""

    def __len__(self):
        return 20

    def __getitem__(self, i):
        return torch.ones(9 if i == 19 else 3, dtype=torch.int64), i % 3

    def rows(self, indices):
        lengths = [9 if i == 19 else 3 for i in indices.tolist()]
        words = torch.ones(len(lengths), max(lengths, default=1), dtype=torch.int64)
        return words, indices % 3


def texts():
    return Splits(Texts(), Texts(), None, 3, "texts", "texts")


class Positions(nn.Module):
    """Keeps a table that is made longer when a longer text comes, a mask that there is not before, and a copy that is
    made anew for every batch.
    """

    def __init__(self, persistent: bool) -> None:
        super().__init__()
        self.words = nn.Embedding(10, 3)
        self.register_buffer("table", torch.zeros(2, 3), persistent=persistent)
        self.register_buffer("mask", None, persistent=persistent)
        self.register_buffer("last", torch.zeros(0), persistent=persistent)

    def forward(self, x):
        n = x.shape[1]
        if n > len(self.table):
            self.table = torch.arange(n * 3.0).view(-1, 3).sin()
        if self.mask is None or len(self.mask) < n:
            self.mask = torch.ones(n, n).tril()
        self.last = x.float().mean(0)
        return (self.mask[:n, :n] @ (self.words(x) + self.table[:n])).sum(1)


def kept():
    return Positions(True)


def passing():
    return Positions(False)


@pytest.mark.covering(at_most=1)
@pytest.mark.parametrize(("workers", "transport", "policy"), PLACES)
def test_buffer_may_grow_on_only_some_workers(tmp_path, workers, transport, policy):
    task = mh.Task(model=f"{__name__}:kept", data=f"{__name__}:texts", batch_size=4, epochs=2)
    plan = mh.Plan(workers=workers, transport=transport, threads=1, buffers=policy)
    result = mh.train(task, plan, out=tmp_path, evaluate=3, checkpoint=3, progress=False)
    assert result.summary.steps == 10
    if policy in ("auto", "average"):
        assert torch.equal(result.model.table, torch.arange(27.0).view(9, 3).sin())
        assert torch.equal(result.model.mask, torch.ones(9, 9).tril())
    longer = mh.Task(model=f"{__name__}:kept", data=f"{__name__}:texts", batch_size=4, epochs=3)
    assert mh.train(longer, plan, out=tmp_path, resume=True, progress=False).summary.steps == 15


def test_nonpersistent_buffer_may_grow(tmp_path):
    for resume in (False, True):
        task = mh.Task(model=f"{__name__}:passing", data=f"{__name__}:texts", batch_size=4, epochs=2 + resume)
        result = mh.train(task, mh.Plan(workers=2, threads=1), out=tmp_path, resume=resume, progress=False)
    assert result.summary.steps == 15
    assert result.model.state_dict().keys() == {"words.weight"}


class Centred(nn.Module):
    """Subtracts a moving average of the samples so far, which it changes by ``data``, as many do."""

    def __init__(self, inputs, classes):
        super().__init__()
        self.last = nn.Linear(inputs[0], classes)
        self.register_buffer("centre", torch.zeros(inputs[0]))
        self.register_buffer("constant", torch.arange(3.0))

    def forward(self, x):
        y = self.last(x - self.centre.clone())
        if self.training:
            self.centre.data.mul_(0.8).add_(x.mean(0), alpha=0.2)
        return y


def centred(inputs, classes):
    return Centred(inputs, classes).double()


@pytest.mark.covering
@pytest.mark.parametrize("model", ["centred", "queue"])
@pytest.mark.parametrize(("workers", "transport"), [(3, "shared"), (2, "gloo")])
def test_buffers_read_in_training_match_one_worker(model, workers, transport):
    """An epoch's last batch has 2 samples: of three workers one has none."""
    task = mh.Task(model=f"{__name__}:{model}", data=f"{factories.HERE}:data", batch_size=8, epochs=2)
    alone = mh.train(task, mh.Plan(workers=1, threads=1), progress=False).state
    found = mh.train(task, mh.Plan(workers=workers, transport=transport, threads=1), progress=False).state
    for name, value in alone.items():
        torch.testing.assert_close(found[name], value, rtol=0, atol=1e-12)


class Queue(nn.Module):
    """Subtracts the mean of the last samples, of everybody's, as momentum contrast keeps its negatives."""

    def __init__(self, inputs, classes):
        super().__init__()
        self.first, self.last = nn.Linear(inputs[0], 4), nn.Linear(4, classes)
        self.register_buffer("queue", torch.zeros(12, 4))
        self.register_buffer("place", torch.tensor(0))

    def forward(self, x):
        x = self.first(x)
        y = self.last(x - self.queue.clone().mean(0))
        if self.training:
            everybody = mh.gather(x.detach())
            self.queue[(self.place + torch.arange(len(everybody))) % 12] = everybody
            self.place += len(everybody)
        return y


def queue(inputs, classes):
    return Queue(inputs, classes).double()


class Quantised(nn.Module):
    """A VQ-VAE's codebook, updated by moving averages (van den Oord et al. 2017, arXiv:1711.00937, appendix A.1)."""

    def __init__(self):
        super().__init__()
        self.encoder, self.decoder = nn.Linear(2, 2), nn.Linear(2, 2)
        with torch.no_grad():
            for layer in (self.encoder, self.decoder):
                layer.weight.copy_(torch.eye(2))
                layer.bias.zero_()
        codes = torch.randn(8, 2, generator=torch.Generator().manual_seed(1))
        self.register_buffer("codes", codes)
        self.register_buffer("size", torch.ones(8))
        self.register_buffer("total", codes.clone())

    def forward(self, x):
        z = self.encoder(x)
        near = F.one_hot(torch.cdist(z, self.codes).argmin(1), 8).float()
        quantised = near @ self.codes
        if self.training:
            self.size.mul_(0.9).add_(near.sum(0), alpha=0.1)
            self.total.mul_(0.9).add_(near.T @ z.detach(), alpha=0.1)
            self.codes.copy_(self.total / self.size.clamp(min=1e-3).unsqueeze(1))
        return self.decoder(z + (quantised - z).detach())


def quantised():
    return Quantised()


def clusters():
    generator = torch.Generator().manual_seed(3)
    angles = torch.arange(8) * torch.pi / 4
    centres = 3 * torch.stack([angles.cos(), angles.sin()], 1)
    x = centres.repeat(40, 1) + 0.05 * torch.randn(320, 2, generator=generator)
    return Splits(Arrays(x, x), Arrays(x, x), (2,), None, "clusters", "clusters")


@pytest.mark.slow
def test_codebook_stays_identical_on_all_workers():
    """Quotients of averages are not averages of quotients, so workers come near one worker and no nearer."""
    task = mh.Task(
        model=f"{__name__}:quantised",
        data=f"{__name__}:clusters",
        loss=nn.MSELoss(),
        optimizer="sgd(lr=0.001)",
        batch_size=32,
        epochs=10,
    )
    x = clusters().train.inputs
    errors = []
    for workers in (1, 2):
        model = mh.train(task, mh.Plan(workers=workers, threads=1), progress=False).model.eval()
        errors.append(float(F.mse_loss(model(x), x).detach()))
    assert errors[1] == pytest.approx(errors[0], rel=0.05)
