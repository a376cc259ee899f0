"""The negative log-likelihood as a program gives torch's results in float64."""

import pytest
import torch
from torch.nn import functional as F

from tests.engine.tape.programs import Recorded, assert_lowered, needs_library

pytestmark = needs_library


@pytest.mark.parametrize("reduction", ["none", "mean", "sum"])
@pytest.mark.parametrize("has_weights", [False, True])
@pytest.mark.parametrize("shape", [(5,), (1, 5), (2500, 7), (3, 5, 4), (2, 5, 41, 43)])
def test_loss_and_total_weight_match_torch(shape, has_weights, reduction):
    torch.manual_seed(0)
    x = torch.randn(shape[::-1]).permute(*reversed(range(len(shape)))).requires_grad_()
    target = torch.randint(5, (*shape[:1], *shape[2:], 2))[..., 0] if len(shape) > 1 else torch.tensor(3)
    weight = torch.rand(shape[len(shape) > 1], 2)[:, 0]

    def compute(x, target, weight):
        weight = weight if has_weights else None
        if x.dim() == 3:
            return F.nll_loss(x, target, weight, ignore_index=2, reduction=reduction)
        x = x.contiguous() if x.dim() == 4 else x  # as its callers in torch do
        forward = torch.ops.aten.nll_loss2d_forward if x.dim() == 4 else torch.ops.aten.nll_loss_forward
        return forward(x, target, weight, ["none", "mean", "sum"].index(reduction), 2)

    assert_lowered(compute, x, target, weight)


def test_mean_of_only_ignored_targets_is_nan_without_a_gradient():
    assert_lowered(F.nll_loss, torch.randn(4, 3, requires_grad=True), torch.full((4,), -100))


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("wrong", [-1, 9, 2**62])
def test_target_out_of_range_raises(wrong, threads):
    x = torch.randn(3000, 9, requires_grad=True)
    target = torch.zeros(3000, dtype=torch.int64)
    recorded = Recorded(F.nll_loss, [x, target], threads=threads)
    target[-1] = wrong
    with pytest.raises(IndexError):
        recorded(x, target)


def draw_logits():
    generator = torch.Generator().manual_seed(0)
    targets = torch.randint(1003, (70,), generator=generator).index_fill(0, torch.arange(5, 40), -100)
    return (4 * torch.randn(70, 1003, generator=generator)).requires_grad_(), targets


@pytest.mark.parametrize("reduction", ["none", "mean", "sum"])
@pytest.mark.parametrize("options", [{}, {"label_smoothing": 0.1}])
def test_cross_entropy_of_many_classes_equals_float64(reduction, options):
    def compute(x, targets, weights):
        return F.cross_entropy(x * 2, targets, weights, reduction=reduction, **options)

    by_torch = ["masked_fill"] if options and reduction == "mean" else []  # of the targets
    assert_lowered(compute, *draw_logits(), torch.linspace(0.5, 2, 1003), threads=(1, 3, 16), by_torch=by_torch)


def test_nan_in_an_ignored_row_reaches_its_gradient_as_in_torch():
    x, targets = draw_logits()
    x.data[7, 500], x.data[9, 3], x.data[11, 0], x.data[50, 8] = torch.nan, torch.inf, -torch.inf, -torch.inf
    assert_lowered(F.cross_entropy, x, targets)


def test_logits_their_softmax_and_their_gradient_share_one_buffer():
    logits, targets = draw_logits()
    tensors = [torch.ones(70, 8, requires_grad=True), logits.detach()[:8], targets]
    recorded = Recorded(lambda x, weight, targets: F.cross_entropy(x @ weight, targets), tensors)
    assert logits.nbytes < recorded.program.arena_B < 1.1 * logits.nbytes
