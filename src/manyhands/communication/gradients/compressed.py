"""Compresses and averages each bucket in the background, for compressors that treat a model's tensors apart anyway."""

import functools
import math
from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands.communication.background import BackgroundJob, BackgroundQueue
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Compressor
from manyhands.communication.gradients.mean import StepMean, weigh_


class CompressedBuckets:
    """Has the steps of a `GradientExchange`. Creating it is collective.

    A bucket with a value that is not finite travels as it is, since it would spoil its residual for good.
    """

    def __init__(self, comm: Communicator, compressor: Compressor) -> None:
        self._comm, self._queue = comm, BackgroundQueue(comm)
        self._compressor = compressor
        self._states: dict[int, CompressorState] = {}  # in the order in which the buckets leave
        self._jobs: list[BackgroundJob[bool | None]] = []

    def prepare(self, index: int, parameters: Sequence[Tensor]) -> CompressorState:
        """Return the state of a bucket. It begins anew if the bucket has changed, as DDP's do after their first use."""
        comm, shapes = self._queue.comm, tuple(tuple(x.shape) for x in parameters)
        if index not in self._states or self._states[index].layout.shapes != shapes:
            layout = VectorLayout(shapes, parameters[0].dtype)
            self._states[index] = self._compressor.start(layout, comm.rank, comm.size, index)
        return self._states[index]

    def begin(self, weight: float = 1.0) -> None:
        """Begin a step in which this rank's gradients have a ``weight``."""
        self._weight, self._jobs = weight, []
        self._queue.comm.step = self._comm.step

    def start(self, bucket: Tensor, parameters: Sequence[Tensor]) -> None:
        """Begin the mean of a flat bucket, which has the gradients of ``parameters`` one after the other."""
        state = self.prepare(len(self._jobs), parameters)
        self._jobs.append(self._queue.submit(functools.partial(self._average, bucket, state, self._weight)))

    def _average(self, bucket: Tensor, state: CompressorState, weight: float) -> bool:
        comm = self._queue.comm
        mean = StepMean(comm, weight, not bucket.sum(dtype=torch.float64).isfinite())
        mean.settle()
        if any(mean.signatures) or not math.isfinite(total := sum(mean.weights)):
            mean.start(bucket).wait()
            return False
        self._compressor.aggregate(weigh_(bucket, comm.size * weight / (total or 1.0)), comm, state)
        return True

    def finish(self) -> bool:
        """Wait until all buckets have their means. Return whether all their values and weights were finite."""
        jobs, self._jobs = self._jobs, []
        return sum(not job.collect() for job in jobs) == 0
