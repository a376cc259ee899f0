"""Models a simulated worker's compute time: the cost of a training step, multiplied by straggler slowdown factors.

A step's cost has three parts: forward and backward over a share, the optimizer over all elements, and the rest, such as
fetching the batch and a strategy's own arithmetic. It is either given, measured in this process on one worker's share
for a quarter of a second, or taken from a step's profile (`prediction.profiles`).

If the cost is known at several shares, it is interpolated linearly between them. If it is known at one, it is
proportional to the share; this is an approximation, since measured steps are piecewise linear in the batch. The cost of
updating a slice is proportional to its length.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from manyhands._internal.timing import repeat_for, time_call
from manyhands.communication.compression.compressor import Compressor
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.planning.simulation.costs.compression import CodecCost

#: The duration of a measurement, and the warm-up steps before it.
MEASURE_S = 0.25
WARMUP_STEPS = 5


@dataclass(frozen=True)
class ComputeCost:
    """The time that one worker needs for a training step's forward and backward passes, update and other work.

    ``compute_s`` is for ``samples`` samples, ``update_s`` for ``elements`` parameters, ``rest_s`` for each step.
    ``points``: computing times at several shares, ``(samples, seconds)`` in order. ``coding``: the cost of compressors.
    """

    compute_s: float
    update_s: float
    samples: float
    elements: int
    rest_s: float = 0.0
    points: tuple[tuple[float, float], ...] = ()
    coding: CodecCost = field(default_factory=CodecCost)

    @classmethod
    def from_points(cls, compute_s: Mapping[int, float]) -> ComputeCost:
        """Build a cost without update or overhead from a mapping of batch size to seconds of forward and backward."""
        points = tuple(sorted(compute_s.items()))
        samples, seconds = points[-1]
        return cls(compute_s=seconds, update_s=0.0, samples=samples, elements=1, points=points)

    def compute(self, samples: Any) -> Any:
        """Return the seconds of forward and backward for a batch size or an array of them; 0 for an empty batch."""
        if len(self.points) < 2:
            return self.compute_s * samples / self.samples
        return _interpolate(self.points, samples)

    def update(self, elements: int) -> float:
        """Return the seconds of the optimizer step for this number of parameters."""
        return self.update_s * elements / self.elements

    def scale_by(self, factor: float) -> ComputeCost:
        """Return the cost on a machine that takes ``factor`` times as long."""
        points = tuple((samples, factor * seconds) for samples, seconds in self.points)
        seconds = {name: factor * getattr(self, name) for name in ("compute_s", "update_s", "rest_s")}
        return replace(self, points=points, **seconds)


@dataclass(frozen=True)
class ComputeClock:
    """Advances a virtual clock by the cost of work; each method returns the seconds of that work.

    It stands for one worker, whose ``factors`` are numbers, or for all at once, whose factors are vectors.
    """

    cost: ComputeCost
    factors: Iterator[Any]
    elapse: Callable[[Any, str], None]  # of a simulated communicator

    def compute(self, samples: Any) -> Any:
        """Advance the clock by one forward and backward pass plus the step's overhead; ``samples`` may be an array."""
        seconds = self.cost.compute(samples) * next(self.factors)
        self.elapse(seconds + self.cost.rest_s, "compute")
        return seconds

    def update(self, lo: int, hi: int) -> float:
        """Advance the clock by the time of an optimizer update of the parameter elements from ``lo`` to ``hi``."""
        seconds = self.cost.update(max(hi - lo, 0))
        if seconds:
            self.elapse(seconds, "update")
        return seconds

    def code(self, compressor: Compressor, numel: int, encoded: float, decoded: float) -> float:
        """Advance the clock by compression time; ``encoded`` and ``decoded`` count vectors of ``numel`` elements."""
        seconds = self.cost.coding.seconds(compressor, numel, encoded, decoded)
        if seconds:
            self.elapse(seconds, "compute")
        return seconds


def _interpolate(points: Sequence[tuple[float, float]], samples: Any) -> Any:
    """Interpolate linearly between points, and extrapolate beyond them; never below 0, and 0 for no samples."""
    known, seconds = (np.array(column, dtype=np.float64) for column in zip(*points, strict=True))
    slopes = np.diff(seconds) / np.diff(known)
    line = np.clip(np.searchsorted(known, samples, side="right") - 1, 0, len(slopes) - 1)
    interpolated = np.maximum(seconds[line] + slopes[line] * (samples - known[line]), 0.0) * (np.asarray(samples) > 0)
    return interpolated if np.ndim(samples) else float(interpolated)


class ReplicaTimer:
    """Times a replica's steps on ``batches``. Creating it takes the first step, which finds the unused parameters."""

    def __init__(self, replica: DataReplica, batches: Iterator[Batch]) -> None:
        self._replica = replica
        self._batches = batches
        self.compute()
        if replica.watching:
            replica.settle(replica.reached())
        self.update()

    def compute(self) -> float:
        """Compute the gradients of the next batch, and return the seconds that it took."""
        batch = next(self._batches)
        return time_call(lambda: self._replica.gradients(batch))

    def update(self) -> float:
        """Apply the optimizer's update, and return the seconds that it took."""
        return time_call(self._apply_updates)

    def _apply_updates(self) -> None:
        for piece in self._replica.pieces:
            self._replica.apply(piece, 0, piece.flat.numel())


def measure_step(replica: DataReplica, batches: Iterator[Batch]) -> ComputeCost:
    """Time real training steps of one replica for `MEASURE_S` after a warm-up; return the median compute and update
    times.
    """
    count = next(batches).count
    timer = ReplicaTimer(replica, batches)
    for _ in range(1, WARMUP_STEPS):
        timer.compute()
        timer.update()
    times_s = [(timer.compute(), timer.update()) for _ in repeat_for(MEASURE_S, min_runs=2)]
    compute_s, update_s = np.median(times_s, axis=0).tolist()
    return ComputeCost(compute_s, update_s, count, sum(piece.flat.numel() for piece in replica.pieces))
