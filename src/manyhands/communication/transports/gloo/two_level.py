"""Sums over several machines, on each of which the ranks first add up through shared memory."""

from __future__ import annotations

import torch
from torch import Tensor

from manyhands.communication.communicator import DONE, Communicator, Work
from manyhands.communication.transports.gloo.communicator import GlooCommunicator
from manyhands.communication.transports.torch_distributed.framing import frame, unframe


class TwoLevelCommunicator(GlooCommunicator):
    """Only the first rank of each machine sends a sum over the network. All other operations are gloo's."""

    #: The ranks of this machine, if there are several.
    neighbors: Communicator | None = None
    #: The first ranks of all machines, on those.
    leaders: Communicator | None = None

    def _all_reduce(self, x: Tensor, weight: float | None) -> Work:
        if (self.neighbors is None and self.leaders is None) or x.dtype not in (torch.float32, torch.float64):
            return super()._all_reduce(x, weight)
        with self._count_time("all_reduce"):
            total = x if weight is None else frame(x, weight, self.rank)
            for level in filter(None, (self.neighbors, self.leaders)):
                level.step = self.step
                level.all_reduce(total).wait()
            if self.neighbors is not None:
                self.neighbors.broadcast(total).wait()
        if weight is not None and (only := unframe(total, x)) is not None:
            return self._broadcast(x, only)
        return DONE

    def close(self) -> None:
        if self.leaders is not None:
            self.leaders.close()
        super().close()
