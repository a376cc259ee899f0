"""The native engine gives an own loop torch's gradients, whatever the loop does with its model."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from manyhands import models
from manyhands._internal.patching import around_call
from manyhands.operators import library
from manyhands.own_loop.native_forward import NativeForward

pytestmark = pytest.mark.skipif(library.load() is None, reason="needs the native library")


def once(model, x):
    model(x)[:, 0].square().sum().backward()


def twice_forward(model, x):
    (model(x) * model(x + 1)).sum().backward()


def twice_backward(model, x):
    y = model(x)
    y[:, 0].sum().backward(retain_graph=True)
    model(x + 1)
    y[:, 1].sum().backward()


def recomputed(model, x):
    checkpoint(model, x, use_reentrant=False)[:, 0].sum().backward()


def gradient_penalty(model, x):
    (slope,) = torch.autograd.grad(model(x.requires_grad_())[:, 0].sum(), x, create_graph=True)
    slope.square().sum().backward()


def jacobian(model, x):
    rows = torch.autograd.functional.jacobian(lambda x: model(x).sum(0), x, vectorize=True)
    model[0].weight.grad = rows[0, :4, :, :3, :3].clone()


def backward_with_graph(model, x):
    gradients = torch.autograd.grad(model(x)[:, 0].sum(), list(model.parameters()), create_graph=True)
    sum(gradient.square().sum() for gradient in gradients).div(100).backward()


CHANGES = {
    "nothing": lambda model: None,
    "mode of a layer": lambda model: model[1].eval(),
    "option": lambda model: setattr(model[4], "p", 0.6),
    "hook": lambda model: model[2].register_forward_hook(lambda *args: 2 * args[2]),
    "layer": lambda model: model.__setitem__(2, nn.Sigmoid()),
    "memory": lambda model: setattr(model[5].weight, "data", model[5].weight.data * 2),
    "parameter": lambda model: setattr(model[5], "bias", nn.Parameter(torch.arange(3.0))),
    "frozen": lambda model: model[0].requires_grad_(False),
}


@pytest.mark.parametrize(
    ("passes", "change"),
    [
        *((once, change) for change in CHANGES),
        *((f, "nothing") for f in (twice_forward, twice_backward, recomputed, gradient_penalty)),
        *((f, "nothing") for f in (jacobian, backward_with_graph)),
    ],
)
def test_gradients_and_buffers_are_torchs(passes, change):
    torch.manual_seed(0)
    layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Tanh(), nn.Flatten(), nn.Dropout(0.2), nn.Linear(64, 3)
    native, x = nn.Sequential(*layers, nn.LogSoftmax(1)), torch.randn(9, 1, 6, 6)
    torchs, results = copy.deepcopy(native), []
    with around_call(native, NativeForward(native, lambda reason: None)):
        for model in (native, torchs):
            torch.manual_seed(1)
            assert ("Operator" in model(x).grad_fn.next_functions[0][0].name()) == (model is native)
            CHANGES[change](model)
            passes(model, x.clone())
            results.append([[p.grad for p in model.parameters()], list(model.buffers()), torch.rand(1)])
    torch.testing.assert_close(*results, rtol=1e-4, atol=1e-4)  # float32, sums of hundreds of numbers up to 10


class Remembering(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last, self.features = nn.Linear(4, 4), nn.Linear(4, 2), []

    def forward(self, x):
        self.features.append(self.first(x))
        return self.last(self.features[-1])


def test_a_model_that_keeps_its_activations_is_left_to_torch():
    model, reasons = Remembering(), []
    with around_call(model, NativeForward(model, reasons.append)):
        model(torch.randn(3, 4)), model(torch.randn(3, 4))
    assert len(model.features) == 2
    assert reasons == ["Remembering has its own forward, which must run in every step"]


SETTINGS = {"rate": 0.5}


class Configured(nn.Linear):
    def forward(self, x):
        return nn.functional.dropout(nn.functional.linear(x, self.weight), SETTINGS["rate"])


def test_a_global_setting_that_changes_is_followed(monkeypatch):
    model, x = Configured(4, 8), torch.randn(9, 4)
    with around_call(model, NativeForward(model, lambda reason: None)):
        assert not model(x).all()
        monkeypatch.setitem(SETTINGS, "rate", 0.0)
        assert model(x).all()


@pytest.mark.parametrize("name", ["cnn", "perceptron"])
def test_the_catalogues_networks_are_native(name):
    model = models.build(name, inputs=(1, 28, 28), classes=10)
    with around_call(model, NativeForward(model, pytest.fail)):
        assert "Operator" in model(torch.zeros(5, 1, 28, 28)).grad_fn.name()
