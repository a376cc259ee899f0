"""The cost of a step as a function of a profile and a cluster."""

import dataclasses
import itertools

import numpy as np
import pytest

import manyhands as mh
from manyhands import api
from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.transports.common.events import CommOperation
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.profiles.profile import StepProfile, interpolate_profiles
from manyhands.planning.prediction.step_time.step_cost import compute_step_cost
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from tests.planning.prediction.clusters import make_cluster

TASK = mh.Task(model="perceptron(hidden=8)", data="digits", batch_size=64, steps=8)
AVERAGE = CommOperation("all_reduce", 2440, 2, (0, 1))
IN_MODEL = CommOperation("all_reduce", 4000, 2, (0, 1), purpose="cut")
PROFILE = StepProfile(compute_s=1e-3, update_s=1e-4, rest_s=5e-5, samples=32, elements=610, factors=np.ones((4, 2)))
PARTITIONED = dataclasses.replace(PROFILE, exchanges=((IN_MODEL, 3.0),), cut_exchanges=((IN_MODEL, 3.0),))
PIPELINED = dataclasses.replace(
    PROFILE, actions=(("F", 0, 1e-3), ("B", 0, 2e-3), ("F", 1, 1e-3), ("B", 1, 2e-3)), hops=((0, 800),)
)


def compute_step_s(options, profile, cluster):
    plan = api.resolve_for_machine(TASK, mh.Plan(transport="gloo", threads=1, engine="eager", **options)).plan
    given = PredictionContext(TASK, cluster, *api.build_model_and_data(TASK, None), here=False)
    summary = compute_step_cost(given, plan, profile, steps=8).summary
    return summary.wall_s / summary.steps


@pytest.mark.parametrize(
    ("options", "profile"),
    [
        ({"workers": 2}, PROFILE),
        ({"workers": 16}, PROFILE),
        ({"workers": 4, "strategy": "local(every=4)"}, PROFILE),
        ({"workers": 4, "strategy": "gossip"}, PROFILE),
        ({"workers": 2, "strategy": "asynchronous(servers=1)"}, dataclasses.replace(PROFILE, plain=True)),
        (
            {"workers": 2, "strategy": "synchronous(aggregate='median')"},
            dataclasses.replace(PROFILE, exchanges=((AVERAGE, 1.0),)),
        ),
        ({"mesh": "tensor=2"}, PARTITIONED),
        ({"mesh": "pipeline=2", "micro_batches": 4}, PIPELINED),
    ],
    ids=lambda value: str(value) if isinstance(value, dict) else "",
)
def test_lower_latency_or_more_bandwidth_shortens_the_step(options, profile):
    by_latency = [make_cluster(latency_s=latency_s) for latency_s in (1e-2, 1e-3, 1e-4)]
    by_bandwidth = [make_cluster(bandwidth_Bps=bandwidth_Bps) for bandwidth_Bps in (1e6, 1e7, 1e8)]
    for clusters in (by_latency, by_bandwidth):
        steps_s = [compute_step_s(options, profile, cluster) for cluster in clusters]
        assert all(slower > faster for slower, faster in itertools.pairwise(steps_s))


def test_one_partitioned_profile_costs_each_cluster_its_own_exchanges():
    slow, fast = make_cluster(), make_cluster(latency_s=1e-3, bandwidth_Bps=1e7)
    slow_s, fast_s, again_s = (compute_step_s({"mesh": "tensor=2"}, PARTITIONED, each) for each in (slow, fast, slow))
    assert again_s == slow_s
    # An all-reduce between two ranks is one message, and a step has three.
    saved_s = slow.get_link("between").transfer_time_s(4000) - fast.get_link("between").transfer_time_s(4000)
    assert slow_s - fast_s == pytest.approx(3 * saved_s)


def test_a_pipeline_of_one_micro_batch_pays_one_hop_each_way():
    cluster = make_cluster()
    expected_s = 6e-3 + 2 * cluster.get_link("between").transfer_time_s(800) + PIPELINED.update_s + PIPELINED.rest_s
    assert compute_step_s({"mesh": "pipeline=2", "micro_batches": 1}, PIPELINED, cluster) == pytest.approx(expected_s)


def test_a_profile_between_two_shares_is_linear_and_repeats_per_micro_batch():
    small = dataclasses.replace(PROFILE, samples=8, compute_s=1.0, update_s=0.1)
    large = dataclasses.replace(PROFILE, samples=32, compute_s=4.0, update_s=0.2)
    between = interpolate_profiles([large, small], share=12, passes=2)
    assert between.cost.compute(24) == pytest.approx(2 * 1.5)
    assert (between.source, between.update_s, between.plain) == ("grid", 0.1, True)
    known = interpolate_profiles([large, small], share=32, passes=1)
    assert (known.source, known.compute_s, known.update_s) == ("measured", 4.0, 0.2)


@pytest.mark.parametrize(
    ("strategy", "workers", "exchanges"),
    [
        ("local(every=500)", 2, 6),
        ("local(every=150)", 2, 20),
        ("diloco(inner=500)", 2, 6),
        ("local(every=100)", 1024, 30),
        ("local(every=500, switch=1000)", 2, 1004),
        ("local(every=50, switch=2000)", 2, 2020),
    ],
)
def test_a_long_run_pays_for_each_exchange_however_rare(strategy, workers, exchanges):
    task = dataclasses.replace(TASK, steps=3000)
    given = PredictionContext(task, make_cluster(), *api.build_model_and_data(TASK, None), here=False)
    plan = api.resolve_for_machine(task, mh.Plan(workers=2, transport="gloo", engine="eager", strategy=strategy)).plan
    plan = dataclasses.replace(plan, workers=workers, mesh=mh.Mesh(data=workers))
    summary = compute_step_cost(given, plan, PROFILE, steps=200).summary
    sent_B = exchanges * compute_reference_bytes("all_reduce", AVERAGE.payload_B, workers)
    assert summary.sent_B_per_step * 3000 == pytest.approx(sent_B)
    assert summary.wall_s > exchanges * ExchangeCosts(given.cluster, workers).all_reduce_s(AVERAGE.payload_B)


@pytest.mark.parametrize(
    "profile",
    [dataclasses.replace(PROFILE, steps=4), dataclasses.replace(PROFILE, exchanges=((AVERAGE, 1 / 500),))],
    ids=["timed", "calculated"],
)
def test_a_partitioned_model_pays_for_exchanges_that_are_rarer_than_its_profile_is_long(profile):
    task = dataclasses.replace(TASK, steps=3000)
    given = PredictionContext(task, make_cluster(), *api.build_model_and_data(TASK, None), here=False)
    asked = mh.Plan(mesh="data=2,tensor=2", transport="gloo", threads=1, engine="eager", strategy="local(every=500)")
    summary = compute_step_cost(given, api.resolve_for_machine(task, asked).plan, profile, steps=200).summary
    exchange_s = ExchangeCosts(given.cluster, 4).sum_s([(AVERAGE, 1)])
    assert summary.wall_s == pytest.approx(3000 * 1.15e-3 + 6 * exchange_s)


def estimate_run(steps, profile=PROFILE, **options):
    task = dataclasses.replace(TASK, steps=steps)
    given = PredictionContext(task, make_cluster(), *api.build_model_and_data(TASK, None), here=False)
    plan = api.resolve_for_machine(task, mh.Plan(transport="gloo", threads=1, engine="eager", **options)).plan
    return compute_step_cost(given, plan, profile, steps=200)


def test_exchanges_too_rare_to_simulate_are_left_out_with_a_note():
    estimate = estimate_run(10**9, workers=2, strategy="local(every=100000000)")
    assert estimate.notes == ("only the first 200 steps are simulated, so rarer exchanges are left out",)
    assert estimate_run(3000, workers=2, strategy="local(every=500)").notes == ()


def test_a_huge_period_of_a_partitioned_model_is_not_replayed_step_by_step():
    profile = dataclasses.replace(PROFILE, exchanges=((AVERAGE, 1e-12),))
    estimate = estimate_run(100, profile, mesh="data=2,tensor=2", strategy=f"local(every={10**12})")
    assert estimate.summary.wall_s == pytest.approx(100 * 1.15e-3)


def test_declared_exchanges_of_a_partitioned_model_are_compressed_by_the_shapes_of_its_tensors():
    profile = dataclasses.replace(PROFILE, steps=4)
    dense, low_rank = (
        estimate_run(3000, profile, mesh="data=2,tensor=2", strategy="local", compress=name).summary.sent_B_per_step
        for name in ("none", "powersgd(rank=1)")
    )
    assert 0 < low_rank < dense / 5
