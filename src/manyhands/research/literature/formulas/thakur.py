"""Times of collective operations by algorithm, from costs per message (α), per byte sent (β) and per byte reduced (γ).

R. Thakur, R. Rabenseifner, W. Gropp 2005, "Optimization of Collective Communication Operations in MPICH", IJHPCA 19(1),
49-66. The ring all-reduce is P. Patarasuk, X. Yuan 2009, "Bandwidth optimal all-reduce algorithms for clusters of
workstations", JPDC 69(2), 117-124.

n is the size in bytes of the whole vector: the gathered one of an all-gather, the summed one of a reduce-scatter. Ranks
send and receive at the same time, and all ranks do the same. If the number of ranks is not a power of two, halving and
doubling first fold the ranks beyond the last power into others, as in the paper. The cost of that fold is derived here,
and checked against a rank-by-rank simulation.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

from manyhands._internal.registry import Reference
from manyhands.errors import UnknownName


@dataclass(frozen=True)
class HopCost:
    """The cost of a message between two ranks: latency (α), time per byte sent (β) and per byte reduced (γ)."""

    latency_s: float
    s_per_B: float
    reduce_s_per_B: float = 0.0

    def cost(self, messages: float, sent_B: float, reduced_B: float = 0.0) -> float:
        """Return the seconds for a series of messages, given their number and the total bytes sent and reduced."""
        return self.latency_s * messages + self.s_per_B * sent_B + self.reduce_s_per_B * reduced_B


def ring_all_reduce_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of a ring all-reduce, which sends the fewest bytes but the most messages: 2(p−1)α +
    2(p−1)/p·nβ + (p−1)/p·nγ.
    """
    fraction = (ranks - 1) / ranks
    return hop.cost(2 * (ranks - 1), 2 * fraction * size_B, fraction * size_B)


def ring_reduce_scatter_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of a ring reduce-scatter: (p−1)α + (p−1)/p·n(β + γ)."""
    fraction = (ranks - 1) / ranks
    return hop.cost(ranks - 1, fraction * size_B, fraction * size_B)


def ring_all_gather_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of a ring all-gather: (p−1)α + (p−1)/p·nβ."""
    return hop.cost(ranks - 1, (ranks - 1) / ranks * size_B)


def recursive_doubling_all_reduce_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of an all-reduce by recursive doubling: log₂p·(α + n(β + γ)).

    It has the fewest messages, for small vectors. A fold adds two messages.
    """
    doublings, fold = _split_power_of_two(ranks)
    return hop.cost(doublings + 2 * fold, (doublings + 2 * fold) * size_B, (doublings + fold) * size_B)


def recursive_halving_reduce_scatter_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of a reduce-scatter by recursive halving: log₂p·α + (p−1)/p·n(β + γ).

    A fold adds the whole vector before and one slice after it.
    """
    doublings, fold = _split_power_of_two(ranks)
    fraction = _halving_sent_fraction(ranks) + fold
    return hop.cost(doublings + 2 * fold, (fraction + fold / ranks) * size_B, fraction * size_B)


def recursive_doubling_all_gather_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of an all-gather by recursive doubling (halving in reverse): log₂p·α + (p−1)/p·nβ."""
    doublings, fold = _split_power_of_two(ranks)
    return hop.cost(doublings + 2 * fold, (_halving_sent_fraction(ranks) + fold + fold / ranks) * size_B)


def rabenseifner_all_reduce_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of an all-reduce by halving, then doubling: 2·log₂p·α + 2(p−1)/p·nβ + (p−1)/p·nγ.

    A fold adds two whole vectors.
    """
    doublings, fold = _split_power_of_two(ranks)
    fraction = (2**doublings - 1) / 2**doublings
    return hop.cost(2 * doublings + 2 * fold, 2 * (fraction + fold) * size_B, (fraction + fold) * size_B)


def binomial_broadcast_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of a broadcast along a binomial tree: ⌈log₂p⌉·(α + nβ)."""
    depth = _tree_depth(ranks)
    return hop.cost(depth, depth * size_B)


def binomial_reduce_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of a reduce along a binomial tree: ⌈log₂p⌉·(α + n(β + γ))."""
    depth = _tree_depth(ranks)
    return hop.cost(depth, depth * size_B, depth * size_B)


def scatter_gather_broadcast_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of van de Geijn's broadcast, for large vectors: (⌈log₂p⌉ + p−1)α + 2(p−1)/p·nβ."""
    return hop.cost(_tree_depth(ranks) + ranks - 1, 2 * (ranks - 1) / ranks * size_B)


def bruck_all_gather_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of Bruck's all-gather, for any number of ranks: ⌈log₂p⌉·α + (p−1)/p·nβ."""
    return hop.cost(_tree_depth(ranks), (ranks - 1) / ranks * size_B)


def pairwise_all_to_all_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of a pairwise all-to-all: (p−1)α + (p−1)/p·nβ for n bytes per rank, its own included."""
    return hop.cost(ranks - 1, (ranks - 1) / ranks * size_B)


def bruck_all_to_all_s(size_B: float, ranks: int, hop: HopCost) -> float:
    """Estimate the seconds of Bruck's all-to-all, for small vectors and powers of two: ⌈log₂p⌉·(α + n/2·β)."""
    return hop.cost(_tree_depth(ranks), _tree_depth(ranks) * size_B / 2)


ALL_REDUCES: dict[str, Callable[[float, int, HopCost], float]] = {
    "ring": ring_all_reduce_s,
    "recursive_doubling": recursive_doubling_all_reduce_s,
    "rabenseifner": rabenseifner_all_reduce_s,
}


def all_reduce_s(size_B: float, ranks: int, hop: HopCost, *, algorithm: str | None = None) -> float:
    """Return the seconds of an all-reduce by ``algorithm`` (ring, recursive_doubling, rabenseifner); None: the fastest
    one.
    """
    if ranks == 1:
        return 0.0
    if algorithm is not None and algorithm not in ALL_REDUCES:
        raise UnknownName("all-reduce", algorithm, ALL_REDUCES)
    return min(f(size_B, ranks, hop) for name, f in ALL_REDUCES.items() if algorithm in (None, name))


vars(all_reduce_s)["paper"] = Reference(
    "R. Thakur, R. Rabenseifner, W. Gropp",
    "Optimization of collective communication operations in MPICH",
    2005,
    "IJHPCA 19(1), 49-66",
    survey="VI-B",
)


def _tree_depth(ranks: int) -> int:
    return math.ceil(math.log2(ranks))


def _split_power_of_two(ranks: int) -> tuple[int, int]:
    """Return ⌊log₂⌋ of the number of ranks, and a flag that is 1 if that number is not a power of two."""
    doublings = ranks.bit_length() - 1
    return doublings, int(ranks != 2**doublings)


def _halving_sent_fraction(ranks: int) -> float:
    """Return the fraction of the vector that a rank sends over all steps of a recursive-halving reduce-scatter.

    Each time it is the heavier of two blocks, with the ranks that were folded into it.
    """
    doublings, _ = _split_power_of_two(ranks)
    extra = ranks - (1 << doublings)
    return sum((1 << bit) + min(extra, 1 << bit) for bit in range(doublings)) / ranks
