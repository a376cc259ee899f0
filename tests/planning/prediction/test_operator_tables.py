"""Tests of operator tables: measured operators are looked up, and others are interpolated within bounds."""

import itertools
from dataclasses import asdict, replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from manyhands._internal import timing
from manyhands.errors import BadInput
from manyhands.launch.worker_group import start_worker_group
from manyhands.planning.cluster import load
from manyhands.planning.cluster.measured import OperatorTime
from manyhands.planning.prediction.analytic.operations import trace_step
from manyhands.planning.prediction.operator_tables import (
    collection,
    estimate_step,
    host_slowdown,
    measure_operator_table,
    step_estimate,
)
from manyhands.planning.prediction.operator_tables.collection import (
    NetworkMeasurement,
    build_table,
    measure_networks,
    parse_measurements,
)
from manyhands.planning.prediction.operator_tables.nearest import (
    OperatorTable,
    fit_nonnegative,
    format_options,
    get_operator_key,
    interpolate_inverse_distance,
)
from manyhands.planning.prediction.operator_tables.networks import (
    NETWORKS,
    OPTIMIZERS,
    BenchmarkNetwork,
    list_workloads,
)
from manyhands.planning.prediction.profiles import sources
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.tasks.models import losses
from manyhands.tasks.optim import optimizers

LOSS = losses.build("cross_entropy")
SMALL = BenchmarkNetwork("perceptron(hidden=8)", (16,), 4, (5,))
GRID = BenchmarkNetwork("perceptron(hidden=8)", (16,), 4, (2, 5, 8, 16))

positive = st.floats(1e-3, 1e3)
points = st.lists(st.floats(-5, 5), min_size=1, max_size=6, unique_by=lambda x: round(x, 2))


def traced(network=SMALL, batch=5):
    return trace_step(network.build(), *network.make_samples(batch), LOSS)


def row(x, seconds, **changes):
    fields = {
        "name": x.name, "phase": x.phase, "operands": x.operands, "results": x.results, "options": format_options(x),
        "dtype": x.dtype, "layout": x.layout, "flops": x.flops, "moved_B": x.moved_B, "threads": 1, "co_runners": 1,
        "seconds": seconds, "spread": 0.1,
    }  # fmt: skip
    return OperatorTime(**fields | changes)


# -- fitting -----------------------------------------------------------------------------------------------------------


@given(points, st.data())
def test_interpolation_is_exact_at_every_point(x, data):
    values = np.array(data.draw(st.lists(st.floats(-3, 3), min_size=len(x), max_size=len(x))))
    apart = np.abs(np.subtract.outer(np.array(x), np.array(x)))
    assert interpolate_inverse_distance(apart, values) == pytest.approx(values, abs=1e-12)


@given(points, st.floats(-9, 9), st.data())
def test_interpolation_stays_between_its_points(x, at, data):
    values = np.array(data.draw(st.lists(st.floats(-3, 3), min_size=len(x), max_size=len(x))))
    result = interpolate_inverse_distance(np.abs(np.array([x]) - at), values)[0]
    assert values.min() - 1e-12 <= result <= values.max() + 1e-12


@given(st.lists(st.floats(0, 1), min_size=2, max_size=5), st.floats(-3, 3), st.floats(-3, 3))
def test_between_two_points_interpolation_is_monotone(at, left, right):
    at = np.sort(at)
    result = interpolate_inverse_distance(np.column_stack([at, 1 - at]), np.array([left, right]))
    assert (np.diff(result) * np.sign(right - left) >= -1e-9).all()


@given(st.lists(st.tuples(positive, positive), min_size=3, max_size=8), positive, positive)
def test_fit_recovers_additive_costs(quantities, a, b):
    q = np.array(quantities)
    result = fit_nonnegative(q, q @ [a, b])
    assert (result >= 0).all()
    assert q @ result == pytest.approx(q @ [a, b], rel=1e-6)


def test_tied_fits_prefer_fewer_and_earlier_terms():
    """Bytes are here a sum of the other two, so that four choices of terms are exact."""
    operations = np.array([1024.0, 16384.0, 262144.0])
    q = np.column_stack([np.ones(3), operations, 576 + 0.375 * operations])
    assert fit_nonnegative(q, q @ [1e-6, 1e-9, 0]) == pytest.approx([1e-6, 1e-9, 0], rel=1e-9, abs=0)
    assert fit_nonnegative(q, q @ [0, 0, 1e-9]) == pytest.approx([0, 0, 1e-9], rel=1e-9, abs=0)


@given(st.lists(st.tuples(positive, positive, positive), min_size=2, max_size=8))
def test_coefficients_are_never_negative(rows):
    q = np.array(rows)
    assert (fit_nonnegative(q[:, :2], q[:, 2]) >= 0).all()


def test_host_overhead_is_step_time_minus_operator_time():
    steps = [
        (1e-3 + 5e-6 * n + 2e-6 * v, 1e-3, n, v, c) for n, v, c in ((10, 4, 3), (50, 9, 2), (7, 90, 8), (9, 1, 30))
    ]
    rows = {x.name: x for x in step_estimate.fit_overhead(steps, threads=1, co_runners=1)}
    assert rows["operator"].seconds == pytest.approx(5e-6)
    assert rows["view"].seconds == pytest.approx(2e-6)
    assert step_estimate.estimate_overhead_s(rows, operators=20, views=10, calls=5) == pytest.approx(
        20 * 5e-6 + 10 * 2e-6
    )


# -- pricing -----------------------------------------------------------------------------------------------------------


def test_a_step_of_measured_operators_is_their_sum():
    step = traced()
    table = [row(x, 1e-6 * (i + 1)) for i, x in enumerate({get_operator_key(x): x for x in step}.values())]
    known = {get_operator_key(x): x.seconds for x in table}
    result = estimate_step(replace(step, parameter_B={}), table, threads=1, co_runners=1)
    assert result.seconds["backward"] == pytest.approx(
        sum(known[get_operator_key(x)] for x in step if x.phase == "backward" and x.name != "ones_like")
    )
    assert result.shares["hit"] == pytest.approx(1)
    assert 0 < result.error_s <= 0.1 * result.total_s * (1 + 1e-9)


@given(st.integers(1, 4096), st.sampled_from(["forward", "backward"]))
def test_interpolated_time_is_positive_and_within_measured_corrections(batch, phase):
    linear = [x for n in (4, 64, 1024) for x in LINEAR[n]]
    table = OperatorTable(row(x, 1e-6 + x.flops / 1e9) for x in linear)
    x = replace(linear[0], operands=((16,), (batch, 8), (8, 16)), results=((batch, 16),), phase=phase,
                flops=2 * batch * 8 * 16, written_B=64 * batch)  # fmt: skip
    seconds, error = table.interpolate(x)
    assert seconds == pytest.approx(1e-6 + x.flops / 1e9, rel=0.05)  # what the roofline gives exactly, stays
    assert error < 0.05


LINEAR = {
    n: [
        x
        for x in trace_step(torch.nn.Linear(8, 16), torch.zeros(n, 8), None, lambda y, t: y.sum())
        if x.name == "addmm"
    ]
    for n in (4, 64, 1024)
}


def test_unmeasured_operator_uses_the_fitted_roofline():
    step = traced()
    table = [row(x, 1e-5) for x in step if x.name != "relu"]
    result = estimate_step(replace(step, parameter_B={}), table, threads=1, co_runners=1)
    assert result.shares["fallback"] > 0
    assert result.total_s > 0


def test_rows_of_other_threads_are_not_used():
    step, device = traced(), load("laptop").device
    table = [row(x, 1.0) for x in step]
    result = estimate_step(step, table, threads=2, co_runners=1, device=device)
    assert result.shares == {"hit": 0, "interpolation": 0, "fallback": pytest.approx(1)}
    assert result.total_s < 1.0
    with pytest.raises(BadInput, match=r"threads=2 and co_runners=1.*device"):
        estimate_step(step, table, threads=2, co_runners=1)


def test_update_operator_is_named_by_its_rule():
    adam, momentum = optimizers.build_probe("adam"), optimizers.build_probe("sgd(lr=0.1, momentum=0.9)")
    assert step_estimate.make_optimizer_operator(adam, [8, 4]).name == "update:adam"
    assert step_estimate.make_optimizer_operator(momentum, [8, 4]).name == "update:sgd+momentum"
    assert step_estimate.make_optimizer_operator(adam, [8, 4]).moved_B == 4 * 12 * (
        4 + 3
    )  # parameter, gradient and two of state


# -- measuring ---------------------------------------------------------------------------------------------------------


def test_every_network_runs_before_any_second_batch_size():
    todo = list_workloads()
    assert len({x.network for x in todo[: len(NETWORKS)]}) == len(NETWORKS)
    assert len(set(todo)) == len(todo) == sum(len(x.batches) for x in NETWORKS)
    assert {x.optimizer for x in todo} == set(OPTIMIZERS)


def test_measured_step_is_found_exactly_in_the_table():
    with start_worker_group("single", 1, threads=1, allocator="plain") as here:
        result = here.run(f"{collection.__name__}:time_networks", 0.2, 2, [asdict(SMALL)])
    table = build_table(parse_measurements(result, [SMALL], 1, 1))
    result = estimate_step(traced(), table, threads=1, co_runners=1, optimizer=optimizers.build_probe(OPTIMIZERS[0]))
    host = result.seconds["host"] / result.total_s
    assert result.shares["hit"] == pytest.approx(1 - host)
    assert result.shares["fallback"] == 0
    assert all(s > 0 for k, s in result.seconds.items() if k != "host")
    assert {x.phase for x in table} == {"forward", "backward", "update", "host"}


@pytest.mark.slow
def test_traced_operators_match_those_of_a_real_step():
    """Each operator of the trace is among those that passed the dispatcher of the real step."""
    first = [replace(x, batches=x.batches[:1]) for x in NETWORKS]
    seen = measure_networks(12.0, 1, 1, first, rounds=1)
    for one in seen:
        result = estimate_step(
            trace_step(one.cell.network.build(), *one.cell.network.make_samples(one.cell.batch), LOSS),
            build_table([one]), threads=1, co_runners=1, optimizer=optimizers.build_probe(one.cell.optimizer),
        )  # fmt: skip
        # A recurrent layer's two biases have one gradient, of which a trace makes a copy.
        assert result.shares["fallback"] < 0.01, one.cell
        assert result.shares["hit"] + result.seconds["host"] / result.total_s > 0.98, one.cell


@pytest.mark.slow
def test_two_co_runners_fill_one_table():
    table = measure_operator_table(2.0, threads=1, co_runners=2, networks=[GRID])
    assert {(x.threads, x.co_runners) for x in table} == {(1, 2)}
    keys = [get_operator_key(x) for x in table]
    assert len(set(keys)) == len(keys)


def test_invalid_measurement_options_are_rejected():
    with pytest.raises(BadInput, match="budget_s=0"):
        measure_operator_table(0)


# -- how quick the machine is now --------------------------------------------------------------------------------------


class Steady:
    """A fake reference workload that takes one millisecond per sample."""

    def __init__(self, cell):
        self.compute = lambda: 1e-3 * cell.batch


def gauges(then, threads=1):
    return [
        host_slowdown.make_reference_row(cell, then(cell.batch), 0.1, threads=threads, co_runners=1)
        for cell in host_slowdown.REFERENCE_WORKLOADS
    ]


def test_slowdown_is_the_geometric_mean_over_reference_workloads(monkeypatch):
    monkeypatch.setattr(host_slowdown, "WorkloadTrainer", Steady)
    first, second, third = (cell.batch for cell in host_slowdown.REFERENCE_WORKLOADS)
    then = {first: 2e-3 * first, second: 1e-3 * second, third: 0.25e-3 * third}
    assert host_slowdown.SlowdownMeter(host_slowdown.get_baselines(gauges(then.get), 1, 1)).measure_slowdown(
        0.0
    ) == pytest.approx((0.5 * 1 * 4) ** (1 / 3))
    assert (
        host_slowdown.SlowdownMeter(host_slowdown.get_baselines(gauges(then.get, threads=2), 1, 1)).measure_slowdown(
            0.0
        )
        == 1.0
    )


def test_table_without_reference_rows_has_no_slowdown():
    assert host_slowdown.measure_slowdown((row(next(iter(traced())), 1e-6),), 1, 1) == 1.0


def test_reference_rows_are_stored_and_do_not_affect_estimates():
    rows = tuple(row(x, 1e-6) for x in {get_operator_key(x): x for x in traced()}.values())
    step = (2e-3, 1e-3, 10, 4, 3)
    seen = [NetworkMeasurement(host_slowdown.REFERENCE_WORKLOADS[1], rows, step, (), (k * 1e-3,)) for k in (2, 3, 4)]
    seen.append(NetworkMeasurement(list_workloads()[7], rows, step, ()))
    table = build_table(seen)
    (result,) = (x for x in table if x.phase == "gauge")
    assert (result.name, result.seconds) == (host_slowdown.REFERENCE_WORKLOADS[1].network.model, 3e-3)
    others = [x for x in table if x.phase != "gauge"]
    assert estimate_step(traced(), table, threads=1, co_runners=1) == estimate_step(
        traced(), others, threads=1, co_runners=1
    )


def test_step_time_scales_with_the_slowdown():
    cost = ComputeCost(2.0, 0.5, 10, 100, 0.25, ((5.0, 1.5), (10.0, 2.0)))
    slow = cost.scale_by(3)
    assert (slow.compute(7.5), slow.update(50), slow.rest_s) == (3 * cost.compute(7.5), 3 * cost.update(50), 0.75)
    assert slow.compute(5.0) == 4.5


def test_times_of_a_slow_slot_are_corrected_for_the_slowdown():
    running = collection._InstrumentedTraining(list_workloads([SMALL])[0], 0.0)
    for slot in (0, 1):
        running.run_for(0.0, slot)
    as_taken, slow, second = (running.record(slower) for slower in ([1.0, 1.0], [2.0, 2.0], [1.0, 4.0]))
    for a, b in zip(as_taken["rows"], slow["rows"], strict=True):
        assert b["seconds"] == pytest.approx(a["seconds"] / 2)
    assert slow["step"][:2] == pytest.approx([s / 2 for s in as_taken["step"][:2]])
    assert second["rounds"][0] == as_taken["rounds"][0]
    assert second["rounds"][1] == pytest.approx([s / 4 for s in as_taken["rounds"][1]])


class Counted:
    """A dataset of 1,000 samples that records the size and the thread count of each fetch."""

    def __init__(self):
        self.asked = []

    def __len__(self):
        return 1000

    def rows(self, indices):
        assert indices.min() >= 0
        assert indices.max() < 1000
        self.asked.append((len(indices), torch.get_num_threads()))


def test_fetch_time_uses_whole_batches_and_the_plans_threads(monkeypatch):
    ticks = itertools.accumulate(itertools.count())  # of four fetches the first takes 2 s, the others 4, 6 and 8
    monkeypatch.setattr(timing, "time", SimpleNamespace(perf_counter=lambda: float(next(ticks))))
    data, before = Counted(), torch.get_num_threads()
    result = sources.measure_fetch_s(data, 30, threads=3, seconds=0.0)
    assert data.asked == [(30, 3)] * 4
    assert torch.get_num_threads() == before
    assert result == 6.0


def test_slowdown_scales_compute_time_but_not_fetch_time():
    calculated = StepProfile(compute_s=2.0, update_s=0.5, rest_s=0.0, samples=10, elements=100, source="operators")
    result = sources.correct_for_host_speed(calculated, 3.0, 0.25)
    assert (result.compute_s, result.update_s, result.rest_s) == (6.0, 1.5, 0.25)


@pytest.mark.slow
def test_two_workers_measure_the_slowdown():
    result = host_slowdown.measure_slowdown(tuple(replace(x, co_runners=2) for x in gauges(lambda n: 1000.0)), 1, 2)
    assert 0 < result < 1  # the baseline is longer than the test may take; a failed measurement gives 1
