"""Evaluations by the native chain: the model's own outputs up to rounding, or the model itself."""

import pytest
import torch
from torch import nn

from manyhands.engines.chain.evaluation import GROUP, NativeOutputs
from manyhands.engines.chain.lowering import lower
from manyhands.operators.bindings import library

pytestmark = pytest.mark.skipif(library.load() is None, reason=library.missing())


class Counted(nn.Module):
    """Says how often a batch came by, in evaluations alone."""

    calls = 0

    def __init__(self, *layers):
        super().__init__()
        self.layers = nn.Sequential(*layers)

    def forward(self, x):
        Counted.calls += not self.training
        return self.layers(x)


def answers_of(model, shape):
    answers = NativeOutputs(model)
    answers.prepare(lower(model.layers, torch.randn(2, *shape)), shape)
    return answers.eval()


def compared(model, shape, batches):
    """How often the model was called for so many batches, all of which have to be right."""
    answers = answers_of(model, shape)
    before = Counted.calls
    generator = torch.Generator().manual_seed(0)
    inputs = [torch.randn(GROUP + 9, *shape, generator=generator) for _ in range(batches)]
    with torch.no_grad():
        found = [answers(x) for x in inputs]
        calls = Counted.calls - before
        for x, y in zip(inputs, found, strict=True):
            torch.testing.assert_close(y, model(x), rtol=1e-4, atol=1e-5)
    return calls


def test_a_network_with_dropout_answers_as_itself():
    model = Counted(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(), nn.Flatten(), nn.Linear(36, 5))
    assert compared(model, (1, 8, 8), 3) == 1, "the first batch alone is the model's"


def test_logarithms_of_probabilities():
    assert compared(Counted(nn.Linear(6, 4), nn.LogSoftmax(1)), (6,), 2) == 1


def test_what_normalises_batches_is_torchs():
    assert compared(Counted(nn.Linear(6, 4), nn.BatchNorm1d(4)), (6,), 3) == 3


class Doubling(Counted):
    """Answers differently from how it learns."""

    def forward(self, x):
        return super().forward(x) * (1 if self.training else 2)


def test_a_model_that_answers_otherwise_than_it_learns_is_torchs():
    assert compared(Doubling(nn.Linear(6, 4)), (6,), 3) == 3


def test_learning_and_other_batches_are_torchs():
    model = Counted(nn.Linear(6, 4))
    answers = answers_of(model, (6,))
    x = torch.randn(3, 6)
    assert answers(x).requires_grad
    with torch.no_grad():
        assert torch.equal(answers(x.expand(2, 3, 6)), model(x.expand(2, 3, 6)))
        assert answers(x[:0]).shape == (0, 4)
        assert torch.equal(answers.train()(x), model(x))
