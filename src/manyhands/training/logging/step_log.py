"""Periodically log the loss, learning rate and speed of steps.

If the strategy communicates in every step, the logged loss is that of the global batch. The workers all-reduce it at a
step that worker 0 chose by its clock during the previous all-reduce. Otherwise the loss is worker 0's.
"""

import time

import torch

from manyhands.training.logging.run_log import MetricsLog
from manyhands.training.logging.step_timer import StepTimer
from manyhands.training.run import RunState
from manyhands.training.sampling.sampler import BatchShare

#: The shortest time between two lines, so that a run of 10,000 steps a second is not slowed by its own log.
MIN_LOG_INTERVAL_S = 0.1
#: The steps until the next line may grow by this factor, as the first steps are slower than those that follow.
MAX_INTERVAL_GROWTH = 4


class StepLog:
    """Periodically logs step metrics to ``metrics.jsonl``, and computes the batch loss that is passed to callbacks."""

    def __init__(self, run: RunState, metrics: MetricsLog, cost: StepTimer) -> None:
        strategy = run.plan.strategy
        self._run = run
        self._metrics = metrics
        self._cost = cost
        self._in_step = strategy.lockstep and run.comm.size > 1
        self._has_folder = run.options.out is not None
        self._next_step, self._wait = run.progress.cursor.step + 1, 1
        self._logged_step = run.progress.cursor.step
        self._logged_at = cost.began - MIN_LOG_INTERVAL_S  # the first step has a line, however short the run
        self._seen, self._trained_s = 0, run.timing.trained_s

    def add(self, loss: float, counted: float, share: BatchShare, *, step_s: float) -> float:
        """Record a step, whose local loss has the weight ``counted``; return the loss to pass to callbacks.

        Collective if workers exchange in every step and a line or a callback is due.
        """
        run, step, now = self._run, self._run.progress.cursor.step, time.perf_counter()
        if not self._in_step:
            due = self._has_folder and now >= self._logged_at + MIN_LOG_INTERVAL_S
        else:
            due = self._has_folder and step >= self._next_step
            if due or run.callbacks.needs_sync_at(step):
                loss = self._reduce_batch_loss(loss, counted, share.global_count, now)
        if due:
            self._write(loss, epoch=share.before.epoch, step_s=step_s, now=now)
        return loss

    def _reduce_batch_loss(self, loss: float, counted: float, batch: int, now: float) -> float:
        """All-reduce and return the global batch's loss; the same message carries rank 0's next step to log."""
        run, summed = self._run, self._run.progress.running_loss.sums
        steps = run.progress.cursor.step - self._logged_step
        wait = int(MIN_LOG_INTERVAL_S * steps / max(now - self._logged_at, 1e-9))
        wait = min(max(wait, 1), MAX_INTERVAL_GROWTH * self._wait) if run.comm.rank == 0 else 0
        sums = torch.tensor(
            [(loss if summed else loss * counted) if counted else 0.0, counted, wait], dtype=torch.float64
        )
        with run.comm.count_as("control"):
            run.comm.all_reduce(sums).wait()
        total, samples, wait = sums.tolist()
        if run.progress.cursor.step >= self._next_step:
            self._wait = int(wait)
            self._next_step = run.progress.cursor.step + self._wait
        return total / samples * (batch if summed else 1) if samples else loss

    def _write(self, loss: float, *, epoch: int, step_s: float, now: float) -> None:
        run, cost = self._run, self._cost
        values = {
            "epoch": epoch,
            "loss": loss,
            "lr": run.lr,
            "step_s": step_s,
            "samples_per_s": (cost.seen - self._seen) / (run.timing.trained_s - self._trained_s),
            **cost.take_compression_metrics(run),
        }
        self._metrics.metrics(run.progress.cursor.step, values)
        self._logged_step, self._logged_at = run.progress.cursor.step, now
        self._seen, self._trained_s = cost.seen, run.timing.trained_s
