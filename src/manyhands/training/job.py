"""The job that every worker of `mh.train` runs: set up the run, open its log, and train."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from manyhands.communication import transport_named
from manyhands.engines.native import end_native
from manyhands.launch.transfer.messages import message_type
from manyhands.launch.worker_process import Member
from manyhands.plan import Decided
from manyhands.replica.precision import matrix_products_in
from manyhands.strategies.parameter_server.server import serving
from manyhands.task import Task, from_table
from manyhands.training import handover
from manyhands.training.callbacks import Callbacks
from manyhands.training.checkpoints.save_and_resume import keep_plan
from manyhands.training.logging.quiet import without_warnings
from manyhands.training.logging.run_log import MetricsLog, Sink
from manyhands.training.logging.trackers import trackers
from manyhands.training.loop import Loop
from manyhands.training.results import Handover, RunOutcome
from manyhands.training.run import Options, Run
from manyhands.training.setup import prepare

#: `run_job`, as `Team.run` names it.
TRAIN_JOB = f"{__name__}:run_job"


@dataclass(frozen=True)
class TrainRequest:
    """What to train and how. It may hold live objects, so workers get it when they start, as `Member.live`."""

    task: Task
    plan: Decided
    callbacks: Sequence[Any] = ()


@message_type
@dataclass(frozen=True, kw_only=True)
class RequestTables:
    """A `TrainRequest` as plain values, for workers that cannot receive objects (under mpiexec)."""

    task: dict[str, Any]
    plan: dict[str, Any]

    def parse(self) -> TrainRequest:
        """Return the request that the tables describe."""
        return TrainRequest(from_table(Task, self.task, "[task]"), from_table(Decided, self.plan, "[plan]"))


def run_job(member: Member, options: Options, tables: RequestTables | None = None) -> RunOutcome | Handover | None:
    """Train as ``tables``, or else ``member.live``, requests; return the result of `Loop.train`. Collective."""
    request: TrainRequest = member.live if tables is None else tables.parse()
    plan = request.plan
    quiet = contextlib.nullcontext() if options.short_s is None else without_warnings()
    with quiet, serving(member.comm, member.comm.size - plan.workers) as comm:
        if comm is None:  # a server, whose work is done
            return None
        member = dataclasses.replace(member, comm=comm)
        run = prepare(member, request.task, plan, options)
        if transport_named(comm.transport).alone():  # in the launcher's process, which has built such a model, too
            member.report(run.setup.model)
        run.callbacks = Callbacks(request.callbacks, options.out, rank=comm.rank, lockstep=plan.strategy.lockstep)
        if not (options.resume and run.finished):
            keep_plan(run)
        try:
            with _open_log(run) as metrics, matrix_products_in(plan.precision):
                handover.take_over(run, member, metrics)
                return Loop(run, metrics, member).train()
        finally:
            end_native(run.setup.model)  # it may be the user's own


@contextlib.contextmanager
def _open_log(run: Run) -> Iterator[MetricsLog]:
    """Open the run's log, which only rank 0 writes. If the run fails, log that before closing it."""
    options = run.options
    folder = Path(options.out or ".")
    rank = run.comm.rank if options.out is not None else 1  # without a folder, nobody writes
    sinks: list[Sink] = []
    if options.log and rank == 0:
        about = {"task": run.task.as_table(), "plan": run.plan.as_table()}
        sinks = trackers(options.log, folder, resumed=options.resume, about=about)
    resumed_step = run.progress.cursor.step if options.resume else None
    tensorboard = options.log is None or "tensorboard" in options.log
    with MetricsLog(folder, rank=rank, resumed_step=resumed_step, tensorboard=tensorboard, more=sinks) as metrics:
        if run.checkpoints.resumed is not None and options.handover is None:
            metrics.event("resumed", **run.checkpoints.resumed._asdict())
        try:
            yield metrics
        except BaseException as error:
            metrics.event("failed", step=run.comm.step, error=type(error).__name__, message=str(error))
            raise
