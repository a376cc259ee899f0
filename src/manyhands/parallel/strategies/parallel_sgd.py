"""Train alone, average once: every worker runs SGD on its own samples, with no communication until the end (survey
§V-A).

    θ_p ← u(θ_p, g_p)                       in every step
    θ ← 1/P Σ_p θ_p                         once, when training is over

θ_p are the parameters of worker p, u the optimizer, and g_p the gradient of its share (Zinkevich, Weimer, Smola & Li
2010, Parallelized stochastic gradient descent, NeurIPS, algorithms 2 and 3). For a strongly convex loss, averaging
divides the variance of the result by P and does not change its bias. Networks that have moved far apart may have no
useful mean.

The paper gives each machine a part of the data for one pass. Here a worker's share is redrawn in every epoch, so an
epoch is the paper's pass. For separate jobs that cannot communicate even at the end, see `map_reduce.average_models`.

Payload: none in any step; each average, at the end or for an evaluation, is counted as ``consensus``.
Guarantee: only for one worker; otherwise an approximation.
"""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import Batch, Exchange, PlanContext, Reference, Replica, Strategy, Traffic, Worker
from manyhands.parallel.strategies.common.independent import IndependentWorker


@dataclass(frozen=True)
class ParallelSGD(Strategy):
    """Workers train alone; their parameters are averaged once, at the end."""

    name: ClassVar[str] = "parallel_sgd"
    exchange: ClassVar[Exchange] = Exchange(every=None)
    supports_model_parallel: ClassVar[bool] = True
    no_compression_reason: ClassVar[str] = "its workers send nothing until the end, and the average is exact."
    paper: ClassVar[Reference] = Reference(
        "Zinkevich, Weimer, Smola & Li", "Parallelized stochastic gradient descent", 2010, "NeurIPS 23", survey="V-A"
    )

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Return no traffic: nothing is sent before the end."""
        return Traffic()

    def exact(self, setting: PlanContext) -> bool:
        return setting.workers == 1

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return ParallelSGDWorker(replica, comm)


class ParallelSGDWorker(IndependentWorker):
    """A worker that trains without communication; the final model is the unweighted mean of all workers' models."""

    def step(self, batch: Batch) -> Tensor:
        return self.local_step(batch)
