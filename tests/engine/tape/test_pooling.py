"""Pooling, upsampling and padding as a program give torch's results in float64."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from manyhands.engine.tape.ir.instructions import Kernel
from tests.engine.tape.programs import Recorded, assert_lowered, needs_library

pytestmark = needs_library

OPERATORS = {
    "max": lambda x: F.max_pool2d(x, 2),
    "max with indices": lambda x: F.max_pool2d(x, 3, 2, 1, return_indices=True),
    "max of one image": lambda x: F.max_pool2d(x.flatten(0, 1), (2, 3), return_indices=True),
    "max in one dim": lambda x: F.max_pool1d(x.flatten(2), 3, 2),
    "max of relu": lambda x: F.max_pool2d(x.relu(), 3, 2, return_indices=True),
    "max of relu in place": lambda x: F.max_pool2d(x.clone().relu_(), 2),
    "max of relu, then changed": lambda x: F.max_pool2d(x.relu(), 2).sub_(1),
    "max of relu of what has changed": lambda x: F.max_pool2d(((y := x.clone()).relu(), y.neg_())[0], 2),
    "adaptive max": lambda x: F.adaptive_max_pool2d(x, (4, 2), return_indices=True),
    "adaptive max of relu in one dim": lambda x: F.adaptive_max_pool1d(x.flatten(2).relu(), 1),
    "average": lambda x: F.avg_pool2d(x, 2),
    "average with a divisor": lambda x: F.avg_pool2d(x, 3, 2, 1, divisor_override=5),
    "average in one dim": lambda x: F.avg_pool1d(x.flatten(2), 4, 3, 1),
    "adaptive": lambda x: F.adaptive_avg_pool2d(x, (4, 11)),
    "nearest": lambda x: F.interpolate(x, scale_factor=(2, 3)),
    "nearest by size": lambda x: F.interpolate(x, size=(10, 4)),
    "nearest in one dim": lambda x: F.interpolate(x.flatten(2), scale_factor=2),
    "bilinear": lambda x: F.interpolate(x, scale_factor=2, mode="bilinear"),
    "bilinear with aligned corners": lambda x: F.interpolate(x, size=(1, 13), mode="bilinear", align_corners=True),
    "linear": lambda x: F.interpolate(x.flatten(2), size=20, mode="linear"),
    "reflection": lambda x: F.pad(x, (1, 2, 3, 0), mode="reflect"),
    "reflection in one dim": lambda x: F.pad(x.flatten(2), (4, 1), mode="reflect"),
    "replication": lambda x: F.pad(x, (0, 12, 1, 2), mode="replicate"),
    "replication in one dim": lambda x: F.pad(x.flatten(2), (2, 3), mode="replicate"),
}


def draw(*shape, layout=torch.channels_last):
    torch.manual_seed(0)
    return torch.randn(shape).contiguous(memory_format=layout).requires_grad_()


@pytest.mark.parametrize("name", OPERATORS)
def test_operator_and_its_gradient_match_torch(name):
    assert_lowered(OPERATORS[name], draw(3, 117, 7, 9), threads=[4])
    assert_lowered(OPERATORS[name], draw(2, 8, 7, 9, layout=torch.contiguous_format), threads=[1])


@settings(max_examples=30, derandomize=True, deadline=None)
@given(st.data())
def test_any_window_matches_torch(data):
    def pair(low, high):
        return data.draw(st.tuples(st.integers(low, high), st.integers(low, high)))

    kernel, stride, dilation = pair(1, 4), pair(1, 4), pair(1, 2)
    padding = [min(size, k // 2) for size, k in zip(pair(0, 2), kernel, strict=True)]
    ceil, counts_padding = map(bool, pair(0, 1))

    def compute(x):
        pooled = F.max_pool2d(x, kernel, stride, padding, dilation, ceil, return_indices=True)
        return *pooled, F.avg_pool2d(x, kernel, stride, padding, ceil, counts_padding)

    assert_lowered(compute, draw(2, data.draw(st.integers(1, 40)), *pair(7, 10)), threads=[1])


@pytest.mark.parametrize("name", ["max with indices", "max of relu"])
def test_ties_and_nan_have_torchs_winners(name):
    x = draw(2, 19, 8, 8).detach().round()
    x[torch.rand(x.shape) < 0.1] = torch.nan
    x[0, :, :4] = -torch.inf
    assert_lowered(OPERATORS[name], x.requires_grad_())


def test_pooled_relu_needs_no_pass_of_its_own():
    recorded = Recorded(lambda x: F.max_pool2d(x.relu(), 2), [draw(2, 16, 8, 8)])
    kernels = [x for x in recorded.program.code if isinstance(x, Kernel)]
    assert (kernels[0].name, kernels[-1].name) == ("max_pool", "max_pool_backward")
    assert "widen_winners" not in [kernel.name for kernel in kernels]


def test_scale_that_is_not_the_ratio_of_the_sizes_stays_in_torch():
    names = ["upsample_nearest2d", "upsample_nearest2d_backward"]
    assert_lowered(lambda x: F.interpolate(x, scale_factor=1.5), draw(1, 2, 5, 5), by_torch=names)


@pytest.mark.parametrize(("mode", "size"), [("linear", 16), ("linear", 5), ("nearest", 16)])
def test_many_signals_of_one_channel(mode, size):
    x = torch.randn(2083, 1, 8, generator=torch.Generator().manual_seed(0), requires_grad=True)
    assert_lowered(lambda x: F.interpolate(x, size, mode=mode), x)
