"""Named without options, a scheme reaches 105 % of dense exchange's test loss within 25,600 samples."""

import itertools

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import manyhands as mh
from manyhands.communication.compression import compressors, threshold
from manyhands.communication.compression.common.state import VectorLayout
from manyhands.communication.compression.compressor import parse_compressor
from manyhands.errors import NonFiniteLoss
from tests.parallel.strategies.small_tasks import STEPS, TASKS, best_loss

#: What falls short of that. The sparsest two need more samples, and `dgc` has momentum inside, so a lower rate. Votes
#: have no size and do not settle at a constant rate, so `sign_sgd` needs its feedback. The default `decay` of
#: `sparse_loco` suits rare exchanges; in every step it forgets values before they are sent.
EXCEPTIONS = {
    "top_k": {"steps": 2 * STEPS},
    "sparse_loco": {"compress": "sparse_loco(decay=1.0)"},
    "dgc": {"steps": 2 * STEPS, "slower": 3},
    "sign_sgd": {"compress": "sign_sgd(feedback=True)"},
}
#: The other pairs of a scheme and a task are `extra`.
SAMPLE = {("strom", "large gradients"), ("two_bit", "small gradients"), ("elastic", "words")}


def list_cells(schemes):
    pairs = itertools.product(schemes, TASKS)
    return [pytest.param(*pair, marks=() if pair in SAMPLE else pytest.mark.extra) for pair in pairs]


@pytest.mark.slow
@pytest.mark.parametrize(("scheme", "task"), list_cells(x for x in compressors if x != "none"))
def test_a_compressor_learns_as_dense_exchange_does(scheme, task):
    loss = best_loss(task, **{"compress": scheme} | EXCEPTIONS.get(scheme, {}))
    assert loss <= 1.05 * best_loss(task, workers=1)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [pytest.param(2, marks=pytest.mark.extra), 4])
@pytest.mark.parametrize(("strategy", "task"), list_cells(["elastic"]))
def test_the_centre_of_elastic_keeps_up(strategy, task, workers):
    assert best_loss(task, strategy, workers=workers) <= 1.05 * best_loss(task, workers=1)


values = st.lists(st.floats(-(2.0**20), 2.0**20, width=32).filter(lambda x: not 0 < abs(x) < 1e-20), min_size=1)


def error(x, tau):
    return float(np.square(x - np.where(np.abs(x) >= tau, tau * np.sign(x), 0)).sum())


@given(values, st.sampled_from([np.float32, np.float64]))
def test_no_power_of_two_leaves_less_error_than_the_chosen_threshold(numbers, dtype):
    x = np.array(numbers, np.float64)
    least = min(error(x, 2.0**power) for power in range(-70, 22))
    assert error(x, threshold.choose_threshold(x.astype(dtype))) <= least * (1 + 1e-9) + 1e-6 * np.square(x).sum()


@pytest.mark.parametrize("scheme", ["strom", "strom_adaptive", "two_bit", "entropy"])
def test_what_is_sent_scales_with_the_gradient(scheme):
    compressor, x = parse_compressor(scheme), torch.randn(1000, generator=torch.Generator().manual_seed(0))

    def sent(x):
        state = compressor.start(VectorLayout(((1000,),)), 0, 2)
        return compressor.decode(compressor.encode(x, state), state)

    assert sent(x).any()
    assert not sent(0 * x).any()
    for scale in (2.0**-30, 2.0**30):
        assert torch.equal(sent(scale * x), scale * sent(x))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_values_that_are_not_finite_do_not_choose_the_threshold(dtype):
    assert threshold.choose_threshold(np.array([4.0, np.inf, -4.0, np.nan, -np.inf, 0.1], dtype)) == 4.0
    assert threshold.choose_threshold(np.array([np.nan, np.inf], dtype)) == 0.0


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["gossip", "ssp"])
@pytest.mark.parametrize("scheme", ["strom", "strom_adaptive", "two_bit", "entropy"])
def test_parameters_that_overflow_end_the_run_at_the_next_loss(strategy, scheme):
    task = mh.Task(data="digits(limit=200)", loss="squared_error", optimizer="sgd(lr=3e38)", steps=9)
    plan = mh.Plan(workers=2, transport="threads", engine="eager", strategy=strategy, compress=scheme)
    with pytest.raises(NonFiniteLoss):
        mh.train(task, plan, progress=False, log="none")


def test_the_share_that_is_sent_falls_as_the_run_goes_on():
    compressor, x = parse_compressor("strom"), torch.randn(100_000, generator=torch.Generator().manual_seed(0))
    state = compressor.start(VectorLayout(((len(x),),)), 0, 2)
    for step, most in ((0, 12_500), (799, 1000), (10**6, 100)):
        state.numbers["step"] = step
        assert most / 20 < compressor.decode(compressor.encode(x, state), state).count_nonzero() <= most
