"""Choose how many processes fetch samples for each worker, for a plan with ``fetchers=auto``."""

import dataclasses
import os
import time

from manyhands._internal.host import cpus, system
from manyhands.communication import get_transport
from manyhands.errors import BadInput
from manyhands.tasks.data import Splits
from manyhands.tasks.data.dataset import CollatedDataset
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.loaders.processes import can_fetch, probe_fetching, probe_transfer
from manyhands.tasks.data.stream import SampleStream
from manyhands.training.plan import PlanEnvironment, PlanResolution, ResolvedPlan
from manyhands.training.sampling.sampler import steps_per_epoch
from manyhands.training.task import Task

#: If a step waits longer than this for its samples, processes gain more than handing over a batch costs (0.3 ms).
MIN_FETCH_WAIT_S = 0.002
#: The same if fetching computes: the processes then take cores from the step, which cost 6 ms on two cores.
MIN_FETCH_COMPUTE_S = 0.01
#: Samples that are quicker than `MIN_FETCH_WAIT_S` are timed in batches of this size, since collating costs more than
#: one sample.
TIMING_BATCH_SIZE = 16
#: If a run waits longer than this in total, processes gain more than it takes to start and end them.
#: Those that are not forked import torch first.
MIN_TOTAL_FETCH_S = 1.0 if system.CAN_FORK else 20.0
#: The maximum number of fetchers per worker that ``auto`` chooses. I/O-bound fetching needs no core and gets all of
#: them. Users may set more.
MAX_AUTO_FETCHERS = 4
#: ``auto`` starts no fetchers that would each get a copy of more.
MAX_COPIED_B = 2**27


def resolve_fetchers(
    resolution: PlanResolution,
    task: Task,
    splits: Splits,
    *,
    kept: int | None = None,
    machine: PlanEnvironment | None = None,
) -> PlanResolution:
    """Resolve ``fetchers=auto``, the number of data loading processes per worker, by timing how fast samples load.

    ``kept`` is the number that a resumed run began with, and is kept: the random numbers drawn for its samples depend
    on whether processes fetch them. ``machine`` says how many workers share this host; by default all do.
    """
    plan, data = resolution.plan, splits.train
    if not hasattr(os, "fork"):
        if plan.fetchers not in ("auto", 0):
            raise BadInput(f"fetchers={plan.fetchers}: they need Linux or macOS. Use fetchers=0.")
        kept = 0
    if isinstance(data, SampleStream) and getattr(data.source, "num_workers", plan.fetchers) not in ("auto", 0):
        probe_transfer(data).check()
    if plan.fetchers != "auto":
        if plan.fetchers and isinstance(data, CollatedDataset) and can_fetch(data):
            probe_fetching(data).check()
        if plan.fetchers and isinstance(data, CollatedDataset) and not can_fetch(data) and not _is_in_memory(data):
            raise BadInput(
                f"fetchers={plan.fetchers} with data {splits.name}, which has an open file or the like: processes "
                "would all move the same position in it. Open it when the first item is read, or use fetchers=0."
            )
        return resolution
    cores = (machine or PlanEnvironment(cores=cpus.count_usable_cores())).cores_per_worker(plan.workers)
    fetchers = _choose_fetcher_count(plan, task, data, cores) if kept is None else kept
    return dataclasses.replace(resolution, plan=dataclasses.replace(plan, fetchers=fetchers))


def _choose_fetcher_count(plan: ResolvedPlan, task: Task, data: object, cores: int) -> int:
    if isinstance(data, LoaderDataset):  # its processes are divided among the workers
        may_fetch = data.processes and can_fetch(data) and not probe_fetching(data).problem
        return -(-data.processes // plan.mesh["data"]) if may_fetch else 0
    may_fork = get_transport(plan.transport).may_fork()
    if not may_fork or not isinstance(data, CollatedDataset) or _is_in_memory(data) or not can_fetch(data):
        return 0
    size = min(task.batch_size, len(data))
    steps = task.steps or (task.epochs or 1) * steps_per_epoch(len(data), size)
    item_s, computed_s = _time_sample_fetch(data, 1)
    if item_s < MIN_FETCH_WAIT_S <= item_s * size:
        item_s, computed_s = _time_sample_fetch(data, min(size, TIMING_BATCH_SIZE))
    step_s, waits = item_s * size / plan.mesh["data"], computed_s < item_s / 2
    if step_s < (MIN_FETCH_WAIT_S if waits else MIN_FETCH_COMPUTE_S) or step_s * steps < MIN_TOTAL_FETCH_S:
        return 0
    transfer = probe_fetching(data)  # a script that asks for no process may lack a guard for `__main__`
    if transfer.problem or transfer.needs_main or transfer.array_B > MAX_COPIED_B:
        return 0
    return MAX_AUTO_FETCHERS if waits else min(cores, MAX_AUTO_FETCHERS)


def _is_in_memory(data: CollatedDataset) -> bool:
    return isinstance(data.items, list | tuple) or (isinstance(data, LoaderDataset) and data.arrays is not None)


def _time_sample_fetch(data: CollatedDataset, count: int) -> tuple[float, float]:
    """Load up to three batches of ``count`` samples; return the wall and CPU seconds per sample in the fastest one."""
    timings = []
    for first in range(0, min(len(data), 3 * count) - count + 1, count):
        start, computed = time.perf_counter(), time.thread_time()
        data.rows(list(range(first, first + count)))
        timings.append(((time.perf_counter() - start) / count, (time.thread_time() - computed) / count))
    return min(timings)
