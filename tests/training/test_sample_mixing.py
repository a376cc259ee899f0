"""A trial shows whether dividing a batch changes what a model learns."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, IterableDataset

import manyhands as mh
from manyhands.api.tasks.user_objects import build_model_and_data
from manyhands.training.sampling.sample_mixing import MIXING_CAUSE, find_mixing

X = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


class Call(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


class OwnNorm(nn.BatchNorm1d):
    pass


class FrozenNorm(nn.BatchNorm1d):
    def train(self, mode=True):
        return super().train(False)


class Tracking(nn.Module):
    def __init__(self, statistic):
        super().__init__()
        self.statistic = statistic
        self.register_buffer("value", torch.zeros(8))

    def forward(self, x):
        self.value.lerp_(self.statistic(x.detach(), 0), 0.1)
        return x


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


def normalize(x):
    return F.batch_norm(x, None, None, training=True)


def find(layer=None, **fields):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), layer or nn.Identity(), nn.Tanh(), nn.Linear(8, 3))
    nn.init.zeros_(model[-1].weight)
    task = mh.Task(**{"model": model, "data": (X, Y)} | fields)
    built, splits = build_model_and_data(task, None)
    before = torch.get_rng_state()
    cause = find_mixing(task, built, splits.train)
    assert torch.equal(before, torch.get_rng_state())
    assert not model[-1].weight.any()
    return cause


LAYERS = {
    "subclass": (OwnNorm(8).eval(), "BatchNorm (1) uses the statistics of the batch"),
    "functional": (Call(normalize), MIXING_CAUSE),
    "by hand, with dropout": (Call(lambda x: F.dropout(x - x.mean(0))), MIXING_CAUSE),
    "without gradient": (Call(lambda x: x / x.detach().abs().max()), MIXING_CAUSE),
    "sums in a buffer": (Tracking(torch.sum), MIXING_CAUSE),
    "means in a buffer": (Tracking(torch.mean), ""),
    "frozen": (FrozenNorm(8), ""),
    "by sample": (nn.Sequential(nn.LayerNorm(8), nn.Dropout(), nn.GroupNorm(2, 8)), ""),
    "noise": (Call(lambda x: x + torch.randn_like(x) * torch.randint(3, (len(x), 1))), ""),
    "spectral norm": (nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8)), ""),
    "mixup": (Call(lambda x: x + x[torch.randperm(len(x))]), None),
    "synchronized": (nn.SyncBatchNorm(8), None),
    "gathered": (Call(lambda x: x - mh.gather(x).mean(0)), None),
}
LOSSES = {
    "pairs": (lambda z, y: (z @ z.T - (y == y[:, None]).float()).square().mean(), MIXING_CAUSE),
    "undeclared sum": (lambda z, y: F.cross_entropy(z, y, reduction="sum"), MIXING_CAUSE),
    "declared sum": (nn.CrossEntropyLoss(reduction="sum"), ""),
    "class weights": (nn.CrossEntropyLoss(torch.tensor([1.0, 5.0, 0.1])), ""),
    "ignored labels": (lambda z, y: F.cross_entropy(z, y, ignore_index=0), ""),
}


@pytest.mark.parametrize(("layer", "cause"), LAYERS.values(), ids=LAYERS)
def test_layers_that_mix_samples_are_told_from_the_others(layer, cause):
    assert find(layer) == cause


@pytest.mark.parametrize(("loss", "cause"), LOSSES.values(), ids=LOSSES)
def test_losses_across_the_batch_are_told_from_the_others(loss, cause):
    assert find(loss=loss) == cause


def test_unmasked_padding_is_found():
    def collate(numbers):
        return pad_sequence([X[: n + 1] for n in numbers], batch_first=True), Y[numbers]

    assert find(Call(lambda x: x.mean(1)), data=DataLoader(range(64), 32, collate_fn=collate)) == MIXING_CAUSE


def test_a_stream_is_tried_too():
    assert (find(data=Stream()), find(Call(normalize), data=Stream())) == ("", MIXING_CAUSE)


@pytest.mark.parametrize(("model", "data"), [("perceptron", "digits"), ("cnn", "digits"), ("gpt", "markov")])
def test_built_in_models_mix_nothing(model, data):
    assert find(model=model, data=data) == ""
