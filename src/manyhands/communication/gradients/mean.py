"""The weighted mean of one step's gradients. The weights travel once, ahead of the buckets, and are awaited last."""

import math

import torch
from torch import Tensor

from manyhands.communication.communicator import DONE, Communicator, DeferredWork, Work, start_gather


class StepMean:
    """Begins to tell all ranks this one's ``weight`` and a ``signature`` of at most 53 bits. Collective.

    A rank with a weight of 0, or one that is not finite, adds nothing.
    """

    def __init__(self, comm: Communicator, weight: float, signature: int) -> None:
        self.comm = comm
        self._weight = weight if math.isfinite(weight) else 0.0
        self._told = torch.tensor([[weight, signature]] * comm.size, dtype=torch.float64, device="cpu")
        with comm.count_as("control"):
            self._telling = start_gather(self._told, comm)

    def settle(self) -> None:
        """Wait for the `weights` and `signatures` of all ranks, before any mean is awaited."""
        self._telling.wait()
        self.weights: list[float] = self._told[:, 0].tolist()
        self.signatures = [int(x) for x in self._told[:, 1].tolist()]

    def start(self, x: Tensor) -> Work:
        """Begin to replace a tensor by its mean. Collective."""
        if not x.numel():
            return DONE
        # The communicator adds half precision up in float32, and leaves out the weight of a rank that it loses.
        if x.dtype.itemsize < 4 or not x.is_cpu or self.comm.outlasts_losses:
            return self.comm.all_reduce(x, weight=self._weight)
        summing = self.comm.all_reduce(weigh_(x, self._weight))

        def finish() -> None:
            summing.wait()
            self.divide_(x)

        return DeferredWork(finish)

    def divide_(self, total: Tensor) -> None:
        """Turn a sum of weighted tensors into their mean."""
        total.div_(sum(self.weights) or 1.0)


def weigh_(x: Tensor, weight: float) -> Tensor:
    """Multiply a tensor by a weight. One of 0 also clears values that are not finite."""
    return x if weight == 1 else x.mul_(weight) if weight else x.zero_()
