"""Losses match torch's, and the losses of a batch's shares combine to that of the whole batch."""

import functools
from itertools import pairwise

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F

from manyhands.errors import BadInput
from manyhands.tasks.models.losses import CrossEntropy, SquaredError, build, get_reduction

HERE = "tests.tasks.models.test_losses"


def a_batch(n: int, seed: int = 0) -> tuple[torch.Tensor, torch.Tensor]:
    g = torch.Generator().manual_seed(seed)
    return torch.randn(n, 10, generator=g, dtype=torch.float64), torch.randint(0, 10, (n,), generator=g)


def own_loss(outputs, target):
    return (outputs.sum(1) - target).pow(2).mean()


def make_loss(power: int = 2):
    return lambda outputs, target: (outputs.sum(1) - target).abs().pow(power).mean()


def no_loss() -> int:
    return 3


def test_cross_entropy_is_torchs_bit_for_bit():
    outputs, target = a_batch(25)
    assert torch.equal(CrossEntropy()(outputs, target), F.cross_entropy(outputs, target))
    smoothed = build("cross_entropy(label_smoothing=0.1)")
    assert torch.equal(smoothed(outputs, target), F.cross_entropy(outputs, target, label_smoothing=0.1))


def test_labels_of_minus_100_are_left_out_and_have_no_weight():
    outputs, target = a_batch(5)
    target[0] = -100
    loss = CrossEntropy()
    torch.testing.assert_close(loss(outputs, target), F.cross_entropy(outputs[1:], target[1:]))
    assert loss.counted(target) == 4


@given(st.integers(1, 30), st.data(), st.sampled_from([0.0, 0.1]))
def test_shares_with_ignored_rows_combine_to_the_mean_over_kept_rows(n: int, data: st.DataObject, smoothing: float):
    outputs, target = a_batch(n)
    ignored = data.draw(st.lists(st.booleans(), min_size=n, max_size=n))
    target[torch.tensor(ignored)] = -1
    boundary = data.draw(st.integers(0, n))
    loss = CrossEntropy(label_smoothing=smoothing, ignore_index=-1)
    shares = [loss(outputs[s], target[s]) for s in (slice(0, boundary), slice(boundary, n))]
    total, kept = (sum(share[i] for share in shares) for i in (0, 1))
    assert int(kept) == n - sum(ignored)
    if kept:
        whole = F.cross_entropy(outputs, target, ignore_index=-1, label_smoothing=smoothing)
        torch.testing.assert_close(total / kept, whole, rtol=1e-12, atol=1e-12)


def test_squared_error_is_half_the_sum_over_samples_and_classes():
    outputs, target = a_batch(7)
    by_hand = sum(
        0.5 * (outputs[i, k] - float(target[i] == k)) ** 2 for i in range(7) for k in range(10)
    )  # the formula as printed, one term at a time
    total, count = SquaredError()(outputs, target)
    assert count is None
    torch.testing.assert_close(total, by_hand, rtol=1e-12, atol=0)


@given(st.integers(2, 40), st.data())
def test_sum_losses_and_their_gradients_add_over_shares(n: int, data: st.DataObject):
    outputs, target = a_batch(n)
    cuts = [0, *sorted(data.draw(st.lists(st.integers(0, n), max_size=4))), n]
    for loss in (SquaredError(), build(nn.CrossEntropyLoss(reduction="sum"))):
        whole, shared = (outputs.clone().requires_grad_() for _ in range(2))
        loss(whole, target)[0].backward()
        for lo, hi in pairwise(cuts):
            loss(shared[lo:hi], target[lo:hi])[0].backward()
        torch.testing.assert_close(shared.grad, whole.grad, rtol=1e-12, atol=1e-12)


def test_squared_error_takes_one_column_without_broadcasting():
    x, y = torch.rand(6, 1), torch.rand(6)
    torch.testing.assert_close(SquaredError()(x, y)[0], 0.5 * (x[:, 0] - y).pow(2).sum())
    with pytest.raises(BadInput, match="differ in shape"):
        SquaredError()(torch.rand(6, 2), y)


def test_l2_is_stored_but_not_added_to_the_loss():
    outputs, target = a_batch(4)
    with_l2 = build("squared_error(l2=5)")
    assert torch.equal(with_l2(outputs, target)[0], SquaredError()(outputs, target)[0])
    assert (with_l2.l2, CrossEntropy().l2) == (5.0, 0.0)


def test_every_loss_reports_its_reduction():
    assert [get_reduction(x) for x in (CrossEntropy(), SquaredError(), own_loss, None)] == [
        "mean",
        "sum",
        "mean",
        "mean",
    ]
    assert get_reduction(build(nn.MSELoss(reduction="sum"))) == "sum"
    assert get_reduction(build("torch.nn:MSELoss(reduction='sum')")) == "sum"


def test_user_loss_may_be_a_function_factory_or_module():
    outputs, target = a_batch(4)
    expected = own_loss(outputs, target)
    for spec in (own_loss, f"{HERE}:own_loss", f"{HERE}:make_loss", f"{HERE}:make_loss(power=2)", make_loss(2)):
        torch.testing.assert_close(build(spec)(outputs, target), expected)
    assert isinstance(build("torch.nn:CrossEntropyLoss(label_smoothing=0.1)"), nn.CrossEntropyLoss)
    assert build(None) is None


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("cross_entrpy", "Did you mean 'cross_entropy'"),
        ("squared_error(lambda_=5)", "no option of loss squared_error named 'lambda_'"),
        ("squared_error(l2=-1)", "l2=-1"),
        ("squared_error(l2='a')", "l2='a'"),
        ("cross_entropy(label_smoothing=2)", "it must be a number from 0 to 1"),
        ("torch.nn:MSELoss(reduction='none')", "use reduction='mean' or 'sum'"),
        (f"{HERE}:no_loss", "gave a int; the rule is"),
        (3, "gave a int; the rule is"),
    ],
)
def test_invalid_loss_is_rejected(spec: object, message: str):
    with pytest.raises(BadInput) as e:
        build(spec)  # type: ignore[arg-type]
    assert message in str(e.value)


def within(outputs, target):
    return F.cross_entropy(outputs, target) + 0.1 * outputs.square().mean()


def test_user_loss_is_weighted_by_the_labels_in_torchs_mean(caplog: pytest.LogCaptureFixture):
    outputs, target = a_batch(5)
    target[0], weight = -100, torch.arange(1.0, 11.0, dtype=torch.float64)
    total, count = build(lambda x, y: F.cross_entropy(x, y, weight))(outputs, target)
    assert count == weight[target[1:]].sum()
    torch.testing.assert_close(total / count, F.cross_entropy(outputs[1:], target[1:], weight))
    total, count = build(functools.partial(F.cross_entropy, ignore_index=int(target[1])))(outputs[1:2], target[1:2])
    assert total == count == 0, "the mean of nothing"
    assert not caplog.text
    assert build(within)(outputs[1:], target[1:]).dim() == 0
    assert not caplog.text, "nothing is left out"
    build(within)(outputs, target)
    assert "within leaves labels out" in caplog.text
