"""Measures a worker's compute time by running the user's training step for a quarter of a second on this machine.

As many processes as the plan has workers (and this host takes) run a rank's own code side by side: the model or its
part, the optimizer, the strategy's arithmetic. A `MirrorCommunicator` replaces the exchanges, so only computing is
timed, including how the processes slow each other down through caches and memory. The costs of communication are added
later to make a whole step.

    compute, update, rest   medians of one worker's step, in seconds
    factors                 how much each step was above or below the median, for all workers at the same moments
    exchanges               operations of a step, whose cost is added later
    curves                  how long these exchanges take between these workers, at their own sizes, if all of the
                            plan's workers are here; for shared-memory servers, the time under a lock (`server_timing`)

Cost: starting the workers, `MEASUREMENT_S`, and a tenth of a second for each kind of exchange (`exchange_timing`); once
a day, see `prediction.profiles.cache`.
"""

import dataclasses
import functools
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from manyhands._internal.host import cpus
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports import choose_process_transport
from manyhands.communication.transports.common.events import CommOperation
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.errors import BadInput
from manyhands.launch.worker_group import WorkerGroup, start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.replica.passes import use_matmul_precision
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.planning.cluster.measured import OperationCurve
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.profiles import cache, server_timing
from manyhands.planning.prediction.profiles.cache import decode_operation
from manyhands.planning.prediction.profiles.exchange_timing import measure_curves
from manyhands.planning.prediction.profiles.measure import run_measurement
from manyhands.planning.prediction.profiles.pipeline_stage import MockHandover, mock_neighbors
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.planning.prediction.profiles.server_timing import ServerVisitTimer
from manyhands.planning.simulation.mirror import MirrorCommunicator
from manyhands.planning.simulation.sized.folded import AsymmetricRanksError
from manyhands.training.evaluation.evaluator import to_device
from manyhands.training.logging.progress import Progress
from manyhands.training.logging.run_log import MetricsLog
from manyhands.training.loop import TrainingLoop
from manyhands.training.partitioning import make_workload
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.run import RunOptions, RunState, get_device, get_replica_group
from manyhands.training.sampling.batches import fetch_batches
from manyhands.training.sampling.sampler import BatchShare
from manyhands.training.setup import build_model, prepare_run
from manyhands.training.task import Task

#: Length of the measurement. Half as long before it lets allocators, caches and page tables settle.
MEASUREMENT_S = 0.25
MIN_STEPS = 8
#: Maximum number of steps: a median does not need more.
MAX_STEPS = 1000
#: Extra time allowed for building model and data in every worker.
BUILD_TIMEOUT_S = 60.0

#: Takes a step from its share, inputs, target and the time at which fetching began.
StepFn = Callable[[BatchShare, Any, Any, float], None]


def measure_profile(context: PredictionContext, plan: ResolvedPlan, **options: Any) -> StepProfile:
    """Return the step profile of ``plan`` at the task's own batch size; see `measure_profiles`."""
    return measure_profiles(context, plan, [context.task.batch_size], **options)[context.task.batch_size]


def measure_profiles(
    context: PredictionContext,
    plan: ResolvedPlan,
    batches: Sequence[int],
    *,
    fresh: bool = False,
    asked: Callable[[], Sequence[CommOperation]] = tuple,
) -> dict[int, StepProfile]:
    """Return the step profile of ``plan`` at each global batch size, measuring those not cached within the last day.

    One worker group measures all batches, since starting it is most of the cost.

    Some strategies have ranks that exchange different things. For them, a plain synchronous step is measured:
    gradients, and an update of all parameters. ``asked`` returns the operations that such a strategy exchanges.
    """
    task = context.task
    data_dir = context.data_dir
    host_workers = next(iter(context.cluster.workers_by_host.values()), None)
    contexts = {
        batch: dataclasses.replace(context, task=dataclasses.replace(task, batch_size=batch)) for batch in batches
    }
    cached = {batch: None if fresh else cache.load(contexts[batch], plan) for batch in contexts}
    by_batch = {batch: profile for batch, profile in cached.items() if profile is not None}
    if missing := [batch for batch in contexts if batch not in by_batch]:
        try:
            measured = _measure(task, plan, data_dir, missing, host_workers=host_workers)
        except AsymmetricRanksError:
            plain = dataclasses.replace(plan, strategy=Synchronous(update="replicated"))
            try:
                measured = _measure(task, plain, data_dir, missing, asked, host_workers=host_workers)
            except AsymmetricRanksError as e:
                raise BadInput(
                    f"a modelled step of {plan.mesh} with tensor={plan.tensor or 'auto'}: parts of this model send "
                    f"messages to each other ({e}), and only collectives are modelled. Predict it on this machine, "
                    "without cluster and compute, or choose another partition."
                ) from None
        for batch, profile in zip(missing, measured, strict=True):
            by_batch[batch] = profile
            cache.store(contexts[batch], plan, profile)
    return by_batch


def count_co_runners(plan: ResolvedPlan, host_workers: int | None = None) -> int:
    """Return how many of the plan's workers to profile concurrently: all, up to what the cores allow (two at least).

    A pipeline needs all of them, since every stage is different. ``host_workers``: how many share a host; they
    must not take turns on this machine's cores.
    """
    if plan.mesh["pipeline"] > 1:
        return plan.workers
    fitting = cpus.count_usable_cores() // max(plan.threads, 1)
    return min(plan.workers, max(fitting, 2) if host_workers is None else max(min(fitting, host_workers), 1))


# -- in the workers ----------------------------------------------------------------------------------------------------


def profile_in_worker(
    member: WorkerContext, batches: Sequence[int], seconds: float, data_dir: str | None
) -> list[dict[str, Any]]:
    """Time this rank's training steps with mocked communication, at each global batch size. Runs in each worker."""
    task, plan = member.live
    by_batch = []
    for batch in batches:
        try:
            steps = prepare_step_timer(member, dataclasses.replace(task, batch_size=batch), plan, data_dir)
            member.comm.barrier()
            with use_matmul_precision(plan.precision):
                steps.take(seconds / 2)
                steps.begin()
                member.comm.barrier()
                steps.take(seconds)
        except AsymmetricRanksError as e:
            return [{"not_alike": str(e)}]
        member.comm.barrier()
        servers = steps.make_visit_timer(member.comm)
        by_batch.append(steps.record() | ({} if servers is None else {"visits": servers.measure(steps.median_s)}))
    return by_batch


def prepare_step_timer(member: WorkerContext, task: Task, plan: ResolvedPlan, data_dir: str | None) -> ProfiledSteps:
    """Set up this rank's training with mocked communication, and return an object that times its steps. Collective.

    Raises `AsymmetricRanksError`, here or at the first step, if the strategy's ranks differ in what they exchange.
    """
    is_pipelined = plan.mesh["pipeline"] > 1
    mirror = MirrorCommunicator(
        member.comm.rank if is_pipelined else 0,  # rank 0 has the largest share
        plan.workers,
        transport=plan.transport,
        shares_memory=get_transport(plan.transport).shares_memory,
        really=member.comm if is_pipelined else None,
        messages=plan.strategy.symmetric_traffic,
        served=_can_mirror_servers(plan),
    )
    get_device(plan, member.comm)  # by its real rank, as most mirrors are rank 0
    mirror.context.gpu = member.comm.context.gpu
    run = prepare_run(
        WorkerContext(mirror, (task, plan), allocator=member.allocator), task, plan, RunOptions(data_dir=data_dir)
    )
    mirror.really = None
    if _can_mirror_servers(plan) and any(piece.width for piece in run.replica.pieces):
        # The rows depend on the batch; the simulation exchanges whole tables.
        raise AsymmetricRanksError("rows of a table")
    # The loop's own work counts, too. Ranks other than 0 write no log and show no progress.
    loop = TrainingLoop(run, MetricsLog(Path(), rank=1), WorkerContext(mirror, None), reads_late=False)
    step = functools.partial(loop.take, progress=Progress(0, rank=1))
    return ProfiledSteps(run, mirror, _mock_pipeline_neighbors(run, mirror) if is_pipelined else None, step)


def _can_mirror_servers(plan: ResolvedPlan) -> bool:
    """Return whether the plan uses shared-memory parameter servers that can be mocked to profile one rank alone.

    If the servers do more than add, their work must be measurable, too.
    """
    strategy = plan.strategy
    if not get_transport(plan.transport).shares_memory or not strategy.profilable_alone:
        return False
    return strategy.servers_only_add or _can_measure_visits(plan)


def _can_measure_visits(plan: ResolvedPlan) -> bool:
    """Return whether parameter server accesses can be timed: all workers are profiled, each with the whole model."""
    return plan.mesh["data"] == plan.workers and can_measure_exchanges(plan)


def _mock_pipeline_neighbors(run: RunState, mirror: MirrorCommunicator) -> MockHandover:
    """Replace the pipeline stages next to this rank with mocks that supply example activations and gradients."""
    pipeline = run.replica.pipeline
    assert pipeline is not None
    with torch.random.fork_rng(devices=[]):
        whole_model = build_model(run.task, run.splits, SingleCommunicator(), cut=True)
        stages = build_cut(run.plan).build_stages(
            whole_model, make_workload(run.task, run.splits.train), SingleCommunicator()
        )
        count = run.task.batch_size // get_replica_group(run.comm).size
        inputs, target = run.splits.train.rows(torch.arange(min(count, len(run.splits.train))))
        device = get_device(run.plan, run.comm)
        return mock_neighbors(
            pipeline,
            [stage.to(device) for stage in stages],
            to_device(inputs, device),
            count,
            mirrored=mirror.spent_cut,
            target=to_device(target, device),
        )


class ProfiledSteps:
    """Runs real training steps, and times each one's gradient computation, optimizer update and remaining work."""

    def __init__(self, run: RunState, mirror: MirrorCommunicator, handover: MockHandover | None, step: StepFn) -> None:
        self._step = step
        self._run = run
        self._mirror = mirror
        self._handover = handover
        self._batches = fetch_batches(run, run.sampler.batches(epochs=10**9, steps=None))
        self.begin()

    def begin(self) -> None:
        """Discard the steps measured so far."""
        self._rows: list[tuple[float, float, float]] = []
        self._samples = self._steps_run = 0
        self._updated_before = self._run.replica.updated
        self._mirror.exchanges.clear()
        if self._handover is not None:
            self._handover.clear()

    def take(self, seconds: float, *, skipped: int = 0) -> None:
        """Run and time training steps for ``seconds`` (at least `MIN_STEPS`), discarding the first ``skipped`` timings.

        Steps in which the native engine records or checks its program are discarded too: a long run has few of them.
        """
        run = self._run
        replica = self._run.replica
        cut = self._mirror.spent_cut
        spent = self._mirror.spent
        clock = time.perf_counter
        device = get_device(run.plan, run.comm)
        separate = not run.plan.strategy.updates_during_passes  # otherwise the actions include it
        deadline = clock() + seconds
        rows_before = len(self._rows)
        steps = 0
        while steps < MIN_STEPS or (clock() < deadline and steps < MAX_STEPS):
            steps += 1
            before = self._computed_s, replica.update_s, cut.here_s + spent.here_s
            checked_passes = replica.checked_passes
            began = clock()
            share, inputs, target = next(self._batches)
            inputs, target = to_device((inputs, target), device)
            self._step(share, inputs, target, began)
            step_s = clock() - began
            compute_s = self._computed_s - before[0]
            update_s = replica.update_s - before[1] if separate else 0.0
            mirrored_s = cut.here_s + spent.here_s - before[2]
            rest_s = max(step_s - compute_s - update_s - mirrored_s, 0.0)
            is_last_chance = steps >= MIN_STEPS - 1 and len(self._rows) - rows_before < 2  # a profile has two halves
            if steps > skipped and (replica.checked_passes == checked_passes or is_last_chance):
                self._rows.append((compute_s, update_s, rest_s))
            self._samples = max(self._samples, len(share.indices))
        self._steps_run += steps

    @property
    def _computed_s(self) -> float:
        """The compute seconds so far, without mocked communication but with a pipeline stage's hand-overs."""
        if self._handover is not None:
            return self._handover.spent_s
        return self._run.replica.compute_s - self._mirror.spent_cut.here_s

    @property
    def median_s(self) -> float:
        """The median compute time of the measured steps, in seconds."""
        return float(np.median([row[0] for row in self._rows]))

    def make_visit_timer(self, comm: Communicator) -> ServerVisitTimer | None:
        """Return a timer for parameter server accesses; None without servers or unless all workers are profiled."""
        kinds = self._mirror.spent.visits
        plan = self._run.plan
        if not kinds or not _can_measure_visits(plan):
            return None
        return ServerVisitTimer(plan.strategy, self._run.replica, comm, sorted(kinds))

    def record(self) -> dict[str, Any]:
        """Return this rank's measurements, which `join_records` combines into a profile."""
        steps = self._steps_run  # includes steps whose times were discarded, since they exchanged, too
        return {
            "rows": torch.tensor(self._rows, dtype=torch.float64),
            "samples": self._samples,
            "elements": (self._run.replica.updated - self._updated_before) / steps,
            "exchanges": [[*operation, times / steps] for operation, times in self._mirror.exchanges.items()],
            "actions": [] if self._handover is None else self._handover.compute_medians(),
            "hops": [] if self._handover is None else [list(hop) for hop in self._handover.sent_B.items()],
        }


# -- in the launcher ---------------------------------------------------------------------------------------------------


def _measure(
    task: Task,
    plan: ResolvedPlan,
    data_dir: str | None,
    batches: Sequence[int],
    asked: Callable[[], Sequence[CommOperation]] | None = None,
    *,
    host_workers: int | None = None,
) -> list[StepProfile]:
    """Measure one step profile per batch size; communication does not depend on the batch size, so it is timed once."""
    with _start_workers(task, plan, host_workers) as workers:
        by_rank = run_measurement(
            workers,
            profile_in_worker,
            batches,
            MEASUREMENT_S,
            data_dir,
            extra_s=BUILD_TIMEOUT_S + 2 * MEASUREMENT_S * len(batches),
        )
        for first, *_ in by_rank:
            if "not_alike" in first:
                raise AsymmetricRanksError(first["not_alike"])
        profiles = [join_records(records) for records in zip(*by_rank, strict=True)]
        plain = asked is not None
        operations = list_operations(profiles[0]) if asked is None else asked()
        visited = server_timing.build_visit_curves(
            [first.get("visits", ()) for first, *_ in by_rank], plan.transport, plan.workers
        )
        curves: tuple[OperationCurve, ...] = ()
        if host_workers is None and can_measure_exchanges(plan):
            compute_s = profiles[0].compute_s
            if get_transport(plan.transport).accepts_live_objects():
                curves = measure_curves(workers, plan.transport, operations, compute_s, visited=bool(visited))
            else:  # the profiling workers use another transport, which can pass live objects
                with start_worker_group(plan.transport, plan.workers, threads=plan.threads) as new_workers:
                    curves = measure_curves(new_workers, plan.transport, operations, compute_s)
        return [dataclasses.replace(profile, curves=(*curves, *visited), plain=plain) for profile in profiles]


def can_measure_exchanges(plan: ResolvedPlan) -> bool:
    """Return whether the plan's exchanges can be timed: all workers are profiled, and its transport works here."""
    alone = plan.workers == 1 or plan.workers != count_co_runners(plan)
    kind = get_transport(plan.transport)
    return not alone and kind.measurable and kind.get_unavailable_reason() is None


def list_operations(measured: StepProfile) -> list[CommOperation]:
    """List the operations that a step requests from the transport, including sends between pipeline stages."""
    hops = [CommOperation("send", size_B, 2, (0, 1), 0, 1, False, "cut") for _, size_B in measured.hops]
    return [*(exchange for exchange, _ in measured.exchanges), *hops]


def _start_workers(task: Task, plan: ResolvedPlan, host_workers: int | None = None) -> WorkerGroup:
    """Start the profiling workers. If they are all of the plan's workers, use the plan's transport where possible, so
    that it can be timed too.
    """
    kind = get_transport(plan.transport)
    on_own_transport = kind.has_concurrent_threads() or (kind.accepts_live_objects() and can_measure_exchanges(plan))
    transport = plan.transport if on_own_transport else choose_process_transport()
    live = (task, plan)
    return start_worker_group(
        transport,
        count_co_runners(plan, host_workers),
        threads=plan.threads,
        allocator=plan.allocator,  # type: ignore[arg-type]
        live=live,
    )


def join_records(records: Sequence[dict[str, Any]]) -> StepProfile:
    """Combine the step timings of all ranks into one `StepProfile`, over the steps that all ranks have completed."""
    steps = min(len(record["rows"]) for record in records)
    rows = np.stack([record["rows"][:steps].numpy() for record in records], axis=1)  # (step, rank, part)
    medians = np.median(rows, axis=(0, 1))
    cut_exchanges: dict[CommOperation, float] = defaultdict(float)
    for record in records:
        for *fields, times in record["exchanges"]:
            if (exchange := decode_operation(fields)).purpose == "cut":
                cut_exchanges[exchange] += times / len(records)
    computing = rows[:, :, 0] + rows[:, :, 2]
    median_s = float(np.median(computing))
    half_medians_s = [float(np.median(part)) for part in (computing[: steps // 2], computing[steps // 2 :])]
    return StepProfile(
        compute_s=float(medians[0]),
        update_s=float(medians[1]),
        rest_s=float(medians[2]),
        samples=float(max(record["samples"] for record in records)),
        elements=float(records[0]["elements"]),
        steps=steps,
        factors=computing / median_s,
        spread=abs(half_medians_s[0] - half_medians_s[1]) / median_s,
        exchanges=tuple((decode_operation(fields), times) for *fields, times in records[0]["exchanges"]),
        when=time.time(),
        actions=tuple(
            (kind, int(stage), float(seconds)) for record in records for kind, stage, seconds in record["actions"]
        ),
        hops=tuple((int(boundary), int(size_B)) for record in records for boundary, size_B in record["hops"]),
        cut_exchanges=tuple(cut_exchanges.items()),
    )
