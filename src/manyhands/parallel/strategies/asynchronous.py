"""Asynchronous SGD over a parameter server: no worker waits for another.

    each worker:   pull θ;  g = ∇ at θ over its share;  push:  θ ← u(θ, g)

A gradient is applied to parameters that others have changed since it was computed. The number of these updates is its
staleness, P − 1 on average; it is measured. ``staleness_aware`` divides the learning rate of an update by 1 + its
staleness (Zhang, Gupta, Lian & Liu 2016, arXiv:1511.05950). The servers apply the user's optimizer, so its state exists
once. Each push is a whole update, and P workers make P of them in the time of one step, so a learning rate that is
right in lockstep may be P times too large here.

Payload per rank and step: n elements pushed and n pulled. Of a table with sparse gradients only the rows that a batch
looks up are pulled, at the lookup, and pushed, each with its row number, so the cost of a step does not depend on the
table's size. ``compress`` pushes compressed gradients, see `parameter_server.strategy`.
Approximation: a race decides which updates a gradient misses, so results differ from run to run. A resume restores
parameters, server state and versions exactly, but the race may go differently. One worker is plain SGD bit for bit.
"""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import Batch, Reference, Replica, Worker
from manyhands.parallel.strategies.parameter_server.strategy import ParameterServerWorker, ShardedServerStrategy


@dataclass(frozen=True)
class Asynchronous(ShardedServerStrategy):
    """Servers apply every gradient as it arrives; ``servers`` is the number of their shards."""

    name: ClassVar[str] = "asynchronous"
    supports_adding_workers: ClassVar[bool] = True
    paper: ClassVar[Reference] = Reference(
        "Agarwal & Duchi", "Distributed delayed stochastic optimization", 2011, "arXiv:1104.5525", survey="VI-A"
    )
    supports_sparse_gradients: ClassVar[bool] = True
    divergence_hint: ClassVar[str] = "with asynchronous, fewer workers or staleness_aware=True"

    staleness_aware: bool = False

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        store = self.open_store(replica, comm, replica.optimizer, scaled=self.staleness_aware)
        return AsynchronousWorker(replica, comm, store)


class AsynchronousWorker(ParameterServerWorker):
    """A worker that pushes gradients and pulls parameters in one operation, locking each shard once per step."""

    def step(self, batch: Batch) -> Tensor:
        loss, usable = self.gradients(batch)
        if usable:
            self.store.push([piece.grad for piece in self.replica.pieces], pull=True)
        else:
            self.store.pull()
        return loss
