"""Alternate real and mirrored steps in the same processes, so that both see the same host load.

A shared host changes its speed by half within seconds, and not equally for all cores. So a run, the profile that
predicts it (those at other batch sizes take half as long), and the plan's exchanges alone alternate every `ROUND_S`.
Measurements are compared only within a round.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from manyhands._internal.host import cpus
from manyhands.communication.transports.common.events import CommOperation
from manyhands.launch.worker_group import WorkerGroup
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.planning.cluster import Cluster
from manyhands.planning.cluster.measured import OperationCurve
from manyhands.planning.prediction import calibration
from manyhands.planning.prediction.calibration.collectives import CurveMeter
from manyhands.planning.prediction.calibration.retries import BlockAttempt
from manyhands.planning.prediction.operator_tables.host_slowdown import SlowdownMeter, get_baselines
from manyhands.planning.prediction.profiles import server_timing
from manyhands.planning.prediction.profiles.cache import decode_operation
from manyhands.planning.prediction.profiles.exchange_timing import select_patterns_and_sizes
from manyhands.planning.prediction.profiles.measure import max_over_ranks, run_measurement
from manyhands.planning.prediction.profiles.measured_step import ProfiledSteps, join_records, prepare_step_timer
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.planning.prediction.profiles.sources import measure_fetch_s
from manyhands.planning.simulation.sized.folded import AsymmetricRanksError
from manyhands.training.loop import advance_schedule
from manyhands.training.plan import ResolvedPlan
from manyhands.training.run import RunOptions, RunState
from manyhands.training.setup import prepare_run
from manyhands.training.task import Task, from_table

ROUND_S = 0.12
ROUNDS = 8
#: Seconds per round for each kind of exchange.
EXCHANGE_S = 0.05
#: Seconds per round for measuring the machine's speed, and for fetching batches.
GAUGE_S, FETCH_S = 0.06, 0.01
#: The first steps of a round are not counted: the caches still hold the other workload's data.
SKIPPED_STEPS = 2


class RoundResults(NamedTuple):
    """The workers' measurements, round by round."""

    #: The seconds of worker 0's real steps (round × step).
    times: NDArray[np.float64]
    #: When each worker's steps ended (worker × round × step), by one clock.
    ends: NDArray[np.float64]
    #: By round, at the task's batch and at others.
    profiles: list[list[StepProfile]]
    #: By round, how many times as long as at its calibration the machine took, and seconds to fetch a batch.
    slower: list[float]
    fetches: list[float]


def run_interleaved(
    workers: WorkerGroup,
    plan: ResolvedPlan,
    tables: dict[str, Any],
    turns: int,
    batches: Sequence[int],
    asked: Sequence[CommOperation],
    fewest: int = 3,
) -> RoundResults:
    """Measure real steps and profiles in rounds, at the task's batch size and at ``batches``.

    ``asked``: the exchanges of a strategy that is profiled as a plain one. Exchange times are medians over rounds;
    accesses to servers' memory are kept per round. A round has at least ``fewest`` steps.
    """
    by_rank = run_measurement(
        workers, job, turns, tables, list(batches), [list(x) for x in asked], fewest, extra_s=240.0
    )
    assert plan.workers is not None
    oversubscribed = plan.workers > cpus.count_usable_cores()
    tries = [[BlockAttempt(each, None, None, oversubscribed) for each in turn] for turn in by_rank[0]["exchanges"]]
    by_turn = [[c for one in turn for c in one.curves(plan.transport, plan.workers)] for turn in tries]
    more: dict[str, Any] = {"plain": bool(by_rank[0]["plain"])}
    curves = tuple(_median_curve(each) for each in zip(*by_turn, strict=True))
    slower, fetches = (
        [statistics.median(one[name][turn] for one in by_rank) for turn in range(turns)]
        for name in ("slower", "fetches")
    )
    result = []
    for turn in range(turns):
        visited = server_timing.build_visit_curves(
            [one["visits"][turn] for one in by_rank], plan.transport, plan.workers
        )
        each = [join_records([one["profiles"][turn][i] for one in by_rank]) for i in range(1 + len(batches))]
        result.append([dataclasses.replace(one, **more, curves=(*curves, *visited)) for one in each])
    return RoundResults(
        by_rank[0]["times"].numpy(), np.stack([one["ends"].numpy() for one in by_rank]), result, slower, fetches
    )


def _median_curve(each: Sequence[OperationCurve]) -> OperationCurve:
    seconds = np.array([c.seconds for c in each])
    low, middle, high = np.quantile(seconds, (0.25, 0.5, 0.75), axis=0)
    spread = (high - low) / np.sqrt(len(each)) / np.where(middle > 0, middle, 1.0)
    return dataclasses.replace(each[0], seconds=tuple(middle.tolist()), spread=tuple(spread.tolist()))


def job(
    member: WorkerContext,
    turns: int,
    tables: dict[str, Any],
    batches: Sequence[int],
    asked: Sequence[Sequence[Any]],
    fewest: int,
) -> dict[str, Any]:
    """Run one worker's rounds: real steps, mirrored steps at every batch size, and the plan's exchanges."""
    task, plan = from_table(Task, tables["task"], "[task]"), from_table(ResolvedPlan, tables["plan"], "[plan]")
    cluster, options = calibration.load_cached_cluster(), RunOptions()
    real = prepare_run(member, task, plan, options)
    each = [task, *(dataclasses.replace(task, batch_size=n) for n in batches)]
    made = [_start_mirror(member, one, plan) for one in each]
    mirrors, plain = [steps for steps, _ in made], made[0][1]
    shares = real.sampler.batches(epochs=10**9, steps=None)
    _time_steps(real, shares, 5)
    for profiled in mirrors:
        profiled.take(ROUND_S)
    step_s = max_over_ranks(member.comm, statistics.median(_time_steps(real, shares, 5)[0]))
    turn_s = max(ROUND_S, fewest * step_s)
    count = max(fewest, int(turn_s / max(step_s, 1e-6)))
    operations = (
        [decode_operation(fields) for fields in asked] if plain else _list_exchanges(member, mirrors[0].record())
    )
    servers = mirrors[0].make_visit_timer(member.comm)
    meters = _meters(member, operations, step_s, visited=servers is not None)
    gauge = _gauge(cluster, plan)
    times, ends, profiles, exchanges, visited, slower, fetches = [], [], [], [], [], [], []
    for _ in range(turns):
        member.comm.barrier()
        before = gauge.measure_slowdown(GAUGE_S / 2)
        member.comm.barrier()
        taken, ended = _time_steps(real, shares, SKIPPED_STEPS + min(count, 500))
        times.append(taken[SKIPPED_STEPS:])
        ends.append(ended[SKIPPED_STEPS:])
        member.comm.barrier()
        slower.append(
            math.sqrt(before * gauge.measure_slowdown(GAUGE_S / 2))
        )  # its speed lasts for seconds, or for less
        fetches.append(measure_fetch_s(real.splits.train, real.sampler.largest, threads=plan.threads, seconds=FETCH_S))
        for i, profiled in enumerate(mirrors):
            member.comm.barrier()
            profiled.begin()
            profiled.take(turn_s / 2 if i else turn_s, skipped=SKIPPED_STEPS)
        profiles.append([profiled.record() for profiled in mirrors])
        exchanges.append([measured() for measured in meters])
        visited.append([] if servers is None else servers.measure(mirrors[0].median_s, EXCHANGE_S))
    real.worker.synchronize()
    return {
        "times": torch.tensor(times, dtype=torch.float64),
        "ends": torch.tensor(ends, dtype=torch.float64),
        "visits": visited,
        "plain": plain,
        "profiles": profiles,
        "exchanges": exchanges,
        "slower": slower,
        "fetches": fetches,
    }


def _gauge(cluster: Cluster | None, plan: ResolvedPlan) -> SlowdownMeter:
    table = () if cluster is None or cluster.measured is None else cluster.measured.operators
    assert plan.workers is not None
    return SlowdownMeter(get_baselines(table, plan.threads, plan.workers))


def _list_exchanges(member: WorkerContext, record: dict[str, Any]) -> list[CommOperation]:
    """List the exchanges of a step; for a pipeline, the sends of any rank."""
    hops = torch.zeros(member.comm.size, dtype=torch.float64)
    hops[member.comm.rank] = max((n for _, n in record["hops"]), default=0)
    with member.comm.count_as("control"):
        member.comm.all_reduce(hops).wait()
    result = [decode_operation(fields) for *fields, _ in record["exchanges"]]
    return result + [CommOperation("send", int(n), 2, (0, 1), 0, 1, False, "cut") for n in set(hops.tolist()) - {0.0}]


def _meters(
    member: WorkerContext, operations: Sequence[CommOperation], step_s: float, *, visited: bool
) -> list[Callable[[], dict[str, Any]]]:
    comm = member.comm
    if comm.size == 1:
        return []
    wanted = select_patterns_and_sizes(
        operations, comm.size, shares_memory=comm.shares_memory, one_sided=comm.one_sided, visited=visited
    )
    return [
        functools.partial(CurveMeter(comm, name, EXCHANGE_S, max(sizes), step_s).measure_sizes, sizes)
        for name, sizes in wanted.items()
    ]


def _start_mirror(member: WorkerContext, task: Any, plan: ResolvedPlan) -> tuple[ProfiledSteps, bool]:
    try:
        result = prepare_step_timer(member, task, plan, None)
        result.take(0.0)
    except AsymmetricRanksError:
        plain = dataclasses.replace(plan, strategy=Synchronous(update="replicated"))
        return prepare_step_timer(member, task, plain, None), True
    return result, False


def _time_steps(run: RunState, shares: Any, count: int) -> tuple[list[float], list[float]]:
    """Time steps as the training loop does; return their durations and end times."""
    clock, times, ends = time.perf_counter, list[float](), list[float]()
    for _ in range(count):
        share = next(shares)
        run.comm.step = share.before.step
        t0 = clock()
        inputs, target = run.splits.train.rows(share.indices)
        run.worker.step(Batch(inputs, target, len(share.indices), share.global_count))
        if run.schedule is not None:
            advance_schedule(run.schedule)
        ends.append(clock())
        times.append(ends[-1] - t0)
    return times, ends
