"""Unequal shares of a batch: fixed proportions, and those that follow the workers' speed."""

import json
import multiprocessing
import os
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.utils.data import DataLoader, Dataset

import manyhands as mh
from manyhands import cli
from manyhands.errors import BadInput
from manyhands.training.plan import PlanEnvironment, resolve
from manyhands.training.sampling.auto_shares import SpeedComparison, rebalance_weights
from manyhands.training.sampling.proportions import Proportions, apportion
from manyhands.training.sampling.sampler import Sampler
from tests.training import factories
from tests.training.worker_deaths import Doomed
from tests.waiting import advance_clock

slow = pytest.mark.slow


class Items(Dataset):
    def __init__(self):
        self.x = torch.randn(50, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, i):
        return self.x[i], i % 3


def stream():
    items = Items()
    yield from (items[i] for i in range(len(items)))


class UnevenSpeed(nn.Linear):
    """On an injected clock worker 1 takes three times as long for each sample; from step ``swap`` on, worker 0 does."""

    def __init__(self, swap=1000):
        super().__init__(4, 3, dtype=torch.float64)
        self.left = swap

    def forward(self, x):
        self.left -= 1
        if multiprocessing.current_process().name.startswith("manyhands-worker"):
            is_slow = factories.rank() == (self.left >= 0)
            advance_clock(len(x) * (3000 if is_slow else 1000))
        return super().forward(x)


class Counting(Doomed):
    """Keeps the size of its last share."""

    def __init__(self):
        super().__init__(at=3)
        self.register_buffer("size", torch.tensor(0))

    def forward(self, x):
        self.size.fill_(len(x))
        return super().forward(x)


def task(**changes):
    options = {"model": factories.model, "data": Items(), "optimizer": "sgd(lr=0.1)", "batch_size": 12, "steps": 7}
    return mh.Task(**options | changes)


def train(what, out=None, resume=False, checkpoint="end", **plan):
    plan = mh.Plan(**{"workers": 2, "transport": "threads", "threads": 1, "engine": "eager", "fetchers": 0} | plan)
    options = {"evaluate": "never", "checkpoint": checkpoint, "progress": False, "log": "none"}
    return mh.train(what, plan, out=out, resume=resume, **options).state


def assert_as_one_worker(state, what):
    torch.testing.assert_close(state, train(what, workers=1), rtol=0, atol=1e-12)  # the order of sums, in float64


def changes(out):
    events = map(json.loads, (out / "events.jsonl").read_text().splitlines())
    return [event["samples"] for event in events if event["event"] == "shares"]


@given(st.lists(st.floats(1e-6, 1e6), min_size=1, max_size=6), st.integers(0, 3), st.integers(0, 500))
def test_shares_add_up_and_are_optimal(weights, least, more):
    count = least * len(weights) + more
    sizes = apportion(count, tuple(weights), least)
    assert sum(sizes) == count
    assert min(sizes) >= least
    soonest = min((n + 1) / w for n, w in zip(sizes, weights, strict=True))
    assert all(n / w <= soonest * (1 + 1e-9) for n, w in zip(sizes, weights, strict=True) if n > least)


def test_changing_shares_keeps_batches_complete_despite_prefetching():
    taken = []
    for rank, ahead in enumerate((1, 3)):
        sampler = Sampler(49, batch_size=12, workers=2, rank=rank)
        sampler.proportions = Proportions((2, 1))
        steps = sampler.batches(steps=6)
        read = [next(steps) for _ in range(ahead)]
        assert sampler.proportions.undivided == ahead
        sampler.proportions.change((1, 3), 3)
        taken.append([share.indices.tolist() for share in (*read, *steps)])
    assert [len(own) for own in taken[0]] == [8, 8, 8, 3, 1, 3]
    whole = [share.indices.tolist() for share in Sampler(49, batch_size=12).batches(steps=6)]
    assert [a + b for a, b in zip(*taken, strict=True)] == whole


@pytest.mark.parametrize("windows", [[(1, 1.1), (1, 1.1)], [(1, 1), (1, 5)], [(2, 1), (1, 5)]])
def test_small_differences_and_single_stalls_change_nothing(windows):
    assert rebalance_weights((1, 1), windows, 256, 1) == (1, 1)


def test_shares_converge_despite_fixed_costs_and_follow_speed_changes():
    weights = (1, 1)
    for slowness in (2, 50, 0.5, 1):
        for _ in range(8):
            a, b = apportion(256, weights, 1)
            before, weights = weights, rebalance_weights(weights, [((20 + a) / a, slowness * (20 + b) / b)] * 2, 256, 1)
        assert weights == before
        best = min(max(20 + n, slowness * (276 - n)) for n in range(8, 249))
        assert max(20 + a, slowness * (20 + b)) <= 1.1 * best
    assert weights == (1, 1)


def test_there_are_few_distinct_sizes():
    assert len({apportion(4096, rebalance_weights((1, 1), [(1, 1.02**k)], 4096, 1)) for k in range(-300, 300)}) <= 31


@pytest.mark.parametrize("loss", ["cross_entropy", pytest.param(nn.CrossEntropyLoss(reduction="sum"), marks=slow)])
@pytest.mark.parametrize(
    "strategy",
    [
        "synchronous",
        "replica_average(what='parameters')",
        "backup_workers(backups=0)",
        "local(every=1)",
        "diloco(inner=1, lr=1.0, momentum=0.0)",
        "ssp(staleness=0)",
    ],
)
def test_strategies_weight_unequal_shares_so_that_they_equal_one_worker(strategy, loss):
    assert_as_one_worker(train(task(loss=loss), strategy=strategy, shares=(3, 1)), task(loss=loss))


@pytest.mark.parametrize("data", [Items(), DataLoader(Items(), 12, sampler=range(49, -1, -1)), stream])
def test_proportions_hold_for_every_kind_of_data(data):
    sizes = []

    def loss(outputs, target):
        sizes.append(len(target))
        return nn.functional.cross_entropy(outputs, target)

    assert_as_one_worker(train(task(data=data, loss=loss), shares="3,1"), task(data=data))
    assert sizes.count(9) == sizes.count(3) == 6


def test_a_resume_is_exact_and_may_have_other_shares(tmp_path):
    train(task(steps=2), tmp_path, shares="2,1")
    resumed = train(task(steps=4), tmp_path, resume=True, shares="2,1")
    torch.testing.assert_close(resumed, train(task(steps=4), shares="2,1"), rtol=0, atol=0)
    assert_as_one_worker(train(task(), tmp_path, resume=True, workers=3, shares="1,2,3"), task())
    assert changes(tmp_path) == [[8, 4], [8, 4], [2, 4, 6]]


def test_batch_normalization_gets_two_samples_in_every_pass(tmp_path):
    train(task(model=factories.normed, data=factories.data, steps=2), tmp_path, shares="100,1", micro_batches=2)
    assert changes(tmp_path) == [[8, 4]]


def test_a_batch_that_is_too_small_for_proportions_is_noted(caplog):
    train(task(steps=1), shares="3,1", micro_batches=7)
    assert "a batch of 12 is divided equally" in caplog.text


@slow
@pytest.mark.parametrize(
    ("transport", "strategy", "fetchers"),
    [("shared", "synchronous", 1), ("gloo", "synchronous", 0), ("shared", "ssp(staleness=0)", 0)],
)
def test_auto_follows_the_slow_worker_and_equals_one_worker(transport, strategy, fetchers, tmp_path):
    what = task(model=partial(UnevenSpeed, swap=30), steps=70)
    state = train(what, tmp_path, shares="auto", transport=transport, strategy=strategy, fetchers=fetchers)
    assert_as_one_worker(state, what)
    first, *_, last = changes(tmp_path)
    assert first == [9, 3]
    assert last == [3, 9]


@slow
@pytest.mark.parametrize(("shares", "sizes"), [("3,2,1", [18]), ("auto", range(1, 24))])
def test_the_workers_that_are_left_keep_their_proportions(shares, sizes, tmp_path):
    what = task(model=Counting, data="digits", batch_size=24, steps=30)
    state = train(what, tmp_path, checkpoint=20, strategy="ssp", workers=3, transport="shared", shares=shares)
    assert "workers_lost" in (tmp_path / "events.jsonl").read_text()
    assert int(state["size"]) in sizes


@pytest.mark.parametrize(
    ("plan", "message"),
    [
        *(({"shares": bad}, "a positive number") for bad in ("fast", "1,0", "1,nan", "inf,1", "", None, [1, -1])),
        ({"shares": "3,2,1"}, "one number for each worker"),
        ({"mesh": "pipeline=2"}, "hold the whole model"),
        ({"shard": 3}, "hold the whole model"),
        ({"compress": "sign_sgd(feedback=False)"}, "does not weight"),
        ({"strategy": "synchronous(aggregate=median)", "workers": 3}, "does not weight"),
        ({"strategy": "gossip"}, "does not weight"),
        ({"strategy": "slice_update"}, "the whole batch"),
        ({"device": "cuda"}, "Give proportions"),
    ],
)
def test_invalid_plans_are_rejected(plan, message):
    with pytest.raises(BadInput, match=message):
        resolve(mh.Plan(**{"workers": 2, "shares": "auto", "device": "cpu"} | plan), PlanEnvironment(cores=2, gpus=2))


@slow
def test_shares_are_rejected_where_they_would_be_ignored():
    with pytest.raises(BadInput, match="shares=auto with a stream"):
        train(task(data=stream), shares="auto")


TWO_HOSTS = PlanEnvironment(cores=2, launched=2, launcher="torchrun", host_ranks=1)


@pytest.mark.parametrize(
    ("plan", "facts", "shares"),
    [
        ({}, TWO_HOSTS, "hosts"),
        ({"strategy": "diloco"}, TWO_HOSTS, "hosts"),
        ({"strategy": "gossip"}, TWO_HOSTS, "equal"),
        ({"shard": 3}, TWO_HOSTS, "equal"),
        ({}, replace(TWO_HOSTS, host_ranks=2), "equal"),
        ({"workers": 2}, PlanEnvironment(cores=2), "equal"),
    ],
)
def test_shares_by_hosts_are_equal_where_others_would_be_rejected(plan, facts, shares):
    assert resolve(mh.Plan(shares="hosts", **plan), facts).plan.shares == shares


def follow_hosts(comm, sample_s, steps):
    """Return the steps at which workers have compared their speeds, and their last shares of a batch of 96."""
    speeds, proportions, meetings = SpeedComparison(0, ["a", "a", "b"]), Proportions((1, 1, 1)), []
    for step in range(1, steps + 1):
        lo, hi = proportions.bounds(96, comm.rank, step - 1)
        own_s = (hi - lo) * sample_s[comm.rank]
        if speeds.add_step(step, samples=hi - lo, own_s=own_s, step_s=own_s):
            meetings.append(step)
            if change := speeds.compare(comm, step, proportions, 96):
                proportions.change(change.weights, change.first)
    return meetings, apportion(96, proportions.weights)


@pytest.mark.parametrize(
    ("sample_ms", "sizes"), [((1, 1, 1.2), (32, 32, 32)), ((0.7, 1.3, 1), (32, 32, 32)), ((1, 1, 4), (44, 42, 10))]
)
def test_only_hosts_that_differ_clearly_get_unequal_shares_and_they_rarely_meet(sample_ms, sizes):
    results = mh.testing.run_ranks(follow_hosts, 3, on="threads", args=([ms / 1000 for ms in sample_ms], 4000))
    meetings, last = results[0]
    assert results == [results[0]] * 3
    assert last == sizes
    assert len(meetings) < 15
    assert meetings[-1] - meetings[-2] > 700  # steps of 40 ms in `MAX_HOST_WINDOW_S`


class UnevenHosts(UnevenSpeed):
    """Puts each worker on a host of its own."""

    def __init__(self, normalizes):
        super().__init__()
        self.norm = nn.BatchNorm1d(3, dtype=torch.float64) if normalizes else nn.Identity()
        if multiprocessing.current_process().name.startswith("manyhands-worker"):
            os.environ["MANYHANDS_HOST"] = f"node{factories.rank()}"

    def forward(self, x):
        return self.norm(super().forward(x))


@slow
@pytest.mark.parametrize("normalizes", [False, True])
def test_unequal_hosts_get_unequal_shares_unless_that_changes_what_is_learned(normalizes, tmp_path, monkeypatch):
    what = task(model=partial(UnevenHosts, normalizes), steps=30)
    expected = train(what, transport="shared") if normalizes else train(what, workers=1)
    monkeypatch.setattr("manyhands.training.plan.validation.choose_shares", lambda plan, *_: plan.shares)
    state = train(what, tmp_path, shares="hosts", transport="shared")
    torch.testing.assert_close(state, expected, rtol=0, atol=0 if normalizes else 1e-12)
    assert changes(tmp_path) == ([] if normalizes else [[9, 3]])


@pytest.mark.parametrize(
    ("host", "words", "shares"), [("a", [], "hosts"), ("a", ["--shares", "equal"], "equal"), ("", [], "equal")]
)
def test_only_a_rank_of_hosts_has_another_default(host, words, shares, monkeypatch):
    plans = []
    monkeypatch.setenv("MANYHANDS_HOST", host)
    monkeypatch.setattr("manyhands.api.train", lambda _, plan, **__: plans.append(plan) or Mock(summary=None))
    assert cli.main(["train", "--workers", "1", *words]) == 0
    assert plans[0].shares == shares


def normalised_together():
    return nn.Sequential(nn.Linear(4, 5), nn.SyncBatchNorm(5), nn.Tanh(), nn.Linear(5, 3)).double()


def test_layers_that_see_the_whole_batch_do_so_with_unequal_shares():
    what = task(model=normalised_together, steps=5)
    assert_as_one_worker(train(what, shares="3,1"), what)
