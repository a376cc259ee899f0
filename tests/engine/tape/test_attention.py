"""Attention and its gradients equal those of float64."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel

from manyhands.engine.tape.lower import builder
from tests.engine.tape.programs import assert_lowered, needs_library

pytestmark = needs_library


def draw(*shapes):
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(shape, generator=generator).requires_grad_() for shape in shapes]


@pytest.fixture(autouse=True)
def always_parallel(monkeypatch):
    monkeypatch.setattr(builder, "MIN_PARALLEL_FLOPS", 0)


@pytest.mark.parametrize("is_causal", [False, True])
@pytest.mark.parametrize(
    ("length", "features"), [(16, 16), (40, 24), (64, 32), (300, 64), (130, 3), (530, 4), (530, 17)]
)
def test_self_attention_equals_float64(is_causal, length, features):
    def attend(*tensors):
        return F.scaled_dot_product_attention(*(x.transpose(1, 2) for x in tensors), is_causal=is_causal)

    assert_lowered(attend, *draw(*[(2, length, 2, features)] * 3))


@pytest.mark.wide
def test_attention_of_any_shape_and_mask_equals_float64():
    few = st.integers(1, 3)
    masks = st.none() | st.tuples(*[st.booleans()] * 4)

    @settings(max_examples=50, derandomize=True, deadline=None, database=None)
    @given(few, few, few, st.integers(2, 90), st.integers(2, 90), st.integers(1, 40), st.booleans(), masks)
    def check(batch, key_heads, group, queries, keys, features, is_causal, mask_dims):
        heads = key_heads * group
        tensors = draw((batch, heads, queries, features), *[(batch, key_heads, keys, features)] * 2)
        if mask_dims:
            shape = [n if is_whole else 1 for n, is_whole in zip((batch, heads, queries, keys), mask_dims, strict=True)]
            tensors.append(draw(shape)[0].detach())
        options = {"is_causal": is_causal and not mask_dims, "scale": 0.3, "enable_gqa": group > 1}
        assert_lowered(lambda *tensors: F.scaled_dot_product_attention(*tensors, **options), *tensors)

    check()


@pytest.mark.parametrize("is_transposed", [False, True])
def test_fully_masked_query_gets_zeros(is_transposed):
    mask = torch.zeros(20, 20)
    mask[3] = mask[:, 7] = mask[10:, :5] = -math.inf
    assert_lowered(F.scaled_dot_product_attention, *draw(*[(2, 2, 20, 8)] * 3), mask.T if is_transposed else mask)


@pytest.mark.parametrize("features", [4, 20])
def test_tiles_of_keys_may_be_masked_or_outweigh_earlier_ones(features):
    mask = torch.zeros(140, 330)
    mask[0] = mask[1, :300] = mask[2, 20:] = mask[3, 40:250] = -math.inf
    mask[4, :200] = torch.finfo().min
    mask[5], mask[6] = torch.linspace(-300, 0, 330), torch.linspace(0, -300, 330)
    tensors = draw((1, 4, 140, features), *[(1, 2, 330, features)] * 2)
    assert_lowered(lambda *tensors: F.scaled_dot_product_attention(*tensors, enable_gqa=True), *tensors, mask)


@pytest.mark.parametrize("features", [4, 20])
@pytest.mark.parametrize(("queries", "keys"), [(150, 400), (400, 270)])
def test_causal_attention_of_long_and_unequal_sequences(queries, keys, features):
    tensors = draw((1, 2, queries, features), *[(1, 2, keys, features)] * 2)
    assert_lowered(lambda *tensors: F.scaled_dot_product_attention(*tensors, is_causal=True), *tensors)


@pytest.mark.parametrize(("length", "features"), [(40, 8), (300, 4), (300, 20)])
def test_nan_in_a_key_reaches_only_the_queries_that_see_it(length, features):
    q, k, value = (x.detach() for x in draw(*[(1, 2, length, features)] * 3))
    k[0, 1, 21, 3] = math.nan
    assert_lowered(lambda *tensors: F.scaled_dot_product_attention(*tensors, is_causal=True), q, k, value)


def test_more_threads_than_blocks_of_queries():
    for features in (4, 20):
        assert_lowered(F.scaled_dot_product_attention, *draw(*[(1, 1, 530, features)] * 3), threads=[7])


def test_double_attention_stays_in_torch():
    q = draw((1, 1, 4, 4))[0].detach().double()
    by_torch = ["_scaled_dot_product_flash_attention_for_cpu"]
    assert_lowered(lambda q: F.scaled_dot_product_attention(q, q, q), q, by_torch=by_torch)


def test_attention_composed_as_with_dropout_equals_float64():
    mask = torch.zeros(2, 1, 1, 20)
    mask[1, ..., 13:] = -math.inf
    with sdpa_kernel(SDPBackend.MATH):
        assert_lowered(F.scaled_dot_product_attention, *draw(*[(2, 2, 20, 8)] * 3), mask)


@pytest.mark.parametrize("value", [-math.inf, -1e9, -30])
def test_padding_on_both_sides_and_queries_without_a_gradient_equal_float64(value):
    def attend(*tensors):
        return F.scaled_dot_product_attention(*tensors, enable_gqa=True)[1:, 1:, 37:-9]

    mask = torch.zeros(3, 1, 1, 290)
    mask[1, ..., :101] = mask[1, ..., 280:] = mask[2, ..., 1:] = value
    assert_lowered(attend, *draw((3, 4, 150, 20), *[(3, 2, 290, 20)] * 2), mask, threads=(1, 3, 16))
