"""Large runs without values agree with the exact simulation, and say where they are approximated."""

import dataclasses
import itertools

import numpy as np
import pytest

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.planning.simulation.faults.failures import Failures, compute_expected_timeline, sample_timeline
from manyhands.planning.simulation.faults.stragglers import PooledDelays, parse_stragglers
from manyhands.planning.simulation.sized import large, miniature, over_graph
from manyhands.planning.simulation.sized import run as sizes
from manyhands.training.plan import parse_strategy
from tests.planning.simulation.runs import sized
from validation.scale import LATE, RARELY, SIZE_ONLY_STRATEGIES, build_cluster, build_run, compute_error


def both(run, sites=1):
    cluster = build_cluster(run.workers, sites)
    return large.run(run, cluster), sizes.run(
        run, lambda: large.build_exchange_costs(run.strategy, cluster, run.workers)
    )


def assert_same_clocks(quick, exact):
    assert (quick.steps, quick.samples) == (exact.steps, exact.samples)
    for name in ("last", "wait_s", "compute_s", "communicate_s", "sent_B"):
        assert getattr(quick.clocks, name) == pytest.approx(getattr(exact.clocks, name), rel=1e-9), name  # rounding


@pytest.mark.parametrize(
    "strategy",
    [
        "push_sum(every=2)",
        *(
            pytest.param(text, marks=pytest.mark.slow)
            for text in ("gossip", "gossip(graph='torus', compress='top_k')", "gossip(graph='exponential')")
        ),
    ],
)
def test_a_vector_of_clocks_over_a_graph_is_exact_also_across_sites(strategy):
    quick, exact = both(build_run(strategy, 20, 12, 0.01, LATE), sites=2)
    assert (quick.how, exact.how, quick.approximations) == ("graph", "ranks", [])
    assert_same_clocks(quick, exact)


@pytest.mark.parametrize("name", ["gossip", "push_sum"])
def test_edges_are_those_of_the_strategys_graph(name):
    default = parse_strategy(name)
    for graph, size in itertools.product(set(default.choices) - {"complete"}, (4, 6, 12)):
        strategy = dataclasses.replace(default, graph=graph)
        for receivers, mixing in zip(over_graph.build_edge_rounds(strategy, size), strategy.rounds(size), strict=False):
            real = np.array([mixing.receivers(p) for p in range(size)]).T
            assert receivers.shape == real.shape
            assert (receivers != np.arange(size)).all()
            assert graph in over_graph.REDRAWN_GRAPHS or (receivers == real).all()


@pytest.mark.parametrize(
    "strategy", ["ssp", "asynchronous", "backup_workers", "asynchronous_gossip", "elastic(mode='round_robin')"]
)
def test_a_miniature_of_all_workers_and_one_server_is_exact(strategy):
    quick, exact = both(build_run(strategy, 5, 9, 1e-4, LATE))
    assert (quick.how, quick.approximations) == ("miniature", [])
    assert_same_clocks(quick, exact)


@pytest.mark.slow
@pytest.mark.parametrize(
    "case",
    [
        ("ssp(servers=1)", 256, 16, 1.0, RARELY, 1),
        ("asynchronous(servers=3)", 192, 8, 0.01, LATE, 2),
        ("backup_workers(backups=6)", 192, 10, 0.1, LATE, 1),
        ("elastic(mode='round_robin')", 256, 16, 0.001, LATE, 1),
    ],
    ids=lambda case: case[0],
)
def test_a_miniature_is_within_a_tenth_of_the_exact_run(case):
    assert abs(compute_error(*case)) < 0.1


@pytest.mark.parametrize("strategy", ["replica_average", "slice_update", "slice_own_batch"])
def test_repeating_one_step_is_exact_in_lock_step(strategy):
    quick, exact = both(sized(strategy, 20, late=[LATE], batch=70, samples=200), sites=2)
    assert quick.approximations == ["every step exchanges what the second does"]
    assert_same_clocks(quick, exact)


def test_miniature_ends_with_the_slowest_worker_with_uneven_shares(monkeypatch):
    monkeypatch.setattr(miniature, "MINIATURE_RANKS", 4)
    quick, exact = both(sized("ssp(staleness=1)", 16, late=[RARELY], batch=24))
    assert max(quick.clocks.last) == pytest.approx(max(exact.clocks.last), rel=0.01)  # the server is nearly idle


def test_staleness_in_a_miniature_counts_the_updates_of_all_workers(monkeypatch):
    monkeypatch.setattr(miniature, "MINIATURE_RANKS", 8)
    quick, exact = both(build_run("asynchronous", 24, 5, 0.1))
    assert quick.clocks.staleness.most_common(1)[0][0] == exact.clocks.staleness.most_common(1)[0][0] == 23


@pytest.mark.parametrize(
    "strategy",
    [
        *("synchronous", "local(every=7)", "local(every=200)", "parallel_sgd"),
        *("local(every=7, warmup=30)", "local(every=7, switch=5)", "local(every=7, warmup=200)"),
        "push_sum(graph='one_peer', every=5)",
    ],
)
def test_a_long_run_is_extended_by_whole_periods(strategy, monkeypatch):
    monkeypatch.setattr(large, "HORIZON_STEPS", 10)
    quick, exact = both(build_run(strategy, 32, 103, 0.001))
    assert "pace of the first" in quick.approximations[0]
    assert_same_clocks(quick, exact)


def test_long_run_keeps_server_visits_rarer_than_the_horizon(monkeypatch):
    monkeypatch.setattr(large, "HORIZON_STEPS", 10)
    quick, exact = both(build_run("downpour(fetch=20, push=20, servers=1)", 2, 100, 0.001))
    assert quick.clocks.sent_B == exact.clocks.sent_B


def test_final_average_is_needed_between_exchanges_counted_from_warmup():
    runs = [build_run("local(every=4, warmup=3)", 2, steps, 0.001) for steps in (2, 7, 8)]
    assert [large.estimate_final_average_s(run, build_cluster(2, 1)) > 0 for run in runs] == [False, False, True]


@pytest.mark.parametrize("length", [{"epochs": 3, "steps": None}, {"epochs": None, "steps": 9}])
def test_step_and_sample_counts_match_the_iterated_steps(length):
    run = dataclasses.replace(sized("synchronous", samples=100), length=length)
    assert run.count_steps_and_samples() == (len(list(run.iter_steps())), sum(turn.total for turn in run.iter_steps()))


def test_pooled_delays_have_the_distribution_of_their_kinds():
    kinds = [parse_stragglers(text) for text in (LATE, "slow(workers=10000, factor=3)")]
    fast, slow = np.split(next(PooledDelays(kinds, 20_000, 0).rows()), 2)
    assert (fast.mean(), slow.mean(), np.log(fast).std()) == pytest.approx((1, 3, 0.3), rel=0.03)  # 4 standard errors


def simulate(strategy, workers, steps, **more):
    task = mh.Task(model="perceptron(hidden=8)", data="digits", batch_size=workers, steps=steps)
    return mh.simulate(task, mh.Plan(strategy=strategy, workers=workers), "h100_sites", sizes=True, compute_s=1, **more)


def test_result_lists_approximations_and_exact_avoids_them(monkeypatch):
    monkeypatch.setattr(large, "MAX_EXACT_RANKS", 4)
    monkeypatch.setattr(miniature, "MINIATURE_RANKS", 4)
    quick, exact = simulate("ssp(servers=1)", 8, 3), simulate("ssp(servers=1)", 8, 3, exact=True)
    assert quick.as_dict()["approximations"] == ["4 ranks stand for all workers"]
    assert "--exact" in quick.notes[0]
    assert (exact.how, exact.approximations, exact.notes) == ("ranks", (), ())


@pytest.mark.slow
@pytest.mark.parametrize("strategy", SIZE_ONLY_STRATEGIES)
def test_100_000_workers_at_four_sites_with_stragglers_and_failures(strategy):
    result = simulate(strategy, 100_000, 8, stragglers=LATE, failures="failures(mtbf_s=3e6)")
    assert len(result.summary.wait_s_by_worker) == 100_000
    assert result.summary.wall_s >= result.failures.work_s[-1] > 8 * 1.4  # the slowest of so many; of 64 it is 1.27


def test_the_expected_cost_of_failures_is_the_mean_of_drawn_ones():
    failures = Failures(mtbf_s=1000, checkpoint_s=10, restart_s=40)
    drawn, expected = sample_timeline(1e6, failures, 10, seed=0), compute_expected_timeline(1e6, failures, 10)
    assert expected.as_dict() == pytest.approx(drawn.as_dict(), rel=0.04)  # 4 standard errors of 25,000 failures


def test_rule_that_sorts_gradients_is_rejected_without_values():
    with pytest.raises(BadInput, match="Simulate it with values"):
        large.run(build_run("synchronous(aggregate='median')", 128, 2, 0.01), build_cluster(128, 1))


def test_restarts_that_never_succeed_are_rejected():
    with pytest.raises(BadInput, match="hardly any restart succeeds"):
        sample_timeline(1000, Failures(mtbf_s=2.6e6, restart_s=600), 100_000, seed=0)


def test_endless_restarts_are_rejected_before_simulating(monkeypatch):
    monkeypatch.delattr(sizes, "run")
    with pytest.raises(BadInput, match="hardly any restart succeeds"):
        simulate("synchronous", 2, 1, failures="failures(mtbf_s=1)")


def test_overlong_checkpoint_matters_only_if_the_run_writes_one():
    failures = Failures(mtbf_s=60, checkpoint_s=1000, restart_s=0)
    assert compute_expected_timeline(6, failures, 1).wall_s[-1] == pytest.approx(60 * np.expm1(6 / 60))
    with pytest.raises(BadInput, match="Use a shorter checkpoint_s"):
        compute_expected_timeline(600, failures, 1)


def test_run_with_values_uses_expected_times_for_too_many_events():
    task = mh.Task(model="perceptron(hidden=8)", data="digits", steps=2)
    failures = Failures(mtbf_s=1e12, checkpoint_s=1e-8, every_s=1e-8)  # half of the time
    result = mh.simulate(task, mh.Plan(workers=1), compute_s=1, failures=failures, evaluate=1)
    assert [record["wall_s"] for record in result.history] == pytest.approx([2, 4])
    assert "expected values" in result.approximations[0]
