"""The compression meter reports ratio, error and kept mass as defined, sampling some exchanges."""

import pytest
import torch

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.meter import FIRST_MEASURED, MEASURE_EVERY, CompressionMeter
from manyhands.communication.compression.common.state import VectorLayout
from manyhands.communication.compression.compressor import parse_compressor
from manyhands.testing import run_ranks
from tests.communication.compression_jobs import make_vector

N = 400


def run_exchanges(comm: Communicator, text: str, steps: int) -> dict:
    """Run some exchanges; return the meter's values and those expected for the one measured exchange."""
    compressor, layout = parse_compressor(text), VectorLayout(((20, 20),), torch.float64)
    state, reported = compressor.start(layout, comm.rank, comm.size), {}
    for step in range(steps):
        before = state.tensors["residual"].clone() if compressor.feedback else torch.zeros(N, dtype=torch.float64)
        x = make_vector(N, 10 * step + comm.rank)
        given = before + x
        compressor.aggregate(x, comm, state)
        if step == FIRST_MEASURED and compressor.feedback:
            left = state.tensors["residual"]
            reported = {
                "error": float(left.norm() / given.norm()),
                "kept": float((given - left).norm() ** 2 / given.norm() ** 2),
            }
    meter = comm.counters.compression
    return {
        "reported": reported,
        "error": meter.error,
        "kept": meter.kept,
        "ratio": meter.ratio,
        "coding_s": meter.coding_s,
        "sent_B": meter.sent_B - comm.counters.sent_B(),
        "in_state": "exchanges" in state.state_dict(),
    }


@pytest.mark.parametrize("text", ["top_k(ratio=0.1)", "one_bit", "powersgd(rank=2)"])
def test_error_and_kept_mass_are_those_of_the_measured_exchange(text):
    for result in run_ranks(run_exchanges, 2, on="simulated", args=(text, FIRST_MEASURED + 3)):
        assert result["error"] == pytest.approx(result["reported"]["error"], rel=1e-12)
        assert result["kept"] == pytest.approx(result["reported"]["kept"], rel=1e-9)
        assert result["sent_B"] == 0
        assert not result["in_state"]


def test_schemes_without_feedback_are_measured_too():
    for text, bound in (("bfloat16", 2**-8), ("random_k(ratio=0.5, feedback=False)", 1.5), ("none", 0.0)):
        for result in run_ranks(run_exchanges, 2, on="simulated", args=(text, FIRST_MEASURED + 1)):
            assert result["error"] is not None
            assert result["error"] <= bound
            assert result["kept"] == pytest.approx(1, abs=1.5 * bound)


def test_a_vote_has_no_error_and_the_first_exchanges_have_none_yet():
    for text, steps in (("sign_sgd", FIRST_MEASURED + 1), ("top_k", FIRST_MEASURED)):
        for result in run_ranks(run_exchanges, 2, on="simulated", args=(text, steps)):
            assert result["error"] is None
            assert result["kept"] is None


def test_the_ratio_is_dense_bytes_over_sent_ones():
    for result in run_ranks(run_exchanges, 2, on="simulated", args=("top_k(ratio=0.1)", 2)):
        assert result["ratio"] == (8 * N) / (12 * N // 10)


def test_subtracting_meters_gives_the_interval():
    meter = CompressionMeter(dense_B=8, sent_B=2, whole_squared=4.0, unsent_squared=1.0, sent_squared=3.0)
    before = meter.copy()
    meter.record(torch.tensor([3.0, 4.0]), torch.tensor([3.0, 0.0]))
    since = meter - before
    assert (since.error, since.kept) == (pytest.approx(0.6), pytest.approx(16 / 25))
    assert since.ratio is None
    assert not since.used
    assert before.whole_squared == 4.0


def test_error_is_measured_at_a_fixed_interval():
    state = parse_compressor("top_k").start(VectorLayout(((4,),)), 0, 2)
    looked = [i for i in range(3 * MEASURE_EVERY) if state.begin_exchange()]
    assert looked == [FIRST_MEASURED, FIRST_MEASURED + MEASURE_EVERY, FIRST_MEASURED + 2 * MEASURE_EVERY]
