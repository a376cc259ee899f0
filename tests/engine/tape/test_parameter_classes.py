"""A subclass of `nn.Parameter` that only adds to it is replayed like any parameter, and no other one is."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands._internal.tensor_trees import is_parameter_type
from tests.engine.tape.programs import needs_library

pytestmark = needs_library
STEPS = 8


class Scoped:
    def describe(self):
        return self.label


class Labelled(Scoped, nn.Parameter):
    label: str = "decay"

    def __new__(cls, data, requires_grad=True):
        return super().__new__(cls, data, requires_grad)

    def __repr__(self):
        return self.describe()


class DoubledByMethod(nn.Parameter):
    def t(self):
        return 2 * super().t()


class DoubledInCalls(nn.Parameter):
    @classmethod
    def __torch_function__(cls, func, types, args=(), kwargs=None):
        with torch._C.DisableTorchFunctionSubclass():
            result = func(*args, **(kwargs or {}))
            return 2 * result if func is F.linear else result


class Network(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.first, self.second = (kind(torch.randn(64, 64) / 8) for _ in range(2))
        self.bias = kind(torch.zeros(64))

    def forward(self, x):
        scale = 0.5 if getattr(self.first, "label", "") == "frozen" else 1.0
        return scale * F.linear(x, self.first, self.bias).tanh() @ self.second.t()


def train(kind, *, relabels=False):
    torch.manual_seed(0)
    model, x, y = Network(kind), torch.randn(32, 64), torch.randn(32, 64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for step in range(STEPS):
        if relabels and step == STEPS - 2:
            model.first.label = "frozen"
        optimizer.zero_grad()
        F.mse_loss(model(x), y).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
    assert all(type(p) is kind for p in copy.deepcopy(model).parameters())
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def test_labelled_parameters_get_the_programs_and_the_bits_of_plain_ones():
    with mh.accelerate() as plain:
        expected = train(nn.Parameter)
    with mh.accelerate() as labelled:
        assert torch.equal(train(Labelled), expected)
    assert labelled.report().native_steps == plain.report().native_steps > 0


@pytest.mark.parametrize("kind", [Labelled, DoubledByMethod, DoubledInCalls])
def test_what_a_subclass_does_has_its_effect(kind):
    expected = train(kind, relabels=True)
    with mh.accelerate():
        torch.testing.assert_close(train(kind, relabels=True), expected)


def test_only_a_class_that_replaces_nothing_counts_as_a_parameter():
    hidden = type("Hidden", (nn.Parameter,), {"grad": None})
    kinds = nn.Parameter, Labelled, DoubledByMethod, DoubledInCalls, hidden, nn.UninitializedParameter, torch.Tensor
    assert [kind for kind in kinds if is_parameter_type(kind)] == [nn.Parameter, Labelled]
