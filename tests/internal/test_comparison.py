"""A large tensor is compared in parts, with the same verdict as a whole."""

import math

import pytest
import torch

from manyhands._internal import comparison


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(comparison, "MAX_SUBTRACTED", 16)


@pytest.mark.parametrize("shape", [(100,), (1, 100), (4, 25), (25, 4), (2, 2, 5, 5)])
def test_every_element_counts_once(shape):
    expected = torch.ones(shape)
    assert comparison.measure_excess(expected + 2, expected, 0.0) == pytest.approx(2, rel=1e-6)
    for index in range(100):
        x = expected.clone()
        x.view(-1)[index] += 5
        assert comparison.measure_excess(x, expected, 0.0) == 0.5


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_what_is_not_finite_has_to_lie_at_the_same_place(value):
    expected = torch.ones(100)
    expected[99] = value
    assert comparison.is_close(expected.clone(), expected)
    assert not comparison.is_close(expected.flip(0), expected)
    assert not comparison.is_close(torch.ones(100), expected)
