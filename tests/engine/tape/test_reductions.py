"""The rules for reductions and summed losses, against torch in float64."""

import math

import pytest
import torch
from torch.nn import functional as F

from tests.engine.tape.programs import Recorded, assert_lowered, needs_library
from tests.engine.tape.test_elementwise import draw

pytestmark = needs_library

REDUCTIONS = {
    "sum": torch.sum,
    "mean": torch.mean,
    "var": torch.var,
    "std": lambda x, dims, **options: torch.std(x, dims, correction=0, **options),
    "var_mean": torch.var_mean,
    "std_mean": torch.std_mean,
    "amax": torch.amax,
    "amin": torch.amin,
    "logsumexp": torch.logsumexp,
    "any": lambda x, dims, **options: torch.any(x > 1.5, dims, **options),
    "all": lambda x, dims, **options: torch.all(x.detach().clamp(max=1.5) - 1.5, dims, **options),
    "norms": lambda x, dims, **options: [torch.linalg.vector_norm(x, p, dims, **options) for p in (1, 2, 3, math.inf)],
}
LOSSES = {
    "mse": F.mse_loss,
    "l1": F.l1_loss,
    "smooth_l1": lambda x, y, **options: F.smooth_l1_loss(x, y, beta=0.7, **options),
    "huber": lambda x, y, **options: F.huber_loss(x, y, delta=0.7, **options),
    "bce": lambda x, y, **options: F.binary_cross_entropy(x.sigmoid(), y.sigmoid().detach(), **options),
    "weighted_bce": lambda x, y, **options: F.binary_cross_entropy(x.sigmoid(), y.sigmoid(), y[0].detach(), **options),
    "logits": F.binary_cross_entropy_with_logits,
    "weighted_logits": lambda x, y, **options: F.binary_cross_entropy_with_logits(
        x, y, y[0].detach(), pos_weight=y[1].detach(), **options
    ),
}


@pytest.mark.parametrize("name", REDUCTIONS)
def test_reduction(name):
    def reduce(x):
        all_dims = [(0,), (-1,), (1,), (0, 2), (0, 1, 2)]
        return [REDUCTIONS[name](x, dims, keepdim=index % 2 == 1) for index, dims in enumerate(all_dims)]

    assert_lowered(reduce, draw(19, 5, 37).detach().permute(1, 2, 0).requires_grad_(), threads=[1])


def test_distance_between_rows():
    assert_lowered(F.pairwise_distance, draw(5, 7), draw(5, 7, seed=1))


def test_reductions_of_everything():
    def reduce(x):
        return x.sum(), x.mean(), x.std(), x.max(), x.min(), x.norm(), (x > 0).all(), (x > 0).any()

    assert_lowered(reduce, draw(5, 7))
    assert_lowered(lambda x: (x.sum(), x.mean(0), x.amax(-1), x.sum(0, keepdim=True), x.norm()), draw())


@pytest.mark.parametrize(
    ("shape", "dims"),
    [
        ((700, 96), 0),
        ((40, 3000), 0),
        ((9000, 3), 0),
        ((700, 96), 1),
        ((7, 5000), 1),
        ((2, 40_000), 0),
        ((6, 300, 20), 1),
        ((20, 7, 300), (0, 2)),
        ((5, 6, 7, 8, 9, 3), (0, 2, 4)),
        ((300_001,), 0),
    ],
)
def test_large_reductions_on_threads(shape, dims):
    assert_lowered(lambda x: (x.mean(dims), x.amax(dims)), draw(*shape).detach(), threads=[1, 2, 5])


@pytest.mark.wide
@pytest.mark.parametrize("shape", [(4_000_000, 1), (500_000, 8), (4000, 1000)])
def test_long_sums_stay_accurate(shape):
    assert_lowered(lambda x: (x.sum(0), x.sum()), torch.full(shape, 0.1), tolerance=2e-6, threads=[1])


def test_variance_of_equal_values_is_zero():
    x = torch.full((3, 1000), 1234.567)
    assert Recorded(lambda x: x.var(1), [x])(x)[0].tolist() == [0, 0, 0]


@pytest.mark.parametrize("name", REDUCTIONS)
def test_non_finite_values_come_out(name):
    x = draw(5, 37).detach()
    x[0, 36] = math.nan
    x[1, 3] = math.inf
    x[2] = -math.inf
    x[3, 20] = -math.inf

    def reduce(x):
        results = [REDUCTIONS[name](x, (1,)), REDUCTIONS[name](x[:2], (0,))]
        return [pair[0] for pair in results] if name.endswith("_mean") else results  # torch's mean depends on order

    assert_lowered(reduce, x, threads=[1])


@pytest.mark.parametrize("reduction", ["none", "mean", "sum"])
@pytest.mark.parametrize("name", LOSSES)
def test_loss(name, reduction):
    assert_lowered(lambda x, y: LOSSES[name](x, y, reduction=reduction), draw(9, 21), draw(9, 21, seed=1), threads=[1])


def test_binary_cross_entropy_is_bounded_at_certainty():
    p = torch.tensor([0.0, 0, 1, 1], requires_grad=True)
    assert_lowered(lambda p, y: F.binary_cross_entropy(p, y, reduction="none"), p, torch.tensor([0.0, 1, 0, 1]))


@pytest.mark.parametrize("value", [-0.1, 1.1, math.nan])
def test_binary_cross_entropy_fails_for_what_is_no_probability(value):
    valid = torch.full((5,), 0.5)
    invalid = torch.tensor([0.5, 0.5, value, 0.5, 0.5])
    recorded = Recorded(F.binary_cross_entropy, [valid, valid])
    for arguments in ((valid, invalid), (invalid, valid)):
        with pytest.raises(IndexError):
            recorded(*arguments)


def test_reductions_to_other_dtypes_stay_in_torch():
    assert_lowered(lambda x: x.sum(), torch.arange(5) + 2**40, by_torch=["sum"], tolerance=0)
    assert_lowered(lambda x: x.mean(dtype=torch.float64), draw(5).detach(), by_torch=["mean"])
    assert_lowered(lambda x: x.sum(0), torch.empty(0, 3), by_torch=["sum"])
