"""Links between named hosts: measuring them, their cost in simulations, and their entries in a cluster file."""

import dataclasses
import itertools

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands.communication.transports.common.events import CommOperation
from manyhands.errors import BadInput
from manyhands.planning.cluster.file import dumps, parse
from manyhands.planning.prediction.hosts import measurement
from manyhands.planning.simulation.costs import host_links
from manyhands.planning.simulation.costs.buckets import BucketCost, list_bucket_costs
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.tasks.data.loading import as_dataset
from manyhands.training.plan import PlanEnvironment, parse_strategy, resolve
from tests.planning.prediction.clusters import make_hosts

MB = 1_000_000


class LimitedLink:
    """A link in virtual time, behind a token bucket."""

    def __init__(self, mbit, burst_B, latency_s):
        self.rate_Bps, self.burst_B, self.latency_s = mbit * MB / 8, burst_B, latency_s
        self.tokens_B = burst_B
        self.now = 0.0

    def pause(self, seconds):
        self.now += seconds
        self.tokens_B = min(self.tokens_B + seconds * self.rate_Bps, self.burst_B)

    def all_reduce(self, size_B):
        limited_s = max(size_B - self.tokens_B, 0) / self.rate_Bps
        self.tokens_B = max(self.tokens_B - size_B, 0)
        self.now += limited_s
        self.pause(4 * self.latency_s)
        return limited_s + 4 * self.latency_s


@pytest.mark.parametrize(
    ("mbit", "burst_B", "latency_s", "limit_s"),
    [
        (20, 32_000, 1e-4, 2),
        (20, 2 * MB, 1e-4, 3),
        (0.5, 0, 1e-4, 2),
        (100, 100_000, 1e-4, 2),
        (1000, MB, 1e-4, 2),
        (10_000, 0, 2e-5, 2),
        (100, 0, 0.025, 6),
    ],
)
def test_a_link_is_measured_in_seconds_whatever_its_rate_and_burst(mbit, burst_B, latency_s, limit_s):
    link = LimitedLink(mbit, burst_B, latency_s)
    speed = measurement.measure_link(link.all_reduce, link.pause)
    assert link.now < limit_s
    assert speed.bandwidth_Bps == pytest.approx(link.rate_Bps, rel=1e-3)
    assert speed.latency_s == pytest.approx(latency_s, abs=measurement.TINY_B / link.rate_Bps)
    assert speed.burst_B == pytest.approx(min(burst_B, measurement.PAUSE_S * link.rate_Bps), rel=0.1, abs=1000)


@pytest.mark.parametrize("count", [2, 3, 4, 7])
def test_every_two_hosts_are_paired_once_and_no_host_twice_at_a_time(count):
    rounds = measurement.list_pairings([f"host{i}" for i in range(count)])
    assert sorted(itertools.chain(*rounds)) == list(itertools.combinations(range(count), 2))
    assert all(len({*itertools.chain(*pairs)}) == 2 * len(pairs) for pairs in rounds)


def price(cluster, name, payload_B, **fields):
    ranks = tuple(range(cluster.devices))
    operation = CommOperation(name, payload_B, len(ranks), ranks, **fields)
    return ExchangeCosts(cluster, len(ranks)).sum_s([(operation, 1)])


def test_a_ring_crosses_a_port_once_and_a_direct_exchange_for_every_pair_of_ranks():
    two, eight = (make_hosts({"a": n, "b": n}, mbit=8, latency_s=0.01) for n in (1, 4))  # 1 MB/s
    assert price(two, "all_reduce", MB) == pytest.approx(4 * 0.01 + 1)
    assert price(two, "all_gather", MB) == pytest.approx(2 * 0.01 + 0.5)
    assert price(two, "all_reduce", 10 * MB) == pytest.approx(8 * 0.01 + 10)
    assert price(eight, "all_reduce", MB) == pytest.approx(28 * 0.01 + 14 / 8)
    assert price(eight, "all_gather", MB) == pytest.approx(2 * 0.01 + 16 / 8)
    assert price(eight, "all_reduce", MB, half=True) == pytest.approx(2 * price(eight, "all_gather", MB))


def test_the_slowest_link_decides_and_one_host_uses_none():
    cluster = make_hosts({"a": 2, "b": 1, "c": 1}, slow="c", mbit=1000)
    assert price(cluster, "all_reduce", MB) == pytest.approx(1.5 * 8, rel=1e-3)
    assert ExchangeCosts(cluster, 3).all_reduce_s(MB) < 0.02
    assert ExchangeCosts(cluster, 2).all_reduce_s(MB) == ExchangeCosts(mh.cluster.load("laptop"), 2).all_reduce_s(MB)


@pytest.mark.parametrize(("compute_s", "saved_s"), [(0.0, 0.0), (0.03, 0.03), (5.0, 0.1)])
def test_a_burst_saves_at_most_the_time_for_which_the_link_was_idle(compute_s, saved_s):
    prices = ExchangeCosts(make_hosts({"a": 1, "b": 1}, mbit=8, burst_B=100_000), 2)
    prices.between_hosts.pause_for(parse_strategy("synchronous"), ComputeCost(compute_s, 0.0, 1, 1))
    assert prices.all_reduce_s(MB) == pytest.approx(4e-4 + 1 - saved_s)


@pytest.mark.parametrize(("backward_s", "exposed_s"), [(0.4, 1 - 0.3), (8.0, 0.25)])
def test_buckets_hide_behind_backward_except_the_last(backward_s, exposed_s):
    prices = ExchangeCosts(cluster := make_hosts({"a": 1, "b": 1}, mbit=8, latency_s=1e-8), 2)
    prices.between_hosts.overlap_with_backward([BucketCost(MB // 4, n / 4) for n in range(1, 5)], backward_s, MB)
    copy_s = 0.75 * MB * host_links.MEMORY_PASSES / cluster.device.memory_bandwidth.si  # it delays the later buckets
    assert prices.all_reduce_s(MB) == pytest.approx(exposed_s + copy_s * (backward_s > 1))


# -- simulations -------------------------------------------------------------------------------------------------------

TASK = mh.Task(data="synthetic(samples=96)", batch_size=48, steps=4)
UNEQUAL = make_hosts({"a": 1, "b": 1}, speeds={"b": 0.5}, mbit=1e6, latency_s=1e-8)


@pytest.mark.parametrize("sizes", [True, False])
@pytest.mark.parametrize(("shares", "step_s"), [("equal", 2.0), ("2,1", 4 / 3), ("hosts", 4 / 3), ("1,2", 8 / 3)])
def test_a_simulated_step_waits_for_the_host_that_needs_longest_for_its_share(shares, step_s, sizes):
    result = mh.simulate(TASK, mh.Plan(shares=shares), UNEQUAL, compute_s=1.0, sizes=sizes)
    assert result.plan.workers == 2
    assert result.summary.step_s.median == pytest.approx(step_s, rel=0.04)  # shares by speed are whole units


def test_simulated_shares_learn_what_one_process_does():
    one, two = (
        mh.simulate(TASK, plan, compute_s=1.0) for plan in (mh.Plan(workers=1), mh.Plan(workers=2, shares="3,1"))
    )
    torch.testing.assert_close(two.state, one.state)
    assert two.summary.step_s.median == pytest.approx(1.5, rel=1e-3)


def test_what_cannot_follow_unequal_workers_rejects_them():
    with pytest.raises(BadInput, match="shares=auto with stragglers"):
        mh.simulate(TASK, mh.Plan(workers=2, shares="auto"), stragglers="slow", compute_s=1.0)
    with pytest.raises(BadInput, match="its hosts have 2 workers"):
        mh.simulate(TASK, mh.Plan(workers=3), UNEQUAL, compute_s=1.0)
    with pytest.raises(BadInput, match="nodes that are all alike"):
        mh.scale(TASK, cluster=UNEQUAL, compute_s=1.0)
    with pytest.raises(BadInput, match="shares=2,1"):
        mh.scale(TASK, mh.Plan(shares="2,1"), compute_s=1.0)


# -- files -------------------------------------------------------------------------------------------------------------

THREE = make_hosts({"me@attic": 2, "10.0.0.7": 1, "c": 1}, speeds={"c": 0.25}, slow="c", burst_B=1000)


def test_hosts_keep_their_order_and_links_in_a_file():
    read = parse(dumps(THREE))
    assert read == THREE
    assert read.list_worker_hosts(4) == ["me@attic", "me@attic", "10.0.0.7", "c"]
    assert read.list_slowdowns(4) == (1, 1, 1, 4)
    assert read.get_host_link("10.0.0.7", "c").bandwidth.value == 1
    assert "hosts" not in dumps(dataclasses.replace(THREE, hosts={}))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('hosts.c.links."10.0.0.7"', "hosts.c.links.cellar", "cellar"),
        ("value = 0.25", "value = 0", "a host's speed lies between"),
        ("hosts.c.workers", "hosts.c.ranks", "ranks"),
        ('name = "laptop"', 'name = "x"\nnodes = { value = 2, unit = "count", source = "x" }', r"this or \[hosts\]"),
    ],
)
def test_a_wrong_entry_of_a_host_is_rejected_with_its_line(old, new, message):
    with pytest.raises(BadInput, match=message) as raised:
        parse(dumps(THREE).replace(old, new))
    assert ", line " in str(raised.value)


def list_buckets(model, data, **plan):
    task = mh.Task(model=model, data=(data, data), loss=nn.MSELoss(), batch_size=16)
    resolved = resolve(mh.Plan(workers=2, transport="gloo", **plan), PlanEnvironment(cores=2)).plan
    return list_bucket_costs(task, resolved, model, as_dataset(data))


def test_buckets_have_the_bytes_of_rows_and_factors():
    model = nn.Sequential(nn.Embedding(4096, 128), nn.Flatten(), nn.Linear(512, 512, bias=False))
    data = torch.arange(64).view(16, 4), torch.zeros(16, 512)
    allowed = "synchronous(factors=True)"
    layer, table = list_buckets(model, data, strategy=allowed)
    assert layer == pytest.approx((8 * (512 + 512) * 4, 2 / 3, 1 / 3))
    assert table == pytest.approx((4096 * 4 + 64 * 128 * 4, 2 / 3, 0))
    for plan in {}, {"strategy": allowed, "engine": "eager"}:
        assert list_buckets(model, data, **plan)[0] == pytest.approx((512 * 512 * 4, 2 / 3, 0))
    assert [x.size_B for x in list_buckets(model, data, compress="bfloat16")] == [512 * 512 * 2, 4096 * 128 * 2]
    assert list_buckets(model, data, compress="top_k") == list_buckets(model, data, strategy="local") == []


def test_a_simulation_hides_buckets_behind_the_backward_pass():
    model = nn.Sequential(*(nn.Linear(512, 512, bias=False) for _ in range(4)))
    task = mh.Task(
        model=model, data=((x := torch.zeros(2048, 512), x), None), loss=nn.MSELoss(), batch_size=2048, steps=2
    )
    cluster = make_hosts({"a": 1, "b": 1}, mbit=8 * 2**20 / MB, latency_s=1e-8)  # a second for each layer
    result = mh.simulate(task, mh.Plan(shares="equal"), cluster, compute_s=3.0, sizes=True)
    assert result.summary.step_s.median == pytest.approx(1.0 + 0.5 + 4.0, rel=0.01)
