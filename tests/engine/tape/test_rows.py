"""Softmax and layer normalization, with their gradients, equal those of float64."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from manyhands.engine.tape.lower import builder
from tests.engine.tape.programs import assert_lowered, needs_library

pytestmark = needs_library

SOFTMAXES = {"plain": torch.softmax, "safe": torch.ops.aten._safe_softmax, "log": torch.log_softmax}
LENGTHS = (4, 16, 17, 40, 64, 65, 200, 9001)


def draw(*shape, grad=True):
    return (3 * torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape))) + 1).requires_grad_(grad)


@pytest.fixture(autouse=True)
def always_parallel(monkeypatch):
    monkeypatch.setattr(builder, "MIN_PARALLEL_ELEMENTS", 0)


@pytest.mark.parametrize("kind", SOFTMAXES)
@pytest.mark.parametrize("length", [1, *LENGTHS])
def test_softmax_of_rows_equals_float64(kind, length):
    assert_lowered(lambda x: SOFTMAXES[kind](x, -1), draw(53 if length < 1000 else 5, length))


def test_softmax_along_any_dim_and_strides_equals_float64():
    shapes = st.lists(st.integers(1, 19), min_size=1, max_size=4)

    @settings(max_examples=40, derandomize=True, deadline=None, database=None)
    @given(st.sampled_from(list(SOFTMAXES.values())), shapes, st.data())
    def check(softmax, shape, data):
        order = data.draw(st.permutations(range(len(shape))))
        dim = data.draw(st.integers(-len(shape), len(shape) - 1))
        x = (draw(*shape, grad=False) / 3).permute(order).requires_grad_()
        assert_lowered(lambda x: softmax(x, dim), x)

    check()


@pytest.mark.parametrize("kind", SOFTMAXES)
@pytest.mark.parametrize(("length", "dim"), [(5, 1), (100, 1), (20, 0)])
def test_softmax_treats_infinity_and_nan_as_torch_does(kind, length, dim):
    x = draw(8, length, grad=False)
    x[0] = x[4] = x[1, 1:] = -math.inf
    x[2, 0] = math.inf
    x[3, -1] = x[4, 2] = math.nan
    x[5] = torch.finfo().min
    x[6] += 1e4
    assert_lowered(lambda x: SOFTMAXES[kind](x, dim), (x if dim else x.T.contiguous()).requires_grad_())


def test_softmax_of_scalars_and_doubles_stays_in_torch():
    assert_lowered(lambda x: x.softmax(0), torch.tensor(2.0), by_torch=["_softmax"])
    assert_lowered(lambda x: x.softmax(0), torch.ones(3, dtype=torch.float64), by_torch=["_softmax"])


@pytest.mark.parametrize("length", LENGTHS)
def test_layer_norm_equals_float64(length):
    x = draw(1100 if length < 20 else 37, length)
    assert_lowered(lambda x, w, b: F.layer_norm(x, [length], w, b), x, draw(length), draw(1, length, grad=False)[0])


def test_layer_norm_of_any_shape_and_parameters_equals_float64():
    shapes = st.lists(st.integers(1, 9), max_size=2)

    @settings(max_examples=40, derandomize=True, deadline=None, database=None)
    @given(shapes, shapes, st.integers(5, 40), st.booleans(), st.tuples(*[st.booleans()] * 3), st.integers(0, 2))
    def check(batch, middle, length, is_transposed, needs_grad, parameters):
        shape = [*middle, length]
        x = draw(length, *batch, *middle).movedim(0, -1) if is_transposed else draw(*batch, *shape)
        tensors = [x, draw(*shape), draw(*reversed(shape)).permute(*reversed(range(len(shape))))]
        tensors = [x.detach().requires_grad_(grad) for x, grad in zip(tensors, needs_grad, strict=True)]
        assert_lowered(lambda x, *rest: F.layer_norm(x, shape, *rest, eps=1e-3), *tensors[: 1 + parameters])

    check()


def test_layer_norm_is_accurate_far_from_zero():
    # The mean is rounded to 6e-5, a 50,000th of the deviation.
    assert_lowered(lambda x: F.layer_norm(x, [300]), draw(4, 300, grad=False) + 1000, tolerance=5e-5)


def test_layer_norm_keeps_nan_and_infinity_in_their_rows():
    x = draw(20, 21, grad=False)
    x[1, 20] = math.nan
    x[5, 0] = math.inf
    assert_lowered(lambda x: F.layer_norm(x, [21]), x.requires_grad_())
