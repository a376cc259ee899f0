"""Stochastic gradient push: gossip along one-way edges, in which each worker pushes shares of its parameters (survey
§VI-A).

    z_p = x_p / w_p;   x_p ← x_p + Δ_p,  Δ_p = u(z_p, g_p) − z_p
    then every ``every`` steps   x_q ← Σ_p A_qp x_p,   w_q ← Σ_p A_qp w_p,   w_p = 1 at first

x_p is what worker p has received, and w_p the scalar weight that came with it. z_p are its *de-biased* parameters, at
which it computes its gradient g_p; u is its optimizer. A worker divides x_p and w_p into equal shares for itself and
its receivers, so the columns of A add up to 1. A worker that receives from many has a large x_p and an equally large
w_p. So no sender needs to know how many others push to its receiver.

Σ_p x_p and Σ_p w_p = P are conserved, and the workers agree on Σ x_p / Σ w_p. If all weights stay 1, as on circulant
graphs, this is `gossip`. The worker stores z and w; x is w · z.

Papers: M. Assran, N. Loizou, N. Ballas & M. Rabbat (2019), Stochastic gradient push for distributed deep learning,
arXiv:1811.10792, Algorithm 1. A. Nedić & A. Olshevsky (2016), Stochastic gradient-push for strongly convex functions on
time-varying directed graphs, arXiv:1406.2075.

When a worker is killed, the others go on. Its parameters, and what had already been sent to it, are lost together with
their weight. A sender that finds its receiver lost keeps the share and its weight. So the columns of A over the
remaining workers add up to 1, and a worker's z is a mean as before; that Σ_p w_p is no longer P does not matter. At the
next synchronization the graph is redrawn. With a ``degree``, which may be too large for fewer workers, the run ends.

Payload per rank and exchange: d · n elements to d receivers; the weight travels in the same message and is not counted.
Guarantee: an exchange conserves Σ_p x_p and Σ_p w_p, up to rounding. It approximates lockstep SGD.

There is no quantized push-sum: omitted values would keep their weight, which biases every average. Compress
``gossip(graph='exponential')`` instead.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, get_args

from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.graphs import MixingRound
from manyhands.communication.reduction import reduce_into
from manyhands.parallel.interfaces import Parameters, Reference, Replica, Worker
from manyhands.parallel.strategies.common.neighbors import GraphStrategy, NeighborWorker

Choice = Literal["one_peer", "exponential", "directed_ring", "random_directed"]


def merge_shares_(own: Tensor, rank: int, weight: float, others: Mapping[int, tuple[Tensor, float]]) -> float:
    """Set ``own`` to the sum of the kept and received parameter shares divided by the sum of their push-sum weights,
    and return that total weight. Shares are added in rank order.

    ``own`` and ``weight`` are the share that ``rank`` kept for itself, ``others`` those that arrived.
    """
    arrived = {**others, rank: (own, weight)}
    order = sorted(arrived)
    total = sum(arrived[p][1] for p in order)
    reduce_into(own, [arrived[p][0] for p in order])
    own.div_(total)
    return total


def count_kept_shares(mixing: MixingRound, rank: int, lost: Collection[int]) -> int:
    """Return how many equal shares of its parameters a worker keeps: its own, plus one for each lost receiver."""
    return 1 + sum(q in lost for q in mixing.receivers(rank))


@dataclass(frozen=True)
class PushSum(GraphStrategy):
    """Every ``every`` steps workers push shares of their parameters along a directed ``graph``; options: ``degree`` and
    ``seed`` (of random_directed).
    """

    name: ClassVar[str] = "push_sum"
    supports_model_parallel: ClassVar[bool] = True
    paper: ClassVar[Reference] = Reference(
        "Assran, Loizou, Ballas & Rabbat",
        "Stochastic gradient push for distributed deep learning",
        2019,
        "arXiv:1811.10792",
        survey="VI-A",
    )
    divergence_hint: ClassVar[str] = "with push_sum, a denser graph= or a smaller every="
    no_compression_reason: ClassVar[str] = (
        "a worker sends away a share of its parameters, and what compression left out of it would be lost."
    )
    choices: ClassVar[tuple[str, ...]] = get_args(Choice)

    graph: Choice = "one_peer"

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return PushSumWorker(replica, comm, self)


class PushSumWorker(NeighborWorker):
    """A worker that keeps a push-sum weight for each flat buffer; its model holds the de-biased parameters."""

    def __init__(self, replica: Replica, comm: Communicator, strategy: PushSum) -> None:
        super().__init__(replica, comm, strategy)
        self.weights = [1.0] * len(replica.pieces)

    def apply_local_update(self) -> None:
        """Apply the optimizer's update to the de-biased parameters, dividing the change by the push-sum weight."""
        pieces = self.replica.pieces
        uneven = [(piece.flat, piece.flat.clone(), w) for piece, w in zip(pieces, self.weights, strict=True) if w != 1]
        super().apply_local_update()
        for z, before, w in uneven:
            z.sub_(before).div_(w).add_(before)

    def mix(self, i: int, mixing: MixingRound) -> None:
        z, rank = self.replica.pieces[i].flat, self.groups[i].rank
        share = mixing.shares[rank][rank]  # all are equal
        pushed = share * self.weights[i]
        z.mul_(pushed)
        arrived = self.swap(i, mixing, z, pushed)
        shares = count_kept_shares(mixing, rank, self.broken[i])
        if shares > 1:
            z.mul_(shares)
        self.weights[i] = merge_shares_(z, rank, shares * pushed, arrived)

    def consensus(self) -> Parameters:
        """Return the mean of all workers' de-biased parameters, weighted by their push-sum weights."""
        if self.comm.size == 1:
            return super().consensus()
        mean = self.clone_parameters()
        with self.comm.count_as("consensus"):
            works = [g.all_reduce(z, weight=w) for g, z, w in zip(self.groups, mean, self.weights, strict=True)]
            for work in works:
                work.wait()
        return tuple(mean)

    def state_dict(self) -> dict[str, Any]:
        """Return the checkpoint state, including the push-sum weights."""
        return {**super().state_dict(), "weights": list(self.weights)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self.weights = list(state["weights"])
