"""The crossing of a target, and the knee of a sweep over numbers of workers."""

import math
from typing import NamedTuple

import pytest

from manyhands.planning.simulation.scaling import MetricTarget, Sweep, compute_gain


class Timed(NamedTuple):
    workers: int
    time_s: float


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([0.0, 0.25, 1.25], 22.5),
        ([0.5, 1.0], 10),
        ([0.0, 1.0, 0.0, 1.0], 15),
        ([0.0, math.nan, 1.0], 30),
        ([-math.inf, 1.0], 20),
        ([0.0, math.inf], 20),
        ([0.0, math.nan], None),
        ([], None),
    ],
)
def test_the_first_crossing_is_interpolated_between_finite_values(values, expected, sign):
    curve = [(10 * number, sign * value) for number, value in enumerate(values, start=1)]
    assert MetricTarget("f1", sign * 0.5, higher=sign > 0).find_crossing(curve) == expected


def test_the_gain_is_per_doubling():
    assert compute_gain(Timed(1, 9.0), Timed(4, 1.0)) == 3.0


def test_a_gain_of_exactly_the_threshold_is_before_the_knee():
    sweep = Sweep((Timed(1, 9.0), Timed(4, 4.0), Timed(8, 3.0), Timed(16, 1.0)))
    assert (sweep.knee.workers, sweep.fastest.workers, sweep.cheapest.workers) == (4, 16, 1)
