"""The last step of `train` under torchrun, mpirun or srun: join the other ranks, agree with them, and train."""

import contextlib
import dataclasses
import functools
import threading
from collections.abc import Iterator
from pathlib import Path

import torch

from manyhands._internal.host.process_memory import use_allocator
from manyhands.api.plans.resolve_plan import log_notes
from manyhands.api.runs.request_check import adopt_outputs, check_same_request, check_same_resume
from manyhands.api.runs.run_workers import join_launcher
from manyhands.api.train.plan_file import format_plan_file
from manyhands.api.train.resolve import ResolvedRun
from manyhands.api.train.result import Result, build_result
from manyhands.api.train.run_folder import lock_host_folders
from manyhands.api.train.stored_run import make_no_checkpoint_error
from manyhands.communication.communicator import Communicator
from manyhands.launch.hosts.events import is_supervised
from manyhands.launch.interruption import (
    NO_STEP_BEGUN,
    UNREACHABLE_STEP,
    HaltState,
    find_halt_step,
    halt_on_signal,
)
from manyhands.launch.worker_process import WorkerContext
from manyhands.training.checkpoints.checkpoint import parse_step
from manyhands.training.checkpoints.host_folders import HostFolders
from manyhands.training.checkpoints.newest import fetch_newest
from manyhands.training.checkpoints.save_and_resume import LOG_FILES, PLAN_FILES
from manyhands.training.job import TrainRequest, run_job
from manyhands.training.json_collectives import decide_on_rank_zero
from manyhands.training.logging.trace import check_writable
from manyhands.training.plan import ResolvedPlan
from manyhands.training.results import RunHandover, RunOutcome
from manyhands.training.run import ResumePoint, RunOptions

#: Signals within this time count as one: when a launcher is interrupted in a terminal, its ranks get the terminal's
#: signal and the launcher's.
SIGNAL_MERGE_WINDOW_S = 1.0


def run_as_rank(run: ResolvedRun, parsed_files: contextlib.ExitStack) -> Result:
    """Train as one rank. ``parsed_files`` is closed once all ranks have connected. Collective."""
    decision, options = run.decision, run.options
    logged = [note for note in decision.notes if note not in decision.partition_notes]  # rank 0's replace those
    log_notes(logged)
    torch.set_num_threads(decision.plan.threads)
    with _connect(decision.plan) as (comm, locks):
        allocator = locks.enter_context(use_allocator(decision.plan.allocator))
        # These come before any exchange that depends on the request.
        check_same_resume(options.resume, comm)
        parsed_files.close()
        options, folders = adopt_outputs(options, comm), None
        check_same_request(decision, options, run.request.callbacks, comm)
        if options.trace is not None:
            decide_on_rank_zero(comm, functools.partial(check_writable, Path(options.trace)))
        if options.out is not None:
            folders = lock_host_folders(comm, run.request.folder, options.resume, locks)

        run = dataclasses.replace(run, decision=decision.copy_completed(comm))
        log_notes([note for note in run.decision.notes if note not in logged])
        options = dataclasses.replace(options, described=format_plan_file(run))
        if folders is not None and options.resume:
            options = dataclasses.replace(options, fetched=_fetch_checkpoint(folders, locks))
        request = TrainRequest(decision.task, run.decision.plan, run.request.callbacks, folders=folders)
        outcome = _train(WorkerContext(comm, request, allocator=allocator), request.plan, options)
    return build_result(run, outcome)


@contextlib.contextmanager
def _connect(plan: ResolvedPlan) -> Iterator[tuple[Communicator, contextlib.ExitStack]]:
    """Yield this rank's communicator, and a stack for what is released after the others have learned of a failure."""
    with contextlib.closing(join_launcher(plan)) as comm, contextlib.ExitStack() as locks:
        try:
            yield comm, locks
        except BaseException:
            comm.fail()
            raise


def _train(member: WorkerContext, plan: ResolvedPlan, options: RunOptions) -> RunOutcome | None:
    """Return the outcome on rank 0. A run with a folder halts at a signal."""
    torch.set_num_threads(plan.threads)
    with contextlib.ExitStack() as signals:
        if options.out is not None:
            is_server = member.comm.rank >= plan.workers
            halt = functools.partial(_halt, member.comm, member.halt, is_server=is_server)
            arrived = signals.enter_context(halt_on_signal(halt, once_s=SIGNAL_MERGE_WINDOW_S))
            member.report = lambda _: arrived()
            if is_server:  # it takes no steps, and ends when the workers leave
                arrived()
        outcome = run_job(member, options)
    assert not isinstance(outcome, RunHandover), "only a supervisor pauses a run"
    return outcome


def _fetch_checkpoint(folders: HostFolders, spares: contextlib.ExitStack) -> ResumePoint:
    """Give every rank the run's newest good checkpoint, and return where this rank finds it. Collective."""
    fetched = fetch_newest(folders, (*PLAN_FILES, *LOG_FILES), spares)
    if fetched is None:  # it was removed after `open_stored_run` had seen it
        raise make_no_checkpoint_error(folders.own, folders.hosts)
    return ResumePoint(parse_step(fetched.path), str(fetched.path), fetched.skipped)


def _halt(comm: Communicator, halt: HaltState, *, is_server: bool) -> bool:
    """Start agreeing on a stop step with the other ranks of an externally launched run; return False if impossible.

    Each rank calls this when it receives its own signal.
    """
    # A supervisor may ask for a checkpoint while some rank still fetches its first batch.
    is_too_early = halt.begun == NO_STEP_BEGUN and not (is_server or is_supervised())
    if is_too_early or not comm.supports_out_of_band_gather:
        return False

    def choose_stop_step() -> None:
        try:
            # Signals are handled between two operations, and an operation ends only while all ranks go on. So no rank
            # is asked, which stops it, before all have handled their signal.
            comm.gather_out_of_band(0, comm.timeout_s)
            halt.settle(find_halt_step(comm.gather_out_of_band(halt.ask(), comm.timeout_s)) or 0)
        except RuntimeError:  # a rank got no signal; after Ctrl-C, `halt_on_signal` has ended this one by now
            halt.settle(UNREACHABLE_STEP)

    threading.Thread(target=choose_stop_step, daemon=True, name="halt").start()
    return True
