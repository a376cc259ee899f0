"""Gossip, or decentralized SGD: each worker averages only with its neighbors in a graph.

    θ_p ← u(θ_p, g_p),   then every ``every`` steps   θ_q ← Σ_p W_qp θ_p

θ_p are worker p's parameters, u its optimizer and g_p the gradient of its share. W is doubly stochastic: its rows and
columns add up to 1 (`communication.graphs`). So an exchange keeps the mean of all θ_p. The larger W's spectral gap, the
faster they converge to it. All workers have the same weight, however many samples their shares hold. Momenta are not
exchanged.

Update first, then average. Lian et al. average the θ at which the gradient was taken and then apply that gradient
(Algorithm 1), so that both can happen at once: θ_q ← Σ_p W_qp θ_p − η g_q. Updating first costs this overlap, but is
stable at larger learning rates: on a quadratic of curvature h it needs η < 2/h, as SGD does, and theirs η < (1 +
λ_min(W))/h. On a complete graph it is the same as averaging after every step, and with ``every`` > 1 it is local SGD
over a graph.

``matching`` is AD-PSGD without its asynchrony. There a worker answers requests in the middle of a step; here the pairs
of each exchange are drawn beforehand, from the seed. A worker waits for its partner but never for the slowest worker,
no deadlock is possible, and every run gives the same result.

Papers: X. Lian, C. Zhang, H. Zhang, C.-J. Hsieh, W. Zhang & J. Liu (2017), Can decentralized algorithms outperform
centralized algorithms?, arXiv:1705.09056. One peer at a time: B. Ying, K. Yuan, Y. Chen, H. Hu, P. Pan & W. Yin (2021),
Exponential graph is provably efficient for decentralized deep training, arXiv:2110.13363. Pairs: X. Lian, W. Zhang, C.
Zhang & J. Liu (2018), Asynchronous decentralized parallel stochastic gradient descent, arXiv:1710.06952.

``compress`` is CHOCO-SGD. All neighbors of p keep the same estimate x̂_p of its parameters, and each exchange is

    q_p = s C(θ_p − x̂_p), sent;   x̂_p ← x̂_p + q_p;   m_p ← m_p + Σ_j W_pj q_j;   θ_p ← θ_p + γ (m_p − x̂_p)

with m_p = Σ_j W_pj x̂_j, so that a worker keeps two vectors however many neighbors it has (A. Koloskova, S. U. Stich &
M. Jaggi 2019, Decentralized stochastic optimization and gossip algorithms with compressed communication,
arXiv:1902.00340, algorithms 2 and 6). What is not sent remains in θ_p − x̂_p, so no other residual is needed. Since W
is doubly stochastic, Σ_p (m_p − x̂_p) = 0, and an exchange conserves Σ_p θ_p whatever C leaves out. All neighbors must
receive every q_p, so the graph has to stay the same, and a lost worker ends the run. The less C sends, the smaller
``gamma`` (γ) has to be. By default it is twice the fraction of values that is sent (`ratio`, `most`),
and at most 0.4, also for schemes that send all values. s is 1, or 1/(1 + ω) for schemes that are unbiased with variance
ω, which makes them contractions.

When a worker p is killed, the others go on, and a neighbor q adds the share W_qp to its own. On graphs whose edges go
both ways, W stays doubly stochastic. On ``exponential`` and ``one_peer``, whose edges go one way, the rows still add up
to 1, so the parameters of q remain a mean. The columns do not until the next synchronization, where the graph is
redrawn: workers that sent to p count for less and workers that received from p for more (½ and 1½ in a round of
``one_peer``). ``torus``, ``matching`` and graphs of a given ``degree`` do not always exist for one worker fewer, so
there the run ends.

Payload per rank and exchange: d · n elements, where d is the graph's degree; with compression d payloads.
Guarantee: an exchange conserves Σ_p θ_p, up to rounding. It approximates lockstep SGD.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal, get_args

import torch
from torch import Tensor

from manyhands._internal.number_checks import is_positive
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import Shape
from manyhands.communication.compression.compressor import Compressor, parse_compressor
from manyhands.communication.graphs import MixingRound
from manyhands.communication.reduction import reduce_into
from manyhands.errors import Problem
from manyhands.parallel.interfaces import Batch, PlanContext, Reference, Replica, Traffic, Worker
from manyhands.parallel.strategies.common.compressed import (
    CompressibleStrategy,
    PayloadCodec,
    get_buffer_layout,
    make_layout,
)
from manyhands.parallel.strategies.common.neighbors import GraphStrategy, NeighborWorker

Choice = Literal["ring", "torus", "exponential", "complete", "random_regular", "one_peer", "matching"]


def mix_(own: Tensor, rank: int, others: Mapping[int, Tensor], shares: Mapping[int, float]) -> None:
    """Overwrite this worker's parameters with the weighted sum of its own and its neighbors', added in rank order."""
    reduce_into(own, [own if p == rank else others[p] for p in shares], list(shares.values()))


def remove_lost_shares(shares: Mapping[int, float], rank: int, lost: Collection[int]) -> dict[int, float]:
    """Return a worker's row of the mixing matrix W with the lost neighbors' weights added to its own, keeping the sum
    1.

    If W is symmetric, the matrix of the remaining rows is symmetric and doubly stochastic, too.
    """
    remaining = {p: share for p, share in shares.items() if p not in lost}
    remaining[rank] += sum(share for p, share in shares.items() if p in lost)
    return remaining


@dataclass(frozen=True)
class Gossip(CompressibleStrategy, GraphStrategy):
    """Every ``every`` steps workers average with their neighbors in ``graph``; options: ``degree`` and ``seed`` (of
    random_regular), ``compress`` (what is sent instead of parameters), ``gamma`` (the step size of compressed
    averaging).
    """

    name: ClassVar[str] = "gossip"
    payload_description: ClassVar[str] = "differences of parameters are"
    supports_model_parallel: ClassVar[bool] = True
    paper: ClassVar[Reference] = Reference(
        "Lian, Zhang, Zhang, Hsieh, Zhang & Liu",
        "Can decentralized algorithms outperform centralized algorithms? A case study for decentralized parallel SGD",
        2017,
        "arXiv:1705.09056",
        survey="VI-A",
    )
    divergence_hint: ClassVar[str] = "with gossip, a denser graph= or a smaller every="
    choices: ClassVar[tuple[str, ...]] = get_args(Choice)

    graph: Choice = "ring"
    compress: str = "none"
    gamma: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        self._normalize_compress()
        if self.gamma is not None and not (is_positive(self.gamma) and self.gamma <= 1):
            raise ValueError(f"gamma={self.gamma}: the step size of compressed averaging must be above 0 and at most 1")
        if self.gamma is not None and not self.compresses:
            raise ValueError(
                f"gamma={self.gamma} without compress: it is the step size of compressed averaging; give compress= "
                "too, or leave gamma out"
            )

    @property
    def survives_worker_loss(self) -> bool:
        """Whether training continues after a worker is lost: the graph must exist for any size, and compression must be
        off, because only the neighbors of a lost worker know what it has sent so far.
        """
        return not self.compresses and super().survives_worker_loss

    @property
    def supports_adding_workers(self) -> bool:
        """Whether a worker can be added; as for `survives_worker_loss`, the graph must exist for any worker count."""
        return self.survives_worker_loss

    def traffic_for_shapes(self, shapes: Sequence[Shape], size: int, itemsize: int = 4) -> Traffic:
        """Return the traffic of sending the parameters, or a compressed payload, to each neighbor in every exchange."""
        dense = GraphStrategy.traffic(self, sum(map(math.prod, shapes)), size, itemsize)
        if not self.compresses:
            return dense
        return replace(dense, sent_B=dense.messages * self.compressor.payload_B(make_layout(shapes, itemsize)))

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Check that the graph exists for the number of workers; compression also needs fixed neighbors."""
        problems, asked = GraphStrategy.problems(self, setting), f"compress={self.compress} with {self.name}"
        if not self.compresses:
            return problems
        if self.graph in ("one_peer", "matching"):
            problems.append(
                Problem(
                    f"{asked}(graph={self.graph!r})",
                    "workers send the difference from what their neighbours already have, and in this graph the "
                    "neighbours change.",
                    "Use graph=ring, torus, exponential, random_regular or complete.",
                )
            )
        compressor_problems = self.find_compressor_problems(setting)
        problems += compressor_problems
        if not compressor_problems and not is_contractive(self.compressor):
            problems.append(
                Problem(
                    asked,
                    "each message must bring the neighbours' copy closer to the sender's parameters, and with "
                    f"{self.compressor} most do not.",
                    "Use top_k, strom, one_bit, int8, two_bit, qsgd, bfloat16, …",
                )
            )
        return problems

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return (ChocoWorker if self.compresses and comm.size > 1 else GossipWorker)(replica, comm, self)


#: γ if all values are sent, and the largest default. Of the values from 0.01 to 1 it was stable for schemes that
#: quantize, on a ring, an exponential and a complete graph of 8. For top-k 2δ was stable, with δ = 0.01 and 0.1 (it
#: breaks at 4δ to 10δ).
MAX_GAMMA = 0.4
#: Unbiased schemes with a larger variance become contractions that are too weak for `MAX_GAMMA`.
MAX_VARIANCE = 10.0


def is_contractive(compressor: Compressor) -> bool:
    """Return whether repeatedly sending compressed differences brings a receiver's copy closer to the original."""
    return compressor.is_contractive or (compressor.unbiased and compressor.variance(1 << 20) <= MAX_VARIANCE)


def get_default_gamma(compressor: Compressor) -> float:
    """Return CHOCO-SGD's default averaging step size γ: twice the fraction of values sent, at most `MAX_GAMMA`."""
    inner = parse_compressor(getattr(compressor, "of", compressor))
    return min(MAX_GAMMA, 2 * getattr(inner, "ratio", getattr(inner, "most", 1.0)))


class GossipWorker(NeighborWorker):
    """A worker that averages its parameters with its neighbors', weighted by its row of the mixing matrix."""

    def mix(self, i: int, mixing: MixingRound) -> None:
        own, rank = self.replica.pieces[i].flat, self.groups[i].rank
        others = {p: theta for p, (theta, _) in self.swap(i, mixing, own).items()}
        shares = mixing.get_incoming_weights(rank)
        mix_(own, rank, others, remove_lost_shares(shares, rank, self.broken[i]) if self.broken[i] else shares)


class ChocoWorker(NeighborWorker):
    """Sends compressed differences between its parameters and the estimate that its neighbors have of them."""

    derived_vectors: ClassVar[Mapping[str, str]] = {"known": "_known", "mean": "_mean"}

    def __init__(self, replica: Replica, comm: Communicator, strategy: Gossip) -> None:
        super().__init__(replica, comm, strategy)
        compressor, self._layouts = strategy.compressor, [get_buffer_layout(piece) for piece in replica.pieces]
        self._parcels = PayloadCodec(replica, comm, compressor, self._layouts, feedback=False)
        self._gamma = get_default_gamma(compressor) if strategy.gamma is None else strategy.gamma
        self._scales = [
            1.0 if compressor.is_contractive else 1 / (1 + compressor.variance(x.numel)) for x in self._layouts
        ]
        self._varies, self._most_B = compressor.variable, [compressor.payload_B(x) for x in self._layouts]
        flats = [piece.flat for piece in replica.pieces]
        self.allocate_messages(
            [flat.new_empty(n_B, dtype=torch.uint8) for flat, n_B in zip(flats, self._most_B, strict=True)]
        )
        self._known: list[Tensor] = []  # x̂_p; set in the first step, when all workers have the same parameters
        self._mean: list[Tensor] = []  # m_p

    def step(self, batch: Batch) -> Tensor:
        if not self._known:
            pieces, dtypes = self.replica.pieces, [x.dtype for x in self._layouts]
            self._known = [p.flat.detach().to(dtype).clone() for p, dtype in zip(pieces, dtypes, strict=True)]
            self._mean = [x.clone() for x in self._known]
        return super().step(batch)

    def mix(self, i: int, mixing: MixingRound) -> None:
        own, known, mean, rank = self.replica.pieces[i].flat, self._known[i], self._mean[i], self.groups[i].rank
        change = own.to(known.dtype) - known
        payload = self._parcels.pack_(i, change, copies=len(mixing.receivers(rank)))
        if self._varies:
            arrived = self.swap_payloads(i, mixing, payload, self._most_B[i])
        else:
            arrived = {p: payload_of_p for p, (payload_of_p, _) in self.swap(i, mixing, payload).items()}
        scale = self._scales[i]
        known.add_(change, alpha=scale)
        for p, share in mixing.get_incoming_weights(rank).items():
            mean.add_(change if p == rank else self._parcels.read(i, arrived[p]), alpha=scale * share)
        own.add_(mean - known, alpha=self._gamma)

    def state_dict(self) -> dict[str, Any]:
        """Return the checkpoint state, including the neighbors' estimate of this worker's parameters and the weighted
        mean of the estimates in its neighborhood.
        """
        return {**super().state_dict(), "compression": self._parcels.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._parcels.load_state_dict(state["compression"])
