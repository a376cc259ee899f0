"""Failures, checkpoints and restarts, against the closed forms of Young and Daly."""

import numpy as np
import pytest

from manyhands.errors import BadInput
from manyhands.planning.simulation.faults.failures import (
    Failures,
    compute_daly_interval_s,
    parse_failures,
    sample_timeline,
)
from manyhands.research.literature.formulas import checkpoint_interval as published

M, DELTA, R = 1000.0, 20.0, 30.0  # of the whole job


def expected_s(work_s, every_s, checkpoint_s=DELTA):
    return published.wall_s(work_s, every_s, checkpoint_s, R, M)


def mean_wall(every_s, work_s=20_000.0, runs=300):
    """Average the wall time of four workers over seeds."""
    breaks = Failures(mtbf_s=4 * M, checkpoint_s=DELTA, restart_s=R, every_s=every_s)
    result = np.array([sample_timeline(work_s, breaks, 4, seed).wall_s[-1] for seed in range(runs)])
    return result.mean(), result.std() / runs**0.5


def test_the_mean_is_dalys_closed_form():
    every = compute_daly_interval_s(DELTA, M)
    work = 100 * every
    mean, error = mean_wall(every, work)
    last = expected_s(every, every) - expected_s(every, every, 0.0)  # no checkpoint follows the end
    assert mean == pytest.approx(expected_s(work, every) - last, abs=4 * error)


def test_dalys_interval_beats_youngs_in_the_closed_form():
    best = min(np.arange(50.0, 600.0, 0.5), key=lambda every: expected_s(1.0, every))
    assert (
        compute_daly_interval_s(DELTA, M)
        == published.compute_daly_interval_s(DELTA, M)
        == pytest.approx(best, rel=0.01)
    )
    assert abs(compute_daly_interval_s(DELTA, M) - best) < abs(published.young_s(DELTA, M) - best)
    assert compute_daly_interval_s(3 * M, M) == published.compute_daly_interval_s(3 * M, M)


def test_a_third_or_triple_of_the_best_interval_takes_longer():
    best, error = mean_wall(compute_daly_interval_s(DELTA, M))
    for factor in (1 / 3, 3):
        worse, other = mean_wall(factor * compute_daly_interval_s(DELTA, M))
        assert worse - best > 4 * (error + other)


def test_without_failures_only_checkpoints_cost():
    result = sample_timeline(95.0, Failures(mtbf_s=1e15, checkpoint_s=1.0, restart_s=5.0, every_s=10.0), 8, 0)
    assert (result.wall_s[-1], result.failures, result.lost_s) == (95.0 + 9 * 1.0, 0, 0.0)
    assert result.at(0.0) == 0.0
    assert result.at(25.0) == 27.0
    assert result.at(95.0) == result.wall_s[-1]


def test_wall_time_is_the_sum_of_its_parts():
    result = sample_timeline(50_000.0, Failures(mtbf_s=8 * M, checkpoint_s=DELTA, restart_s=R), 8, 3)
    parts = result.work_s[-1] + result.checkpoints_s + result.restarts_s + result.lost_s
    unsaved = result.wall_s[-1] - parts  # of checkpoints that a failure cut short
    assert result.failures > 10
    assert 0 <= unsaved <= result.failures * DELTA
    assert result.useful == pytest.approx(50_000.0 / result.wall_s[-1])
    times = [result.at(work) for work in np.linspace(0, 50_000, 999)]
    assert times == sorted(times)


def test_same_seed_gives_the_same_failure_times():
    breaks = parse_failures("failures(mtbf_s=4000, checkpoint_s=20, restart_s=30)")
    assert (
        sample_timeline(20_000.0, breaks, 4, 1)
        == sample_timeline(20_000.0, breaks, 4, 1)
        != sample_timeline(20_000.0, breaks, 4, 2)
    )


def test_job_that_would_never_end_is_rejected():
    with pytest.raises(BadInput, match="would not end"):
        sample_timeline(1e6, Failures(mtbf_s=100.0, checkpoint_s=1.0, every_s=1e4), 64, 0)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("failures(mtbf_s=0)", "mtbf_s=0"),
        ("failures(checkpoint_s=-1)", "checkpoint_s=-1"),
        ("failures(checkpoint_s=0)", "give every_s"),
        ("failures(mtbf=3)", "Did you mean 'mtbf_s'"),
        ("faults", "the form is failures"),
    ],
)
def test_invalid_failure_options_are_rejected(text, says):
    with pytest.raises(BadInput, match=says):
        parse_failures(text)
