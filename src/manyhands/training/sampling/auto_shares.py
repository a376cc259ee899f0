"""``shares=auto``: time the workers, and divide batches so that all end their steps together.

    v_p = Σ samples of p / Σ own time of p        over a window of steps
    share of p ∝ v_p

Own time is a step, fetching included, without waiting and communicating. It is summed, because a worker whose core is
partly taken loses whole time slices in a few steps, which a median would hide. What a step costs whatever its share
makes a correction too small, and later ones do the rest.

``shares=hosts``, the default under ``--hosts``, is the cautious form. It compares hosts instead of workers, and keeps
equal shares, and so the result bit for bit, unless the hosts differ clearly. Its windows grow while nothing changes,
so that workers on a slow link rarely meet for it. Where ``auto`` would be rejected, it divides equally.

Cost: after each window the workers all-gather five numbers each, from which all compute the same shares.
Guarantee: a step has the samples that it has with equal shares. Who takes which depends on the clock, so two runs agree
only as runs on different numbers of workers do. A resumed run begins with equal shares.
"""

import logging
import math
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from manyhands._internal.torch_compat.modules import BatchNormBase
from manyhands.communication.communicator import Communicator
from manyhands.communication.hosts import gather_hosts
from manyhands.parallel.strategies.common.step_sync import all_gather_json, all_gather_rows
from manyhands.tasks.data.stream import SampleStream
from manyhands.training.logging.run_log import MetricsLog
from manyhands.training.logging.step_timer import WARM_UP_STEPS
from manyhands.training.plan.engines import AUTO
from manyhands.training.plan.shares import HOST_SHARES
from manyhands.training.run import RunState
from manyhands.training.sampling.proportions import Proportions, Weights, apportion
from manyhands.training.sampling.sampler import BatchShare

log = logging.getLogger(__name__)

#: The length of a window: some dozens of the scheduler's time slices, and no fewer steps than this.
WINDOW_S, WINDOW_STEPS = 0.25, 4
#: An equal share has this many units and shares are whole units, so that engines see few distinct sizes.
UNITS_PER_SHARE = 16
#: Shares change if the slowest worker takes this much longer than the mean: more than rounding to units can explain.
#: They return to equal if that is within half of it, so that a worker at the limit does not make them oscillate.
IMBALANCE_TOLERANCE = 1 / UNITS_PER_SHARE
#: The first and the longest window between hosts.
HOST_WINDOW_S, MAX_HOST_WINDOW_S = 1.0, 32.0
#: Hosts differ clearly from this ratio of their speeds on, at which two of them save a tenth of the computing time.
MIN_HOST_RATIO = 1.25

SMALL_BATCH_WARNING = "shares={}: a batch of {} is divided equally, as unequal shares need at least {} for each worker"
STREAM_OBSTACLE = "a stream's readers receive their shares before they start. Give proportions, e.g. --shares 2,1"
BATCHNORM_OBSTACLE = "BatchNorm would see other batches. --shares auto accepts that"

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


class ShareChange(NamedTuple):
    """New proportions that would shorten the step, and the first batch that no worker has divided yet."""

    weights: Weights
    first: int
    sizes: tuple[int, ...]  # of a full batch
    sample_s: list[float]  # each worker's measured time for a sample


class SpeedComparison:
    """Times one worker's steps in windows, and compares them with the other workers'. ``step`` steps are done.

    With ``hosts``, which names each worker's host, it follows ``shares=hosts``; otherwise ``shares=auto``.
    """

    def __init__(self, step: int, hosts: Sequence[str] = ()) -> None:
        self._hosts = hosts
        self._target_s = HOST_WINDOW_S if hosts else WINDOW_S
        self._length = WINDOW_STEPS
        self._previous: list[float] = []  # the last window's seconds per sample, if it had the current shares
        self._has_reported = False
        self.begin_window(step + WARM_UP_STEPS)

    def begin_window(self, step: int) -> None:
        """Begin a new window when ``step`` steps are done."""
        self._first = step
        self._steps = self._samples = 0
        self._own_s = self._window_s = 0.0

    def add_step(self, step: int, *, samples: int, own_s: float, step_s: float) -> bool:
        """Record the step after which ``step`` steps are done; return whether it ends the window."""
        if step > self._first:
            self._steps += 1
            self._samples += samples
            self._own_s += own_s
            self._window_s += step_s
        return step >= self._first + self._length

    def compare(self, comm: Communicator, step: int, proportions: Proportions, batch: int) -> ShareChange | None:
        """End the window and begin the next; return better proportions for a batch, if there are any. Collective."""
        own = [self._steps, self._samples, self._own_s, self._window_s, proportions.undivided]
        with comm.count_as("control"):
            rows = all_gather_rows(torch.tensor(own, dtype=torch.float64), comm)
        steps, samples, own_s, window_s, undivided = rows.T.tolist()
        self.begin_window(step)
        change = None
        if max(window_s) >= self._target_s / 2 and min(*samples, *own_s) > 0:  # enough to judge by
            sample_s = [spent_s / count for spent_s, count in zip(own_s, samples, strict=True)]
            change = self._choose(sample_s, proportions, batch, first=int(max(undivided)))
        if self._hosts and max(window_s) >= self._target_s / 2:
            self._target_s = HOST_WINDOW_S if change else min(2 * self._target_s, MAX_HOST_WINDOW_S)
        if max(window_s) > 0:
            self._length = max(math.ceil(max(steps) * self._target_s / max(window_s)), WINDOW_STEPS)
        return change

    def _choose(self, sample_s: list[float], proportions: Proportions, batch: int, *, first: int) -> ShareChange | None:
        if self._hosts:
            by_host = list(zip(self._hosts, sample_s, strict=True))
            means = {name: statistics.fmean(s for host, s in by_host if host == name) for name in set(self._hosts)}
            sample_s = [means[host] for host in self._hosts]
        windows = [self._previous, sample_s]
        self._previous = sample_s
        # The first window with these shares, or with these workers, decides nothing.
        if len(windows[0]) != len(sample_s) or not proportions.can_split(batch):
            return None
        is_clear = all(max(window) >= MIN_HOST_RATIO * min(window) for window in windows)
        if self._hosts and len(set(proportions.weights)) == 1 and not is_clear:
            return None
        weights = rebalance_weights(proportions.weights, windows, batch, proportions.least)
        sizes = apportion(batch, weights, proportions.least)
        if sizes == apportion(batch, proportions.weights, proportions.least):
            return None
        self._previous = []
        return ShareChange(weights, first, sizes, sample_s)

    def report(self, change: ShareChange, obstacle: str = "") -> None:
        """Log the first change between hosts, which nobody has asked for, or the ``obstacle`` that prevents it."""
        if not self._hosts or self._has_reported:
            return
        self._has_reported = True
        fast, slow = (change.sample_s.index(pick(change.sample_s)) for pick in (min, max))
        ratio = change.sample_s[slow] / change.sample_s[fast]
        speeds = f"a worker on {self._hosts[fast]} is {ratio:.1f} times as fast as one on {self._hosts[slow]}"
        if obstacle:
            log.warning("%s, but batches are still divided as before, since %s", speeds, obstacle)
        else:
            text = "%s, so they now take %d and %d samples of a batch. --shares equal keeps a run repeatable"
            log.warning(text, speeds, change.sizes[fast], change.sizes[slow])


def gather_compared_hosts(comm: Communicator, device: str) -> list[str]:
    """Return each worker's host for ``shares=hosts``; nothing on a single host, or if a worker has a GPU, whose
    computing cannot be told from its waiting. Collective.
    """
    hosts = gather_hosts(comm)
    with comm.count_as("control"):
        devices = all_gather_json(device, comm)
    return hosts if len(set(hosts)) > 1 and set(devices) == {"cpu"} else []


def has_local_batchnorm(model: nn.Module) -> bool:
    """Return whether a model normalizes by the statistics of one worker's samples, so that shares change its result."""
    return any(isinstance(x, BatchNormBase) and not isinstance(x, nn.SyncBatchNorm) for x in model.modules())


def wrap_with_balancer(
    step: StepFunction, run: RunState, metrics: MetricsLog, synchronize: Callable[[], None]
) -> StepFunction:
    """Return ``step``, wrapped to adapt the shares if they follow the workers' speed. Collective.

    ``synchronize`` synchronizes all workers.
    """
    proportions, batch = run.sampler.proportions, run.sampler.full_batch
    if proportions is None:
        return step
    if run.plan.shares == HOST_SHARES:
        hosts = gather_compared_hosts(run.comm, run.plan.device)
        return ShareBalancer(step, run, metrics, synchronize, hosts).step if hosts else step
    if not proportions.can_split(batch):
        if run.comm.rank == 0:
            log.warning(SMALL_BATCH_WARNING.format(run.plan.shares, batch, proportions.least))
        return step
    if run.plan.shares == AUTO:
        return ShareBalancer(step, run, metrics, synchronize).step
    metrics.event(
        "shares", step=run.progress.cursor.step, samples=apportion(batch, proportions.weights, proportions.least)
    )
    return step


class ShareBalancer:
    """Times one worker's steps, and rebalances the batch among the workers so that faster ones get more samples.

    ``hosts`` is as for `SpeedComparison`.
    """

    def __init__(
        self,
        step: StepFunction,
        run: RunState,
        metrics: MetricsLog,
        synchronize: Callable[[], None],
        hosts: Sequence[str] = (),
    ) -> None:
        self._step = step
        self._run = run
        self._metrics = metrics
        self._synchronize = synchronize
        self._speeds = SpeedComparison(run.progress.cursor.step, hosts)
        self._is_stopped = False
        self._obstacle = ""
        if isinstance(run.splits.train, SampleStream):
            self._obstacle = STREAM_OBSTACLE
        elif hosts and has_local_batchnorm(run.setup.model):
            self._obstacle = BATCHNORM_OBSTACLE

    def step(self, share: BatchShare, inputs: Any, target: Any, began: float) -> torch.Tensor | None:
        """Run and time one training step; at the end of a timing window, compare the workers' speeds (collective)."""
        counters = self._run.comm.counters
        exchanged_s = counters.wait_s + counters.communicate_s
        loss = self._step(share, inputs, target, began)
        if not self._is_stopped:
            step_s = time.perf_counter() - began
            own_s = step_s - (counters.wait_s + counters.communicate_s - exchanged_s)
            if self._speeds.add_step(share.after.step, samples=len(share.indices), own_s=own_s, step_s=step_s):
                self._synchronize()  # lost workers are left out there, before anything is gathered
                self._rebalance(share.after.step)
        return loss

    def _rebalance(self, step: int) -> None:
        """Compare the workers' speeds, and change the shares if that helps. Collective."""
        comm, proportions = self._run.comm, self._run.sampler.proportions
        assert proportions is not None
        change = self._speeds.compare(comm, step, proportions, self._run.sampler.full_batch)
        if change is None:
            return
        if comm.rank == 0:
            self._speeds.report(change, self._obstacle)
        if self._obstacle:
            self._is_stopped = True
            return
        first = max(step, change.first)  # batches that some worker has asked its fetchers for stay as they are
        proportions.change(change.weights, first)
        self._metrics.event("shares", step=first, samples=change.sizes, samples_per_s=[1 / s for s in change.sample_s])
        self._speeds.begin_window(first + 1)  # in the first step of a new size an engine allocates or compiles
