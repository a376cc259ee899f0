"""Simulates workers that exchange messages with graph neighbors, by running one rank and tracking a clock for each.

The strategy's code runs as one of two ranks. When it sends to the other, every worker sends a message of that size to
each of its neighbors in the graph of the full size; when it receives, every worker waits for all of its senders:

    send      for each neighbor q in turn:   T_p ← T_p + cost(p, q);   A_q ← max(A_q, T_p)
    receive   T_q ← max(T_q, A_q)

Guarantee: on regular graphs the same clocks as if every rank ran by itself, up to rounding. Approximations: random
graphs are drawn anew, and on the complete graph each worker's messages are spread evenly over its sending.
"""

import functools
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from manyhands.communication import graphs
from manyhands.communication.communicator import DONE, Received, Work
from manyhands.communication.compression.compressor import Compressor
from manyhands.parallel.strategies.common.neighbors import GraphStrategy
from manyhands.planning.simulation.costs.compute import ComputeClock
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.result import SimulationOutcome
from manyhands.planning.simulation.sized import run as sized_run
from manyhands.planning.simulation.sized.folded import AllRanks, FoldedCommunicator, Vector

#: One round: column p holds the ranks to which p sends, in rank order.
Receivers = NDArray[np.int64]

#: Graphs whose edges here differ from those of a real run.
REDRAWN_GRAPHS = (*graphs.GRAPHS_WITH_DEGREE, "matching")
#: Rounds of a matching before they repeat; a delay reaches all ranks in about log₂P of them.
MATCHING_ROUNDS = 32


class GraphCommunicator(FoldedCommunicator):
    """A simulated communicator that acts as rank 0 of two, and applies each send and receive to the clocks of all
    workers along the graph's edges.
    """

    def __init__(self, strategy: GraphStrategy, workers: int, prices: ExchangeCosts, *, shares_memory: bool) -> None:
        super().__init__(2, prices, alike=False, shares_memory=shares_memory)
        self._prices, self._every, self._everyone = prices, strategy.every, AllRanks(range(workers))
        self.clocks, self.wait_s, self._arrivals = np.zeros(workers), np.zeros(workers), np.zeros(workers)
        self._ranks = np.arange(workers)
        self._sent: list[Tensor] = []
        self._sent_after_s = functools.cache(self._estimate_round)
        self.rounds = build_edge_rounds(strategy, workers)
        self.degree = workers - 1 if self.rounds is None else len(self.rounds[0])

    def _estimate_round(self, number: int, size_B: int) -> Vector:
        """Compute when each rank has sent each of its messages; on the complete graph, only its last one."""
        ranks, sends_s = self._ranks, functools.partial(self._prices.sends_s, size_B)
        if self.rounds is not None:
            return np.cumsum([sends_s(ranks, receivers) for receivers in self.rounds[number]], axis=0)
        sites = np.split(ranks, ranks[:: self._prices.per_site][1:])
        middles = [site[len(site) // 2] for site in sites]
        totals_s = [sends_s(np.full(self.degree, p), np.delete(ranks, p)).sum() for p in middles]
        return np.repeat(totals_s, [len(site) for site in sites])[None]

    def _send(self, x: Tensor, to: int, tag: int) -> Work:
        number = 0 if self.rounds is None else (self.step or 0) // self._every % len(self.rounds)
        after_s = self._sent_after_s(number, x.nbytes)
        if self.rounds is None:
            last = np.argmax(self.clocks + after_s[0])
            self._arrivals = self.clocks[last] + after_s[0, last] * (self._ranks + 1) / len(self._ranks)
        else:
            for receivers, seconds in zip(self.rounds[number], after_s, strict=True):
                np.maximum.at(self._arrivals, receivers, self.clocks + seconds)
        self.clocks = self.clocks + after_s[-1]
        self.counters.communicate_s += float(after_s[-1, 0])
        self._sent.append(x)
        return DONE

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        began, self.clocks = self.clocks, np.maximum(self.clocks, self._arrivals)
        self.wait_s += self.clocks - began
        return Received(1, like.copy_(self._sent.pop(0)))


@dataclass(frozen=True)
class _GraphComputeClock(ComputeClock):
    """A compute clock that charges for decoding one payload per graph neighbor whenever the strategy decodes one."""

    degree: int

    def code(self, compressor: Compressor, numel: int, encoded: float, decoded: float) -> float:
        return super().code(compressor, numel, encoded, decoded if encoded else decoded * self.degree)


def run(sized: sized_run.SizedRun, prices: ExchangeCosts) -> SimulationOutcome:
    """Simulate a run of two or more workers, whose strategy exchanges messages over a graph."""
    strategy = sized.strategy
    assert isinstance(strategy, GraphStrategy)
    comm = GraphCommunicator(strategy, sized.workers, prices, shares_memory=sized.shares_memory)
    pair = replace(strategy, graph=strategy.choices[0], degree=None)
    pace = _GraphComputeClock(sized.cost, sized.delays.rows(), comm.elapse, comm.degree)
    outcome = sized_run.run_on_one_rank(replace(sized, strategy=pair), comm, pace, prices, None)
    outcome.how = "graph"
    outcome.clocks.sent_B *= comm.degree
    if comm.rounds is None:
        outcome.approximations.append("a worker's messages to all others leave at even intervals")
    elif strategy.graph in REDRAWN_GRAPHS:
        outcome.approximations.append("the graph is another random one of the same degree")
    return outcome


# -- edges -------------------------------------------------------------------------------------------------------------
# Builds the topologies of `communication.graphs` as arrays of edges, which scale to more ranks than its dictionaries.
#
# Regular graphs are the same, edge for edge. A random graph is replaced by another of the same degree.


def build_edge_rounds(strategy: GraphStrategy, size: int) -> list[Receivers] | None:
    """Build an array of each rank's receivers for every communication round of the strategy's graph (two or more
    ranks). Return None for the complete graph, which has too many edges.
    """
    if strategy.graph == "complete":
        return None
    return [np.sort(receivers, axis=0) for receivers in _iter_rounds(strategy, size)]


def _iter_rounds(strategy: GraphStrategy, size: int) -> Iterator[Sequence[NDArray[np.int64]]]:
    ranks, generator = np.arange(size), np.random.default_rng(strategy.seed)
    powers = [2**k for k in range((size - 1).bit_length())]
    degree = strategy.degree or graphs.default_degree(strategy.graph, size)
    match strategy.graph:
        case "ring":
            yield [(ranks + hop) % size for hop in {1, size - 1}]
        case "directed_ring":
            yield [(ranks + 1) % size]
        case "exponential":
            yield [(ranks + hop) % size for hop in powers]
        case "one_peer":
            yield from ([(ranks + hop) % size] for hop in powers)
        case "torus":
            grid = ranks.reshape(graphs.compute_torus_sides(size))
            yield [np.roll(grid, hop, dim).ravel() for dim, side in enumerate(grid.shape) for hop in {1, side - 1}]
        case "matching":
            yield from ([_draw_cycles(generator, size, 2)] for _ in range(MATCHING_ROUNDS))
        case "random_regular":
            trips = [_draw_cycles(generator, size, size) for _ in range(degree // 2)]
            pairs = [_draw_cycles(generator, size, 2)] if degree % 2 else []
            yield list(itertools.chain(trips, map(np.argsort, trips), pairs))
        case "random_directed":
            yield [
                _draw_cycles(generator, size, size),
                *((ranks + generator.integers(1, size, (degree - 1, size))) % size),
            ]
        case _:
            yield from (list(np.array([m.receivers(p) for p in range(size)]).T) for m in strategy.rounds(size))


def _draw_cycles(generator: np.random.Generator, size: int, length: int) -> NDArray[np.int64]:
    """Return each rank's successor, if the ranks form random cycles of this length."""
    order = generator.permutation(size).reshape(-1, length)
    following = np.empty(size, dtype=np.int64)
    following[order] = np.roll(order, 1, axis=1)
    return following


def count_cross_site_senders(strategy: GraphStrategy, size: int, per_site: int) -> int:
    """Estimate how many ranks of the first site send to another site if each picks one graph neighbor; at least 1."""
    rounds = build_edge_rounds(strategy, size)
    share = 1 - per_site / size if rounds is None else np.mean([r[:, :per_site] >= per_site for r in rounds])
    return max(1, round(float(share) * per_site))
