"""Straggler models: mean 1, one random stream per worker, and equal factors by vector and by rank."""

import itertools

import numpy as np
import pytest

from manyhands.errors import BadInput, UnknownName
from manyhands.planning.simulation.faults.stragglers import (
    DRAW_BLOCK_SIZE,
    Delays,
    Exponential,
    Lognormal,
    Pareto,
    Slow,
    parse_stragglers,
)

TEXTS = ("lognormal(sigma=0.5)", "lognormal", "exponential", "pareto(alpha=3)", "slow(workers=2, factor=3)")


@pytest.mark.parametrize("text", TEXTS)
def test_description_round_trips(text):
    kind = parse_stragglers(text)
    assert parse_stragglers(str(kind)) == kind


@pytest.mark.parametrize("kind", [Lognormal(0.5), Exponential(), Pareto(3.0)], ids=str)
def test_mean_factor_is_one_for_any_spread(kind):
    drawn = kind.draw(np.random.default_rng(1), 200_000, rank=0, workers=1)
    assert drawn.min() > 0
    assert drawn.mean() == pytest.approx(1.0, abs=5 * drawn.std() / len(drawn) ** 0.5)


def test_slow_workers_are_the_last_ones():
    factors = [next(Delays((Slow(workers=2, factor=3.0),), 5, 0).of(rank)) for rank in range(5)]
    assert factors == [1, 1, 1, 3, 3]


def test_factors_of_several_models_multiply():
    both = Delays((Lognormal(0.3), Slow(factor=4.0)), 2, 7)
    alone = Delays((Lognormal(0.3),), 2, 7)
    assert next(both.of(1)) == 4 * next(alone.of(1))


def test_vectors_match_the_draws_of_each_rank():
    delays = Delays((Lognormal(0.3), Exponential()), 3, 7)
    steps = DRAW_BLOCK_SIZE + 5
    rows = np.stack(list(itertools.islice(delays.rows(), steps)))
    for rank in range(3):
        assert rows[:, rank].tolist() == list(itertools.islice(delays.of(rank), steps))


def test_workers_and_seeds_differ():
    draws = {next(Delays((Exponential(),), 2, seed).of(rank)) for seed in (0, 1) for rank in (0, 1)}
    assert len(draws) == 4


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("lognormal(sigma=-1)", "sigma=-1"),
        ("pareto(alpha=1)", "there is no mean"),
        ("slow(workers=0)", "workers=0"),
        ("slow(factor=0)", "factor=0"),
        ("lognormal(sgima=1)", "Did you mean 'sigma'"),
        ("lognromal", "Did you mean 'lognormal'"),
    ],
)
def test_invalid_straggler_options_are_rejected(text, says):
    with pytest.raises((BadInput, UnknownName), match=says):
        parse_stragglers(text)
