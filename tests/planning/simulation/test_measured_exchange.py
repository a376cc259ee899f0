"""Exchange costs from measured curves: read directly where measured, scaled by the closed form elsewhere."""

import dataclasses
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands.communication.transports.common.events import CommOperation
from manyhands.planning.cluster import load
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.costs.measured_exchange import (
    CURVE,
    EXTRAPOLATED,
    EXTRAPOLATED_SPREAD,
    FORMULA,
    FORMULA_SPREAD,
)
from tests.planning.cluster.measured_tables import calibrated, curve

CORES = load("ethernet_10g").devices_per_node
N = 4096


def priced(cluster, name, workers, n=N, transport="shared", ranks=None, **more):
    prices = ExchangeCosts(cluster, workers, transport)
    prices.begin()
    ranks = tuple(range(workers)) if ranks is None else ranks
    return prices(CommOperation(name, n, len(ranks), ranks, **more)), prices


def formula(name, workers, n=N):
    return priced(load("ethernet_10g"), name, workers, n)[0]


def test_measured_operation_is_read_from_its_curve():
    seconds, prices = priced(calibrated(curve(spread=0.03)), "all_reduce", 2)
    assert seconds == 2e-5
    assert prices.sources == {CURVE: 2e-5, EXTRAPOLATED: 0.0, FORMULA: 0.0}
    assert prices.spread_s == pytest.approx(0.03 * 2e-5)


def test_unmeasured_operation_uses_the_formula_with_a_wide_spread():
    for cluster, transport in ((calibrated(curve()), "gloo"), (load("ethernet_10g"), "shared")):
        seconds, prices = priced(cluster, "all_reduce", 2, transport=transport)
        assert seconds == formula("all_reduce", 2)
        assert prices.sources[FORMULA] == seconds
        assert prices.spread_s == pytest.approx(FORMULA_SPREAD * seconds)
    assert priced(calibrated(curve()), "broadcast", 2)[1].sources[FORMULA] > 0


def test_unmeasured_rank_count_is_scaled_by_the_closed_form():
    seconds, prices = priced(calibrated(curve(ranks=2)), "all_reduce", 3)
    assert seconds == pytest.approx(2e-5 * formula("all_reduce", 3) / formula("all_reduce", 2))
    assert prices.sources[EXTRAPOLATED] == seconds
    assert prices.spread_s >= EXTRAPOLATED_SPREAD * seconds


@given(st.floats(0.1, 10), st.floats(0.1, 10), st.sampled_from(["all_reduce", "all_to_all", "broadcast"]))
def test_ratio_is_interpolated_between_measured_rank_counts(low, high, name):
    at = {q: formula(name, q) for q in (2, 3, 4)}
    cluster = calibrated(
        curve(operation=name, ranks=2, seconds=(at[2] * low,), sizes_B=(N,)),
        curve(operation=name, ranks=4, seconds=(at[4] * high,), sizes_B=(N,)),
    )
    quotient = priced(cluster, name, 3)[0] / at[3]
    assert min(low, high) * (1 - 1e-9) <= quotient <= max(low, high) * (1 + 1e-9)
    part = math.log(3 / 2) / math.log(2)
    assert quotient == pytest.approx(low ** (1 - part) * high**part)


def test_size_far_beyond_the_curve_counts_as_extrapolated():
    _, prices = priced(calibrated(curve()), "all_reduce", 2, n=2**20)
    assert prices.sources[EXTRAPOLATED] == 0
    _, prices = priced(calibrated(curve()), "all_reduce", 2, n=2**22)
    assert prices.sources[CURVE] == 0


def test_shared_copy_gather_costs_its_own_curve_plus_a_reread():
    gather, again = (
        curve(operation="all_gather_common", seconds=(3e-6,)),
        curve(operation="reread", seconds=(0.0, 5e-6)),
    )
    own = curve(operation="all_gather", seconds=(9e-5,))
    assert priced(calibrated(gather, again, own), "all_gather", 2, common=True)[0] == pytest.approx(8e-6)
    assert priced(calibrated(gather, again, own), "all_gather", 2)[0] == 9e-5
    assert priced(calibrated(gather, again, own), "all_gather", 2, n=64, common=True)[0] == pytest.approx(3e-6)


def test_a_broadcast_of_one_copy_is_a_barrier():
    barrier = curve(operation="barrier", seconds=(4e-6,), sizes_B=(0,))
    assert priced(calibrated(barrier, curve()), "broadcast", 2, common=True)[0] == 4e-6
    assert priced(calibrated(barrier, curve()), "all_gather", 2, common=True)[0] == 4e-6


def test_message_based_servers_cost_as_much_as_sends():
    sent = curve(operation="send")
    assert priced(calibrated(sent), "pull", 2)[0] == 2e-5
    pulled = curve(operation="pull", seconds=(1e-6, 2e-6))
    assert priced(calibrated(sent, pulled), "pull", 2)[0] == 2e-6
    assert priced(calibrated(sent, pulled), "send", 2)[0] == 2e-5


def test_oversubscribed_runs_use_their_own_curves():
    workers = 2 * CORES
    few = curve(ranks=2)
    many = curve(ranks=workers, seconds=(1e-3, 1e-3), oversubscribed=True)
    assert priced(calibrated(few, many), "all_reduce", workers)[0] == 1e-3
    pair, prices = priced(calibrated(few, many), "all_reduce", workers, ranks=(0, 1))
    assert prices.sources[EXTRAPOLATED] == pair != 2e-5
    assert priced(calibrated(few, many), "all_reduce", 2)[0] == 2e-5


def test_measured_machine_allows_more_workers_than_cores_on_one_node():
    cluster = dataclasses.replace(calibrated(curve()), nodes=None)
    assert priced(cluster, "all_reduce", 4 * CORES)[0] > 0


def test_evaluation_and_setup_are_free():
    prices = ExchangeCosts(calibrated(curve()), 2, "shared")
    operation = CommOperation("all_reduce", N, 2, (0, 1))
    assert prices(operation) == 0
    prices.begin()
    assert prices(operation._replace(purpose="consensus")) == 0
    assert sum(prices.sources.values()) == prices.spread_s == 0
