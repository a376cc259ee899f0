"""The simulated asynchronous server has the means, and where they apply the distributions, of Oyama et al. (2016)."""

import pytest

from validation import asynchronous
from validation.asynchronous import (
    Case,
    Setup,
    compute_total_variation,
    evaluate_formulas,
    simulate_case,
    summarize_arrivals,
)


@pytest.mark.parametrize(
    "case",
    [
        Case("equal", 4, 0.010),
        Case("saturated", 16, 0.0005),
        Case("one slow", 4, 0.010, 1, 1.7),
        pytest.param(Case("late", 8, 0.010, late="lognormal(sigma=0.3)"), marks=pytest.mark.slow),
    ],
    ids=lambda case: case.name,
)
def test_the_simulated_server_has_the_means_of_the_formulas(case):
    observed, predicted = simulate_case(case, steps=120)
    epoch_s, batch, staleness = observed.means
    assert epoch_s == pytest.approx(predicted.means[0], rel=0.02)
    assert batch == pytest.approx(predicted.means[1], rel=0.02)
    assert staleness == pytest.approx(predicted.means[2], rel=0.05)
    if not case.slow and not case.late:
        assert compute_total_variation(observed.staleness, predicted.staleness) == 0  # each of the others once
    if case.late:
        assert compute_total_variation(observed.batch, predicted.batch) < 0.15  # chance has made the phases independent


def test_staleness_counts_updates_between_two_of_the_same_worker():
    observed = summarize_arrivals([[0.0, 1.0, 2.0, 3.0], [0.0, 0.6, 1.2, 1.8, 2.4, 3.0]], 10, 100, 1.0)
    assert observed.staleness == pytest.approx({0: 2 / 8, 1: 4 / 8, 2: 2 / 8})
    assert observed.epoch_s == pytest.approx(100 / (10 * 8 / 3))


def test_formulas_give_one_distribution_for_equal_workers():
    predicted = evaluate_formulas(32, 1000, [0.01] * 4, 0.025)
    assert predicted.staleness == pytest.approx({3: 1.0})
    assert predicted.means == pytest.approx((1000 * 0.01 / 128, 4 * 32 * 2.5, 3.0))
    assert sum(predicted.batch.values()) == pytest.approx(1.0)


def test_distance_is_between_zero_and_one():
    assert compute_total_variation({1: 1.0}, {1: 1.0}) == 0
    assert compute_total_variation({1: 1.0}, {2: 1.0}) == 1
    assert compute_total_variation({1: 0.5, 2: 0.5}, {1: 1.0}) == 0.5


@pytest.mark.slow
def test_real_and_predicted_rounds_report_arrival_statistics():
    pairs = asynchronous.measure_and_predict(Setup("logistic", 20, "adam(lr=0.001)", "digits"), 2)
    assert len(pairs) == 2
    for observed, predicted in pairs:
        assert observed.epoch_s > 0
        assert predicted.epoch_s > 0
        assert sum(observed.staleness.values()) == pytest.approx(1.0)
        assert predicted.means[2] == pytest.approx(1.0, abs=0.3)  # two workers that keep pace
