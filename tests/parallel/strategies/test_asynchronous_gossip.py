"""Asynchronous gossip: what it conserves while workers race, and that it is the naive loop where they take turns."""

from collections import Counter

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from manyhands.parallel.interfaces import PlanContext
from manyhands.parallel.strategies.asynchronous_gossip import AsynchronousGossip, average_pair_, choose_partner
from manyhands.testing import run_ranks
from manyhands.training.plan import parse_strategy
from tests.matrices import halved
from tests.parallel.strategies.gossip_jobs import started

ON = ("threads", "shared")
TEXTS = (
    "asynchronous_gossip",
    "asynchronous_gossip(graph='ring')",
    "asynchronous_gossip(graph='random_regular', degree=2, every=2, seed=3)",
)
ROUNDING = 1e-12  # float64, numbers of order 1, some hundred sums


# -- pure functions ----------------------------------------------------------------------------------------------------


@given(own=st.floats(-9, 9), other=st.floats(-9, 9), delta=st.floats(-9, 9))
def test_a_pair_conserves_its_sum_but_for_the_update(own, other, delta):
    x, y, d = (torch.tensor([v], dtype=torch.float64) for v in (own, other, delta))
    average_pair_(x, y, d)
    assert float(y) == pytest.approx((own + other) / 2, abs=1e-14)
    assert float(x + y) == pytest.approx(own + other + delta, abs=1e-14)


def test_partners_are_reproducible_and_uniform_over_neighbors():
    drawn = [choose_partner((1, 4, 7), 2, exchange, seed=0) for exchange in range(3000)]
    assert drawn == [choose_partner((1, 4, 7), 2, exchange, seed=0) for exchange in range(3000)]
    assert drawn != [choose_partner((1, 4, 7), 2, exchange, seed=1) for exchange in range(3000)]
    assert all(900 < count < 1100 for count in Counter(drawn).values())  # four standard deviations


# -- taking turns ------------------------------------------------------------------------------------------------------


def in_turns(comm, text, rounds, lr=0.05):
    """Each worker does a whole step while the others wait."""
    worker, flat, batch = started(comm, text, lr=lr)
    start = flat.clone()
    worker._publish()
    for _ in range(rounds):
        for rank in range(comm.size):
            if rank == comm.rank:
                worker.step(batch)
            comm.barrier()
    consensus = worker.consensus()[0]
    return {"start": start, "end": flat.clone(), "x": batch.inputs, "y": batch.target, "consensus": consensus}


@pytest.mark.parametrize(("text", "on"), halved(TEXTS, ON))
def test_serialized_workers_equal_the_reference_loop(text, on):
    results = run_ranks(in_turns, 4, on=on, args=(text, 5))
    strategy = parse_strategy(text)
    graph = strategy.rounds(4)[0]
    thetas = [r["start"].clone() for r in results]
    model = nn.Linear(8, 3).double()
    for step in range(1, 6):
        for p, result in enumerate(results):
            nn.utils.vector_to_parameters(thetas[p].clone(), model.parameters())
            model.zero_grad()
            nn.functional.mse_loss(model(result["x"]), result["y"]).backward()
            delta = -0.05 * nn.utils.parameters_to_vector([q.grad for q in model.parameters()])
            if step % strategy.every == 0:
                q = choose_partner(graph.receivers(p), p, step // strategy.every, strategy.seed)
                mean = (thetas[p] + thetas[q]) / 2
                thetas[p], thetas[q] = mean.clone(), mean
            thetas[p] = thetas[p] + delta
    for result, theta in zip(results, thetas, strict=True):
        assert (result["end"] - theta).abs().max() <= ROUNDING
        assert (result["consensus"] - torch.stack(thetas).mean(0)).abs().max() <= ROUNDING


# -- racing ------------------------------------------------------------------------------------------------------------


def racing(comm, text, steps, lr):
    worker, flat, batch = started(comm, text, lr=lr)
    start = flat.clone()
    sent_B = comm.counters.sent_B("step")
    for _ in range(steps):
        worker.step(batch)
    worker.synchronize()
    sent_B = comm.counters.sent_B("step") - sent_B
    consensus = worker.consensus()[0]
    own = flat.clone()
    saved = worker.state_dict()
    worker.finish()
    return {
        "start": start,
        "own": own,
        "saved": saved["parameters"][0],
        "consensus": consensus,
        "final": flat.clone(),
        "sent_B": sent_B,
        "numel": flat.numel(),
    }


def disagreement(results, which):
    rows = torch.stack([r[which] for r in results])
    return float((rows - rows.mean(0)).norm())


@pytest.mark.parametrize(
    ("text", "size", "on"), [*halved(TEXTS[:2], [2, 5], ON), pytest.param(TEXTS[0], 3, "mpi", marks=pytest.mark.slow)]
)
def test_racing_exchanges_conserve_the_sum_and_converge(text, size, on):
    results = run_ranks(racing, size, on=on, args=(text, 100, 0.0))
    mean = torch.stack([r["start"] for r in results]).mean(0)
    for r in results:
        assert (r["consensus"] - mean).abs().max() <= ROUNDING
        assert torch.equal(r["final"], r["consensus"])
    assert disagreement(results, "own") < disagreement(results, "start")


@pytest.mark.parametrize("text", TEXTS)
def test_serialized_exchanges_converge_to_the_mean(text):
    results = run_ranks(in_turns, 4, on="threads", args=(text, 60, 0.0))
    assert disagreement(results, "end") <= 1e-6 * disagreement(results, "start")


@pytest.mark.covering
@pytest.mark.parametrize("on", ON)
@pytest.mark.parametrize("text", TEXTS)
def test_exchange_sends_two_vectors_and_the_shared_row_is_saved(text, on):
    every = 2 if "every=2" in text else 1
    for r in run_ranks(racing, 4, on=on, args=(text, 20, 0.05)):
        assert r["sent_B"] == 20 // every * 2 * 8 * r["numel"]
        assert torch.equal(r["saved"], r["own"])


# -- what is refused ---------------------------------------------------------------------------------------------------


def setting(workers, *, shared):
    return PlanContext(
        workers=workers,
        transport="shared" if shared else "gloo",
        shares_memory=shared,
        elementwise=True,
        stateless=True,
    )


def test_transport_without_shared_memory_is_rejected():
    (found,) = AsynchronousGossip().problems(setting(2, shared=False))
    assert "gossip(graph='matching')" in found.cure
    assert not AsynchronousGossip().problems(setting(1, shared=False))
    assert not AsynchronousGossip().problems(setting(2, shared=True))


def test_directed_graphs_and_bad_options_are_rejected():
    with pytest.raises(ValueError, match="complete, ring, torus or random_regular"):
        AsynchronousGossip(graph="one_peer")
    with pytest.raises(ValueError, match="integer of at least 1"):
        AsynchronousGossip(every=0)
    (found,) = AsynchronousGossip("random_regular", degree=3).problems(setting(5, shared=True))
    assert "must be an even number" in found.rule
