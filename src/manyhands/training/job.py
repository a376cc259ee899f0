"""The job that every worker of `mh.train` runs: set up the run, open its log, and train."""

import contextlib
import dataclasses
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from manyhands._internal.host.process_memory import unmap_freed_blocks
from manyhands.communication import get_transport
from manyhands.engine.acceleration import yield_to_worker
from manyhands.engine.native import stop_native_engine
from manyhands.errors import BadInput
from manyhands.launch.hosts.events import list_restart_events, notify_supervisor
from manyhands.launch.transfer.messages import message_type
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.replica.passes import use_matmul_precision
from manyhands.parallel.strategies.parameter_server.server import run_servers
from manyhands.training import handover
from manyhands.training.callbacks import CallbackRunner
from manyhands.training.checkpoints.host_folders import HostFolders
from manyhands.training.checkpoints.save_and_resume import copy_logs, save_plan
from manyhands.training.logging.quiet import suppress_warnings
from manyhands.training.logging.run_log import MetricsLog, Sink
from manyhands.training.logging.trackers import create_tracker_sinks
from manyhands.training.loop import TrainingLoop
from manyhands.training.partitioning import is_memory_tight
from manyhands.training.plan import ResolvedPlan
from manyhands.training.results import RunHandover, RunOutcome
from manyhands.training.run import RunOptions, RunState
from manyhands.training.setup import prepare_run
from manyhands.training.task import Task, from_table

#: `run_job`, as `WorkerGroup.run` names it.
TRAIN_JOB = f"{__name__}:run_job"


@dataclass(frozen=True)
class TrainRequest:
    """The task, plan and callbacks of a run. They may be Python objects, so workers get them at start-up.

    A job finds the request in `WorkerContext.live`.
    """

    task: Task
    plan: ResolvedPlan
    callbacks: Sequence[Any] = ()
    folders: HostFolders | None = None  # if the ranks of a launcher do not share the run's folder


@message_type
@dataclass(frozen=True, kw_only=True)
class RequestTables:
    """A `TrainRequest` as plain values, for workers that cannot receive objects (under mpiexec)."""

    task: dict[str, Any]
    plan: dict[str, Any]

    def parse(self) -> TrainRequest:
        """Rebuild the `TrainRequest` from the plain task and plan dicts."""
        return TrainRequest(from_table(Task, self.task, "[task]"), from_table(ResolvedPlan, self.plan, "[plan]"))


def run_job(
    member: WorkerContext, options: RunOptions, tables: RequestTables | None = None
) -> RunOutcome | RunHandover | None:
    """Set up and train a run on this worker; return the result of `TrainingLoop.train`. Collective.

    The task and plan come from ``tables`` if given, otherwise from ``member.live``.
    """
    request: TrainRequest = member.live if tables is None else tables.parse()
    plan = request.plan
    quiet = contextlib.nullcontext() if options.short_s is None else suppress_warnings()
    with quiet, yield_to_worker(), run_servers(member.comm, member.comm.size - plan.workers) as comm:
        if comm is None:  # a server, whose work is done
            return None
        member = dataclasses.replace(member, comm=comm)
        with unmap_freed_blocks(options.in_parts):
            run = prepare_run(member, request.task, plan, options)
        if get_transport(
            comm.transport
        ).is_single_worker():  # in the launcher's process, which has built such a model, too
            member.report(run.setup.model)
        run.callbacks = CallbackRunner(
            request.callbacks,
            options.out,
            rank=comm.rank,
            lockstep=plan.strategy.lockstep,
            delay=plan.strategy.exchange.delay,
        )
        if request.folders is not None:
            run.checkpoints.folders = dataclasses.replace(request.folders, comm=comm)
            run.checkpoints.writer = min(run.checkpoints.folders.writers, default=None)
        if not (options.resume and run.finished):
            save_plan(run)
        saves_memory = options.in_parts and is_memory_tight(run.replica, plan.workers)
        try:
            with _open_log(run) as metrics, use_matmul_precision(plan.precision), unmap_freed_blocks(saves_memory):
                handover.take_over(run, member, metrics)
                loop = TrainingLoop(run, metrics, member)
                notify_supervisor("training", step=run.progress.cursor.step, folder=options.out)
                outcome = loop.train()
            if run.checkpoints.folders is not None:
                run.checkpoints.folders.warn(copy_logs(run))
            return outcome
        finally:
            stop_native_engine(run.setup.model)  # it may be the user's own


@contextlib.contextmanager
def _open_log(run: RunState) -> Iterator[MetricsLog]:
    """Open the run's log, which only rank 0 writes. If the run fails, log that before closing it."""
    options = run.options
    folder = Path(options.out or ".")
    has_folder = options.out is not None and (run.checkpoints.folders is None or 0 in run.checkpoints.folders.writers)
    rank = run.comm.rank if has_folder else 1  # without a folder, nobody writes
    sinks: list[Sink] = []
    if options.log and rank == 0:
        about = {"task": run.task.as_table(), "plan": run.plan.as_table()}
        sinks = create_tracker_sinks(options.log, folder, resumed=options.resume, about=about)
    resumed_step = run.progress.cursor.step if options.resume else None
    tensorboard = options.log is None or "tensorboard" in options.log
    try:
        metrics = MetricsLog(folder, rank=rank, resumed_step=resumed_step, tensorboard=tensorboard, more=sinks)
    except BadInput as e:
        if run.checkpoints.folders is None:
            raise
        run.checkpoints.folders.warn({0: getattr(e.__cause__, "strerror", None) or str(e)})
        metrics = MetricsLog(folder, rank=1)
    with metrics:
        for restart in list_restart_events():
            metrics.event("restarted", step=run.progress.cursor.step, **restart)
        if run.checkpoints.resumed is not None and options.handover is None:
            metrics.event("resumed", **run.checkpoints.resumed._asdict())
        try:
            yield metrics
        except BaseException as error:
            metrics.event("failed", step=run.comm.step, error=type(error).__name__, message=str(error))
            raise
