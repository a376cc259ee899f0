"""Tests of timing a plan's own exchanges: which patterns are measured, and which curves take precedence."""

from __future__ import annotations

import dataclasses

import pytest

from manyhands.communication.transports.common.events import CommOperation
from manyhands.launch.worker_group import start_worker_group
from manyhands.planning.cluster import load
from manyhands.planning.cluster.measured import COMMON_GATHER, REREAD, Measurements, OperationCurve
from manyhands.planning.prediction.profiles.exchange_timing import MAX_SIZES, measure_curves, select_patterns_and_sizes
from manyhands.planning.simulation.costs.exchange import ExchangeCosts

MEMORY = {"shares_memory": True, "one_sided": False}
MESSAGES = {"shares_memory": False, "one_sided": False}


def asked(name, n=400, *, size=2, common=False, purpose="step"):
    return CommOperation(name, n, size, tuple(range(size)), None, None, common, purpose)


def test_pattern_of_a_sharded_step_depends_on_shared_memory():
    step = [asked("reduce_scatter"), asked("all_gather", common=True)]
    assert select_patterns_and_sizes(step, 2, **MEMORY) == {"sharded": [400]}
    step = [asked("reduce_scatter"), asked("all_gather")]
    assert select_patterns_and_sizes(step, 2, **MESSAGES) == {"scattered": [400]}


@pytest.mark.parametrize(
    ("operation", "kind", "pattern"),
    [
        (asked("all_reduce"), MESSAGES, {"all_reduce": [400]}),
        (asked("all_gather"), MESSAGES, {"all_gather": [400]}),
        (asked("send"), MEMORY, {"swap": [400]}),
        (asked("send", purpose="cut"), MEMORY, {"send": [400]}),
        (asked("pull"), MEMORY, {"handed": [0], "served": [400]}),
        (asked("push"), MESSAGES, {"send": [400]}),
        (asked("barrier", 0), MEMORY, {"barrier": [0]}),
        (asked("broadcast", common=True), MEMORY, {"barrier": [0]}),
        (asked("recv"), MEMORY, {}),
        (asked("all_reduce", purpose="consensus"), MEMORY, {}),
        (asked("all_reduce", size=4), MEMORY, {}),  # a part of the ranks, or more of them than there are
    ],
    ids=str,
)
def test_each_operation_has_its_pattern(operation, kind, pattern):
    assert select_patterns_and_sizes([operation], 2, **kind) == pattern


def test_lock_handover_is_measured_even_if_server_visits_are_known():
    assert select_patterns_and_sizes([asked("push")], 2, **MEMORY, visited=True) == {"handed": [0]}


def test_subsampled_sizes_include_both_ends():
    (sizes,) = select_patterns_and_sizes([asked("all_reduce", 4 * n) for n in range(1, 100)], 2, **MEMORY).values()
    assert len(sizes) == MAX_SIZES
    assert (sizes[0], sizes[-1]) == (4, 396)


def test_knots_lie_at_the_requested_sizes():
    step = [asked("reduce_scatter"), asked("all_gather", common=True), asked("send", 64)]
    with start_worker_group("threads", 2, threads=1) as workers:
        result = {curve.operation: curve for curve in measure_curves(workers, "threads", step, 1e-4)}
        assert measure_curves(workers, "threads", [asked("recv")], 1e-4) == ()
    assert result.keys() == {"reduce_scatter", COMMON_GATHER, REREAD, "send"}
    assert {name: curve.sizes_B for name, curve in result.items()} == {
        **dict.fromkeys(("reduce_scatter", COMMON_GATHER, REREAD), (400,)),
        "send": (64,),
    }
    assert all(curve.ranks == 2 and curve.transport == "threads" for curve in result.values())
    assert result["reduce_scatter"].seconds[0] > 0


def curve(operation, seconds):
    return OperationCurve(
        transport="gloo", operation=operation, ranks=2, sizes_B=(400,), seconds=(seconds,), spread=(0.01,)
    )


def test_fresh_curves_take_precedence_over_calibrated_ones():
    calibrated = Measurements(when="2026-01-01", curves=(curve("all_reduce", 0.5), curve("broadcast", 0.125)))
    cluster = dataclasses.replace(load("laptop"), measured=calibrated)
    prices = ExchangeCosts(cluster, 2, "gloo", [curve("all_reduce", 0.25)])
    prices.begin()
    assert prices(asked("all_reduce")) == 0.25
    assert prices(asked("broadcast")) == 0.125
