"""3-D convolutions and their gradients equal those of float64."""

import functools

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from tests.engine.tape.programs import Recorded, assert_lowered, needs_library

pytestmark = needs_library


def draw(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape))).requires_grad_()


def triples(low, high):
    return st.tuples(*[st.integers(low, high)] * 3)


@pytest.mark.parametrize("is_transposed", [False, True])
def test_any_geometry_equals_float64(is_transposed):
    options = st.fixed_dictionaries({"stride": triples(1, 2), "padding": triples(0, 2), "dilation": triples(1, 2)})
    channels = st.sampled_from([1, 3, 8, 17])

    @settings(max_examples=25, derandomize=True, deadline=None, database=None)
    @given(st.integers(1, 2), channels, channels, triples(5, 8), triples(1, 3), options, st.booleans())
    def check(batch, inputs, outputs, sizes, kernel, options, channels_last):
        if is_transposed:
            options = options | {"output_padding": [step - 1 for step in options["stride"]]}
        convolve = functools.partial(F.conv_transpose3d if is_transposed else F.conv3d, **options)
        weight = draw(*((inputs, outputs) if is_transposed else (outputs, inputs)), *kernel)
        tensors = draw(batch, inputs, *sizes), weight, draw(outputs)
        assert_lowered(convolve, *tensors, channels_last=channels_last)

    check()


def test_a_network_of_volumes_equals_float64():
    def run(x, first, second):
        return F.conv3d(F.conv3d(x, first, padding=1).tanh(), second, padding=1).mean((2, 3, 4))

    tensors = draw(2, 16, 6, 12, 12).detach(), draw(32, 16, 3, 3, 3).detach() / 20, draw(16, 32, 3, 3, 3)
    assert_lowered(run, tensors[0], tensors[1].requires_grad_(), tensors[2], threads=(1, 3, 16), tolerance=3e-5)


def test_the_holes_of_a_volume_stay_exactly_zero():
    x, weight = draw(2, 16, 6, 24, 24).detach(), draw(32, 16, 3, 3, 3).detach()
    x[:, :, 1:5, 5:14, 6:13] = 0
    convolve = functools.partial(F.conv3d, padding=1)
    assert torch.equal(Recorded(convolve, [x, weight], is_exact=True)(x, weight)[0] == 0, convolve(x, weight) == 0)


def test_torch_computes_groups():
    tensors = draw(1, 4, 4, 4, 4), draw(6, 2, 3, 3, 3)
    assert_lowered(functools.partial(F.conv3d, groups=2), *tensors, by_torch={"convolution", "convolution_backward"})
