"""The 8-bit linear layer follows its formulas, stays within its bound, and notices new weights."""

import copy
import pickle

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.testing import assert_close

from manyhands.engine.operators.fixed_point import MAX_IN_FEATURES, error_bound, reference
from manyhands.engine.operators.linear import Linear
from manyhands.errors import BadInput
from manyhands.tasks import data, models
from tests.engine.operators.builds import BUILDS, use_build
from tests.engine.operators.linears import layer, needs_library, on_threads

pytestmark = needs_library


def int8(inputs, outputs, **options):
    return layer(inputs, outputs, "int8", **options).eval().requires_grad_(False)


@torch.no_grad()
def check(module, x):
    """Compare with the formulas and the bound; returns the largest share of the bound that an error has."""
    assert module.choose_algorithm(x) == "int8"
    y, operands = module(x), (x, *module.parameters())
    assert_close(y, reference(*operands), rtol=2e-7, atol=2e-45)  # a fused multiply-add may move the last bit
    share = ((y - F.linear(*(t.double() for t in operands))).abs() / error_bound(*operands)).max()
    assert share <= 1
    return share


@pytest.mark.parametrize("build", BUILDS)
def test_it_follows_its_formulas_within_its_bound(build, pytestconfig):
    @settings(max_examples=40)
    @given(st.integers(1, 11), st.integers(1, 150), st.integers(1, 70), st.integers(-4, 4), st.sampled_from([1, 1, 2]))
    @example(131, 2101, 35, 0, 2)  # several blocks of samples
    def holds(samples, inputs, outputs, mean, threads):
        with on_threads(threads):
            check(int8(inputs, outputs, bias=mean % 2 == 0), torch.randn(samples, inputs) + mean)

    with use_build(build, pytestconfig, "matmul/fixed_point.cpp"):
        holds()


@pytest.mark.parametrize(
    ("of_inputs", "of_weights"), [(3.4e38, 1e-42), (1e-44, 3.4e38), (1e-22, 1e-22), (3.4e38, 0.02), (0, 1), (1, 0)]
)
def test_any_magnitude_is_within_the_bound(of_inputs, of_weights):
    module = int8(37, 9, bias=False)
    module.weight.uniform_(-1, 1).mul_(of_weights)
    check(module, torch.empty(5, 37).uniform_(-1, 1) * of_inputs)


def test_longest_sums_are_exact_and_longer_ones_fall_back_to_torch():
    module, signs = int8(MAX_IN_FEATURES, 2, bias=False), torch.tensor([[1.0], [-1.0]])
    module.weight.copy_(signs)
    assert module.choose_algorithm(module.weight) == "int8"
    assert torch.equal(module(module.weight), MAX_IN_FEATURES * signs * signs.T)
    assert int8(MAX_IN_FEATURES + 1, 1).choose_algorithm(torch.ones(MAX_IN_FEATURES + 1)) == "torch"


def test_a_sample_whose_ends_both_round_up_is_within_the_bound():
    check(int8(2, 9), torch.tensor([-63.5, 63.5]))


def test_the_bound_can_nearly_be_reached():
    module, x = int8(1000, 1, bias=False), torch.full((1000,), 100.501)
    x[0] = 127
    module.weight.copy_(x)
    assert check(module, x) > 0.99


def test_the_typical_error_is_under_two_percent():
    module, x = int8(512, 64), torch.randn(16, 512)
    exact = F.linear(x, module.weight, module.bias)
    assert (module(x) - exact).norm() < 0.02 * exact.norm()


def test_the_bound_rejects_shapes_that_do_not_fit():
    with pytest.raises(BadInput, match=r"input \(3, 4\), weight \(2, 5\)"):
        error_bound(torch.ones(3, 4), torch.ones(2, 5))


def test_a_sample_does_not_depend_on_its_batch_its_strides_or_the_threads():
    module, x = int8(67, 35), (torch.randn(67, 14) * torch.logspace(-6, 6, 14)).T
    alone = torch.stack([module(row) for row in x])
    with on_threads(2):
        assert torch.equal(module(x.view(2, 7, 67)), alone.view(2, 7, 35))


@pytest.mark.parametrize("number", [torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("place", [0, 34])
def test_nonfinite_values_affect_only_their_own_outputs(number, place):
    module, x = int8(35, 5), torch.randn(3, 35)
    module.weight[0] = x[0] = 0
    expected = module(x)
    x[1, place] = module.weight[2, place] = number
    expected[1] = expected[:, 2] = torch.nan
    assert_close(module(x), expected, rtol=0, atol=0, equal_nan=True)


def test_it_is_only_for_evaluation_without_gradients():
    module, x = int8(8, 4), torch.randn(2, 8)
    assert module.choose_algorithm(x.clone().requires_grad_()) == module.train().choose_algorithm(x) == "torch"
    module.eval()(x)
    module.bias.requires_grad_()
    assert module(x).requires_grad
    with torch.inference_mode():
        check(module, x)
        made_inside = int8(8, 4)
    check(made_inside, x)
    check(module, x)


CHANGES = {
    "one number in place": lambda m: m.weight[1, 77].add_(1),
    "another parameter": lambda m: setattr(m, "weight", nn.Parameter(m.weight * 2)),
    "other memory": lambda m: setattr(m.weight, "data", m.weight * 2),
    "other memory for the bias": lambda m: setattr(m.bias, "data", m.bias + 1),
    "no bias": lambda m: setattr(m, "bias", None),
    "loaded": lambda m: m.load_state_dict(nn.Linear(100, 300).state_dict()),
    "converted": lambda m: m.bfloat16().float(),
    "through data": lambda m: m.weight.data.mul_(1.01),
    "the bias through data": lambda m: m.bias.data.add_(1),
    "one number through data, then eval": lambda m: (m.weight.data[1, 77].add_(1), m.eval()),
}


@pytest.mark.parametrize("change", CHANGES)
def test_changed_weights_are_quantized_again(change):
    module, x = int8(100, 300), torch.randn(2, 100)
    module(x)
    CHANGES[change](module)
    check(module, x)


@pytest.mark.parametrize(("inputs", "outputs"), [(101, 3), (35, 300)])
def test_write_to_a_flat_vector_invalidates_the_quantized_weights(inputs, outputs):
    module, x = int8(inputs, outputs, bias=False), torch.ones(inputs)
    flat = parameters_to_vector(module.parameters())
    vector_to_parameters(flat, module.parameters())
    weight, version = flat.view(outputs, inputs), module.weight._version
    for part in (*weight.T, *weight.unfold(0, -(-outputs // 100), 1)):
        before = module(x)
        part.add_(1)
        assert not torch.equal(module(x), before)
    assert module.weight._version == version


def test_quantized_weights_are_kept_and_counted_but_not_saved():
    module, x = int8(512, 256), torch.randn(2, 512)
    module(x)
    kept = module._quantised
    module(x)
    assert module._quantised is kept
    assert kept._memory.nbytes + x.numel() <= module.workspace_B("int8", x) < 1.1 * module.weight.numel()
    assert list(module.state_dict()) == ["weight", "bias"]
    for other in (copy.deepcopy(module), pickle.loads(pickle.dumps(module))):
        assert other._quantised is None
        assert torch.equal(other(x), module(x))
    assert module.train()._quantised is None


@pytest.mark.slow
def test_a_trained_perceptron_gives_the_same_answers():
    torch.manual_seed(0)
    splits = data.load("digits")
    model = models.build("perceptron", inputs=splits.inputs, classes=10)
    x, labels = splits.train.rows(torch.arange(len(splits.train)))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(100):
        optimizer.zero_grad()
        F.cross_entropy(model(x), labels).backward()
        optimizer.step()
    exact = model.eval().requires_grad_(False)(x)
    for module in (model.hidden1, model.output):
        module.__class__ = Linear
        module.set_algorithm("int8")
    assert not torch.equal(model(x), exact)
    assert (model(x).argmax(1) == exact.argmax(1)).float().mean() >= 0.995
