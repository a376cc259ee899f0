"""Size-only runs match closed forms, and three execution modes give the same times."""

import itertools

import numpy as np
import pytest
import torch

from manyhands.communication.topology import split_evenly
from manyhands.errors import BadInput, PeerLost, WorkerFailed
from manyhands.parallel.strategies import strategies
from manyhands.planning.simulation.ranks import SizedWorld
from manyhands.planning.simulation.sized import run
from manyhands.planning.simulation.sized.run import iter_global_steps
from manyhands.training.sampling.sampler import Sampler
from tests.planning.simulation.runs import COMPUTE_S, UPDATE_S, ConstantExchangeCosts, sized, threads

LATE = ("lognormal(sigma=0.4)", "slow(workers=1, factor=2)")
#: Some of them compute with what they exchange.
LOOKS = {"sandblaster"}


def test_steps_are_divided_as_in_training():
    mine = list(iter_global_steps(10, 4, epochs=2, steps=None))
    theirs = Sampler(10, batch_size=4, seed=0).batches(epochs=2)
    assert mine == [(share.before.step, share.global_count) for share in theirs]


def test_one_worker_takes_the_sum_of_its_parts():
    result = run.run(sized("synchronous", 1, late=("lognormal",)), lambda: ConstantExchangeCosts(99.0)).clocks
    assert result.last == pytest.approx([result.compute_s + result.update_s])
    assert result.communicate_s == 0
    assert result.update_s == pytest.approx(12 * UPDATE_S)


def test_without_communication_and_stragglers_nobody_waits():
    result = run.run(sized("synchronous(update='replicated')", 16), ConstantExchangeCosts)
    assert result.how == "folded"
    assert result.clocks.last == pytest.approx([12 * (COMPUTE_S + UPDATE_S)] * 16)
    assert result.clocks.wait_s == [0.0] * 16


def test_lock_step_waits_for_the_largest_of_exponential_times():
    """E[max of P] = H_P · mean."""
    workers, steps = 8, 4000
    what = sized("synchronous(update='replicated')", workers, late=("exponential",), steps=steps, update_s=0.0)
    times = np.array(run.run(what, ConstantExchangeCosts).clocks.step_s)
    expected = COMPUTE_S * sum(1 / k for k in range(1, workers + 1))
    assert times.mean() == pytest.approx(expected, abs=4 * times.std() / steps**0.5)


def test_lock_step_is_the_max_plus_recurrence():
    what = sized("synchronous(update='replicated')", 5, late=LATE)
    rows = itertools.islice(what.delays.rows(), 12)
    expected = sum(max(COMPUTE_S * row) + 0.002 + UPDATE_S for row in rows)
    assert run.run(what, lambda: ConstantExchangeCosts(0.002)).clocks.last == pytest.approx([expected] * 5, rel=1e-12)


@pytest.mark.parametrize(
    "text",
    [
        "synchronous(update='sharded')",
        "synchronous(update='replicated')",
        "local(every=4)",
        "slice_update",
        "diloco(inner=3)",
        "diloco(inner=3, fragments=2, delay=1)",
        "diloco(inner=3, delay=2, compress=sparse_loco)",
        "local(every=4, compress=int8)",
    ],
)
def test_folded_run_matches_rank_by_rank_clocks(text):
    what, price = sized(text, 4, late=LATE, batch=30), lambda: ConstantExchangeCosts(0.002)
    folded, each = run.run(what, price), run._run_rank_by_rank(what, price(), None)
    assert (folded.how, each.how) == ("vectors", "ranks")
    assert folded.clocks.last == pytest.approx(each.clocks.last, rel=1e-12)
    assert folded.clocks.ends == pytest.approx(each.clocks.ends, rel=1e-12)
    assert folded.clocks.wait_s == pytest.approx(each.clocks.wait_s, rel=1e-9, abs=1e-12)
    assert folded.clocks.sent_B == each.clocks.sent_B


@pytest.mark.parametrize(
    "text", ["ssp(staleness=2, servers=2)", "asynchronous", "gossip", "hogwild(lock='round_robin')"]
)
def test_greenlets_match_the_times_of_threads(text):
    what = sized(text, 5, late=LATE)
    last, ends = threads(what, ConstantExchangeCosts(0.002))
    result = run.run(what, lambda: ConstantExchangeCosts(0.002))
    assert result.how == "ranks"
    assert result.clocks.last == last
    assert result.clocks.ends == ends


def test_the_same_seed_gives_the_same_times():
    first, same, other = (
        run.run(sized("ssp", 6, late=LATE, seed=seed), lambda: ConstantExchangeCosts(0.001)).clocks
        for seed in (3, 3, 4)
    )
    assert first == same != other


def test_ssp_without_staleness_keeps_lock_step():
    """A step's updates become visible only after all workers have pulled for it, and before the next step."""
    what = sized("ssp(staleness=0, servers=1)", 4, late=LATE)
    last = run.run(what, ConstantExchangeCosts).clocks.last
    synchronous = run.run(sized("synchronous(update='replicated')", 4, late=LATE), ConstantExchangeCosts).clocks.last
    assert max(last) == pytest.approx(max(synchronous), rel=1e-12)


def test_ssp_with_unbounded_staleness_never_waits():
    late = ("lognormal(sigma=1.0)",)
    result = run.run(sized("ssp(staleness=1000, servers=1)", 4, late=late), ConstantExchangeCosts).clocks
    alone = run.run(sized("hogwild", 4, late=late), ConstantExchangeCosts).clocks
    assert result.wait_s == pytest.approx([0.0] * 4, abs=1e-12)
    assert sorted(result.last) == pytest.approx(sorted(alone.last))


def test_staleness_lies_within_its_bound_and_a_looser_one_is_faster():
    result = [
        run.run(sized(f"ssp(staleness={s}, servers=1)", 8, late=LATE, steps=40), ConstantExchangeCosts).clocks
        for s in (0, 2, 5)
    ]
    for bound, clocks in zip((0, 2, 5), result, strict=True):
        assert max(clocks.staleness) <= bound
    assert [max(c.last) for c in result] == sorted((max(c.last) for c in result), reverse=True)


def test_a_server_is_a_queue():
    """Poisson arrivals, one service time: Lindley's recursion exactly, and M/D/1's mean wait ρS/2(1−ρ) within 10 %."""
    ranks, service, load = 3000, 0.01, 0.6
    gaps = np.random.default_rng(5).exponential(service / load, ranks)
    arrivals = np.cumsum(gaps)
    price = ConstantExchangeCosts(service)
    price.begin()

    def rank(comm):
        comm.elapse(float(arrivals[comm.rank]))
        comm.record_access("push", torch.zeros(1))
        return comm.counters.wait_s

    waits = SizedWorld(ranks, price, queue=price.queue).run(rank)
    expected, wait = [], 0.0
    for gap in gaps:
        wait = max(0.0, wait + (service if expected else 0.0) - gap)
        expected.append(wait)
    assert waits == pytest.approx(expected, abs=1e-9)
    assert np.mean(waits) == pytest.approx(load * service / (2 * (1 - load)), rel=0.1)


def test_failing_rank_ends_ranks_with_pending_operations():
    price = ConstantExchangeCosts(0.01)
    price.begin()
    ended = []

    def rank(comm):
        comm.elapse(1.0 + comm.rank)
        try:
            comm.record_access("push", torch.zeros(1))
            if comm.rank == 1:
                raise ValueError("of its own")
            comm.record_access("pull", torch.zeros(1))
            comm.barrier()
        except PeerLost:
            ended.append(comm.rank)
            raise

    with pytest.raises(WorkerFailed, match="worker 1 failed: ValueError: of its own"):
        SizedWorld(4, price, queue=price.queue).run(rank)
    assert ended == [0, 2, 3]


@pytest.mark.parametrize("name", [name for name in strategies if name not in LOOKS])
def test_every_strategy_runs_without_values(name):
    what = sized(name, 6, late=("lognormal",), steps=20)
    result = run.run(what, lambda: ConstantExchangeCosts(0.001))
    assert len(result.clocks.ends) == result.steps == 20
    assert result.clocks.ends == sorted(result.clocks.ends)
    assert max(result.clocks.last) >= result.clocks.compute_s
    if not what.strategy.traffic_is_upper_bound and what.strategy.parameters != "common":
        assert result.clocks.sent_B == what.strategy.traffic(what.pieces[0].numel, 6).sent_B_in(20)


@pytest.mark.parametrize("name", sorted(LOOKS))
def test_strategy_that_reads_values_is_rejected(name):
    with pytest.raises(BadInput, match="depends on numbers"):
        run.run(sized(name, 2), ConstantExchangeCosts)


def test_compute_time_follows_uneven_shares():
    what = sized("synchronous(update='replicated')", 3, late=("slow(workers=3, factor=1)",), batch=10, update_s=0.0)
    result = run.run(what, ConstantExchangeCosts).clocks
    most = split_evenly(10, 3)[0][1]
    assert result.step_s == pytest.approx([COMPUTE_S * most / (10 / 3)] * 12)
    assert result.wait_s == pytest.approx([0.0, *([12 * COMPUTE_S * 3 / 10] * 2)])
