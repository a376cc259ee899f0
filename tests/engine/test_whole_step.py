"""An engine's own step is used only after its gradients have agreed with torch's."""

from typing import ClassVar

import pytest
import torch
from torch import nn

from manyhands.extend import Engine, Program
from tests.engine.test_native import BATCHES, Run, mlp


def build_model():
    return mlp(nn.BatchNorm1d(32), nn.Dropout(0.2))


class Step:
    draws = True

    def __init__(self, model, loss, engine):
        self.model, self.loss, self.engine = model, loss, engine
        self.changes = list(model.buffers())
        self.written = frozenset(map(id, model.parameters()))

    def prepare(self, inputs):
        return self.engine.obstacle

    def __call__(self, inputs, target, *, part, add):
        loss, parameters = self.loss(self.model(inputs), target), list(self.model.parameters())
        for parameter, gradient in zip(parameters, torch.autograd.grad(part * loss, parameters), strict=True):
            parameter.grad.mul_(add).add_(gradient, alpha=self.engine.factor)
        return loss.detach()


class Own(Engine):
    name: ClassVar[str] = "own"
    factor, obstacle = 1.0, ""

    def find_obstacle(self, model, loss, inputs=None):
        return ""

    def start(self, model, loss):
        return Program(model, Step(model, loss, self))


@pytest.mark.parametrize("micro_batches", [1, 2])
def test_a_step_that_agrees_computes_the_later_batches(micro_batches):
    own, eager = (Run(build_model, engine, micro_batches=micro_batches) for engine in (f"{__name__}:Own", "eager"))
    assert own.replica._engine.is_verified
    torch.testing.assert_close(own.gradients, eager.gradients)
    torch.testing.assert_close(own.model.state_dict(), eager.model.state_dict())


@pytest.mark.parametrize(
    ("change", "reason"),
    [(("factor", 2.0), "its gradients differ from torch's"), (("obstacle", "it rains"), "it rains")],
)
def test_a_step_that_disagrees_or_declines_is_given_up_with_one_warning(change, reason, caplog, monkeypatch):
    monkeypatch.setattr(Own, *change)
    own, eager = (Run(build_model, engine, BATCHES * 2) for engine in (f"{__name__}:Own", "eager"))
    assert all(map(torch.equal, own.gradients, eager.gradients))
    assert caplog.text.count(reason) == 1
