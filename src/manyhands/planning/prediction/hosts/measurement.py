"""Measures the hosts of a launcher's ranks: as a `Cluster` with their links, and by the task's own step.

All ranks run the step at the same time, with mocked communication (`prediction.profiles.measured_step`). A host's speed
is the first host's mean step over its own. Times are divided by that, so that one profile describes all hosts.
"""

import contextlib
import dataclasses
import datetime
import itertools
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from manyhands._internal.host import cpus
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.launch import environment
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.planning.cluster import Cluster, ClusterHost, Link, Node, Quantity, load
from manyhands.planning.prediction.calibration.retries import MAX_SPREAD, round_significant
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.profiles.measure import gather_values
from manyhands.planning.prediction.profiles.measured_step import join_records, profile_in_worker
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.planning.simulation.unequal_workers import format_core_name, measure_matmul_flops
from manyhands.training.json_collectives import gather
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.plan.shares import EQUAL_SHARES, parse_proportions
from manyhands.training.sampling.auto_shares import MIN_HOST_RATIO
from manyhands.training.summary import get_versions

#: The seconds of steps by which hosts are compared: some dozens of the scheduler's time slices.
PROFILE_S = 0.5
#: The sizes of all-reduces: for the latency, and the bounds for the bandwidth. The largest takes 1.7 s at 20 Mbit/s.
TINY_B, MIN_SIZE_B, MAX_SIZE_B = 64, 2**12, 2**22
#: A size is at most this many times the one before.
MAX_GROWTH = 4
#: The seconds that the bytes of one all-reduce should take, and the least of the warm-up and of the series.
TRANSFER_S, SERIES_S = 0.1, 0.5
#: The fewest all-reduces of the warm-up, of which six reach the largest size, and the fewest samples of a median.
MIN_WARM_UP, MIN_SAMPLES = 8, 4
#: The most all-reduces for the latency.
MAX_TINY_SAMPLES = 40
#: The pause in which a rate limiter regains its burst.
PAUSE_S = 0.05
#: A smaller fraction of an all-reduce is noise, not a burst.
MIN_BURST = 0.02
#: Hosts are measured in pairs, each with at most this many others; other pairs count as the slowest.
MAX_PARTNERS = 8


def measure_cluster(comm: Communicator, hosts: Sequence[str], threads: int) -> Cluster:
    """Describe the hosts and their links, with the speeds of a matrix product in ``threads`` threads. Collective.

    ``hosts`` names each rank's host. All ranks get the same cluster, whose device is a core of the first host.
    """
    launched = environment.detect_launcher()
    cores = cpus.count_usable_cores() if launched is None else environment.count_host_cores(launched)
    comm.barrier()
    own = {"flops": measure_matmul_flops(threads), "cores": cores, "memory_B": environment.get_memory_B()}
    ranks = all_gather_json(own | {"core": format_core_name(), "today": str(datetime.date.today())}, comm)
    source = f"measured {ranks[0]['today']}"
    links = measure_links(comm, hosts, source)

    laptop = load("laptop")
    assert laptop.node.memory is not None
    facts = {name: ranks[hosts.index(name)] for name in hosts}
    memory_B = {name: host["memory_B"] or laptop.node.memory.si for name, host in facts.items()}
    flops = _average_by_host([rank["flops"] for rank in ranks], hosts)
    described = {
        name: ClusterHost(
            workers=Quantity(hosts.count(name), "count", "the launcher's ranks"),
            speed=Quantity(round_significant(flops[name] / flops[hosts[0]]), "ratio", f"{source}: a matrix product"),
            cores=Quantity(host["cores"], "count", "the operating system"),
            links={b: link for (a, b), link in links.items() if a == name},
        )
        for name, host in facts.items()
    }
    tightest = min(facts, key=lambda name: memory_B[name] / hosts.count(name))
    memory = Quantity(round_significant(memory_B[tightest] / 1e9), "GB", f"the operating system of {tightest}")
    between = [link for (a, b), link in links.items() if a != b]
    return Cluster(
        name=format_hosts(list(facts)),
        about=f"hosts and links, {source}",
        device=dataclasses.replace(
            laptop.device,
            name=ranks[0]["core"],
            peak={"float32": Quantity(round_significant(flops[hosts[0]] / threads / 1e9), "GFLOP/s", source)},
        ),
        node=Node(devices=described[tightest].workers, memory=memory),
        links={**laptop.links, **({"between": min(between, key=lambda link: link.bandwidth.si)} if between else {})},
        versions=get_versions(),
        hosts=described,
    )


def format_hosts(names: Sequence[str]) -> str:
    """Join names of hosts for a sentence.

    >>> format_hosts(["a"]), format_hosts(["a", "b", "c"])
    ('a', 'a, b and c')
    """
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


def measure_host_profile(
    comm: Communicator, hosts: Sequence[str], context: PredictionContext, plan: ResolvedPlan, *, for_subsets: bool
) -> tuple[StepProfile | None, dict[str, float]]:
    """Return the profile of the plan's step on the first host (on rank 0 only), and each host's speed. Collective.

    The step is also timed at the smallest and largest share that a worker may get, ``for_subsets`` of the hosts too.
    """
    is_partitioned = build_cut(plan).is_partitioned
    own = dataclasses.replace(plan, shares=EQUAL_SHARES)
    plain = dataclasses.replace(own, strategy=Synchronous(update="replicated"), compress=None)
    batch = context.task.batch_size
    # A few steps do not show what a strategy does rarely; its simulation adds that to a plain step.
    for profiled in (own, plain) if is_partitioned or plan.strategy.exchange.every == 1 else (plain,):
        record, *_ = profile_in_worker(
            WorkerContext(comm, (context.task, profiled)), [batch], PROFILE_S, context.data_dir
        )
        if not any(all_gather_json("not_alike" in record, comm)):
            break
    else:
        raise BadInput(
            f"a prediction across hosts of {plan.mesh} with tensor={plan.tensor or 'auto'}: parts of this model send "
            "messages to each other, and only collectives are modeled. Choose another partition."
        )
    step_s = _average_by_host(all_gather_json(float(record["rows"].sum(dim=1).mean()), comm), hosts)
    # The stages of a pipeline differ, and each was timed on its own host.
    speeds = {name: 1.0 if plan.mesh["pipeline"] > 1 else step_s[hosts[0]] / step_s[name] for name in step_s}

    factors = [] if is_partitioned else _list_share_factors(plan, hosts, speeds, for_subsets=for_subsets)
    batches = [min(max(round(factor * batch), plan.workers), len(context.splits.train)) for factor in factors]
    more = profile_in_worker(WorkerContext(comm, (context.task, profiled)), batches, PROFILE_S / 2, context.data_dir)
    by_rank = gather(comm, [_scale_record(each, speeds[hosts[comm.rank]]) for each in (record, *more)])
    if by_rank is None:
        return None, speeds
    profiles = [join_records(records) for records in zip(*by_rank, strict=True)]
    points = {profile.samples: profile.compute_s for profile in reversed(profiles)}
    return dataclasses.replace(profiles[0], points=tuple(sorted(points.items())), plain=profiled is plain), speeds


def _list_share_factors(
    plan: ResolvedPlan, hosts: Sequence[str], speeds: Mapping[str, float], *, for_subsets: bool
) -> list[float]:
    """List the smallest and the largest share to expect, as multiples of an equal one, unless they are close to it."""
    weights = parse_proportions(plan.shares) or [speeds[host] for host in hosts]
    total = sum(weights)
    fewest = sum(sorted(hosts.count(name) * speed for name, speed in speeds.items())[:2])
    largest = max(weights) / (fewest if for_subsets and not parse_proportions(plan.shares) else total)
    factors = (len(weights) * min(weights) / total, len(weights) * min(largest, 1.0))
    return [factor for factor in factors if max(factor, 1 / factor) ** 2 >= MIN_HOST_RATIO]


def _scale_record(record: Mapping[str, Any], speed: float) -> dict[str, Any]:
    return {**record, "rows": record["rows"] * speed}


def _average_by_host(values: Sequence[float], hosts: Sequence[str]) -> dict[str, float]:
    pairs = list(zip(hosts, values, strict=True))
    return {name: statistics.fmean(value for host, value in pairs if host == name) for name in hosts}


def set_speeds(cluster: Cluster, speeds: Mapping[str, float]) -> Cluster:
    """Return the cluster with the speeds at which its hosts ran the task's step."""
    hosts = {
        name: dataclasses.replace(host, speed=Quantity(round_significant(speeds[name]), "ratio", "the task's step"))
        for name, host in cluster.hosts.items()
    }
    return dataclasses.replace(cluster, hosts=hosts)


# -- links -------------------------------------------------------------------------------------------------------------
# Measures the links between the hosts of a launcher's ranks, by all-reduces between two ranks on their own transport.
#
# An all-reduce of n bytes between two ranks sends n bytes each way at once, and ends only when they have arrived. So
# socket buffers hide nothing, and headers, acknowledgments and the copying on both hosts count as they do in training.
#
#     latency      a quarter of a tiny all-reduce (`simulation.costs.host_links`), with the transport's own work
#     bandwidth    from the difference between two sizes in an unbroken series, when a rate limiter has no burst left
#     burst        the bytes that an all-reduce gains after a pause
#
# Each all-reduce is sized by the one before, so a link takes two seconds at any rate, or some 120 round trips.
# Only durations are compared between ranks, since the clocks of hosts differ.


class LinkSpeed(NamedTuple):
    """The measured properties of a link; ``spread`` is that of the bandwidth."""

    latency_s: float
    bandwidth_Bps: float
    burst_B: float
    spread: float


def measure_link(all_reduce: Callable[[int], float], pause: Callable[[float], None] = time.sleep) -> LinkSpeed:
    """Measure a link with ``all_reduce(size_B)``, which returns the seconds that it took, equal on both ranks."""
    tiny = [all_reduce(TINY_B) for _ in range(MIN_SAMPLES)]
    while len(tiny) < MAX_TINY_SAMPLES and sum(tiny) < TRANSFER_S:
        tiny.append(all_reduce(TINY_B))
    tiny_s = statistics.median(tiny)

    # Find a size whose bytes take the target's time. This also uses up a burst, and opens TCP's window.
    target_s = max(TRANSFER_S, 2 * tiny_s)
    size_B, warm_up = MIN_SIZE_B, list[float]()
    while len(warm_up) < MIN_WARM_UP or sum(warm_up) < SERIES_S:
        warm_up.append(seconds := all_reduce(size_B))
        growth = target_s / max(seconds - tiny_s, target_s / MAX_GROWTH)
        size_B = max(min(int(size_B * growth), MAX_SIZE_B), MIN_SIZE_B)

    pairs = list[tuple[float, float]]()
    while len(pairs) < MIN_SAMPLES or sum(map(sum, pairs)) < SERIES_S:
        pairs.append((all_reduce(size_B), all_reduce(size_B // 4)))
    large_s, small_s = map(statistics.median, zip(*pairs, strict=True))
    extra_s = max(large_s - small_s, large_s / 4)  # noise must not pass for an endless bandwidth
    rate = (size_B - size_B // 4) / extra_s
    spread = statistics.median(abs((large - small) / extra_s - 1) for large, small in pairs)

    rested = []
    for _ in range(MIN_SAMPLES - 1):
        pause(PAUSE_S)
        rested.append(all_reduce(size_B))
    burst_B = size_B - max(statistics.median(rested) - tiny_s, 0.0) * rate
    return LinkSpeed(tiny_s / 4, rate, burst_B if burst_B > max(2 * spread, MIN_BURST) * size_B else 0.0, spread)


def list_pairings(hosts: Sequence[str]) -> list[list[tuple[int, int]]]:
    """List rounds of pairs of ranks, given each rank's host. No host is in two pairs of a round.

    >>> list_pairings(["a", "a", "b", "c"])
    [[(0, 2)], [(0, 3)], [(2, 3)], [(0, 1)]]
    """
    ranks = [[rank for rank, host in enumerate(hosts) if host == name] for name in dict.fromkeys(hosts)]
    rounds: dict[int, list[tuple[int, int]]] = {}
    for i, j in itertools.combinations(range(len(ranks)), 2):
        rounds.setdefault((i + j) % len(ranks), []).append((ranks[i][0], ranks[j][0]))
    within = [(own[0], own[1]) for own in ranks if len(own) > 1]
    return [*list(rounds.values())[:MAX_PARTNERS], *([within] if within else [])]


def measure_links(comm: Communicator, hosts: Sequence[str], source: str) -> dict[tuple[str, str], Link]:
    """Measure the links between hosts, and within those with several ranks; all ranks get the result. Collective.

    ``hosts`` names each rank's host. ``source`` is that of the quantities.
    """
    own = []
    for pairs in list_pairings(hosts):
        pair = next((pair for pair in pairs if comm.rank in pair), (comm.rank,))
        with contextlib.closing(comm.split(pair[0])) as group:
            speed = measure_link(_make_timed_all_reduce(group)) if group.size > 1 else None
            comm.barrier()
        if speed is not None and comm.rank == pair[0]:
            own.append([[hosts[rank] for rank in pair], speed])
    measured = itertools.chain.from_iterable(all_gather_json(own, comm))
    return {(a, b): _describe_link(LinkSpeed(*speed), comm.transport, source) for (a, b), speed in measured}


def _make_timed_all_reduce(pair: Communicator) -> Callable[[int], float]:
    memory = torch.zeros(MAX_SIZE_B // 4)

    def all_reduce(size_B: int) -> float:
        began = time.perf_counter()
        pair.all_reduce(memory[: size_B // 4], weight=1.0).wait()
        # The mean, since the rank that ends first also begins first.
        return float(gather_values(pair, [time.perf_counter() - began]).mean())

    return all_reduce


def _describe_link(speed: LinkSpeed, transport: str, source: str) -> Link:
    spread = round(min(speed.spread, MAX_SPREAD), 3)
    return Link(
        kind=f"transport {transport}",
        latency=Quantity(round_significant(speed.latency_s * 1e3), "ms", source),
        bandwidth=Quantity(round_significant(speed.bandwidth_Bps / 0.125e6), "Mbit/s", source, spread),
        burst=Quantity(round_significant(speed.burst_B / 1e3), "kB", source) if speed.burst_B else None,
    )
