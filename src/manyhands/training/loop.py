"""The training loop that every worker runs: fetch a batch, take a step, then evaluate or save a checkpoint if due.

It depends on no particular strategy, transport or partitioning, only on `Worker.step` and `Worker.synchronize`.
"""

import contextlib
import dataclasses
import math
import time
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Literal, NamedTuple

import torch

from manyhands._internal.torch_compat.optimizers import mark_stepped
from manyhands.errors import NonFiniteLoss
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Batch, BufferSnapshot
from manyhands.parallel.strategies.common.running_state import create_running_state
from manyhands.training import handover
from manyhands.training.callbacks import compute_stop_check_interval
from manyhands.training.checkpoints.interval import CheckpointTimer
from manyhands.training.checkpoints.save_and_resume import find_newest_checkpoint, save
from manyhands.training.gpu import create_backlog
from manyhands.training.json_collectives import broadcast_numbers
from manyhands.training.logging.progress import Progress
from manyhands.training.logging.run_log import MetricsLog
from manyhands.training.logging.status import StatusReporter, start_status_reports
from manyhands.training.logging.status_files import record_end
from manyhands.training.logging.step_log import StepLog
from manyhands.training.logging.step_timer import StepTimer, start_payoff_meter
from manyhands.training.logging.trace_recorder import TraceRecorder
from manyhands.training.nonfinite import (
    find_nonfinite_samples,
    format_nonfinite_samples,
    gather_nonfinite_indices,
    may_skip,
    record_skipped_step,
)
from manyhands.training.results import HALTED, PAUSED, JoinRejected, RunHandover, RunOutcome
from manyhands.training.run import Membership, RunState, get_device, get_replica_group
from manyhands.training.sampling.auto_shares import StepFunction, wrap_with_balancer
from manyhands.training.sampling.batches import FetchedBatch, iter_batches
from manyhands.training.sampling.sampler import BatchShare
from manyhands.training.setup import build_sampler, count_total_steps
from manyhands.training.short_run import ShortRunTimer
from manyhands.training.summary import finish_run, record_evaluation

_UNTRACED = contextlib.nullcontext()


class DueWork(NamedTuple):
    """The periodic actions, such as an evaluation or a checkpoint, that are due after a training step.

    Workers synchronize first, even if only the callbacks are to be checked.
    """

    evaluation: bool
    checkpoint: bool
    time_limit: bool  # compare the training time with `Task.seconds`
    stopwatch: bool  # decide whether a short run has timed enough steps
    clock: bool = False  # decide whether a checkpoint is due by time


class TrainingLoop:
    """Runs the training steps on one rank, with the evaluations, checkpoints and logging between them."""

    def __init__(self, run: RunState, metrics: MetricsLog, member: WorkerContext, *, reads_late: bool = True) -> None:
        """Set up the loop; with ``reads_late``, losses on a GPU may be read later through a `LossBacklog`."""
        self._run = run
        self._metrics = metrics
        self._member = member
        policy = run.plan.buffers if run.plan.strategy.identical else "local"
        self._running_state = create_running_state(lambda: run.replica.places, get_replica_group(run.comm), policy)
        self._recorder = None if run.options.trace is None else TraceRecorder.attach(run)
        self._cost = StepTimer.start(run)
        self._stopwatch = ShortRunTimer(run, self._cost)
        self._backlog = create_backlog(run, metrics, self._cost) if reads_late else None
        self._failed = None if self._backlog is None else self._backlog.failed
        self._buffers_before_step = BufferSnapshot() if self._backlog is None else self._backlog.buffers
        self._buffers_before_step.capture(run.replica.places)
        self._log = StepLog(run, metrics, self._cost)
        self._saved_step = run.progress.cursor.step if run.options.resume else None
        self._checkpoint_timer = CheckpointTimer(run.options.checkpoint, run.progress.cursor.step)
        self._recorded_step = run.progress.cursor.step
        self._stop_check_interval = compute_stop_check_interval(run.plan.strategy.exchange.delay)
        self._status: StatusReporter | None = None
        self._is_halted = self._is_handed_over = False
        self._handover: RunHandover | None = None  # on rank 0 only

    def train(self) -> RunOutcome | RunHandover | None:
        """Train until the run ends or is handed over; return the result on rank 0. An interrupted run has none."""
        self._cost.payoff = start_payoff_meter(self._run.plan, self._run.comm)
        status = self._status = self._start_status_reports()
        if status is None:
            return self._train_to_end()
        try:
            result = self._train_to_end()
        except BaseException as e:
            status.close(e)
            raise
        status.close(state="starting" if self._is_handed_over else "interrupted" if self._is_halted else "finished")
        return result

    def _start_status_reports(self) -> StatusReporter | None:
        run = self._run
        if run.options.out is None:
            return None
        if run.finished:  # it was resumed, and keeps the records of its steps
            if run.comm.rank == 0:
                record_end(Path(run.options.out), None)
            return None
        return start_status_reports(
            run.comm,
            run.options.out,
            run.plan,
            device=get_device(run.plan, run.comm),
            first_step=run.progress.cursor.step,
            total_steps=count_total_steps(run.task, run.sampler) or None,
            time_limit_s=None if run.task.seconds is None else run.task.seconds - run.timing.trained_s,
        )

    def _train_to_end(self) -> RunOutcome | RunHandover | None:
        try:
            self._is_halted = not self._run_steps()
            if self._status is not None:
                self._status.finish_steps()
            if self._is_halted:
                if not self._is_handed_over:
                    self._save_interrupted()
                return self._handover
            cost = handover.merge_earlier_timing(self._run, self._cost)
            measured = self._measure_steps(cost)
        except NonFiniteLoss as e:
            raise self._stop_at_nonfinite(e) from None
        return self._finish(measured, mean_step_s=cost.mean_s)

    def _run_steps(self) -> bool:
        """Take the remaining steps; return False if the launcher has stopped them."""
        run, halt = self._run, self._member.halt
        step = wrap_with_balancer(self._step, run, self._metrics, self._synchronize)
        with contextlib.closing(iter_batches(run)) as batches, self._open_progress_bar() as bar:
            for batch in batches:
                if halt.due(batch.share.before.step) and self._stop_for_launcher(bar):
                    return False
                due = self._find_due_work(batch.share)
                self._train_on(batch, step, bar, synchronize=due is not None)
                if due is not None and (reason := self._do_due_work(batch.share, due)):
                    self._metrics.event("ended_early", step=run.progress.cursor.step, why=reason)
                    break
            self._read_backlog(bar)
        return True

    def _open_progress_bar(self) -> Progress:
        run = self._run
        rank = run.comm.rank if run.options.progress else 1  # only rank 0 shows it
        steps = count_total_steps(run.task, run.sampler)
        return Progress(steps, epochs=run.task.length["epochs"], first_step=self._cost.first_step, rank=rank)

    # -- one step ------------------------------------------------------------------------------------------------------

    def _train_on(self, batch: FetchedBatch, step: StepFunction, bar: Progress, *, synchronize: bool) -> None:
        """Train on one batch, advance the weight average and schedule, and record the loss and duration.

        The duration includes the synchronization, if one is requested.
        """
        run, comm = self._run, self._member.comm
        share, inputs, target, began = batch
        comm.step = share.before.step
        moved_before_B = comm.counters.moved_B
        fetch_before_s = run.timing.fetch_s
        loss = step(share, inputs, target, began)
        if synchronize:
            self._synchronize()
        if run.setup.average is not None and not run.worker.halted_on_nonfinite and loss is not None:
            run.setup.average.step(run.comm, self._failed)
        if run.schedule is not None:
            advance_schedule(run.schedule)
        self._cost.moved_B += comm.counters.moved_B - moved_before_B
        self._count_step(share, loss, bar, step_s=time.perf_counter() - began)
        if self._backlog is not None and (synchronize or self._backlog.due or self._recorder is not None):
            self._read_backlog(bar)
        if self._status is not None:
            self._status.count_step(share.after.step, run.timing.fetch_s - fetch_before_s)

    def take(self, share: BatchShare, inputs: Any, target: Any, began: float, progress: Progress) -> None:
        """Run and record one training step on a batch that the caller has fetched, for profiling."""
        self._run.comm.step = share.before.step
        loss = self._step(share, inputs, target, began)
        if self._run.schedule is not None:
            advance_schedule(self._run.schedule)
        self._count_step(share, loss, progress, step_s=time.perf_counter() - began)

    def _step(self, share: BatchShare, inputs: Any, target: Any, began: float) -> torch.Tensor | None:
        """Run the strategy's step; return this worker's loss, or None if the step was skipped."""
        run = self._run
        count = len(share.indices)
        fetched = time.perf_counter()
        run.timing.fetch_s += fetched - began
        if self._recorder is not None:
            self._recorder.add("fetch", "fetch", began, fetched)
        if run.replica.places and not run.worker.halted_on_nonfinite:
            self._buffers_before_step.capture(run.replica.places)
        if self._running_state is not None:
            self._running_state.begin()
        try:
            with self._trace("strategy"):
                loss = run.worker.step(Batch(inputs, target, count, share.global_count))
        except NonFiniteLoss as e:
            self._drop_lost_workers()  # the workers may have synchronized within the step
            samples = (
                gather_nonfinite_indices(run, share, find_nonfinite_samples(share, inputs, target))
                if e.rank is None
                else []
            )
            if not may_skip(run, e):
                e.samples = format_nonfinite_samples(samples)
                raise
            self._buffers_before_step.restore()
            record_skipped_step(run, share.before.step, samples, self._metrics)
            return None
        if self._running_state is not None:
            self._running_state.synchronize(count)
        if self._backlog is None:
            run.progress.skipped_in_a_row = 0
        else:
            self._backlog.add(share, inputs, target)
        return loss

    def _count_step(self, share: BatchShare, loss: torch.Tensor | None, bar: Progress, *, step_s: float) -> None:
        """Add a finished step to the run's progress and timing, and report its loss unless that is still on the GPU."""
        run, cost = self._run, self._cost
        run.timing.trained_s += step_s
        cost.add_step(run, step_s)
        run.progress.cursor = share.after
        cost.seen += share.global_count
        if self._backlog is not None:
            return
        value, counted = math.nan, 0.0
        if loss is not None:
            value, counted = float(loss), run.get_loss_weight(share)
            run.progress.running_loss.add(value, counted)
        self._report_step(share, bar, loss=value, counted=counted, step_s=step_s)

    def _read_backlog(self, bar: Progress) -> None:
        """Read and report the losses still held on the GPU, if any. Collective; may raise `NonFiniteLoss`."""
        if self._backlog is not None:
            with self._trace("compute"):
                last = self._backlog.read()
            if last is not None:
                self._report_step(last.share, bar, loss=last.loss, counted=last.counted, step_s=last.step_s)

    def _report_step(self, share: BatchShare, bar: Progress, *, loss: float, counted: float, step_s: float) -> None:
        """Report the newest step to progress bar, log and callbacks."""
        run = self._run
        step, epoch = run.progress.cursor.step, share.before.epoch
        bar.update(step, epoch, self._cost.seen, loss)
        batch_loss = self._log.add(loss, counted, share, step_s=step_s)
        if run.callbacks:
            run.callbacks.notify("on_step", step=step, epoch=epoch, loss=batch_loss, lr=run.lr)

    # -- what is due after a step --------------------------------------------------------------------------------------

    def _find_due_work(self, share: BatchShare) -> DueWork | None:
        """Return the periodic actions that are due after this batch's step, the same on all ranks; None if none are."""
        run, step = self._run, share.after.step
        evaluate, save_at = run.options.evaluate, run.options.checkpoint
        ends_epoch = share.after.epoch != share.before.epoch
        # Every epoch has a record of its training loss, also if the test set is evaluated only at the end or never.
        evaluation = ends_epoch if isinstance(evaluate, str) else step % evaluate == 0
        checkpoint = (ends_epoch and save_at == "epoch") if isinstance(save_at, str) else step % save_at == 0
        time_limit = run.task.seconds is not None and step % self._stop_check_interval == 0
        stopwatch = step == self._stopwatch.due
        clock = step == self._checkpoint_timer.next_look
        if not (evaluation or checkpoint or time_limit or stopwatch or clock or run.callbacks.needs_sync_at(step)):
            return None
        return DueWork(
            evaluation=evaluation, checkpoint=checkpoint, time_limit=time_limit, stopwatch=stopwatch, clock=clock
        )

    def _do_due_work(self, share: BatchShare, due: DueWork) -> str | None:
        """Run the evaluation, checkpoint and time checks that are due; return the reason to stop the run, or None."""
        run, step = self._run, share.after.step
        reason = None
        is_best = False
        if due.evaluation:
            self._record(share.before.epoch)
            reason = "target_accuracy" if run.reached_target else "patience" if run.out_of_patience else None
            is_best = run.options.keep_best is not None and run.best is not None and run.best.step == step
        if due.clock:
            with self._cost.exclude(run):
                due = due._replace(checkpoint=self._checkpoint_timer.is_due(run.comm, step))
        if due.checkpoint or is_best:
            if run.at_full_length and self._recorded_step != step:  # the last checkpoint needs a record
                self._record(run.progress.cursor.epoch, cut_short=True)
            self._save()
        if reason is not None:
            return reason
        if (due.time_limit and _is_out_of_time(run)) or (due.stopwatch and self._stopwatch.should_stop()):
            return "seconds"
        if run.callbacks.should_stop(run.comm, step, together=due.evaluation or due.checkpoint):
            return "callback"
        return None

    def _record(self, epoch: int, *, cut_short: bool = False) -> None:
        with self._cost.exclude(self._run), self._trace("evaluate"), self._count_pause("evaluation"):
            record_evaluation(self._run, epoch, self._metrics, cut_short=cut_short)
        self._recorded_step = self._run.progress.cursor.step

    def _save(self) -> None:
        with self._cost.exclude(self._run), self._trace("checkpoint"), self._count_pause("checkpoint"):
            save(self._run, self._metrics)
        self._saved_step = self._run.progress.cursor.step
        self._checkpoint_timer.restart(self._saved_step)

    def _trace(self, kind: str) -> AbstractContextManager[None]:
        return _UNTRACED if self._recorder is None else self._recorder.record_span(kind)

    def _count_pause(self, kind: Literal["evaluation", "checkpoint"]) -> AbstractContextManager[None]:
        return _UNTRACED if self._status is None else self._status.count_pause(kind)

    def _synchronize(self) -> None:
        """Synchronize all workers; raises `NonFiniteLoss` as `Worker.synchronize` does."""
        self._run.worker.synchronize()
        self._drop_lost_workers()

    def _drop_lost_workers(self) -> None:
        """Update the run if workers were lost at the last synchronization.

        From the next step on, the remaining workers divide the whole batch. What a lost worker has learned since the
        previous synchronization is lost.
        """
        run = self._run
        if run.membership.comm is run.worker.comm:
            return
        before, left = run.membership.ranks, run.worker.ranks
        run.comm = run.worker.comm
        run.membership = Membership(left, run.comm)
        run.replica.regroup(run.comm)
        previous = run.sampler
        run.sampler = build_sampler(
            run.task, run.splits, run.plan.strategy, run.comm, processes=run.setup.fetchers, fewest=previous.fewest
        )
        if previous.proportions is not None:
            run.sampler.proportions = previous.proportions.select_ranks([before.index(rank) for rank in left])
        lost = [rank for rank in before if rank not in left]
        self._metrics.event("workers_lost", step=run.comm.step, ranks=lost, left=left)
        if self._status is not None:
            self._status.lost = [*self._status.lost, *lost]

    # -- how a run ends ------------------------------------------------------------------------------------------------

    def _measure_steps(self, cost: StepTimer) -> dict[str, Any]:
        """Wait for all workers to finish their steps; return the summary's measurements of them. Collective."""
        run = self._run
        if run.progress.cursor.step not in (self._recorded_step, cost.first_step):
            began = time.perf_counter()
            with cost.exclude(run):
                self._synchronize()
            run.timing.trained_s += time.perf_counter() - began  # others were still training
        return cost.summarize(run, time.perf_counter() - cost.began)

    def _finish(self, measured: dict[str, Any], *, mean_step_s: float) -> RunOutcome | None:
        """Write the final evaluation, checkpoint and trace; return the outcome on rank 0.
        Collective.
        """
        run = self._run
        cursor = run.progress.cursor
        if self._recorded_step != cursor.step:  # the run ends within an epoch, or between two evaluations
            self._record(cursor.epoch, cut_short=True)
        if self._saved_step != cursor.step:
            self._save()
        trace_error = "" if self._recorder is None else self._recorder.write(run, Path(run.options.trace or ""))
        if self._cost.payoff is not None and (payoff := self._cost.payoff.collect()):
            measured["payoff"] = dataclasses.asdict(payoff)
        return finish_run(run, measured, self._metrics, mean_step_s=mean_step_s, trace_error=trace_error)

    def _stop_for_launcher(self, bar: Progress) -> bool:
        """Prepare to stop as the launcher has asked; return False if it wants a handover that is impossible."""
        self._read_backlog(bar)
        if not self._member.halt.pauses:
            return True
        self._member.report(PAUSED)
        with self._cost.exclude(self._run):
            self._synchronize()
        self._save()
        result = handover.hand_over(self._run, self._cost, self._member, self._metrics)
        if isinstance(result, JoinRejected):
            return False
        self._is_handed_over = True
        self._handover = result
        return True

    def _save_interrupted(self) -> None:
        """Save a checkpoint of an interrupted run, unless this step has one or no step was taken. Collective."""
        self._member.report(HALTED)
        step = self._run.progress.cursor.step
        if step not in (0, self._saved_step):
            self._synchronize()
            self._save()
        self._metrics.event("interrupted", step=step)

    def _stop_at_nonfinite(self, e: NonFiniteLoss) -> NonFiniteLoss:
        """After a non-finite loss, checkpoint if parameters are finite; return the error to raise.
        Collective.
        """
        run = self._run
        self._drop_lost_workers()  # workers may also synchronize within a step
        self._buffers_before_step.restore()  # the forward pass has put the bad batch into running statistics
        spoilt = _has_nonfinite_parameters(run)
        if not spoilt and self._saved_step != run.progress.cursor.step:
            self._save()  # ends with a barrier, so the newest is the same for every rank
        kept = find_newest_checkpoint(run, must_be_finite=spoilt)
        step = run.progress.cursor.step if e.rank is None else e.step
        steadier = run.plan.strategy.divergence_hint
        return NonFiniteLoss(
            step, kept or "", what=e.what, spoilt=spoilt, rank=e.rank, steadier=steadier, samples=e.samples
        )


def advance_schedule(schedule: Any) -> None:
    """Advance the learning-rate schedule by one step."""
    # torch warns if a schedule advances before optimizer.step(); here clones of the optimizer have updated slices.
    mark_stepped(schedule.optimizer)
    schedule.step()


def _is_out_of_time(run: RunState) -> bool:
    """Return whether time is up by rank 0's clock, so that all ranks end at the same step. Collective."""
    assert run.task.seconds is not None
    return any(broadcast_numbers(run.comm, [float(run.timing.trained_s >= run.task.seconds)]))


def _has_nonfinite_parameters(run: RunState) -> bool:
    """Return whether the parameters to be saved (`Worker.consensus`) hold NaN or infinity on any rank. Collective."""
    bad = torch.tensor([float(not all(bool(p.isfinite().all()) for p in run.worker.consensus()))])
    with run.comm.count_as("consensus"):
        run.comm.all_reduce(bad).wait()
    return bool(bad.item())
