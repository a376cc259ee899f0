"""The quick checks of distributions give torch's verdicts."""

from unittest import mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.distributions import Categorical, constraints

from manyhands.engine.patches.constraints import use_quick_constraints

SHAPES = st.sampled_from([(-1,), (1, -1), (-1, 1), (1, 1, -1)])


def assert_same_verdict(constraint, x):
    expected = constraint.check(x)
    with use_quick_constraints():
        torch.testing.assert_close(constraint.check(x), expected)


@given(
    logits=st.lists(st.floats(-9, 9), min_size=1, max_size=14),
    error=st.floats(-2e-6, 2e-6) | st.sampled_from([0, torch.nan, torch.inf, -1]),
    shape=SHAPES,
)
def test_probabilities_near_the_limit(logits, error, shape):
    x = torch.tensor(logits).softmax(0)
    x[-1] += error
    assert_same_verdict(constraints.simplex, x.view(shape).requires_grad_())


@given(values=st.lists(st.integers(-1, 4), min_size=1, max_size=3), shape=SHAPES)
def test_integers_near_the_limits(values, shape):
    for x in (torch.tensor(values).view(shape), torch.tensor(values[0]), torch.tensor(values) / 2):
        assert_same_verdict(constraints.integer_interval(0, 3), x)
        assert_same_verdict(constraints.integer_interval(0, torch.tensor(3)), x)


def test_a_valid_action_takes_no_comparison_of_torchs_and_an_invalid_one_raises():
    with use_quick_constraints():
        with mock.patch.object(torch, "all", side_effect=AssertionError):
            policy = Categorical(torch.tensor([[0.25, 0.75]]), validate_args=True)
        assert policy.log_prob(torch.tensor([1])).exp() == 0.75
        with pytest.raises(ValueError, match="within the support"):
            policy.log_prob(torch.tensor([2]))
