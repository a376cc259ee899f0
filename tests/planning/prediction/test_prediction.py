"""Tests of step prediction: mirrored strategies, step profiles, and how they combine into a cost."""

import dataclasses
import itertools
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import manyhands as mh
from manyhands import api
from manyhands._internal.quantity import Quantity
from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.topology import Mesh
from manyhands.communication.transports.common.events import CommOperation
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.partitions.pipeline.options import parse_pipeline_options
from manyhands.parallel.partitions.pipeline.replica import PipelineReplica
from manyhands.parallel.partitions.pipeline.scheduling.pipedream import pipedream
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineAction, compute_makespan
from manyhands.parallel.partitions.pipeline.splitting.sequential import split_into_stages
from manyhands.parallel.partitions.pipeline.stage_p2p import StageOutputSpec
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.planning.cluster import load
from manyhands.planning.cluster.hardware import Node
from manyhands.planning.cluster.measured import Measurements, OperationCurve
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.profiles import cache, sources
from manyhands.planning.prediction.profiles import measured_step as profiles
from manyhands.planning.prediction.profiles import pipeline_stage as alone
from manyhands.planning.prediction.profiles.pipeline_stage import END_ACTION, MockHandover, mock_neighbors
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.faults.stragglers import RecordedDelays
from manyhands.planning.simulation.mirror import MirrorCommunicator, MirrorOverhead
from manyhands.planning.simulation.sized.folded import AsymmetricRanksError
from manyhands.training.plan import parse_strategy

HERE = dataclasses.replace(load("laptop"), measured=Measurements(when="2026-01-01"))


def profile(rows=((1e-3, 1e-4, 5e-5),) * 4, ranks=1, **more):
    record = {"rows": torch.tensor(rows, dtype=torch.float64), "samples": 50, "elements": 100.0, "exchanges": []}
    return profiles.join_records([record | {"actions": [], "hops": []} | more for _ in range(ranks)])


# -- a rank among mirrors ----------------------------------------------------------------------------------------------


def steps_on_mirror(strategy, size=4, steps=3, **how):
    """Run a strategy on a mirror communicator, which records the exchanges that it requests."""
    torch.manual_seed(0)
    model = torch.nn.Linear(6, 5)
    mirror = MirrorCommunicator(0, size, transport="shared", shares_memory=True, **how)
    made = parse_strategy(strategy)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    common = made.parameters == "common"
    replica = DataReplica(model, optimizer, torch.nn.functional.mse_loss, mirror, common=common)
    worker = made.start(replica, mirror)
    mirror.exchanges.clear()
    batch = Batch(torch.ones(2, 6), torch.ones(2, 5), 2, 2 * size)
    for step in range(steps):
        mirror.step = step
        worker.step(batch)
    return mirror, model


@pytest.mark.parametrize(
    "strategy", ["synchronous(update='sharded')", "synchronous(update='replicated')", "synchronous(aggregate='median')"]
)
def test_mirrored_step_requests_the_declared_exchanges(strategy):
    mirror, model = steps_on_mirror(strategy)
    numel = sum(p.numel() for p in model.parameters())
    asked = [(op, n) for op, n in mirror.exchanges.items() if op.purpose == "step"]
    sent = sum(compute_reference_bytes(op.name, op.payload_B, op.size) * n for op, n in asked)
    assert sent == 3 * parse_strategy(strategy).traffic(numel, 4).sent_B


def test_strategy_that_needs_more_than_collectives_is_not_mirrored():
    with pytest.raises(AsymmetricRanksError):
        steps_on_mirror("gossip")
    with pytest.raises(AsymmetricRanksError):
        steps_on_mirror("hogwild(lock='one')")


def test_ranks_with_symmetric_messages_are_mirrored():
    mirror, model = steps_on_mirror("gossip", size=2, messages=True)
    numel = sum(p.numel() for p in model.parameters())
    sent = sum(op.payload_B * n for op, n in mirror.exchanges.items() if op.name == "send")
    assert sent >= 3 * parse_strategy("gossip").traffic(numel, 2).sent_B


def test_adding_server_is_mirrored_without_the_time_under_its_lock():
    mirror, model = steps_on_mirror("ssp(staleness=0)", size=2, served=True)
    numel = sum(p.numel() for p in model.parameters())
    pushed = sum(op.payload_B * n for op, n in mirror.exchanges.items() if op.name == "push")
    assert pushed == 3 * 4 * numel
    assert (
        sum(n for op, n in mirror.exchanges.items() if op.name == "pull") == 2
    )  # the first step has what all began with
    assert mirror.spent.here_s > 0
    with pytest.raises(AsymmetricRanksError):
        steps_on_mirror("ssp", size=2)


def test_updating_server_is_mirrored_and_visit_kinds_are_recorded():
    mirror, _ = steps_on_mirror("asynchronous", size=2, served=True)
    assert mirror.spent.visits == {("push", "pull")}
    mirror, _ = steps_on_mirror("downpour(fetch=2)", size=2, served=True)
    assert mirror.spent.visits == {("push",), ("push", "pull")}
    mirror, _ = steps_on_mirror("ssp(staleness=0)", size=2, served=True)
    assert mirror.spent.visits == {("push",), ("pull",)}


@pytest.mark.parametrize(
    ("plan", "served"),
    [
        ({"strategy": "asynchronous"}, True),
        ({"strategy": "ssp"}, True),
        ({"strategy": "backup_workers"}, False),  # waits for what others push
        ({"strategy": "asynchronous", "transport": "gloo"}, False),  # whose servers are ranks
        ({"strategy": "asynchronous", "mesh": "data=2,pipeline=2"}, False),  # a stage's store is not everybody's
        ({"strategy": "ssp", "mesh": "data=2,pipeline=2"}, True),  # where servers only add, a price is enough
    ],
    ids=str,
)
def test_which_server_strategies_can_be_profiled_on_one_rank(plan, served, monkeypatch):
    monkeypatch.setattr(profiles, "can_measure_exchanges", lambda plan: True)
    size = {} if "mesh" in plan else {"workers": 2}
    task = mh.Task(model="perceptron(hidden=8)", data="digits", optimizer="sgd(lr=0.1)")
    decided = api.resolve_for_machine(task, mh.Plan(**{"transport": "shared", "threads": 1} | size | plan)).plan
    assert profiles._can_mirror_servers(decided) == served


def test_exchanges_inside_a_model_are_recorded_apart_from_others():
    mirror = MirrorCommunicator(1, 4, transport="gloo", shares_memory=False)
    mirror.all_reduce(torch.zeros(10)).wait()
    with mirror.count_as("cut"):
        mirror.all_reduce(torch.zeros(10)).wait()
    assert [op.payload_B for op in mirror.exchanges] == [40, 40]
    assert [(op.purpose, n) for op, n in mirror.exchanges.items()] == [("step", 1), ("cut", 1)]


def test_groups_of_a_mesh_are_those_of_a_real_rank():
    mirror = MirrorCommunicator(5, 8, transport="gloo", shares_memory=False)
    mirror.mesh = Mesh(data=2, tensor=2, pipeline=2)
    group = mirror.get_axis_group(frozenset({"tensor"}))
    at = mirror.mesh.coordinates(5)
    assert (group.size, group.rank) == (2, at["tensor"])
    both = mirror.get_axis_group(frozenset({"data", "tensor"}))
    assert both.size == 4
    assert both.get_axis_group(frozenset({"tensor"})).size == 2
    assert mirror.get_axis_group(frozenset()).size == 1


def test_mirrored_all_gather_repeats_this_ranks_shard():
    mirror = MirrorCommunicator(1, 3, transport="gloo", shares_memory=False)
    x = torch.tensor([0.0, 7.0, 0.0])
    mirror.all_gather(x, [(0, 1), (1, 2), (2, 3)]).wait()
    assert x.tolist() == [7.0, 7.0, 7.0]


# -- what is measured --------------------------------------------------------------------------------------------------


def test_rank_records_are_joined_step_by_step():
    quick = {"rows": torch.tensor([[1.0, 0.2, 0.0]] * 6)}
    slow = {"rows": torch.tensor([[3.0, 0.2, 0.0]] * 4)}
    common = {"samples": 8, "elements": 10.0, "exchanges": [], "actions": [], "hops": []}
    result = profiles.join_records([common | quick, common | slow])
    assert result.steps == 4
    assert result.factors.shape == (4, 2)
    assert result.compute_s == 2.0  # the median of both
    assert np.allclose(result.factors[:, 1] / result.factors[:, 0], 3.0)
    assert result.spread == 0.0


def test_profile_is_cached_and_reloaded(tmp_path, monkeypatch):
    monkeypatch.setattr("manyhands._internal.cache.get_cache_root", lambda: tmp_path)
    given = PredictionContext(TASK, HERE, *api.build_model_and_data(TASK, None), here=True)
    plan = api.resolve_for_machine(TASK, mh.Plan(workers=2)).plan
    exchanges = [["all_reduce", 40, 2, [0, 1], None, None, False, purpose, 1.0] for purpose in ("step", "cut")]
    result = profile(exchanges=exchanges, actions=[["F", 0, 1e-3]], hops=[[0, 64]])
    cache.store(given, plan, result)
    cache.PROFILES.clear_memory()
    again = cache.load(given, plan)
    assert isinstance(again, StepProfile)
    assert np.array_equal(again.factors, result.factors)
    assert dataclasses.replace(again, factors=0) == dataclasses.replace(result, factors=0)
    assert again.exchanges[0][0].ranks == (0, 1)
    assert cache.load(given, api.resolve_for_machine(TASK, mh.Plan(workers=3)).plan) is None
    with monkeypatch.context() as m:
        m.setattr(cache, "MAX_AGE_S", -1.0)
        assert cache.load(given, plan) is None
    (file,) = (tmp_path / "profiles").iterdir()
    file.write_text('{"half": ')
    assert cache.load(given, plan) is None


def test_profile_of_a_user_factory_is_not_cached_on_disk():
    assert cache._is_persistable(mh.Task(model="cnn"), mh.Plan())
    assert not cache._is_persistable(mh.Task(model="cnn"), mh.Plan(tensor="my_pkg:scheme"))
    assert not cache._is_persistable(mh.Task(model="my_pkg:model"), mh.Plan())
    assert not cache._is_persistable(mh.Task(model=torch.nn.Linear(2, 2)), mh.Plan())


@given(st.integers(1, 9), st.integers(1, 4), st.integers(2, 12))
def test_recorded_factors_are_the_same_by_worker_and_by_step(workers, width, steps):
    factors = np.random.default_rng(0).random((steps, width))
    delays = RecordedDelays(factors, workers)
    rows = delays.rows()
    by_step = np.array([next(rows) for _ in range(steps + 3)])
    for rank in range(workers):
        draws = delays.of(rank)
        assert [next(draws) for _ in range(steps + 3)] == by_step[:, rank].tolist()


@given(st.lists(st.integers(1, 1000), min_size=2, max_size=6, unique=True), st.integers(0, 2000))
def test_step_between_measured_shares_is_linearly_interpolated(shares, at):
    points = tuple((float(n), 1e-3 + 1e-5 * n + 1e-8 * n * n) for n in sorted(shares))
    cost = ComputeCost(points[-1][1], 0.0, points[-1][0], 1, points=points)
    for n, seconds in points:
        assert cost.compute(n) == pytest.approx(seconds, rel=1e-12)
    result = cost.compute(at)
    assert result >= 0
    assert cost.compute(0) == 0
    assert cost.compute(np.array([at, 0.0])).tolist() == [result, 0.0]
    inside = [(a, b) for a, b in itertools.pairwise(points) if a[0] <= at <= b[0]]
    for a, b in inside:
        assert min(a[1], b[1]) - 1e-15 <= result <= max(a[1], b[1]) + 1e-15


# -- pipelines ---------------------------------------------------------------------------------------------------------


def test_the_longest_path_of_equal_stages_is_the_closed_form():
    for name in ("gpipe", "one_f_one_b"):
        order = parse_pipeline_options(name).build_schedule(4, 8)
        assert compute_makespan(order, lambda a: 2.0 if a.kind == "B" else 1.0) == 3.0 * (8 + 4 - 1)


def test_send_between_stages_delays_dependent_actions():
    order = parse_pipeline_options("gpipe").build_schedule(2, 1)
    assert compute_makespan(order, lambda _: 1.0, lambda _, __: 0.5) == 4.0 + 2 * 0.5


def test_a_slow_stage_bounds_the_pipeline():
    order = parse_pipeline_options("one_f_one_b").build_schedule(2, 50)
    slow = compute_makespan(order, lambda a: 3.0 if a.stage == 1 else 1.0)
    assert 50 * 6.0 <= slow <= 50 * 6.0 + 2 * 1.0 + 1e-9


@pytest.mark.parametrize("rank", [0, 1])
def test_pipeline_rank_runs_without_its_neighbor(rank):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Tanh(), torch.nn.Linear(6, 3))
    every = split_into_stages(model, ["2"]).stages
    mirror = MirrorCommunicator(rank, 2, transport="shared", shares_memory=True)
    mirror.mesh = Mesh(pipeline=2)
    mine = torch.nn.ModuleList([every[rank]])
    optimizer = torch.optim.SGD(mine.parameters(), lr=0.1)
    order = parse_pipeline_options("zero_bubble").build_schedule(2, 4)
    loss = torch.nn.functional.mse_loss
    replica = PipelineReplica(mine, optimizer, loss, mirror, common=False, stages={rank: every[rank]}, schedule=order)
    inputs = torch.randn(8, 4)
    actions = mock_neighbors(replica.pipeline, every, inputs, 8, mirrored=mirror.spent_cut)
    replica.gradients(Batch(inputs, torch.randn(8, 3), 8, 8))
    assert {(kind, stage) for kind, stage, _ in actions.compute_medians()} == {(END_ACTION, rank)} | {
        (a.kind, a.stage) for a in order.rows[rank]
    }
    assert actions.sent_B == ({0: 2 * 6 * 4} if rank == 0 else {})
    assert float(replica.pieces[0].grad.abs().sum()) > 0


def test_discarded_steps_still_count_for_exchange_frequency():
    mirror = MirrorCommunicator(0, 2, transport="gloo", shares_memory=False)
    share = SimpleNamespace(indices=torch.zeros(3), global_count=6, before=SimpleNamespace(step=0))
    rows = SimpleNamespace(rows=lambda _: (None, None))
    run = SimpleNamespace(
        comm=mirror,
        plan=SimpleNamespace(device="cpu", strategy=parse_strategy("synchronous")),
        schedule=None,
        splits=SimpleNamespace(train=rows),
        setup=SimpleNamespace(fetchers=0),
        sampler=SimpleNamespace(rank=0, batches=lambda **_: itertools.repeat(share)),
        replica=SimpleNamespace(compute_s=0.0, update_s=0.0, updated=0, checked_passes=0),
    )
    steps = profiles.ProfiledSteps(run, mirror, None, lambda *_: mirror.all_reduce(torch.zeros(10)).wait())
    steps.take(0.0, skipped=2)
    record = steps.record()
    assert len(record["rows"]) == profiles.MIN_STEPS - 2
    assert [times for *_, times in record["exchanges"]] == [1.0]

    def step(*_):
        is_checked = next(numbers) in (1, 2, 4, 8)
        run.replica.checked_passes += is_checked
        run.replica.compute_s += 5.0 if is_checked else 1.0

    numbers = itertools.count(1)
    steps = profiles.ProfiledSteps(run, mirror, None, step)
    steps.take(0.0)
    assert steps.record()["rows"][:, 0].tolist() == [1.0] * 4, "nor are those of the native engine's checks"


# -- put together ------------------------------------------------------------------------------------------------------


@pytest.fixture
def given_profile(monkeypatch):
    """Fix the profile at 1 ms of compute, 0.1 ms of update and 0.05 ms of everything else, for any task."""
    monkeypatch.setattr(
        sources,
        "measure_profile",
        lambda given, plan, **_: profile(
            ranks=plan.workers, elements=NUMEL / plan.workers, samples=given.task.batch_size // plan.workers
        ),
    )


TASK = mh.Task(data="digits", batch_size=100, steps=10)
NUMEL = 64 * 50 + 50 + 50 * 10 + 10


def test_one_worker_takes_the_sum_of_its_parts(given_profile):
    result = mh.predict(TASK, mh.Plan(workers=1, transport="single"), HERE)
    assert result.step_s == pytest.approx(1.15e-3, rel=1e-9)
    assert result.summary.sent_B_per_step == 0
    assert result.sources == {"measured": 1.0}
    assert result.summary.steps == 10
    assert result.summary.wall_s == pytest.approx(10 * 1.15e-3, rel=1e-9)


def test_two_workers_pay_for_their_exchanges(given_profile):
    result = mh.predict(TASK, mh.Plan(workers=2, transport="shared"), HERE)
    parts = result.summary.step_parts_s
    assert result.step_s == pytest.approx(
        parts.compute + parts.communicate + parts.wait + parts.update + 5e-5, rel=1e-6
    )
    assert parts.communicate > 0
    assert sum(result.sources.values()) == pytest.approx(1.0)
    numel = result.summary.parameters
    assert result.summary.sent_B_per_step == parse_strategy("synchronous").traffic(numel, 2).sent_B
    assert result.link_B == {"within": result.summary.sent_B_per_step}


def test_remote_device_is_estimated_from_its_data_sheet():
    result = mh.predict(TASK, mh.Plan(workers=16), "dgx_a100")
    assert set(result.sources) == {"roofline", "formula"}
    assert result.link_B.keys() == {"between"}
    assert result.error > 0.2
    alone = mh.predict(TASK, mh.Plan(workers=1), "dgx_a100")
    assert alone.summary.step_parts_s.communicate == 0
    assert result.step_s > 0 < alone.step_s


def test_unpredictable_plans_are_rejected():
    with pytest.raises(BadInput, match="ampnet"):
        mh.predict(TASK, mh.Plan(strategy="ampnet", mesh="pipeline=2"), HERE)
    with pytest.raises(BadInput, match="no source of the computing time"):
        mh.predict(TASK, compute="guesses")
    with pytest.raises(BadInput, match="can only be measured"):
        mh.predict(TASK, mh.Plan(mesh="tensor=2"), HERE, compute="roofline")


def test_a_real_step_is_predicted(tmp_path, monkeypatch):
    monkeypatch.setattr("manyhands._internal.cache.get_cache_root", lambda: tmp_path)
    monkeypatch.setattr(profiles, "MEASUREMENT_S", 0.02)
    plan = mh.Plan(workers=2, transport="shared", threads=1)
    result = api.predict(TASK, plan, HERE, fresh=True)
    assert result.summary.workers == 2
    assert 0 < result.summary.step_parts_s.compute < 1
    assert result.sources["measured"] > 0.1
    assert list((tmp_path / "profiles").iterdir())
    assert api.predict(TASK, plan, HERE).step_s == result.step_s  # nothing is measured again


@pytest.mark.slow
@pytest.mark.parametrize(
    "plan",
    [
        {"mesh": "tensor=2"},
        {"mesh": "pipeline=2", "pipeline": "one_f_one_b(cut='activation1')"},
        {"mesh": "pipeline=2", "strategy": "pipedream", "pipeline": "pipedream(cut='activation1')"},
        {"workers": 2, "shard": 3},
        {"workers": 2, "compress": "top_k(ratio=0.1)"},
        {"workers": 2, "strategy": "local(every=4)"},
        {"workers": 2, "strategy": "ssp"},
        {"workers": 2, "strategy": "gossip"},
        {"workers": 2, "strategy": "hogwild"},
    ],
    ids=str,
)
def test_every_kind_of_plan_is_predicted(plan, tmp_path, monkeypatch):
    monkeypatch.setattr("manyhands._internal.cache.get_cache_root", lambda: tmp_path)
    task = mh.Task(model="perceptron(hidden=32)", data="digits", batch_size=64, steps=200)
    result = api.predict(task, mh.Plan(transport="shared", threads=1, **plan), HERE)
    assert result.step_s > 0
    assert result.summary.sent_B_per_step > 0 or "hogwild" in str(plan)
    if "ssp" in str(plan):  # how often a worker pulls is a matter of who is late
        return
    ran = mh.train(task, mh.Plan(transport="shared", threads=1, **plan), evaluate="never", progress=False)
    assert result.summary.sent_B_per_step == pytest.approx(ran.summary.sent_B_per_step, rel=0.05)


def test_each_action_has_its_own_cost():
    order = parse_pipeline_options("one_f_one_b").build_schedule(2, 3)
    seen = set()

    def cost(action: PipelineAction) -> float:
        seen.add(action)
        return 1.0

    assert compute_makespan(order, cost) == 8.0
    assert seen == {a for row in order.rows for a in row}


def fed(**options):
    """Build the second of two pipeline stages, with a mock of the first."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Tanh(), torch.nn.Linear(6, 3))
    every = split_into_stages(model, ["2"]).stages
    mirror = MirrorCommunicator(1, 2, transport="shared", shares_memory=True)
    mirror.mesh = Mesh(pipeline=2)
    mine = torch.nn.ModuleList([every[1]])
    optimizer = torch.optim.SGD(mine.parameters(), lr=0.1)
    order = parse_pipeline_options("gpipe").build_schedule(2, 2)
    loss = torch.nn.functional.mse_loss
    replica = PipelineReplica(
        mine, optimizer, loss, mirror, common=False, stages={1: every[1]}, schedule=order, **options
    )
    return replica, mock_neighbors(replica.pipeline, every, torch.randn(8, 4), 8, mirrored=mirror.spent_cut)


def test_a_replica_counts_the_elements_that_it_updates():
    replica, _ = fed()
    (piece,) = replica.pieces
    replica.apply(piece, 0, 5)
    replica.apply(piece, 3, 3)
    assert replica.updated == 5


def test_short_batch_gets_the_first_rows_of_a_longer_example():
    replica, _ = fed()
    replica.gradients(Batch(None, torch.randn(5, 3), 5, 5))
    assert float(replica.pieces[0].grad.abs().sum()) > 0


def test_sent_bytes_are_those_of_a_full_batch_after_a_short_one():
    handover = MockHandover(parse_pipeline_options("gpipe").build_schedule(2, 2), {}, MirrorOverhead())
    for samples in (4, 2):
        outputs = [torch.zeros(samples, 6)]
        handover.send(0, 0, samples, outputs, StageOutputSpec.from_tensors(outputs, [False], alone=True))
    assert handover.sent_B == {0: 4 * 6 * 4}


@pytest.mark.parametrize("recompute", [False, True])
def test_action_times_are_contiguous_and_cover_the_batch(monkeypatch, recompute):
    ticks = itertools.count()
    monkeypatch.setattr(alone, "time", SimpleNamespace(perf_counter=lambda: float(next(ticks))))
    replica, actions = fed(recompute=recompute)
    replica.gradients(Batch(None, torch.randn(8, 3), 8, 8))
    # The clock ticks once at the batch's beginning, once at each of its four actions' ends and once at its own; a
    # forward that is done again is no action of its own.
    assert actions.compute_medians() == [["F", 1, 1.0], ["B", 1, 1.0], [END_ACTION, 1, 1.0]]
    assert actions.spent_s == 5.0
    assert actions.sent_B == {}  # what goes back was counted going forward


def test_action_time_excludes_the_mirror_communicator(monkeypatch):
    ticks = itertools.count(step=10)
    monkeypatch.setattr(alone, "time", SimpleNamespace(perf_counter=lambda: float(next(ticks))))
    mirrored = MirrorOverhead()
    actions = MockHandover(parse_pipeline_options("gpipe").build_schedule(2, 2), {}, mirrored)
    actions.begin(parse_pipeline_options("gpipe").build_schedule(2, 2))
    for _ in range(2):
        mirrored.here_s += 3.0
        actions.post_progress(1)
    assert actions.compute_medians() == [["F", 0, 7.0]]
    assert actions.spent_s == 14.0


@pytest.mark.wide
@pytest.mark.parametrize("strategy", [pytest.param("synchronous", marks=pytest.mark.slow), "pipedream"])
def test_pipedream_update_is_counted_once(strategy, tmp_path, monkeypatch):
    monkeypatch.setattr("manyhands._internal.cache.get_cache_root", lambda: tmp_path)
    task = mh.Task(model="perceptron(hidden=32)", data="digits", batch_size=64)
    plan = mh.Plan(mesh="pipeline=2", strategy=strategy, micro_batches=4, transport="shared", threads=1)
    result = []
    monkeypatch.setattr(
        sources,
        "measure_profile",
        lambda *given, **how: result.append(profiles.measure_profile(*given, **how)) or result[0],
    )
    mh.predict(task, plan, HERE, memory=False)
    (result,) = result
    assert (result.update_s == 0) == (strategy == "pipedream")
    each = {(kind, stage): seconds for kind, stage, seconds in result.actions}
    assert {stage for kind, stage in each if kind == END_ACTION} == {0, 1}
    assert 0 < result.rest_s < result.compute_s


def test_too_many_pipeline_stages_are_rejected():
    with pytest.raises(BadInput, match="more than 8"):
        mh.predict(TASK, mh.Plan(mesh="data=8,pipeline=2"), HERE)


def made(factors, *, exchanges=(), **more):
    """Make a profile of 1 ms of compute and 0.1 ms of update, scaled by ``factors`` (steps × ranks)."""
    common = {"compute_s": 1e-3, "update_s": 1e-4, "rest_s": 0.0, "samples": 50.0, "elements": 1.0}
    factors = np.array(factors, dtype=float)
    return StepProfile(
        **common | more, steps=len(factors), factors=factors, spread=0.0, exchanges=tuple(exchanges), when=0.0
    )


def test_lockstep_ranks_wait_for_the_slowest_in_every_step(monkeypatch):
    factors = [[1, 3], [2, 1], [1, 1]]
    exchange = CommOperation("all_reduce", 4000, 2, (0, 1), None, None, False, "step")
    monkeypatch.setattr(sources, "measure_profile", lambda *_, **__: made(factors, exchanges=[(exchange, 1.0)]))
    result = mh.predict(TASK, mh.Plan(workers=2, transport="shared", shard=3), HERE, memory=False)
    prices = ExchangeCosts(HERE, 2, "shared")
    prices.begin()
    each_s = sum(max(row) for row in factors) * 1e-3 / 3 + 1e-4 + prices(exchange)
    assert result.summary.wall_s / result.summary.steps == pytest.approx(each_s, rel=1e-9)
    assert result.summary.wait_s_by_worker == pytest.approx([2e-3 / 3, 1e-3 / 3], rel=1e-9)
    assert result.summary.sent_B_per_step == 4000


def test_ranks_wait_only_in_steps_that_synchronize(monkeypatch):
    factors = [[1, 3], [3, 1], [1, 2], [1, 2]]
    exchange = CommOperation("all_reduce", 4000, 2, (0, 1), None, None, False, "step")
    monkeypatch.setattr(
        sources, "measure_profile", lambda *_, **__: made(factors, exchanges=[(exchange, 0.5)], update_s=0)
    )
    result = mh.predict(TASK, mh.Plan(workers=2, transport="shared", shard=3), HERE, memory=False)
    prices = ExchangeCosts(HERE, 2, "shared")
    prices.begin()
    assert result.summary.wall_s / result.summary.steps == pytest.approx((8e-3 + 2 * prices(exchange)) / 4, rel=1e-9)


@pytest.mark.parametrize("strategy", ["asynchronous_gossip", "asynchronous(servers=1)"])
def test_step_counts_one_update_on_worker_or_server(monkeypatch, strategy):
    steps = []
    for update_s in (0.0, 1e-3):
        given = made([[1, 1]] * 4, plain=True, update_s=update_s, elements=NUMEL)
        monkeypatch.setattr(sources, "measure_profile", lambda *_, given=given, **__: given)
        plan = mh.Plan(workers=2, strategy=strategy, transport="shared", threads=1)
        steps.append(mh.predict(TASK, plan, HERE, memory=False).step_s)
    assert steps[1] - steps[0] == pytest.approx(1e-3, rel=0.01)


def test_a_pipelines_step_is_its_longest_path(monkeypatch):
    actions = (("F", 0, 1e-3), ("B", 0, 2e-3), ("F", 1, 1e-3), ("B", 1, 2e-3))
    monkeypatch.setattr(sources, "measure_profile", lambda *_, **__: made([[1, 1]], actions=actions, update_s=0.0))
    plan = mh.Plan(mesh="pipeline=2", pipeline="gpipe", micro_batches=4, transport="shared", threads=1)
    result = mh.predict(TASK, plan, HERE, memory=False)
    free = 3e-3 * (4 + 2 - 1)
    assert free < result.step_s < free * 1.05  # and a hop each way
    assert result.summary.bubble_by_worker == pytest.approx([1 - 12e-3 / result.step_s] * 2, rel=1e-6)


def test_slower_stage_counts_once_in_the_critical_path(monkeypatch):
    actions = (("F", 0, 1e-3), ("B", 0, 2e-3), ("F", 1, 1e-3), ("B", 1, 2e-3))
    plan = mh.Plan(mesh="pipeline=2", pipeline="gpipe", micro_batches=4, transport="shared", threads=1)
    steps = []
    for factors in ([[1, 1]] * 4, [[1.5, 0.5]] * 4):
        given = made(factors, actions=actions, update_s=0.0)
        monkeypatch.setattr(sources, "measure_profile", lambda *_, given=given, **__: given)
        steps.append(mh.predict(TASK, plan, HERE, memory=False).step_s)
    assert steps[0] == steps[1]


def test_a_stage_of_pipedream_updates_after_each_backward(monkeypatch):
    # Half a millisecond each, in the forward that comes after it; the last one comes before nothing.
    actions = (
        ("F", 0, 1.5e-3),
        ("B", 0, 2e-3),
        ("F", 1, 1.5e-3),
        ("B", 1, 2e-3),
        (END_ACTION, 0, 5e-4),
        (END_ACTION, 1, 5e-4),
    )
    given = made([[1, 1]], compute_s=4 * 3.5e-3, actions=actions, update_s=0.0)
    monkeypatch.setattr(sources, "measure_profile", lambda *_, **__: given)
    plan = mh.Plan(mesh="pipeline=2", strategy="pipedream", micro_batches=4, transport="shared", threads=1)
    free = compute_makespan(pipedream(2, 4), {"F": 1.5e-3, "B": 2e-3}) + 5e-4
    assert free < mh.predict(TASK, plan, HERE, memory=False).step_s < free * 1.05


def test_partitioned_stages_exchange_within_their_actions(monkeypatch):
    actions = tuple((kind, stage, s) for stage in (0, 1) for kind, s in (("F", 1e-3), ("B", 2e-3)))
    plan = mh.Plan(mesh="tensor=2,pipeline=2", pipeline="gpipe", micro_batches=4, transport="shared", threads=1)
    of_four = dataclasses.replace(HERE, node=Node(devices=Quantity(4, "count", "made up")))
    steps = []
    exchange = CommOperation("all_reduce", 400, 2, (0, 1), None, None, False, "cut")
    curve = OperationCurve(
        transport="shared", operation="all_reduce", ranks=2, sizes_B=(400,), seconds=(1e-3,), spread=(0.0,)
    )
    for times in (0.0, 3.0):  # beside 12 ms: a quarter more
        exchanged = {"cut_exchanges": ((exchange, times),), "curves": (curve,)}
        given = made([[1] * 4], actions=actions, compute_s=12e-3, update_s=0.0, **exchanged)
        monkeypatch.setattr(sources, "measure_profile", lambda *_, given=given, **__: given)
        steps.append(mh.predict(TASK, plan, of_four, memory=False).step_s)
    assert steps[1] - steps[0] == pytest.approx(0.25 * 3e-3 * (4 + 2 - 1))


def test_exchanges_inside_a_model_use_freshly_measured_curves(monkeypatch):
    exchange = CommOperation("all_reduce", 400, 2, (0, 1), None, None, False, "cut")
    here = OperationCurve(
        transport="shared", operation="all_reduce", ranks=2, sizes_B=(400,), seconds=(2e-4,), spread=(0.0,)
    )
    given = made([[1, 1]], cut_exchanges=((exchange, 3.0),), curves=(here,), update_s=0.0)
    monkeypatch.setattr(sources, "measure_profile", lambda *_, **__: given)
    result = mh.predict(TASK, mh.Plan(mesh="tensor=2", transport="shared", threads=1), HERE, memory=False)
    assert result.summary.step_parts_s.communicate == pytest.approx(6e-4)
    assert result.step_s == pytest.approx(1.6e-3)


def test_server_optimizer_time_is_added_to_each_push():
    push = CommOperation("push", 1000, 2, (1,), 1, 0, True, "step")
    prices, slower = ExchangeCosts(load("laptop"), 2), ExchangeCosts(load("laptop"), 2)
    slower.serving_s_per_B = 1e-6
    for each in (prices, slower):
        each.begin()
    assert slower(push) - prices(push) == pytest.approx(1e-3)
    assert slower(push._replace(name="pull")) == prices(push._replace(name="pull"))


def test_all_to_all_gives_each_rank_its_own_chunks():
    mirror = MirrorCommunicator(1, 2, transport="gloo", shares_memory=False)
    assert mirror.all_to_all(torch.tensor([1.0, 2.0, 3.0, 4.0])).tolist() == [3.0, 4.0, 3.0, 4.0]
