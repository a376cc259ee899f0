"""The training loop that every worker runs: build, step, evaluate, checkpoint, and report the cost.

It depends on no particular strategy, transport or cut, only on `Worker.step` and `Worker.meet`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.torch_compat import mark_stepped
from manyhands.communication import transport_named
from manyhands.engines.native import end_native
from manyhands.errors import NonFiniteLoss
from manyhands.interfaces import Batch, Kept
from manyhands.launch.worker_process import Member
from manyhands.plan import Decided
from manyhands.replica.precision import matrix_products_in
from manyhands.strategies.common.running_state import running_state
from manyhands.strategies.parameter_server.server import serving
from manyhands.task import Task, from_table
from manyhands.training import handover
from manyhands.training.callbacks import ASK_EVERY, Callbacks
from manyhands.training.checkpoints.save_and_resume import keep_plan, newest, newest_finite, save
from manyhands.training.gpu.deferred_losses import backlog_of
from manyhands.training.logging.progress import Progress
from manyhands.training.logging.quiet import without_warnings
from manyhands.training.logging.run_log import MetricsLog, Sink
from manyhands.training.logging.step_log import StepLog
from manyhands.training.logging.step_timer import Cost
from manyhands.training.logging.trace_recorder import Recorder
from manyhands.training.logging.trackers import trackers
from manyhands.training.nonfinite import blame_text, blamed, may_skip, skip, suspects
from manyhands.training.run import Options, Run, replicas
from manyhands.training.sampling.auto_shares import balanced
from manyhands.training.sampling.batches import fed
from manyhands.training.sampling.sampler import Cursor, Share
from manyhands.training.setup import prepare, sampler_of, total_steps
from manyhands.training.short_run import Stopwatch
from manyhands.training.summary import conclude, record

_UNTRACED = contextlib.nullcontext()


def work(member: Member, options: dict[str, Any], tables: dict[str, Any] | None) -> dict[str, Any]:
    """Run the job. ``member.live`` holds (task, plan, callbacks); under mpiexec, ``tables`` has task and plan."""
    task, plan, *callbacks = (
        member.live
        if tables is None
        else (from_table(Task, tables["task"], "[task]"), from_table(Decided, tables["plan"], "[plan]"))
    )
    asked = Options(**options)
    quiet = contextlib.nullcontext() if asked.short_s is None else without_warnings()
    with quiet, serving(member.comm, member.comm.size - plan.workers) as comm:
        if comm is None:  # a server, whose work is done
            return {}
        member = dataclasses.replace(member, comm=comm)
        run = prepare(member, task, plan, asked)
        if transport_named(comm.transport).alone():  # in the launcher's process, which has built such a model, too
            member.report(run.model)
        if callbacks:
            lockstep = plan.strategy.lockstep
            run.callbacks = Callbacks(callbacks[0], run.options.out, rank=comm.rank, lockstep=lockstep)
        if not (run.options.resume and run.finished):
            keep_plan(run)
        try:
            with logged(run) as metrics, matrix_products_in(plan.precision):
                handover.take_over(run, member, metrics)
                return Loop(run, metrics, member).train()
        finally:
            end_native(run.model)  # it may be the user's own


@contextlib.contextmanager
def logged(run: Run) -> Iterator[MetricsLog]:
    """The run's log on rank 0; it is closed at the end, after an event if the run failed."""
    folder, rank = Path(run.options.out or "."), run.comm.rank if run.options.out is not None else 1
    resumed = run.cursor.step if run.options.resume else None
    log, sinks = run.options.log, list[Sink]()
    if log and rank == 0:
        about = {"task": run.task.as_table(), "plan": run.plan.as_table()}
        sinks = trackers(log, folder, resumed=run.options.resume, about=about)
    board = log is None or "tensorboard" in log
    with MetricsLog(folder, rank=rank, resumed_step=resumed, tensorboard=board, more=sinks) as metrics:
        if run.resumed is not None and run.options.handover is None:
            metrics.event("resumed", **run.resumed)
        try:
            yield metrics
        except BaseException as error:
            metrics.event("failed", step=run.comm.step, error=type(error).__name__, message=str(error))
            raise


class Loop:
    """The steps of a run on one rank, and what happens between them."""

    def __init__(self, run: Run, metrics: MetricsLog, member: Member, *, reads_late: bool = True) -> None:
        """``reads_late``: a GPU's losses may wait in a `Backlog`."""
        self._run, self._metrics, self._member = run, metrics, member
        policy = run.plan.buffers if run.plan.strategy.identical else "local"
        self._state = running_state(lambda: run.replica.places, replicas(run.comm), policy)
        self._recorder = None if run.options.trace is None else Recorder.of(run)
        self._cost = Cost.begun(run)
        self._backlog = backlog_of(run, metrics, self._cost) if reads_late else None
        self._failed = None if self._backlog is None else self._backlog.failed
        self._good = Kept() if self._backlog is None else self._backlog.buffers  # as they were before the current step
        self._good.take(run.replica.places)
        self._log = StepLog(run, metrics, self._cost)
        self._saved_step = run.cursor.step if run.options.resume else -1
        self._recorded_step = run.cursor.step
        self._handed_over: dict[str, Any] | None = None

    def train(self) -> dict[str, Any]:
        """Train until the task's length is reached; return what the launcher makes a `Result` of."""
        run, cost = self._run, self._cost
        try:
            if not self._all_steps():
                return self._halt() if self._handed_over is None else self._handed_over
            cost = handover.whole_cost(run, cost)
            if run.cursor.step not in (self._recorded_step, cost.first_step):
                began = time.perf_counter()
                with cost.aside(run):
                    self._meet()
                run.trained_s += time.perf_counter() - began  # others were still training
            measured = cost.measured(run, time.perf_counter() - cost.began)
        except NonFiniteLoss as e:
            raise self._stop(e) from None
        if self._recorded_step != run.cursor.step:  # a run that ends within an epoch, or between two evaluations
            self._record(run.cursor.epoch, cut_short=True)
        if self._saved_step != run.cursor.step:
            self._save()
        untraced = "" if self._recorder is None else self._recorder.write(run, Path(run.options.trace or ""))
        outcome = conclude(run, measured, self._metrics, self._member)
        return outcome and outcome | {"untraced": untraced, "mean_step_s": cost.mean_s}

    def take(self, share: Share, inputs: Any, target: Any, began: float, progress: Progress) -> None:
        """Take one step with its book-keeping, for a caller who fetches the samples and measures the time."""
        self._run.comm.step = share.before.step
        loss = self._step(share, inputs, target, began)
        if self._run.schedule is not None:
            advance(self._run.schedule)
        self._count(share, loss, time.perf_counter() - began, progress)

    def _all_steps(self) -> bool:
        """Take the remaining steps; False if the launcher has interrupted them."""
        run, cost, comm = self._run, self._cost, self._run.comm
        length, rank = total_steps(run.task, run.sampler), comm.rank if run.options.progress else 1
        step, stopwatch = balanced(self._step, run, self._metrics, self._meet), Stopwatch(run, cost)
        with (
            contextlib.closing(fed(run)) as steps,
            Progress(length, epochs=run.task.length["epochs"], first_step=cost.first_step, rank=rank) as progress,
        ):
            for share, inputs, target, began in steps:
                if self._member.halt.due(share.before.step):
                    self._catch_up(progress)
                    if not self._member.halt.pauses or self._pause():
                        return False
                comm.step, moved_before = share.before.step, comm.counters.moved_B
                at_end = share.after.epoch != share.before.epoch
                record_due = _record_is_due(run.options.evaluate, share.after, at_end=at_end)
                checkpoint_due = _checkpoint_is_due(run.options.checkpoint, share.after, at_end=at_end)
                together = record_due or checkpoint_due
                loss = step(share, inputs, target, began)
                timed = share.after.step == stopwatch.due
                looks_at_clock = timed or _time_check_is_due(run, share.after)
                meets = together or looks_at_clock or run.callbacks.meet_at(share.after.step)
                if meets:
                    self._meet()
                if run.average is not None and not run.worker.stands_still and loss is not None:
                    run.average.step(run.comm, self._failed)
                if run.schedule is not None:
                    advance(run.schedule)
                cost.moved_B += comm.counters.moved_B - moved_before
                self._count(share, loss, time.perf_counter() - began, progress)
                if self._backlog is not None and (meets or self._backlog.due or self._recorder is not None):
                    self._catch_up(progress)
                reason = self._look(share, record_due=record_due, checkpoint_due=checkpoint_due) if together else ""
                reason = reason or ("seconds" if _out_of_time(run) or (timed and stopwatch.ends()) else "")
                if reason or run.callbacks.end(run.comm, run.cursor.step, together=together):
                    self._metrics.event("ended_early", step=run.cursor.step, why=reason or "callback")
                    break
            self._catch_up(progress)
        return True

    def _step(self, share: Share, inputs: Any, target: Any, began: float) -> torch.Tensor | None:
        """Take one step; return this worker's loss, or None if the step was skipped."""
        run, count, fetched = self._run, len(share.indices), time.perf_counter()
        run.fetch_s += fetched - began
        if self._recorder is not None:
            self._recorder.add("fetch", "fetch", began, fetched)
        if run.replica.places and not run.worker.stands_still:
            self._good.take(run.replica.places)
        if self._state is not None:
            self._state.begin()
        try:
            with self._traced_as("strategy"):
                loss = run.worker.step(Batch(inputs, target, count, share.global_count))
        except NonFiniteLoss as e:
            self._follow()  # the workers may have met, and lost some of them
            samples = blamed(run, share, suspects(share, inputs, target)) if e.rank is None else []
            if not may_skip(run, e):
                e.samples = blame_text(samples)
                raise
            self._good.put_back()
            skip(run, share.before.step, samples, self._metrics)
            return None
        if self._state is not None:
            self._state.join(count)
        if self._backlog is None:
            run.skipped_in_a_row = 0
        else:
            self._backlog.add(share, inputs, target)
        return loss

    def _count(self, share: Share, loss: torch.Tensor | None, step_s: float, progress: Progress) -> None:
        """Add a finished step to the run's figures; with a backlog, its loss follows when that is read."""
        run, cost = self._run, self._cost
        run.trained_s += step_s
        cost.took(run, step_s)
        run.cursor = share.after
        cost.seen += share.global_count
        if self._backlog is not None:
            return
        value, counted = math.nan, 0.0
        if loss is not None:
            value, counted = float(loss), run.counted(share)
            run.since.add(value, counted)
        self._tell(share, value, counted, step_s, progress)

    def _catch_up(self, progress: Progress) -> None:
        """Read the backlog, if there is one. Collective; raises `NonFiniteLoss` as `Backlog.read` does."""
        if self._backlog is not None:
            with self._traced_as("compute"):
                last = self._backlog.read()
            if last is not None:
                self._tell(*last, progress)

    def _tell(self, share: Share, loss: float, counted: float, step_s: float, progress: Progress) -> None:
        """Tell progress bar, log and callbacks of the newest step."""
        run, epoch = self._run, share.before.epoch
        progress.update(run.cursor.step, epoch, self._cost.seen, loss)
        loss_of_all = self._log.add(loss, counted, share, step_s=step_s)
        if run.callbacks:
            run.callbacks.tell("on_step", step=run.cursor.step, epoch=epoch, loss=loss_of_all, lr=run.lr)

    def _look(self, share: Share, *, record_due: bool, checkpoint_due: bool) -> str:
        """Evaluate and save after a step; return why the run ends here, or an empty text."""
        run, step, reason, better = self._run, share.after.step, "", False
        if record_due:
            self._record(share.before.epoch)
            reason = "target_accuracy" if run.reached_target else "patience" if run.out_of_patience else ""
            better = run.options.keep_best is not None and run.best is not None and run.best.step == step
        if checkpoint_due or better:
            if run.at_full_length and self._recorded_step != step:  # the last checkpoint needs a record
                self._record(run.cursor.epoch, cut_short=True)
            self._save()
        return reason

    def _record(self, epoch: int, *, cut_short: bool = False) -> None:
        with self._cost.aside(self._run), self._traced_as("evaluate"):
            record(self._run, epoch, self._metrics, cut_short=cut_short)
        self._recorded_step = self._run.cursor.step

    def _save(self) -> None:
        with self._cost.aside(self._run), self._traced_as("checkpoint"):
            save(self._run, self._run.cursor, self._metrics)
        self._saved_step = self._run.cursor.step

    def _traced_as(self, kind: str) -> AbstractContextManager[None]:
        return _UNTRACED if self._recorder is None else self._recorder.during(kind)

    def _meet(self) -> None:
        """Let all workers meet; raises `NonFiniteLoss` as `Worker.meet` does."""
        self._run.worker.meet()
        self._follow()

    def _follow(self) -> None:
        """Update the run if workers were lost when they last met.

        From the next step on, the remaining workers divide the whole batch. What a lost worker has learned since the
        previous meeting is lost.
        """
        run = self._run
        if run.met is run.worker.comm:
            return
        ranks_before, run.ranks, run.met, run.comm = run.ranks, run.worker.ranks, run.worker.comm, run.worker.comm
        strategy, fewest, proportions = run.plan.strategy, run.sampler.fewest, run.sampler.proportions
        run.replica.regroup(run.comm)
        run.sampler = sampler_of(run.task, run.splits, strategy, run.comm, processes=run.fetchers, fewest=fewest)
        if proportions is not None:
            run.sampler.proportions = proportions.among([ranks_before.index(rank) for rank in run.ranks])
        lost = [rank for rank in ranks_before if rank not in run.ranks]
        self._metrics.event("workers_lost", step=run.comm.step, ranks=lost, left=run.ranks)

    def _pause(self) -> bool:
        """Save the run and hand it over to a larger team; False if this one has to go on. Collective."""
        self._member.report(handover.PAUSED)
        with self._cost.aside(self._run):
            self._meet()
        self._save()
        self._handed_over = handover.hand_over(self._run, self._cost, self._member, self._metrics)
        return self._handed_over is not None

    def _halt(self) -> dict[str, Any]:
        """Save the state that the workers have reached, because they are about to be ended; collective."""
        self._member.report("halted")
        if self._run.cursor.step not in (0, self._saved_step):
            self._meet()
            self._save()
        self._metrics.event("interrupted", step=self._run.cursor.step)
        return {}

    def _stop(self, e: NonFiniteLoss) -> NonFiniteLoss:
        """Save the last good state, and return the error to raise. Collective."""
        run = self._run
        self._follow()  # workers may also meet within a step
        self._good.put_back()  # the forward pass has put the bad batch into running statistics
        spoilt = _parameters_are_spoilt(run)
        if not spoilt and self._saved_step != run.cursor.step:
            self._save()  # ends with a barrier, so the newest is the same for every rank
        kept = newest_finite(run) if spoilt else newest(run)
        step, steadier = run.cursor.step if e.rank is None else e.step, run.plan.strategy.steadier
        return NonFiniteLoss(
            step, kept or "", what=e.what, spoilt=spoilt, rank=e.rank, steadier=steadier, samples=e.samples
        )


def advance(schedule: Any) -> None:
    """Advance the learning-rate schedule by one step."""
    # torch warns if a schedule advances before optimizer.step(); here clones of the optimizer have updated slices.
    mark_stepped(schedule.optimizer)
    schedule.step()


def _record_is_due(evaluate: str | int, cursor: Cursor, *, at_end: bool) -> bool:
    return at_end if isinstance(evaluate, str) else cursor.step % evaluate == 0


def _checkpoint_is_due(when: str | int, cursor: Cursor, *, at_end: bool) -> bool:
    """Whether a checkpoint is due before the end of the run, where there always is one."""
    return at_end and when == "epoch" if isinstance(when, str) else cursor.step % when == 0


def _time_check_is_due(run: Run, cursor: Cursor) -> bool:
    return run.task.seconds is not None and cursor.step % ASK_EVERY == 0


def _out_of_time(run: Run) -> bool:
    """Whether time is up by rank 0's clock; asked every `ASK_EVERY` steps, so that all end at the same step."""
    if not _time_check_is_due(run, run.cursor):
        return False
    assert run.task.seconds is not None
    over = torch.tensor([float(run.trained_s >= run.task.seconds)])
    with run.comm.counting("control"):
        run.comm.broadcast(over).wait()
    return bool(over.item())


def _parameters_are_spoilt(run: Run) -> bool:
    """Whether parameters of some worker's consensus are NaN or infinite. Collective."""
    bad = torch.tensor([float(not all(bool(p.isfinite().all()) for p in run.worker.consensus()))])
    with run.comm.counting("consensus"):
        run.comm.all_reduce(bad).wait()
    return bool(bad.item())
