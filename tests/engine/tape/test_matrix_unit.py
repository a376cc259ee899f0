"""Products on Intel's matrix unit are as accurate as those in float32, and leave the numbers that it cannot take."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.bindings.kernels import multiply
from tests.engine.tape.programs import Recorded, assert_lowered, needs_library

pytestmark = [needs_library, pytest.mark.skipif(not library.search().has_matrix_unit, reason="needs AMX")]


def draw(rows, columns, *, by_columns=False, seed=0):
    generator = torch.Generator().manual_seed(rows + 7 * columns + seed)
    x = torch.randn((columns, rows) if by_columns else (rows, columns), generator=generator)
    return x.T if by_columns else x


def multiply_by_vectors(a, b):
    library.load().mh_use_matrix_unit(0)
    try:
        return multiply(a, b, threads=1)
    finally:
        library.load().mh_use_matrix_unit(1)


def count_roundings(result, a, b):
    """The largest error, in roundings of the sum of an element's terms without their signs."""
    return float(((result - a.double() @ b.double()).abs() / (a.double().abs() @ b.double().abs())).max() * 2**24)


def test_products_of_any_size_and_layout_are_within_a_few_roundings_of_float64():
    sizes = st.integers(48, 140) | st.sampled_from([64, 257, 530])

    @settings(max_examples=40, derandomize=True, deadline=None, database=None)
    @given(sizes, sizes, st.integers(460, 1700), st.booleans(), st.booleans(), st.sampled_from([1, 1, 3, 16]))
    def check(rows, columns, depth, left, right, threads):
        a, b = draw(rows, depth, by_columns=left), draw(depth, columns, by_columns=right)
        result = multiply(a, b, threads=threads)
        assert count_roundings(result, a, b) < 8
        assert threads > 1 or not torch.equal(result, multiply_by_vectors(a, b))

    check()


@pytest.mark.parametrize("by_columns", [False, True])
def test_the_unit_rounds_less_than_the_vector_units(by_columns):
    a, b = draw(200, 768), draw(768, 300, by_columns=by_columns)
    exact = a.double() @ b.double()
    assert (multiply(a, b, threads=1) - exact).norm() < (multiply_by_vectors(a, b) - exact).norm()


def test_every_bit_of_a_factor_arrives():
    x, order = draw(160, 160) * 10 ** draw(160, 160, seed=1), torch.randperm(160)
    assert torch.equal(multiply(x, torch.eye(160)[:, order], threads=1), x[:, order])
    assert torch.equal(multiply(torch.eye(160)[order], x, threads=1), x[order])
    a, b = (draw(130, 130, seed=seed).mul(50).round() for seed in (1, 2))
    assert torch.equal(multiply(a, b, threads=1), (a.long() @ b.long()).float())


@pytest.mark.parametrize("by_columns", [False, True])
def test_weights_from_bfloat16_give_the_same_bits_beside_others(by_columns):
    a, b = draw(70, 300), draw(300, 200, by_columns=by_columns).bfloat16().float()
    alone = multiply(a, b, threads=1)
    assert count_roundings(alone, a, b) < 8
    b[17, 40] = b[299, 199] = 1 / 3
    mixed, same = multiply(a, b, threads=1), [n for n in range(199) if n != 40]
    assert count_roundings(mixed, a, b) < 8
    assert torch.equal(mixed[:, same], alone[:, same])


@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan, 3.4e38])
@pytest.mark.parametrize("factor", [0, 1])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_infinities_and_nan_are_where_torch_has_them(value, factor, dtype):
    factors = [x.to(dtype).float() for x in (draw(100, 130), draw(130, 150))]
    factors[0][:, 70] = factors[1][70] = 0.5
    factors[0][3, 70] = factors[1][70, 5] = 0
    factors[factor][70, 70] = value
    torch.testing.assert_close(multiply(*factors, threads=1), torch.mm(*factors), equal_nan=True, atol=1e-4, rtol=1e-5)


def test_a_nan_with_all_bits_set_stays_one():
    a, b = draw(100, 130), draw(130, 150)
    a.view(torch.int32)[1, 2] = b.view(torch.int32)[3, 4] = 0x7FFFFFFF
    assert torch.equal(multiply(a, b, threads=1).isnan(), (a @ b).isnan())


@pytest.mark.parametrize(("left", "right"), [(1e-36, 1e30), (1e30, 1e-39), (1e-14, 1e-14), (1e15, 1e15)])
def test_tiny_and_huge_factors_keep_their_digits(left, right):
    a, b = draw(100, 130) * left, draw(130, 150) * right
    assert count_roundings(multiply(a, b, threads=1), a, b) < 8


def test_a_matrix_times_its_transpose_is_symmetric():
    x = draw(192, 200)
    result = multiply(x, x.T, threads=1)
    assert torch.equal(result, result.T)


def test_bias_scale_and_gradients_equal_float64():
    x, w, bias = (y.requires_grad_() for y in (draw(210, 801), draw(301, 801), draw(1, 301)[0]))
    assert_lowered(lambda x, w, bias: torch.addmm(bias, x, w.T, alpha=0.3), x, w, bias, threads=(1, 3, 16))


@pytest.mark.parametrize("is_causal", [False, True])
def test_long_attention_equals_float64_on_any_threads(is_causal):
    q, k, v = (draw(heads * 330, 64, seed=n).view(1, heads, 330, 64) for n, heads in enumerate((6, 2, 2)))
    tensors = [x.requires_grad_() for x in (q, k, v)]

    def attend(q, k, v):
        return F.scaled_dot_product_attention(q, k, v, is_causal=is_causal, enable_gqa=True)

    assert_lowered(attend, *tensors, threads=(1, 3, 16))
    program = Recorded(attend, tensors, threads=3)
    assert all(map(torch.equal, program(*tensors), program(*tensors)))
