"""Attention that is written out becomes one kernel for each pass, with the results and gradients of float64."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from manyhands.engine.tape.lower import attention_fusion, builder
from tests.engine.tape.programs import Recorded, assert_lowered, needs_library
from tests.engine.tape.test_attention import draw

pytestmark = needs_library

LOWEST = torch.finfo().min


@pytest.fixture(autouse=True)
def without_size_limits(monkeypatch):
    monkeypatch.setattr(attention_fusion, "MIN_QUERIES", 2)
    monkeypatch.setattr(builder, "MIN_PARALLEL_FLOPS", 0)


def list_kernels(function, *tensors):
    return [getattr(x, "name", "") for x in Recorded(function, tensors).program.code]


def assert_fused(function, *tensors, **options):
    names = list_kernels(function, *tensors)
    assert "attention" in names
    assert not {"softmax", "softmax_backward"} & set(names)
    assert_lowered(function, *tensors, **options)


def draw_hidden(batch, queries, keys):
    """Return a mask with padding on both sides and a sliding window, in which some queries see nothing."""
    row, column, sample = torch.arange(queries)[:, None], torch.arange(keys), torch.arange(batch).view(-1, 1, 1, 1)
    return (column < sample * keys // 3) | (column > keys - 3) | (abs(row * keys // queries - column) > keys // 4)


FORMS = {
    "plain": lambda q, k, v, hidden: (q @ k.mT).softmax(-1) @ v,
    "scaled queries": lambda q, k, v, hidden: ((q * 0.3) @ k.mT).softmax(3) @ v,
    "scale in a tensor": lambda q, k, v, hidden: (q @ k.mT / hidden.new_ones((), dtype=q.dtype).neg()).softmax(-1) @ v,
    "filled with -inf": lambda q, k, v, hidden: (q @ k.mT * 0.3).masked_fill(hidden[:1], -math.inf).softmax(-1) @ v,
    "filled with -1e9": lambda q, k, v, hidden: (q @ k.mT / 3).masked_fill(hidden, -1e9).softmax(-1) @ v,
    "filled with zero": lambda q, k, v, hidden: (q @ k.mT / 3).masked_fill_(hidden, 0).softmax(-1) @ v,
    "lowest added": lambda q, k, v, hidden: F.dropout((q @ k.mT + hidden.to(q.dtype) * LOWEST).softmax(-1), 0.2) @ v,
    "little added": lambda q, k, v, hidden: (q @ k.mT + hidden.to(q.dtype) * -3).softmax(-1) @ v,
    "three dims": lambda q, k, v, hidden: (
        torch.baddbmm(hidden[:, 0].to(q.dtype) * LOWEST, q[:, 0], k[:, 0].mT).softmax(2).bmm(v[:, 0])
    ),
    "torch's with dropout": lambda q, k, v, hidden: F.scaled_dot_product_attention(q, k, v, ~hidden, 0.3),
    "torch's causal": lambda q, k, v, hidden: F.scaled_dot_product_attention(q, k, v, None, 0.3, True),
}


@pytest.mark.parametrize(("queries", "keys", "features"), [(37, 50, 12), (140, 301, 4), (70, 270, 20)])
@pytest.mark.parametrize("form", FORMS)
def test_written_out_attention_equals_float64(form, queries, keys, features):
    def attend(q, k, v, hidden):
        return FORMS[form](*(x.transpose(1, 2) for x in (q, k, v)), hidden).transpose(1, 2).contiguous()

    tensors = draw((3, queries, 2, features), *[(3, keys, 2, features)] * 2)
    assert_fused(attend, *tensors, draw_hidden(3, queries, keys), threads=(1, 3, 16))


@pytest.mark.wide
def test_any_shape_and_any_set_of_gradients_equals_float64():
    few, trained = st.integers(1, 3), st.tuples(*[st.booleans()] * 4)

    @settings(max_examples=40, derandomize=True, deadline=None, database=None)
    @given(few, few, st.integers(8, 80), st.integers(4, 80), st.integers(2, 20), trained, st.integers(0, 8))
    def check(batch, heads, queries, keys, features, are_trained, first_read):
        def attend(q, k, v, bias, hidden):
            return F.scaled_dot_product_attention(q, k, v, bias.masked_fill(hidden, LOWEST), 0.1)[
                :, :, first_read - 1 :
            ]

        shapes = (batch, heads, queries, features), *[(batch, heads, keys, features)] * 2, (heads, queries, keys)
        tensors = [x.requires_grad_(is_trained) for x, is_trained in zip(draw(*shapes), are_trained, strict=True)]
        only_values = are_trained == (False, False, True, False)
        (assert_lowered if only_values else assert_fused)(attend, *tensors, draw_hidden(batch, queries, keys))

    check()


def test_query_that_sees_nothing_gets_nan_from_a_plain_softmax():
    def attend(q, k, v, hidden):
        return (q @ k.mT).masked_fill(hidden, -math.inf).softmax(-1) @ v

    tensors = *(x.detach() for x in draw(*[(3, 2, 90, 8)] * 3)), draw_hidden(3, 90, 90)
    assert attend(*tensors).isnan().any()
    assert_fused(attend, *tensors)


def test_copies_between_the_layouts_of_heads_vanish():
    def attend(x, *weights):
        heads = ((x @ weight).unflatten(2, (2, 8)).transpose(1, 2) for weight in weights)
        return F.scaled_dot_product_attention(*heads, None, 0.1).transpose(1, 2).flatten(2)

    x, *weights = draw((3, 20, 16), *[(16, 16)] * 3)
    assert not {"map", "strided_copy"} & set(list_kernels(attend, x.detach(), *weights))


@pytest.mark.parametrize("length", [64, 300])
def test_saturated_softmax_has_no_gradient(length):
    q, v = draw(*[(2, length, 64)] * 2)
    *_, dq, dv = Recorded(lambda q, v: (q @ q.mT * 100).softmax(-1) @ v, [q, v])(q, v)
    assert dv.all()
    assert not dq.any()


class Doubled(torch.autograd.Function):
    forward = staticmethod(lambda ctx, x: x.view_as(x))
    backward = staticmethod(lambda ctx, gradient: gradient * 2)


def edit_mask_in_between(q, k, v):
    mask = (q @ v.mT).detach()
    weights = (q @ k.mT + mask).softmax(-1)
    mask.zero_()
    return weights @ v


def attend_twice(q, k, v):
    y = (q @ k.mT).softmax(-1) @ v
    return (y.clone() * 0.5 @ k.mT).softmax(-1) @ v


NEAR_MISSES = {
    "weights are kept": lambda q, k, v: ((weights := (q @ k.mT).softmax(-1)) @ v, weights),
    "scores are read": lambda q, k, v: ((scores := q @ k.mT).softmax(-1) @ v, scores.detach().sum()),
    "weights serve twice": lambda q, k, v: (weights := (q @ k.mT).softmax(-1)) @ v + weights @ k,
    "over the queries": lambda q, k, v: (q @ k.mT).softmax(-2) @ v,
    "transposed weights": lambda q, k, v: (q @ k.mT).softmax(-1).mT @ v,
    "transposed scores": lambda q, k, v: (q @ k.mT).mT.softmax(-1) @ v,
    "scores are their own mask": lambda q, k, v: ((scores := q @ k.mT) + scores).softmax(-1) @ v,
    "mask is a product": lambda q, k, v: (q @ k.mT + k @ v.mT).softmax(-1) @ v,
    "detached scores": lambda q, k, v: ((q @ k.mT).detach() + k @ v.mT).softmax(-1) @ v,
    "learned scale": lambda q, k, v: (q @ k.mT * v.mean()).softmax(-1) @ v,
    "gated weights": lambda q, k, v: (q @ k.mT).softmax(-1) * (q @ v.mT) @ v,
    "another gradient of scores": lambda q, k, v: Doubled.apply(q @ k.mT).softmax(-1) @ v,
    "another gradient of weights": lambda q, k, v: Doubled.apply((q @ k.mT).softmax(-1)) @ v,
    "result is edited": lambda q, k, v: ((q @ k.mT).softmax(-1) @ v).mul_(2),
    "narrow values": lambda q, k, v: (q @ k.mT).softmax(-1) @ v[..., :3],
    "mask is edited": edit_mask_in_between,
    "twice": attend_twice,
}


@pytest.mark.parametrize("form", NEAR_MISSES)
def test_what_only_resembles_attention_equals_float64(form):
    assert_lowered(NEAR_MISSES[form], *draw(*[(2, 2, 12, 12)] * 3))
