"""Size-only tensors have the shapes that torch would give."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from manyhands.planning.simulation.sized.tensors import MissingValuesError, SizeOnlyTensor, zeros


def sizes(x):
    return tuple(x.shape), x.dtype, x.numel(), x.nbytes, x.dim(), x.element_size()


@given(n=st.integers(0, 20), lo=st.integers(-25, 25), hi=st.integers(-25, 25), step=st.integers(1, 4))
def test_slices_have_torchs_length(n, lo, hi, step):
    assert sizes(zeros(n, torch.float32)[lo:hi:step]) == sizes(torch.zeros(n)[lo:hi:step])


@given(n=st.integers(1, 6), m=st.integers(1, 6))
def test_views_and_rows_have_torchs_shape(n, m):
    mine, theirs = zeros(n * m, torch.float32), torch.zeros(n * m)
    assert sizes(mine.view(n, -1)) == sizes(theirs.view(n, -1))
    assert sizes(mine.view(n, m)[n - 1]) == sizes(theirs.view(n, m)[n - 1])
    assert sizes(mine.view(torch.uint8)) == sizes(theirs.view(torch.uint8))
    assert sizes(mine.to(torch.bfloat16)) == sizes(theirs.to(torch.bfloat16))


def test_arithmetic_keeps_the_size_in_and_out_of_place():
    x = zeros(7, torch.float32)
    assert x.add_(x, alpha=2) is x
    assert x.addcdiv_(x, x) is x
    for y in (x - x, 2 * x, x.sqrt(), x.clamp(min=0), torch.add(x, x), torch.zeros(7).sub(x)):
        assert isinstance(y, SizeOnlyTensor)
        assert y is not x
        assert sizes(y) == sizes(x)
    real = torch.ones(7)
    assert real.copy_(x) is real


def test_views_share_memory_and_copies_do_not():
    x = zeros(8, torch.float32)
    key = x.untyped_storage()._cdata
    assert x[2:4].view(1, 2).untyped_storage()._cdata == key
    assert x.clone().untyped_storage()._cdata != key


def test_integer_and_float64_tensors_have_values():
    assert zeros(3, torch.int64).tolist() == [0, 0, 0]
    assert zeros(3, torch.float64).tolist() == [0.0, 0.0, 0.0]


@pytest.mark.parametrize("ask", [float, bool, lambda x: x.item(), lambda x: x.tolist(), lambda x: x.norm().item()])
def test_reading_a_value_raises(ask):
    with pytest.raises(MissingValuesError):
        ask(zeros(3, torch.float32))


def test_a_comparison_has_the_shape_of_its_tensor():
    x = SizeOnlyTensor((2, 3), torch.float32)
    assert [tuple(y.shape) for y in (x < 1, x <= 1, x > 1, x >= 1)] == [(2, 3)] * 4
