"""Evaluations by the native chain: the model's own outputs up to rounding, or the model itself."""

import pytest
import torch
from torch import nn

from manyhands.engine.chain.lowering import lower_model
from manyhands.engine.kernels.bindings import library
from manyhands.engine.native import EVAL_CHUNK_SIZE, NativeEvaluator

pytestmark = pytest.mark.skipif(library.load() is None, reason=library.explain_missing())


class Counted(nn.Module):
    """Counts its calls, in evaluations only."""

    calls = 0

    def __init__(self, *layers):
        super().__init__()
        self.layers = nn.Sequential(*layers)

    def forward(self, x):
        Counted.calls += not self.training
        return self.layers(x)


def make_evaluator(model, shape):
    evaluator = NativeEvaluator(model)
    evaluator.prepare(lower_model(model.layers, torch.randn(2, *shape)), shape)
    return evaluator.eval()


def count_model_calls(model, shape, batches):
    """How often the model was called for so many batches, all of which have to be right."""
    evaluator = make_evaluator(model, shape)
    before = Counted.calls
    generator = torch.Generator().manual_seed(0)
    inputs = [torch.randn(EVAL_CHUNK_SIZE + 9, *shape, generator=generator) for _ in range(batches)]
    with torch.no_grad():
        actual = [evaluator(x) for x in inputs]
        calls = Counted.calls - before
        for x, y in zip(inputs, actual, strict=True):
            torch.testing.assert_close(y, model(x), rtol=1e-4, atol=1e-5)
    return calls


def test_evaluation_with_dropout_matches_the_model():
    model = Counted(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(), nn.Flatten(), nn.Linear(36, 5))
    assert count_model_calls(model, (1, 8, 8), 3) == 1, "the first batch alone is the model's"


def test_log_probabilities_match_the_model():
    assert count_model_calls(Counted(nn.Linear(6, 4), nn.LogSoftmax(1)), (6,), 2) == 1


def test_batch_norm_models_are_evaluated_by_torch():
    assert count_model_calls(Counted(nn.Linear(6, 4), nn.BatchNorm1d(4)), (6,), 3) == 3


class Doubling(Counted):
    """Computes other outputs in evaluation than in training."""

    def forward(self, x):
        return super().forward(x) * (1 if self.training else 2)


def test_model_that_differs_in_eval_mode_is_evaluated_by_torch():
    assert count_model_calls(Doubling(nn.Linear(6, 4)), (6,), 3) == 3


def test_training_and_unsupported_batches_fall_back_to_torch():
    model = Counted(nn.Linear(6, 4))
    evaluator = make_evaluator(model, (6,))
    x = torch.randn(3, 6)
    assert evaluator(x).requires_grad
    with torch.no_grad():
        assert torch.equal(evaluator(x.expand(2, 3, 6)), model(x.expand(2, 3, 6)))
        assert evaluator(x[:0]).shape == (0, 4)
        assert torch.equal(evaluator.train()(x), model(x))
