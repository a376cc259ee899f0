"""``shares=auto``: time the workers, and divide batches so that all end their steps together.

    v_p = Σ samples of p / Σ own time of p        over a window of steps
    share of p ∝ v_p

Own time is a step, fetching included, without waiting and communicating. It is summed, because a worker whose core is
partly taken loses whole time slices in a few steps, which a median would hide. What a step costs whatever its share
makes a correction too small, and later ones do the rest.

Cost: after each window the workers all-gather four numbers each, from which all compute the same shares.
Guarantee: a step has the samples that it has with equal shares. Who takes which depends on the clock, so two runs agree
only as runs on different numbers of workers do. A resumed run begins with equal shares.
"""

from __future__ import annotations

import logging
import math
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any

import torch

from manyhands.plan.engines import AUTO
from manyhands.strategies.common.step_sync import all_gather_rows
from manyhands.training.logging.run_log import MetricsLog
from manyhands.training.logging.step_timer import WARM_UP_STEPS
from manyhands.training.run import RunState
from manyhands.training.sampling.proportions import Weights, apportion
from manyhands.training.sampling.sampler import BatchShare

log = logging.getLogger(__name__)

#: The length of a window: some dozens of the scheduler's time slices, and no fewer steps than this.
WINDOW_S, WINDOW_STEPS = 0.25, 4
#: An equal share has this many units and shares are whole units, so that engines see few distinct sizes.
UNITS_PER_SHARE = 16
#: Shares change if the slowest worker takes this much longer than the mean: more than rounding to units can explain.
#: They return to equal if that is within half of it, so that a worker at the limit does not make them oscillate.
IMBALANCE_TOLERANCE = 1 / UNITS_PER_SHARE

#: Takes a step from its share, inputs, target and the time at which fetching began.
StepFunction = Callable[[BatchShare, Any, Any, float], torch.Tensor | None]


def rebalance_weights(weights: Weights, windows: Sequence[Sequence[float]], batch: int, least: int) -> Weights:
    """Return new per-worker batch proportions if they shorten the step in every timing window, else ``weights``.

    A window lists each worker's seconds per sample.

    >>> rebalance_weights((1, 1), [(1.0, 3.0), (1.0, 3.0)], batch=64, least=1)
    (24, 8)
    """

    def times(by: Weights, window: Sequence[float]) -> list[float]:
        return [size * sample_s for size, sample_s in zip(apportion(batch, by, least), window, strict=True)]

    def excess(values: Sequence[float]) -> float:
        return max(values) / statistics.fmean(values) - 1

    sample_s = [statistics.fmean(of_worker) for of_worker in zip(*windows, strict=True)]
    if excess(sample_s) < IMBALANCE_TOLERANCE / 2:
        return (1,) * len(weights)
    better = apportion(min(UNITS_PER_SHARE * len(weights), batch), tuple(1 / s for s in sample_s), 1)
    improves = (
        excess(times(weights, w)) > IMBALANCE_TOLERANCE and max(times(better, w)) < max(times(weights, w))
        for w in windows
    )
    return better if all(improves) else weights


def wrap_with_balancer(
    step: StepFunction, run: RunState, metrics: MetricsLog, synchronize: Callable[[], None]
) -> StepFunction:
    """Return ``step``, wrapped to adapt the shares under ``shares=auto``; ``synchronize`` synchronizes all workers."""
    proportions, batch = run.sampler.proportions, run.sampler.full_batch
    if proportions is None:
        return step
    if not proportions.can_split(batch):
        if run.comm.rank == 0:
            text = "shares=%s: a batch of %d is divided equally, as unequal shares need at least %d for each worker"
            log.warning(text, run.plan.shares, batch, proportions.least)
        return step
    if run.plan.shares == AUTO:
        return ShareBalancer(step, run, metrics, synchronize).step
    metrics.event(
        "shares", step=run.progress.cursor.step, samples=apportion(batch, proportions.weights, proportions.least)
    )
    return step


class ShareBalancer:
    """Times one worker's steps, and rebalances the batch among the workers so that faster ones get more samples."""

    def __init__(self, step: StepFunction, run: RunState, metrics: MetricsLog, synchronize: Callable[[], None]) -> None:
        self._step = step
        self._run = run
        self._metrics = metrics
        self._synchronize = synchronize
        self._steps = WINDOW_STEPS
        self._previous: list[float] = []  # the last window's seconds per sample, if it had the current shares
        self._begin_window(run.progress.cursor.step + WARM_UP_STEPS)

    def step(self, share: BatchShare, inputs: Any, target: Any, began: float) -> torch.Tensor | None:
        """Run and time one training step; at the end of a timing window, compare the workers' speeds (collective)."""
        counters = self._run.comm.counters
        exchanged_s = counters.wait_s + counters.communicate_s
        loss = self._step(share, inputs, target, began)
        if share.before.step >= self._first:
            step_s = time.perf_counter() - began
            self._window_s += step_s
            self._own_s += step_s - (counters.wait_s + counters.communicate_s - exchanged_s)
            self._samples += len(share.indices)
            if share.after.step >= self._first + self._steps:
                self._synchronize()  # lost workers are left out there, before anything is gathered
                self._begin_window(self._compare(share.after.step))
        return loss

    def _begin_window(self, first: int) -> None:
        self._first, self._samples, self._own_s, self._window_s = first, 0, 0.0, 0.0

    def _compare(self, step: int) -> int:
        """Compare the workers' speeds and rebalance if that helps; return the next window's first step. Collective."""
        comm, proportions, batch = self._run.comm, self._run.sampler.proportions, self._run.sampler.full_batch
        assert proportions is not None
        own = torch.tensor([self._samples, self._own_s, self._window_s, proportions.undivided], dtype=torch.float64)
        with comm.count_as("control"):
            samples, own_s, window_s, undivided = all_gather_rows(own, comm).T.tolist()
        self._steps = max(math.ceil(self._steps * WINDOW_S / max(window_s)), WINDOW_STEPS)
        if max(window_s) < WINDOW_S / 2 or min(*samples, *own_s) <= 0:  # too little to judge by
            return step
        sample_s = [spent_s / count for spent_s, count in zip(own_s, samples, strict=True)]
        previous, self._previous = self._previous, sample_s
        if len(previous) != len(sample_s):  # the first window with these shares, or with these workers
            return step
        weights = rebalance_weights(proportions.weights, [previous, sample_s], batch, proportions.least)
        sizes = apportion(batch, weights, proportions.least)
        if sizes == apportion(batch, proportions.weights, proportions.least):
            return step
        first = int(max(step, *undivided))  # batches that some worker has asked its fetchers for stay as they are
        proportions.change(weights, first)
        self._metrics.event("shares", step=first, samples=sizes, samples_per_s=[1 / s for s in sample_s])
        self._previous = []
        return first + 1  # in the first step of a new size an engine allocates or compiles
