"""BatchNorm and GroupNorm as a program give torch's results in float64."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from manyhands.engine.tape.ir.instructions import Kernel
from manyhands.engine.tape.lower.rules import normalization
from tests.engine.tape.programs import Recorded, assert_lowered, needs_library

pytestmark = needs_library


def draw(*shape, is_channels_last=True):
    """An input, and a weight, a bias and running statistics for its channels."""
    torch.manual_seed(0)
    x = torch.randn(shape) * 2 + 1
    x = x.movedim(1, -1).contiguous().movedim(-1, 1) if is_channels_last else x
    weight, bias, mean = torch.randn(3, shape[1])
    return [*(t.clone().requires_grad_() for t in (x, weight, bias)), mean.clone(), torch.rand(shape[1]) + 0.5]


def normalize(x, weight, bias, mean, variance, training=True):
    return F.batch_norm(x, mean, variance, weight, bias, training, momentum=0.3)


@pytest.mark.parametrize("training", [True, False])
@pytest.mark.parametrize("is_channels_last", [True, False])
@pytest.mark.parametrize("shape", [(7, 5), (3, 32, 9), (5, 37, 11, 9), (4, 1, 3, 3), (2, 3, 2, 3, 4)])
def test_batch_norm_matches_torch(shape, is_channels_last, training):
    assert_lowered(lambda *tensors: normalize(*tensors, training), *draw(*shape, is_channels_last=is_channels_last))


@settings(max_examples=25, derandomize=True, deadline=None)
@given(st.integers(3, 70), st.integers(1, 40), st.lists(st.booleans(), min_size=6, max_size=6))
def test_batch_norm_takes_any_subset_of_its_operands(rows, channels, choices):
    has_weight, has_bias, has_statistics, needs_dx, is_channels_last, is_sliced = choices
    x, *vectors = draw(rows, channels, 3, is_channels_last=is_channels_last)

    def compute(x, weight, bias, mean, variance):
        statistics = (mean, variance) if has_statistics else (None, None)
        x = x[:, :, 1:] if is_sliced else x
        return normalize(x, weight if has_weight else None, bias if has_bias else None, *statistics)

    assert_lowered(compute, x.requires_grad_(needs_dx), *vectors, threads=[1])


def test_more_threads_than_rows_see_the_whole_batch():
    assert_lowered(normalize, *draw(5, 4000), threads=[7], tolerance=1e-4)  # some variances of five numbers are tiny


@pytest.mark.parametrize("is_channels_last", [True, False])
def test_variance_keeps_its_digits_beside_a_large_mean_and_an_outlier(is_channels_last):
    x, *vectors = draw(64, 16, 200, is_channels_last=is_channels_last)
    x = x.detach() + 1e4
    x[0, :, 0] += 100
    assert_lowered(lambda x, *vectors: normalize(x, *vectors).detach()[:0], x, *vectors)


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_value_that_is_not_finite_spoils_its_channel_only(value):
    x, weight, bias, _, _ = draw(9, 20)
    x.data[4, 3] = value
    assert_lowered(lambda *tensors: normalize(*tensors, None, None), x, weight, bias)


ACTIVATIONS = {
    "relu": F.relu,
    "relu in place": F.relu_,
    "relu6": F.relu6,
    "hardtanh in place": lambda y: F.hardtanh_(y, -0.5, 1),
    "threshold": lambda y: F.threshold(y, 0.5, 0),
}
#: These look alike, but their mask does not follow from the BatchNorm's input.
LOOK_ALIKES = {
    "residual sum": lambda y: y.add_(1).relu_(),
    "partly changed": lambda y: (y[0].neg_(), F.relu6(y))[1],
    "two consumers": lambda y: y.relu() + y,
}


@pytest.mark.parametrize("name", [*ACTIVATIONS, *LOOK_ALIKES])
def test_gradient_through_an_activation_matches_torch(name):
    activate = {**ACTIVATIONS, **LOOK_ALIKES}[name]
    tensors = draw(900, 21)
    assert_lowered(lambda *tensors: activate(normalize(*tensors)), *tensors)


@pytest.mark.parametrize("name", ["relu", "relu in place", "relu6", "hardtanh in place"])
def test_backward_does_not_read_the_activation(name):
    recorded = Recorded(lambda *tensors: ACTIVATIONS[name](normalize(*tensors)), draw(9, 21))
    (backward,) = (x for x in recorded.program.code if isinstance(x, Kernel) and x.name == "batch_norm_backward")
    assert backward.arguments[0].address == recorded.seeds[0].data_ptr()


def test_gradient_is_computed_in_place_between_two_layers():
    def compute(x, *vectors):
        return normalize(normalize(x, *vectors).relu(), *vectors[:2], None, None)

    tensors = draw(900, 21)
    assert_lowered(compute, *tensors)
    program = Recorded(compute, tensors).program
    _, last = (x for x in program.code if isinstance(x, Kernel) and x.name == "batch_norm_backward")
    assert program.to_tensor(last.arguments[0]).data_ptr() == program.to_tensor(last.arguments[-4]).data_ptr()


@pytest.mark.parametrize("is_affine", [True, False])
@pytest.mark.parametrize("is_channels_last", [True, False])
@pytest.mark.parametrize(("shape", "groups"), [((3, 12), 2), ((2, 6, 5), 6), ((1, 4, 3, 2), 1), ((4, 40, 11, 13), 8)])
def test_group_norm_matches_torch(shape, groups, is_channels_last, is_affine):
    tensors = draw(*shape, is_channels_last=is_channels_last)[: 3 if is_affine else 1]
    assert_lowered(lambda x, *affine: F.group_norm(x, groups, *affine), *tensors)


@pytest.mark.parametrize(("shape", "dim"), [((5, 7, 3), 0), ((5, 7, 3), 2), ((40, 33), 0), ((40, 33), 1)])
def test_weight_norm(shape, dim):
    def normalize(v):
        return torch._weight_norm(v, v.cos().sum([d for d in range(v.dim()) if d != dim], keepdim=True), dim)

    assert_lowered(normalize, torch.randn(shape, generator=torch.Generator().manual_seed(0)).requires_grad_())


@pytest.mark.parametrize("is_grouped", [False, True])
@pytest.mark.parametrize(
    "activate",
    [
        lambda y: F.silu(y, inplace=True),
        lambda y: F.gelu(y, approximate="tanh"),
        F.mish,
        F.hardswish,
        F.leaky_relu,
        F.leaky_relu_,
        lambda y: F.silu(y.mul_(2)),
        lambda y: F.silu(y.transpose(2, 3)),
        lambda y: F.silu(y.clone().add_(1)),
    ],
)
def test_activation_that_recomputes_its_normalization_equals_float64(activate, is_grouped, monkeypatch):
    def compute(x, weight, bias):
        return activate(
            F.group_norm(x, 2, weight, bias) if is_grouped else F.batch_norm(x, None, None, weight, bias, True)
        )

    monkeypatch.setattr(normalization, "MIN_UNCACHED_ELEMENTS", 0)
    torch.manual_seed(0)
    tensors = torch.randn(3, 7, 7, 20).permute(0, 3, 1, 2), torch.randn(20), torch.randn(20)
    assert_lowered(compute, *(x.requires_grad_() for x in tensors), threads=(1, 3, 16))
