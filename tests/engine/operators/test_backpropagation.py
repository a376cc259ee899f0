"""Backpropagation written out equals autograd, sample by sample and by matrix products."""

import pytest
import torch
from torch.nn import functional as F
from torch.testing import assert_close

from manyhands.engine.operators.backpropagation import ACTIVATIONS, FORMS
from manyhands.errors import BadInput
from manyhands.tasks.models import build


def build_model(text):
    torch.manual_seed(0)
    return build(text, inputs=(2, 3), classes=4).double()


@pytest.mark.covering
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("activation", ACTIVATIONS)
@pytest.mark.parametrize("hidden", [(), 5, (7, 1, 3)])
def test_it_equals_autograd_on_the_perceptron(form, activation, hidden):
    def results(text):
        model = build_model(text)
        x = torch.randn(9, 2, 3, dtype=torch.float64, requires_grad=True)
        loss, operands = F.cross_entropy(model(x).mul_(2), torch.arange(9) % 4), [x, *model.parameters()]
        first = torch.autograd.grad(loss, operands, retain_graph=True)
        penalty = sum(g.square().sum() for g in torch.autograd.grad(loss, operands, create_graph=True))
        return loss, first, torch.autograd.grad(penalty, operands)

    options = f"hidden={hidden}, activation={activation}"
    ours, expected = results(f"backpropagation({options}, form={form})"), results(f"perceptron({options})")
    assert_close(ours, expected, rtol=1e-12, atol=1e-12)  # float64: the order of sums only


@pytest.mark.parametrize("form", FORMS)
def test_it_equals_finite_differences(form):
    model = build_model(f"backpropagation(hidden=2, activation=sigmoid, form={form})")
    x = torch.randn(2, 6, dtype=torch.float64, requires_grad=True)
    assert "_BackpropagationFunction" in model(x).grad_fn.name()
    assert torch.autograd.gradcheck(lambda x, *_: model(x), (x, *model.parameters()), atol=1e-6, rtol=0)


@pytest.mark.parametrize("form", FORMS)
def test_frozen_weights_empty_batches_autocast_and_vmap_work(form):
    model, x = build_model(f"backpropagation(form={form})").float(), torch.randn(3, 6)
    model.weight1.requires_grad_(False)
    with torch.autocast("cpu"):
        rounded = model(x)
    (model(x).sum() + model(x[:0]).sum() + rounded.sum()).backward()
    assert [p.grad is None for p in model.parameters()] == [True, False, False, False]
    assert_close(torch.vmap(model)(x[None])[0], model(x))


@pytest.mark.parametrize(
    ("options", "message"),
    [("form=sample", "'samples'"), ("activation=gelu", "relu"), ("hidden=0", "hidden=0"), ("", r"given \(3, 5\)")],
)
def test_bad_input_is_rejected(options, message):
    with pytest.raises(BadInput, match=message):
        build_model(f"backpropagation({options})")(torch.ones(3, 5))
