"""Parameter server, SSP, HOGWILD: pushes arrive once, staleness is bounded and measured, races are survived."""

import dataclasses
import itertools

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Batch, PlanContext
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies.parameter_server import shards
from manyhands.parallel.strategies.ssp import get_required_clock, must_read
from manyhands.testing import run_ranks
from manyhands.training.plan import Plan, PlanEnvironment, parse_strategy, resolve
from tests.matrices import halved
from tests.parallel.strategies import jobs
from tests.parallel.strategies.jobs import problem
from tests.parallel.strategies.server_jobs import dawdled, push_and_add, shares, started, trajectory
from tests.waiting import perturb_order

SHARING = ("threads", "shared", "simulated")
#: Where many steps are taken: threads share memory as processes do.
SHARING_PER_COMMIT = [pytest.param(on, marks=[pytest.mark.slow] if on == "threads" else []) for on in SHARING]


# -- shards ------------------------------------------------------------------------------------------------------------


@given(numel=st.integers(0, 5000), servers=st.integers(1, 9))
def test_shards_tile_a_flat_buffer_and_are_balanced(numel, servers):
    cuts = shards.compute_shard_bounds(numel, servers)
    assert [x for lo, hi in cuts for x in range(lo, hi)] == list(range(numel))
    assert len(cuts) <= servers
    sizes = [hi - lo for lo, hi in cuts] or [0]
    assert max(sizes) <= numel / servers + 64  # cuts lie at multiples of 64


# -- conservation ------------------------------------------------------------------------------------------------------


@pytest.mark.covering
@pytest.mark.parametrize("on", SHARING)
@pytest.mark.parametrize(
    "text", ["asynchronous", "asynchronous(servers=3)", "downpour(fetch=2, push=3, server='sgd(lr=0.1)')"]
)
def test_servers_apply_every_push_exactly_once(on, text):
    results = run_ranks(push_and_add, 3, on=on, args=(text, problem(), 25))
    total = sum(r["pushed"] for r in results)
    assert (results[0]["moved"] + 0.1 * total).abs().max() < 1e-12
    for r in results:
        assert (r["pushed"] + r["left"] - r["accrued"]).abs().max() < 1e-12


@pytest.mark.parametrize("on", SHARING)
def test_staleness_is_measured_once_a_push_and_shard(on):
    for servers in (1, 2):
        results = run_ranks(push_and_add, 3, on=on, args=(f"asynchronous(servers={servers})", problem(), 20))
        assert all(sum(n for _, n in r["staleness"]) == 20 * servers for r in results)
        assert all(late >= 0 for r in results for late, _ in r["staleness"])


@given(
    usable=st.lists(st.booleans(), max_size=12),
    fetch=st.integers(1, 5),
    push=st.integers(1, 5),
    values=st.lists(st.integers(-9, 9), min_size=12, max_size=12),
)
def test_downpour_pushes_what_it_has_accrued_whatever_the_periods(usable, fetch, push, values):
    """Whole numbers, so that sums are exact; a gradient over no samples is none, whatever is in its memory."""
    spec = problem()
    worker = started(SingleCommunicator(), f"downpour(fetch={fetch}, push={push})", spec)
    pieces, said = worker.replica.pieces, iter(zip(usable, values, strict=False))
    pushed, exchanges = [], []

    def gradients(_):
        counts, value = next(said)
        for piece in pieces:
            piece.grad.fill_(value)
        return torch.zeros(()), float(counts)

    def noted(vectors, *, pull):
        assert {float(x) for v in vectors for x in (v.min(), v.max())} == {float(vectors[0][0])}
        pushed.append(float(vectors[0][0]))
        exchanges.append((worker.steps, pull))

    worker.replica.gradients, worker.store.push = gradients, noted
    worker.store.pull = lambda: exchanges.append((worker.steps, True))
    for batch in shares(worker.comm, spec, steps=len(usable)):
        worker.step(batch)
    left = float(worker.accrued[0][0]) if worker.pending else 0.0
    assert sum(pushed) + left == sum(v for v, counts in zip(values, usable, strict=False) if counts)
    assert [s for s, pulled in exchanges if pulled] == list(range(fetch, len(usable) + 1, fetch))
    assert all(s % push == 0 or pulled for s, pulled in exchanges)
    assert worker.pending == any(usable[len(usable) // push * push :])  # nothing waits longer than a period


# -- degenerate identities ---------------------------------------------------------------------------------------------


@pytest.mark.covering
@pytest.mark.parametrize("servers", [2, 5])
@pytest.mark.parametrize("optimizer", ["momentum", "adam", "adagrad"])
@pytest.mark.parametrize("strategy", ["asynchronous", "downpour"])
def test_with_one_worker_the_number_of_servers_is_irrelevant(strategy, optimizer, servers):
    spec = problem(optimizer=optimizer)
    one, many = (
        run_ranks(trajectory, 1, on="single", args=(f"{strategy}(servers={n})", spec, 8))[0] for n in (1, servers)
    )
    assert torch.equal(one, many)


def test_a_downpour_client_alone_with_both_periods_1_is_adagrad_on_the_server():
    spec = problem()
    (mine,) = run_ranks(trajectory, 1, on="single", args=("downpour(server='adagrad(lr=0.05)')", spec, 4))
    with jobs.one_thread():
        model, _ = jobs.build(spec)
        opt = torch.optim.Adagrad(model.parameters(), lr=0.05)
        for step, (x, target) in enumerate(jobs.batches(spec)):
            opt.zero_grad()
            jobs.LOSSES["mean"](model(x), target).backward()
            opt.step()
            assert torch.equal(mine[step], jobs.vector(model.parameters()))


@pytest.mark.parametrize("on", SHARING)
def test_ssp_without_staleness_is_lock_step(on):
    spec = problem()
    mine = run_ranks(trajectory, 3, on=on, args=("ssp(staleness=0)", spec, 12))
    theirs = run_ranks(trajectory, 3, on="simulated", args=("synchronous(update='replicated')", spec, 12))
    assert (mine[0][-1] - theirs[0][-1]).abs().max() < 1e-12


def own_writes(comm: Communicator) -> torch.Tensor:
    """A worker's parameters without a pull, against its own updates alone: their largest difference, by step."""
    worker = started(comm, "ssp(staleness=3)", problem())
    pieces, differences = worker.replica.pieces, []
    for batch in shares(comm, problem(), steps=3):
        before = jobs.vector(p.flat for p in pieces)
        worker.step(batch)
        part = batch.count / batch.total
        expected = before - 0.1 * part * jobs.vector(p.grad for p in pieces)
        differences.append((jobs.vector(p.flat for p in pieces) - expected).abs().max())
    assert comm.counters.tallies["step"]["pull"].calls == 0
    comm.barrier()
    return torch.stack(differences)


def test_an_ssp_worker_sees_its_own_writes_at_once():
    assert all(d.max() < 1e-12 for d in run_ranks(own_writes, 2, on="simulated"))


def without_a_share(comm: Communicator, text: str, steps: int) -> dict:
    """All samples are the first two workers'; the third has none in any step."""
    worker = started(comm, text, problem())
    for step, (x, y) in enumerate(itertools.islice(itertools.cycle(jobs.batches(problem())), steps)):
        comm.step = step
        lo, hi = [*jobs.cut(len(y), 2, "even"), (0, 0)][comm.rank]
        worker.step(Batch(x[lo:hi], y[lo:hi], hi - lo, len(y)))
    worker.synchronize()
    end = jobs.vector(worker.consensus())
    comm.barrier()
    return {"end": end, "staleness": sorted(worker.staleness.items())}


@pytest.mark.parametrize("on", ["shared", "simulated"])
@pytest.mark.parametrize("bound", [0, 2])
def test_a_worker_whose_share_is_empty_does_not_stop_the_others(bound, on):
    results = run_ranks(without_a_share, 3, on=on, args=(f"ssp(staleness={bound})", 12))
    assert all(sum(n for _, n in r["staleness"]) == 12 for r in results)
    assert max(late for r in results for late, _ in r["staleness"]) <= bound
    if not bound:
        theirs = run_ranks(trajectory, 2, on="simulated", args=("synchronous(update='replicated')", problem(), 12))
        assert (results[0]["end"] - theirs[0][-1]).abs().max() < 1e-12


# -- bounded staleness -------------------------------------------------------------------------------------------------


@given(workers=st.integers(1, 5), bound=st.integers(0, 4), cached=st.booleans(), order=st.lists(st.integers(0, 4)))
def test_ssp_read_rule_bounds_staleness_and_never_deadlocks(workers, bound, cached, order):
    clocks, seen, held = [0] * workers, [0] * workers, [[0] * workers for _ in range(workers)]
    for turn in order:
        waiting = [
            (not cached or must_read(seen[p], c, bound)) and min(clocks) < get_required_clock(c, bound)
            for p, c in enumerate(clocks)
        ]
        assert not waiting[clocks.index(min(clocks))]
        p = turn % workers
        if waiting[p]:
            continue
        if not cached or must_read(seen[p], clocks[p], bound):
            seen[p], held[p] = min(clocks), list(clocks)  # all updates that there are
        held[p][p] = clocks[p]  # its own it always has
        assert all(updates >= clocks[p] - bound for updates in held[p])
        if bound == 0:
            assert set(clocks) <= {clocks[p], clocks[p] + 1}  # lock-step: nobody has begun a step beyond
        clocks[p] += 1
    assert max(clocks) - min(clocks) <= bound + 1


@pytest.mark.covering
@pytest.mark.parametrize(("on", "bound", "cached"), halved(SHARING_PER_COMMIT, [0, 1, 3], [True, False]))
def test_no_read_is_staler_than_the_bound(on, bound, cached):
    results = run_ranks(dawdled, 3, on=on, args=(f"ssp(staleness={bound}, cached={cached})", 25, 4))
    seen = [late for r in results for late, _ in r["staleness"]]
    assert max(seen) <= bound
    assert all(sum(n for _, n in r["staleness"]) == 25 for r in results)
    if bound and on == "simulated":
        assert max(seen) == bound  # the bound is made use of


def test_cached_reads_pull_less():
    cached, fresh = (
        run_ranks(dawdled, 3, on="simulated", args=(f"ssp(staleness=4, cached={c})", 40, 1)) for c in (True, False)
    )
    assert sum(r["pulled_B"] for r in cached) < 0.7 * sum(r["pulled_B"] for r in fresh)


@pytest.mark.parametrize(
    ("text", "on"),
    halved(
        ["asynchronous(servers=2)", "downpour(fetch=3, push=2)", "ssp", "hogwild", "hogwild(lock='round_robin')"],
        SHARING_PER_COMMIT,
    ),
)
def test_workers_that_dawdle_at_random_come_to_an_end_with_finite_parameters(on, text):
    assert all(r["finite"] for r in run_ranks(dawdled, 3, on=on, args=(text, 30, 2)))


def test_a_staleness_aware_rate_is_divided_by_one_more_than_the_staleness():
    """In virtual time the race is the same every time: all start together, so the k-th push is k − 1 updates late."""
    plain, aware = (
        run_ranks(push_and_add, 3, on="simulated", args=(f"asynchronous(staleness_aware={a})", problem(), 1))
        for a in (False, True)
    )
    assert [r["staleness"] for r in aware] == [[(0, 1)], [(1, 1)], [(2, 1)]]
    moved = -0.1 * sum(r["pushed"] / (1 + r["staleness"][0][0]) for r in aware)
    assert (aware[0]["moved"] - moved).abs().max() < 1e-12
    assert not torch.allclose(plain[0]["moved"], aware[0]["moved"])


# -- hogwild -----------------------------------------------------------------------------------------------------------


class Table(torch.nn.Module):
    """Each sample has a row to itself."""

    def __init__(self) -> None:
        super().__init__()
        self.table = torch.nn.Embedding(24, 8).double()
        with torch.no_grad():
            self.table.weight.copy_(torch.arange(24 * 8).view(24, 8) / 100)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        return self.table(rows)


def rows_of(rank: int, size: int, steps: int) -> list[Batch]:
    per = 24 // size
    rows = [torch.tensor([rank * per + step % per]) for step in range(steps)]
    return [Batch(row, torch.full((1, 8), float(i), dtype=torch.float64), 1) for i, row in enumerate(rows)]


def on_rows_of_its_own(comm: Communicator, lock: str) -> torch.Tensor:
    model = Table()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    replica = DataReplica(model, optimizer, torch.nn.functional.mse_loss, comm, common=True)
    worker = parse_strategy(f"hogwild(lock={lock!r})").start(replica, comm)
    comm.barrier()
    for batch in rows_of(comm.rank, comm.size, 30):
        worker.step(batch)
    worker.synchronize()
    worker.finish()
    result = model.table.weight.detach().clone()
    comm.barrier()
    return result


@pytest.mark.parametrize("on", SHARING)
@pytest.mark.parametrize("lock", ["one"])
def test_where_supports_are_disjoint_hogwild_is_serial_in_any_order(on, lock):
    model = Table()
    with jobs.one_thread():
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        for batch in itertools.chain.from_iterable(rows_of(rank, 3, 30) for rank in range(3)):
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(batch.inputs), batch.target).backward()
            optimizer.step()
    for result in run_ranks(on_rows_of_its_own, 3, on=on, args=(lock,)):
        assert torch.equal(result, model.table.weight)


def changes_during_the_first_pass(comm: Communicator, lock: str) -> bool:
    model, seen = Table(), []

    def loss(outputs, target):
        seen.append(model.table.weight.detach().clone())
        perturb_order(0.05 * comm.rank)
        seen.append(model.table.weight.detach().clone())
        return torch.nn.functional.mse_loss(outputs, target)

    replica = DataReplica(model, torch.optim.SGD(model.parameters(), lr=0.5), loss, comm, common=True)
    worker = parse_strategy(f"hogwild(lock={lock!r})").start(replica, comm)
    comm.barrier()
    for batch in rows_of(comm.rank, comm.size, 2):
        worker.step(batch)
    worker.synchronize()
    worker.finish()
    return not torch.equal(*seen[:2])


@pytest.mark.parametrize("lock", ["none", "one", "coordinate", "round_robin"])
def test_nobody_writes_during_the_first_pass_in_which_hogwild_checks_its_engine(lock):
    assert not any(run_ranks(changes_during_the_first_pass, 2, on="threads", args=(lock,)))


def test_hogwild_without_shared_memory_is_rejected():
    setting = PlanContext(workers=2, transport="gloo", shares_memory=False, elementwise=True, stateless=True)
    (refused,) = parse_strategy("hogwild").problems(setting)
    assert "hogwild" in refused.asked
    assert "shared" in refused.cure


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("ssp(staleness=-1)", "at least 0"),
        ("ssp(staleness=1.5)", "at least 0"),
        ("ssp(servers=0)", "at least 1"),
        ("asynchronous(servers=0)", "at least 1"),
        ("downpour(fetch=0)", "a period in steps"),
        ("downpour(push=-2)", "a period in steps"),
        ("downpour(server='rmsprop')", "sgd, adagrad, adam"),
        ("downpour(server='sdg')", "sgd"),
        ("hogwild(lock='two')", "none, one, coordinate or round_robin"),
    ],
)
def test_out_of_range_option_is_rejected_with_the_range(text, said):
    with pytest.raises(BadInput, match=said):
        parse_strategy(text)


# -- how many servers --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("transport", "decided"), [("shared", "servers=3"), ("threads", "servers=3"), ("gloo", "servers=1")]
)
@pytest.mark.parametrize("text", ["asynchronous", "ssp(staleness=1)", "downpour(fetch=2, push=2)"])
def test_default_is_one_shard_per_worker_or_one_server_rank(text, transport, decided):
    strategy = parse_strategy(text)
    assert str(strategy) == text
    shares = transport in SHARING
    setting = PlanContext(workers=3, transport=transport, shares_memory=shares, elementwise=True, stateless=True)
    resolved = strategy.resolve(setting)
    assert decided in str(resolved)
    assert parse_strategy(str(resolved)) == resolved == resolved.resolve(dataclasses.replace(setting, workers=5))
    assert resolved.count_server_ranks(in_memory=shares) == (0 if shares else 1)
    assert resolved.traffic(10**6, 3).messages == 2 * int(decided[-1]) or "downpour" in text
    assert parse_strategy(f"{strategy.name}(servers=2)").resolve(setting).servers == 2


def test_plan_reports_its_number_of_servers():
    plan = resolve(Plan(strategy="asynchronous", workers=2, transport="threads"), PlanEnvironment(cores=2)).plan
    assert plan.as_table()["strategy"] == "asynchronous(servers=2)"
