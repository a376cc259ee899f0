"""Builds the topologies of `communication.graphs` as arrays of edges, which scale to more ranks than its dictionaries.

Regular graphs are the same, edge for edge. A random graph is replaced by another of the same degree.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from manyhands.communication import graphs
from manyhands.parallel.strategies.common.neighbors import GraphStrategy

#: One round: column p holds the ranks to which p sends, in rank order.
Receivers = NDArray[np.int64]

#: Graphs whose edges here differ from those of a real run.
REDRAWN_GRAPHS = (*graphs.GRAPHS_WITH_DEGREE, "matching")
#: Rounds of a matching before they repeat; a delay reaches all ranks in about log₂P of them.
MATCHING_ROUNDS = 32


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
