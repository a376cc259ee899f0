"""Asynchronous gossip, AD-PSGD: after each gradient a worker averages with one neighbor, which goes on computing.

    worker p, whenever it has Δ = u(θ_p, g_p) − θ_p:   m = (θ_p + θ_q) / 2;   θ_q ← m;   θ_p ← m + Δ

θ_p are the parameters of worker p, u its optimizer, and g_p the gradient at θ_p as it was when the step began. q is a
neighbor in the graph, redrawn for every exchange from the seed. By the time Δ is added, others may have averaged
with θ_p: gradients are stale by a few exchanges, and no worker waits for another's gradient.

Parameters lie in memory that neighbors can reach: shared memory, or windows over MPI. Each worker has a row with a
lock. Every exchange takes its two locks in rank order, so no deadlock is possible and the paper's bipartite graph of
active and passive workers is not needed. Locks are held while three vectors are written, never during a gradient.
Without such memory a worker would have to check for requests while it computes; use `gossip(graph='matching')` there.

Paper: X. Lian, W. Zhang, C. Zhang & J. Liu (2018), Asynchronous decentralized parallel stochastic gradient descent,
arXiv:1710.06952, Algorithm 1.

Payload per rank and exchange: n elements fetched and n put back.
Guarantee: an exchange conserves θ_p + θ_q, up to rounding. It is an approximation, and results differ from run to run.
A resume restores parameters and optimizer state exactly, but the race may go differently. One worker is plain SGD bit
for bit.
"""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, get_args

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.errors import Problem
from manyhands.parallel.interfaces import Batch, Parameters, PlanContext, Reference, Replica, Traffic, Worker
from manyhands.parallel.strategies.common.independent import IndependentWorker
from manyhands.parallel.strategies.common.neighbors import GraphStrategy
from manyhands.parallel.strategies.common.peer_memory import PeerRows

Choice = Literal["complete", "ring", "torus", "random_regular"]


def choose_partner(neighbours: Sequence[int], rank: int, exchange: int, seed: int) -> int:
    """Pick the neighbor that a worker averages with, pseudo-randomly from the seed, its rank and its exchange count."""
    return random.Random(f"{seed} {rank} {exchange}").choice(neighbours)


def average_pair_(own: Tensor, other: Tensor, delta: Tensor) -> None:
    """Replace two workers' parameter vectors by their mean, then add the local update ``delta`` to ``own``."""
    other.add_(own).mul_(0.5)
    torch.add(other, delta, out=own)


@dataclass(frozen=True)
class AsynchronousGossip(GraphStrategy):
    """Every ``every`` steps a worker averages with one neighbor in ``graph``, which goes on computing."""

    name: ClassVar[str] = "asynchronous_gossip"
    paper: ClassVar[Reference] = Reference(
        "Lian, Zhang, Zhang & Liu",
        "Asynchronous decentralized parallel stochastic gradient descent",
        2018,
        "arXiv:1710.06952",
        survey="VI-A",
    )
    deterministic: ClassVar[bool] = False
    divergence_hint: ClassVar[str] = "with asynchronous_gossip, a smaller every= or graph='complete'"
    no_compression_reason: ClassVar[str] = (
        "two workers average while others compute, so neither knows what the other last received."
    )
    choices: ClassVar[tuple[str, ...]] = get_args(Choice)

    graph: Choice = "complete"

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Return the traffic of fetching a neighbor's whole parameter vector and writing it back."""
        return Traffic() if size == 1 else Traffic(2 * numel * itemsize, 2, every=self.every)

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Check that the graph exists for the plan's workers, and that neighbors can reach each other's memory."""
        problems = super().problems(setting)
        if setting.shares_memory or setting.one_sided or setting.workers == 1:
            return problems
        unshared = Problem(
            f"{self} on transport={setting.transport}",
            "a worker averages with a neighbour while that one computes, so both must reach the same memory.",
            "Use transport=shared, threads or mpi, or gossip(graph='matching'), whose pairs wait for each other.",
        )
        return [*problems, unshared]

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return AsynchronousGossipWorker(replica, comm, self)


class AsynchronousGossipWorker(IndependentWorker):
    """An AD-PSGD worker. It publishes its parameters as a row of memory that neighbors read and write, and computes
    gradients on a private copy.
    """

    def __init__(self, replica: Replica, comm: Communicator, strategy: AsynchronousGossip) -> None:
        super().__init__(replica, comm)
        self._strategy = strategy
        self._allocate_rows()

    def _allocate_rows(self) -> None:
        """Allocate a published parameter vector (a row) and a lock for each worker of the group."""
        strategy = self._strategy
        self._alone = self.comm.size == 1
        vectors = zip(self.flats, self.groups, strict=True)
        self._rows = [] if self._alone else [PeerRows(group, flat.numel(), flat.dtype) for flat, group in vectors]
        self._locks = [] if self._alone else [group.locks(group.size) for group in self.groups]
        self._neighbours = [strategy.rounds(group.size)[0].receivers(group.rank) for group in self.groups]
        self._published = False  # whether the rows hold the workers' parameters

    def step(self, batch: Batch) -> Tensor:
        if self._alone:
            return self.local_step(batch)
        if not self._published:
            self._publish()
        before = [self._fetch(i) for i in range(len(self.groups))]
        loss = self.local_step(batch)
        is_exchange_due = self.steps % self._strategy.every == 0
        for i, start in enumerate(before):
            if is_exchange_due:
                self._exchange(i, start)
            else:
                self._put(i, start)
        return loss

    def _publish(self) -> None:
        for piece, rows, group in zip(self.replica.pieces, self._rows, self.groups, strict=True):
            rows.get(group.rank).copy_(piece.flat)
            rows.put(group.rank)
        with self.comm.count_as("control"):
            self.comm.barrier()
        self._published = True

    def _fetch(self, i: int) -> Tensor:
        """Load this worker's published parameters, which neighbors may have changed, into the model; return a copy."""
        flat, rank = self.replica.pieces[i].flat, self.groups[i].rank
        with self._locks[i][rank]:
            flat.copy_(self._rows[i].get(rank))
        return flat.clone()

    def _put(self, i: int, start: Tensor) -> None:
        """Add the local update to this worker's published parameters, which neighbors may have changed meanwhile."""
        flat, rank, rows = self.replica.pieces[i].flat, self.groups[i].rank, self._rows[i]
        with self._locks[i][rank]:
            row = rows.get(rank).add_(flat.sub_(start))
            rows.put(rank)
            flat.copy_(row)

    def _exchange(self, i: int, start: Tensor) -> None:
        flat, rank, rows, locks = self.replica.pieces[i].flat, self.groups[i].rank, self._rows[i], self._locks[i]
        exchange = self.steps // self._strategy.every
        other = choose_partner(self._neighbours[i], rank, exchange, self._strategy.seed)
        flat.sub_(start)
        with locks[min(rank, other)], locks[max(rank, other)]:
            self.groups[i].record_access("pull", flat, at=other)
            own_row, partner_row = rows.get(rank), rows.get(other)
            average_pair_(own_row, partner_row, flat)
            self.groups[i].record_access("push", flat, at=other)
            rows.put(rank)
            rows.put(other)
            flat.copy_(own_row)

    def consensus(self) -> Parameters:
        """Return the mean of all workers' published parameters, once all have stopped writing."""
        if self._published:
            with self.comm.count_as("consensus"):
                self.comm.barrier()
            self._adopt_row()
        return super().consensus()

    def finish(self) -> None:
        """Set the model to the mean of all workers' parameters, and mark the published parameters as out of date."""
        super().finish()
        self._published = False

    def _adopt_row(self) -> None:
        if self._published:
            for piece, rows, group in zip(self.replica.pieces, self._rows, self.groups, strict=True):
                piece.flat.copy_(rows.get(group.rank))

    def regroup(self, comm: Communicator) -> None:
        """Continue with the surviving workers' parameters; a lost worker's are dropped, with what was averaged in."""
        self._adopt_row()
        super().regroup(comm)
        self._allocate_rows()

    def state_dict(self) -> dict[str, Any]:
        """Return the checkpoint state, with this worker's published parameters. Called while no worker trains."""
        self._adopt_row()
        return super().state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._published = False
