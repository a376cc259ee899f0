"""Sums over several machines, on each of which the ranks first add up through shared memory."""

import torch
from torch import Tensor

from manyhands.communication.communicator import DONE, Communicator, Work
from manyhands.communication.transports.gloo.communicator import GlooCommunicator
from manyhands.communication.transports.torch_distributed.communicator import frame, unframe

#: How long a sum that a failed script has left waits for a neighbor. It holds nothing of gloo's meanwhile.
END_TIMEOUT_S = 2.0


class TwoLevelCommunicator(GlooCommunicator):
    """Only the first rank of each machine sends a sum over the network. All other operations are gloo's."""

    #: The ranks of this machine, if there are several.
    neighbors: Communicator | None = None
    #: The first ranks of all machines, on those.
    leaders: Communicator | None = None

    def _all_reduce(self, x: Tensor, weight: float | None) -> Work:
        if (self.neighbors is None and self.leaders is None) or x.dtype not in (torch.float32, torch.float64):
            return super()._all_reduce(x, weight)
        total, step = x if weight is None else frame(x, weight, self.rank), self.step

        def add_up() -> None:
            for level in filter(None, (self.neighbors, self.leaders)):
                level.step = step
                level.all_reduce(total).wait()
            if self.neighbors is not None:
                self.neighbors.broadcast(total).wait()

        if weight is None:  # shared memory blocks its caller
            return self.run_in_background(add_up, self)
        self.run_in_background(add_up, self).wait()
        return DONE if (only := unframe(total, x)) is None else self._broadcast(x, only)

    def _end_background_jobs(self) -> None:
        job, self._newest_job = self._newest_job, None
        if job is not None and job.thread.is_alive():
            if isinstance(leaders := self.leaders, GlooCommunicator):
                leaders._interrupt_waits((leaders.rank + 1) % leaders.size)
            job.thread.join(END_TIMEOUT_S)

    def close(self) -> None:
        self._end_background_jobs()
        if self.leaders is not None:
            self.leaders.close()
        super().close()
