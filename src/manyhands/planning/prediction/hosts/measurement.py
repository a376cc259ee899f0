"""Measures the hosts of a launcher's ranks: as a `Cluster` with their links, and by the task's own step.

All ranks run the step at the same time, with mocked communication (`prediction.profiles.measured_step`). A host's speed
is the first host's mean step over its own. Times are divided by that, so that one profile describes all hosts.
"""

from __future__ import annotations

import dataclasses
import datetime
import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from manyhands._internal.host import cpus
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.launch import environment
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.planning.cluster import Cluster, ClusterHost, Node, Quantity, load
from manyhands.planning.prediction.calibration.retries import round_significant
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.hosts.links import measure_links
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
