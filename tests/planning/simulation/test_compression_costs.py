"""Size-only compressed runs send the same bytes as runs with values, and encoding and decoding take time."""

import pytest
import torch

import manyhands as mh
from manyhands.communication.compression import compressors
from manyhands.communication.compression.common.payload import (
    count_codec_passes,
    estimate_payload_bytes,
    uses_all_reduce_only,
)
from manyhands.communication.compression.common.state import VectorLayout
from manyhands.communication.compression.compressor import parse_compressor
from manyhands.communication.counting import compute_reference_bytes
from manyhands.planning.simulation.costs import compression
from manyhands.planning.simulation.costs.compression import CodecCost
from manyhands.planning.simulation.sized import run
from tests.planning.simulation.runs import COMPUTE_S, UPDATE_S, ConstantExchangeCosts, sized

NUMEL = 64 * 16
LAYOUT = VectorLayout(((20, 12), (20,), (7, 20)))
RELAXED = ("local(every=2, ", "diloco(inner=2, ", "elastic(every=2, ", "gossip(", "asynchronous(", "downpour(", "ssp(")


@pytest.fixture
def given(monkeypatch):
    """Use costs of 1 µs per value to encode and 0.25 µs to decode."""
    monkeypatch.setattr(compression, "measure_codec_cost", lambda compressor: (1e-6, 0.25e-6))


@pytest.mark.covering
@pytest.mark.parametrize("size", [1, 2, 3, 8])
@pytest.mark.parametrize("name", compressors)
def test_exchange_rounds_send_the_declared_bytes(name, size):
    compressor = parse_compressor(name)
    rounds = compressor.rounds(LAYOUT, size, compressor.payload_B(LAYOUT))
    sent_B = sum(compute_reference_bytes(operation, n_B, size) for operation, n_B in rounds)
    assert sent_B == compressor.cost(LAYOUT, size).sent_B


@pytest.mark.usefixtures("given")
@pytest.mark.parametrize("name", compressors)
def test_every_compressor_sends_the_same_bytes_without_values(name):
    what = sized(f"synchronous(compress={name})", 4, steps=3)
    outcome = run.run(what, lambda: ConstantExchangeCosts(0.001))
    declared = what.strategy.traffic(NUMEL, 4)
    assert outcome.how == "folded"
    assert 0 < outcome.clocks.sent_B <= declared.sent_B_in(3)
    if not what.strategy.traffic_is_upper_bound:
        assert outcome.clocks.sent_B == declared.sent_B_in(3)


@pytest.mark.covering
@pytest.mark.usefixtures("given")
@pytest.mark.parametrize("strategy", RELAXED)
@pytest.mark.parametrize("name", ["top_k", "strom", "int8"])
def test_relaxed_strategies_send_the_same_bytes_without_values(strategy, name):
    what = sized(f"{strategy}compress={name})", 4, late=("lognormal",), steps=4)
    outcome = run.run(what, lambda: ConstantExchangeCosts(0.001))
    declared = what.strategy.traffic(NUMEL, 4)
    assert 0 < outcome.clocks.sent_B <= declared.sent_B_in(4)
    if not what.strategy.traffic_is_upper_bound:
        assert outcome.clocks.sent_B == declared.sent_B_in(4)


@pytest.mark.usefixtures("given")
@pytest.mark.parametrize(
    ("text", "encoded", "decoded"),
    [
        ("synchronous(compress=top_k)", 1, 4 + 1),  # everybody's, and what feedback takes off
        ("synchronous(compress=int8)", 1 + 1 / 4, 2 + 1 + 1 / 4),  # slices, and the mean of one's own
        ("synchronous(compress=bfloat16)", 1, 0),  # a sum is taken over as part of it
        ("asynchronous(servers=1, compress=bfloat16)", 1, 1),
        ("gossip(compress=int8)", 1, 1 + 2),  # one's own, and those of two neighbours
        ("asynchronous(servers=1, compress=top_k)", 1, 1),
    ],
)
def test_step_time_is_compute_plus_codec_time(text, encoded, decoded):
    outcome = run.run(sized(text, 4, steps=2), lambda: ConstantExchangeCosts(0.0))
    update_s = 0.0 if "asynchronous" in text else UPDATE_S  # by whoever pushes, in memory that stands for a server
    coded_s = NUMEL * (1e-6 * encoded + 0.25e-6 * decoded)
    assert outcome.clocks.ends[-1] == pytest.approx(2 * (COMPUTE_S + update_s + coded_s), rel=1e-9)


def test_given_codec_cost_is_used():
    compressor = parse_compressor("top_k")
    assert CodecCost(encode_s=2.0, decode_s=1.0).seconds(compressor, 10, 1, 3) == 50.0
    assert CodecCost().seconds(compressor, 10, 0, 0) == 0.0


@pytest.mark.parametrize("name", ["top_k", "powersgd"])
def test_codec_cost_is_measured_once_if_not_given(name):
    first = compression.measure_codec_cost(parse_compressor(name))
    assert all(0 < s < 1e-3 for s in first)
    assert compression.measure_codec_cost(parse_compressor(name)) is first


def test_half_precision_cost_distinguishes_sums_from_payloads():
    layout = VectorLayout(((64, 64),))
    halves = [parse_compressor(name) for name in ("bfloat16", "float16")]
    assert all(
        uses_all_reduce_only(half, layout) and count_codec_passes(half, layout, 8) == (1.0, 0.0) for half in halves
    )
    others = [parse_compressor(name) for name in compressors if name not in ("bfloat16", "float16", "none", "entropy")]
    assert not any(uses_all_reduce_only(other, layout) for other in others)
    assert all(0 < s < 1e-6 for s in compression.measure_codec_cost(halves[0]))


def test_codec_takes_time_in_runs_with_values(monkeypatch):
    def seconds(a_value_s: float) -> float:
        monkeypatch.setattr(compression, "measure_codec_cost", lambda compressor: (a_value_s, a_value_s / 4))
        task = mh.Task(model="logistic", data="digits", optimizer="sgd(lr=0.1)", steps=2, batch_size=32)
        plan = mh.Plan(workers=4, compress="top_k", strategy="local(every=1)")
        return mh.simulate(task, plan, "ethernet_10g", compute_s=0.01, evaluate="never").summary.wall_s

    encoded, decoded = count_codec_passes(parse_compressor("top_k"), VectorLayout(((650,),)), 4)
    assert seconds(2e-6) - seconds(1e-6) == pytest.approx(2 * 650e-6 * (encoded + decoded / 4), rel=1e-6)


def test_value_dependent_payload_assumes_one_percent_density():
    layout = VectorLayout(((400, 400),))
    assert estimate_payload_bytes(parse_compressor("strom(threshold=3.0)"), layout) == pytest.approx(4 * 1600, rel=0.15)
    assert estimate_payload_bytes(parse_compressor("top_k"), layout) == 8 * 1600
    coded = estimate_payload_bytes(parse_compressor("entropy(of='strom(threshold=3.0)')"), layout)
    assert coded == pytest.approx(9.1 / 8 * 1600, rel=0.2)  # log₂ 100 + 1.44 bits an index, and a sign


@pytest.mark.parametrize(
    ("name", "dtype", "entry_B"),
    [
        ("strom", torch.float32, 4),
        ("strom_adaptive", torch.float64, 4),
        ("dgc", torch.float32, 8),
        ("dgc", torch.float64, 12),
        ("dgc(ratio=0.01, warmup=100)", torch.float32, 8),
        ("dgc(ratio=0.01, warmup=5000)", torch.float32, 8),
    ],
)
def test_decaying_density_is_estimated_at_one_percent(name, dtype, entry_B):
    # The sample has about 164 such values, give or take 13.
    assert estimate_payload_bytes(parse_compressor(name), VectorLayout(((400, 400),), dtype)) == pytest.approx(
        entry_B * 1600, rel=0.1
    )
