"""The gradients of a weight with several uses are added in place, and round as whole gradients would."""

import contextlib

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands.engine.tape.ir.sizes import get_hint
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.programs import needs_library

pytestmark = needs_library

STEPS, ROWS, WIDTH = 6, 7000, 40


class Table(nn.Module):
    def __init__(self, compute):
        super().__init__()
        self.weight, self.other = (nn.Parameter(torch.randn(ROWS, WIDTH)) for _ in range(2))
        self.compute = compute

    def forward(self, indices, x):
        return self.compute(self, indices, x)


def look_up(weight, indices, x, **options):
    return sum((F.embedding(own, weight, **options) * factor).sum() for own, factor in zip(indices, x, strict=True))


def multiply(weight, x):
    return sum(F.linear(own, weight).tanh().mean() for own in x)


def differentiate(compute, *, is_accelerated, varies=False, is_region=False):
    """Return the gradients of all steps, and the number of the last program's buffers that are as large as a weight."""
    torch.manual_seed(0)
    model, gradients = Table(compute), []
    if is_region:
        model.weight.register_hook(lambda gradient: gradient)
    context = mh.accelerate(model) if is_accelerated else contextlib.nullcontext()
    with without_periodic_checks(), without_budget(), context as acceleration:
        for step in range(STEPS):
            count = 12 + step * varies
            model.zero_grad()
            model(torch.randint(8, (3, count)) * (step + 1), torch.randn(3, count, WIDTH)).backward()
            gradients += [p.grad.clone() for p in model.parameters() if p.grad is not None]
        if acceleration is None:
            return gradients, None
        assert acceleration.report().native_steps >= STEPS - 2
        buffers = set() if is_region else {buffer for x, _ in acceleration.profile() for buffer in x.writes}
        return gradients, sum(get_hint(buffer.size_B) == model.weight.nbytes for buffer in buffers)


def assert_as_torch(compute, tolerance=0.0, **options):
    actual, tables = differentiate(compute, is_accelerated=True, **options)
    torch.testing.assert_close(
        actual, differentiate(compute, is_accelerated=False, **options)[0], rtol=0, atol=tolerance
    )
    return tables


@pytest.mark.parametrize("padding_idx", [None, 0])
@pytest.mark.parametrize("varies", [False, True])
def test_lookups_share_one_gradient_with_torchs_bits(padding_idx, varies):
    assert assert_as_torch(lambda m, i, x: look_up(m.weight, i, x, padding_idx=padding_idx), varies=varies) == 1


def test_without_the_pass_each_lookup_has_a_whole_gradient(monkeypatch):
    monkeypatch.setenv("MANYHANDS_DISABLE", "accumulation")
    assert assert_as_torch(lambda m, i, x: look_up(m.weight, i, x)) > 3


@pytest.mark.parametrize("is_region", [False, True])
def test_a_tied_embedding_adds_to_the_gradient_of_its_head(is_region):
    def compute(model, indices, x):
        return look_up(model.weight, indices, x) + multiply(model.weight, x)

    assert assert_as_torch(compute, 1e-5, is_region=is_region) == (not is_region)


@pytest.mark.parametrize("varies", [False, True])
def test_shallow_products_share_one_gradient(varies):
    assert assert_as_torch(lambda m, _, x: multiply(m.weight, x), 1e-8, varies=varies) == 1


@pytest.mark.parametrize("use", [look_up, lambda weight, _, x: multiply(weight, x)], ids=["lookups", "products"])
def test_terms_that_cancel_leave_no_rounding_error(use):
    assert assert_as_torch(lambda m, i, x: use(m.weight, i[:1], x[:1]) - use(m.weight, i[:1], x[:1].clone())) == 1


def test_a_gradient_that_another_weight_shares_is_not_overwritten():
    assert_as_torch(lambda m, i, x: look_up(m.weight, i, x) + look_up(m.weight + m.other, i, x))


def test_gradients_that_are_scaled_by_frequency_stay_whole():
    def compute(model, indices, x):
        return look_up(model.weight, indices[:1], x[:1], scale_grad_by_freq=True) + look_up(model.weight, indices, x)

    assert_as_torch(compute)
