"""Convolutions keep the exact zeros and ties of plain sums wherever a script can see them."""

import functools
import math

import pytest
import torch
from torch.nn import functional as F

import manyhands as mh
from manyhands.engine.tape.ir.instructions import Kernel
from tests.engine.tape.programs import Recorded, differentiate, needs_library
from tests.engine.tape.test_convolution import force_choice

pytestmark = needs_library

LAYERS = {
    "3 by 3": (F.conv2d, (3, 20, 40, 22), (24, 20, 3, 3), {"padding": 1}),
    "5 by 5, planar": (F.conv2d, (2, 3, 24, 22), (16, 3, 5, 5), {"padding": 2}),
    "strided": (F.conv2d, (2, 16, 24, 23), (16, 16, 3, 3), {"padding": 1, "stride": 2}),
    "groups": (F.conv2d, (2, 32, 24, 22), (32, 16, 3, 3), {"groups": 2}),
    "dilated sequence": (F.conv1d, (3, 20, 90), (24, 20, 3), {"padding": 2, "dilation": 2}),
    "transposed": (F.conv_transpose2d, (2, 16, 24, 22), (16, 16, 3, 3), {"padding": 1}),
}
#: Each changes an input or a weight, in most cases only the last thread's share.
EDITS = {
    "hole": lambda x, w: x[-1, -w.shape[1] :, -12:-3][..., :11].zero_(),
    "flat": lambda x, w: x[-1, ..., 3:14].fill_(0.3),
    "stripes": lambda x, w: x[-1].copy_(x[-1][..., torch.arange(x.shape[-1]) % 3]),
    "integers": lambda x, w: (x.mul_(9).round_(), w.round_()),
    "missing value": lambda x, w: x[-1, -1, -5].fill_(math.nan),
}


def record(patch, kernel, function, tensors):
    def pick(choices):
        return min([choice for choice in choices if kernel in choice.name] or choices)

    force_choice(patch, pick)
    return Recorded(function, tensors, threads=2, is_exact=True)


def assert_same_ties(actual, exact):
    """Assert that zeros, NaN and the ties within a row are those of float64."""
    assert torch.equal(actual.isnan(), exact.isnan())
    assert not actual[exact == 0].any()
    ours, theirs = (x[..., None] == x[..., None, :] for x in (actual, exact))
    assert ours[theirs].all()
    torch.testing.assert_close(actual, exact.float(), rtol=0, atol=2e-4, equal_nan=True)  # sums of about 15


@pytest.mark.parametrize("name", LAYERS)
def test_a_program_keeps_zeros_and_ties_that_appear_after_its_recording(name, monkeypatch):
    torch.manual_seed(0)
    convolve, *shapes, options = LAYERS[name]
    function, tensors = functools.partial(convolve, **options), list(map(torch.randn, shapes))
    plain = record(monkeypatch, "implicit", function, tensors)(*tensors)[0]
    recorded = record(monkeypatch, "winograd", function, tensors)
    assert not torch.equal(recorded(*tensors)[0], plain), "other operands still get Winograd's algorithm"
    for edit in EDITS.values():
        edit(*(edited := [x.clone() for x in tensors]))
        assert_same_ties(recorded(*edited)[0], function(*(x.double() for x in edited)))


@pytest.mark.parametrize("name", LAYERS)
def test_the_gradient_outside_a_receptive_field_is_zero(name, monkeypatch):
    torch.manual_seed(0)
    convolve, x_shape, weight_shape, options = LAYERS[name]
    tensors = torch.randn(x_shape, requires_grad=True), torch.randn(weight_shape)

    def function(x, weight):
        return convolve(x, weight, **options)[..., 5] * 2

    recorded = record(monkeypatch, "winograd", function, tensors)
    assert torch.equal(recorded(*tensors)[-1] == 0, differentiate(function, tensors, recorded.seeds)[-1] == 0)


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("algorithm", ["winograd2", "winograd4"])
def test_an_operator_keeps_zeros_and_ties(algorithm, edit):
    torch.manual_seed(0)
    layer, x = mh.operators.Conv2d(20, 24, 3, bias=False, algorithm=algorithm), torch.randn(3, 20, 24, 22)
    EDITS[edit](x, layer.weight.data.normal_())
    assert_same_ties(layer(x), F.conv2d(x.double(), layer.weight.double()))


def classify(y, head):
    return F.linear(F.max_pool2d(y.relu(), 2).flatten(1), head)


@pytest.mark.parametrize(
    ("finish", "keeps_ties"),
    [
        (lambda y, head: classify(F.batch_norm(y, None, None, training=True), head), []),
        (classify, [False]),
        (lambda y, head: classify(y, head).argmax(1), [False]),
        (lambda y, head: y.relu().mean((2, 3)), [False]),
        (lambda y, head: classify(y * (y > 0), head), [True]),
        (lambda y, head: classify(y / (y + 1e-8), head), [True]),
        (lambda y, head: F.max_pool2d(y, 2, return_indices=True)[1], [True]),
        (lambda y, head: F.linear(y.movedim(1, -1), head[:, :16]), [True]),
    ],
)
def test_a_program_looks_only_for_what_can_be_seen(finish, keeps_ties, monkeypatch):
    weights = [torch.randn(shape, requires_grad=True) for shape in [(16, 16, 3, 3), (5, 256)]]
    tensors = torch.randn(3, 16, 10, 10), *weights
    code = record(monkeypatch, "winograd", lambda x, w, head: finish(F.conv2d(x, w), head), tensors).program.code
    assert [x.arguments[-2] for x in code if isinstance(x, Kernel) and x.name.endswith("guarded")] == keeps_ties
