"""Large calls between regions have torch's results: dropout, and products with a matrix that is mostly zero."""

import math

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from manyhands.engine.tape.compile.encoding import run_kernel
from manyhands.engine.tape.defer.costs import FLOP_S
from manyhands.engine.tape.follow.single_calls import dispatch, large_inputs
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import assert_as_torch

pytestmark = needs_library


def compute_alone(*call):
    return (native := dispatch.choose(*call)) and native.run()


@pytest.mark.parametrize("error", [0.0, 1.0])
def test_a_convolution_is_checked_on_its_first_images(error, monkeypatch):
    batches, compute, choose = [], F.conv2d, dispatch.operators.RULES[torch.conv2d]

    def rule(x, weight):
        def run():
            batches.append(len(x))
            return compute(x, weight) + error

        return choose(x, weight)._replace(run=run)

    monkeypatch.setattr(dispatch, "_verdicts", {})
    monkeypatch.setitem(dispatch.operators.RULES, torch.conv2d, rule)
    monkeypatch.setitem(dispatch.RULES, torch.conv2d, {"single_layers": rule})
    call = dispatch.choose(torch.conv2d, (torch.randn(64, 64, 32, 32), torch.randn(64, 64, 3, 3)), {})
    assert (call is None, batches) == (bool(error), [max(2, torch.get_num_threads())])


def draw_sparse(*shape):
    """Draw small integers, whose sums are exact in any order."""
    generator = torch.Generator().manual_seed(0)
    return torch.randint(-3, 4, shape, generator=generator) * (torch.rand(shape, generator=generator) < 0.02).float()


@pytest.mark.parametrize("threads", [1, 3, 16])
@pytest.mark.parametrize(("rows", "depth", "columns"), [(1, 700, 1), (37, 129, 33), (9000, 5, 16), (50, 64, 7)])
def test_the_kernels_are_exact_and_write_only_their_result(rows, depth, columns, threads):
    x = draw_sparse(rows, depth)
    for kernel, left in (("sparse_product", x), ("sparse_transposed_product", x.T)):
        right = torch.randint(-3, 4, (left.shape[1], columns)).float()
        out = torch.full((len(left) + 2, columns), math.nan)
        run_kernel(kernel, [rows, depth, columns, x, right, out[1:]], threads)
        assert torch.equal(out[1:-1], left @ right)
        assert out[[0, -1]].isnan().all()


@pytest.mark.parametrize("value", [1, math.inf, math.nan])
@pytest.mark.parametrize("place", range(3), ids=["input", "weight", "gradient"])
def test_skipping_zeros_hides_no_infinity(place, value):
    x, weight, seed = tensors = draw_sparse(600, 500), torch.ones(5, 500), torch.ones(600, 5)
    tensors[place][3, 4] = value
    found = compute_alone(F.linear, (x, weight.requires_grad_(), torch.ones(5)), {})
    if place == 1 and value != 1:
        assert found is None
    else:
        results = [(y, torch.autograd.grad(y, weight, seed)) for y in (found, x @ weight.T + 1)]
        torch.testing.assert_close(*results, rtol=0, atol=0, equal_nan=True)


def test_a_product_has_second_derivatives_and_notices_an_edit():
    def differentiate_twice(y):
        (gradient,) = torch.autograd.grad(y.square().sum(), weight, create_graph=True)
        return torch.autograd.grad(gradient.sum(), weight, retain_graph=True)[0]

    x, weight = draw_sparse(600, 500), torch.ones(500, 3, requires_grad=True)
    found = compute_alone(torch.mm, (x, weight), {})
    assert torch.equal(differentiate_twice(found), differentiate_twice(x @ weight))
    x.zero_()
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        found.sum().backward()


@pytest.mark.parametrize(
    ("columns", "has_backward", "saved_columns"), [(4, True, 0), (16, False, 0), (64, False, 48), (64, True, 96)]
)
def test_a_product_saves_time_only_beyond_the_cost_of_its_search(columns, has_backward, saved_columns):
    x, weight = draw_sparse(600, 500), torch.ones(columns, 500, requires_grad=has_backward)
    saving_s = dispatch.choose(F.linear, (x, weight), {}).saved_s
    assert saving_s == pytest.approx(2 * 600 * 500 * saved_columns * FLOP_S)


def test_other_products_are_left_to_torch():
    x, weight = draw_sparse(600, 500), torch.ones(500, 3)
    others = [(x + 1, weight), (x.T.contiguous().T, weight), (x, weight[1:]), (x, weight[:, 0]), (x, weight.double())]
    for args in [*others, (x.clone().requires_grad_(), weight), (x.to_sparse(), weight), (x[None], weight)]:
        assert compute_alone(torch.matmul, args, {}) is None
    assert compute_alone(torch.mm, (x, weight), {"out": torch.empty(600, 3)}) is None
    with torch.autocast("cpu"):
        assert compute_alone(torch.mm, (x, weight), {}) is None


@pytest.mark.skipif("not large_inputs.random.matches_torch()", reason="this torch draws with MKL")
@pytest.mark.parametrize("p", [0.1, 0.6])
def test_dropout_has_torchs_bits(p):
    x, results = torch.randn(301, 77, requires_grad=True), []
    for dropout in (F.dropout, lambda x, **options: compute_alone(F.dropout, (x,), options)):
        torch.manual_seed(0)
        y = dropout(x, p=p, training=True, inplace=False)
        results.append((y, torch.autograd.grad(y.sum(), x), torch.rand(1)))
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_a_network_on_a_whole_graph_trains_as_in_torch(monkeypatch):
    def compute(model, x, y, step, kept):
        with torch.no_grad():
            kept.append(model.eval()(features))
        return F.cross_entropy(model.train()(features)[:16], y)

    def build():
        return nn.Sequential(nn.Dropout(), nn.Linear(900, 16), nn.Tanh(), nn.Linear(16, 5))

    features, kernels = draw_sparse(2000, 900), []
    monkeypatch.setattr(dispatch, "_verdicts", {})
    monkeypatch.setattr(large_inputs, "run_kernel", lambda name, *args: kernels.append(name) or run_kernel(name, *args))
    report = assert_as_torch(compute, build=build)
    assert (report.native_steps, kernels.count("sparse_transposed_product")) == (9, 9 + 1)  # with its check
    assert kernels.count("sparse_product") > 9
