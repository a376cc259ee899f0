"""Communication graphs for gossip averaging over P ranks. In each round, rank q replaces its vector by a weighted sum
of its own and its neighbors' vectors: x_q ← Σ_p W_qp x_p.

W_qp is the share of rank p's vector in what rank q holds afterwards. A graph is a tuple of rounds that are used in
turn; in each, every rank sends to d others. All columns of W add up to 1, so that Σ_p x_p is conserved. If all rows do
too (W is *doubly stochastic*), every x_p tends to the mean; otherwise x_p / w_p does (`strategies.push_sum`).

    graph             rounds     d           W               gap of a period
    ring              1          2           1/3             ⅔ (1 − cos 2π/P)
    torus             1          2 to 4      1/(d+1)         P = a·b with a, b ≥ 2, as square as can be
    complete          1          P−1         1/P             1
    random_regular    1          given       1/(d+1)         of a random graph: bounded from below as P grows
    exponential       1          ⌈log₂P⌉     1/(d+1)         2/(1 + ⌈log₂P⌉) for even P     to p + 2^k for all k
    one_peer          ⌈log₂P⌉    1           1/2             1 for P = 2^k: the exact mean  to p + 2^k in round k
    matching          P−1        1           1/2             for even P; every pair occurs once a period
    directed_ring     1          1           1/2             to p + 1
    random_directed   1          given       1/(d+1)         columns add up to 1, rows do not

The gap is 1 − |λ₂| of the product of all rounds: disagreement shrinks as (1 − gap)^periods. Exponential graphs are
circulant, hence doubly stochastic for every P; if P is not a power of two, ``one_peer`` still tends to the mean but
does not reach it.

Papers: X. Lian et al. (2017), arXiv:1705.09056 (ring); B. Ying et al. (2021), arXiv:2110.13363 (exponential and
one-peer, their Proposition 1 and Lemma 1); M. Assran et al. (2019), arXiv:1811.10792 (both, for push-sum); L. Xiao, S.
Boyd & S.-J. Kim (2007), Distributed average consensus with least-mean-square deviation (Metropolis weights).
``matching`` is a round-robin tournament by the circle method.
"""

import functools
import inspect
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

import torch
from jaxtyping import Float64
from torch import Tensor

from manyhands.errors import BadInput


@dataclass(frozen=True)
class MixingRound:
    """The weights of one gossip averaging round: ``shares[p][q]`` is the fraction of rank p's vector that rank q takes,
    including q = p.
    """

    shares: tuple[Mapping[int, float], ...]

    @property
    def size(self) -> int:
        """The number of ranks, P."""
        return len(self.shares)

    def receivers(self, rank: int) -> tuple[int, ...]:
        """Return the ranks to which ``rank`` sends, in rank order."""
        return tuple(sorted(q for q in self.shares[rank] if q != rank))

    def get_incoming_weights(self, rank: int) -> dict[int, float]:
        """Return the weight that ``rank`` gives to each vector it averages, by source rank and including its own."""
        return {p: receivers[rank] for p, receivers in enumerate(self.shares) if rank in receivers}

    def matrix(self) -> Float64[Tensor, "p p"]:
        """Return the dense mixing matrix W, where ``W[q, p]`` is the fraction of rank p's vector that rank q takes."""
        w = torch.zeros(self.size, self.size, dtype=torch.float64)
        for p, receivers in enumerate(self.shares):
            for q, share in receivers.items():
                w[q, p] = share
        return w


#: The rounds of a graph, used in turn.
Graph = tuple[MixingRound, ...]


# -- weights -----------------------------------------------------------------------------------------------------------


def make_uniform_weights(receivers: Sequence[Collection[int]]) -> MixingRound:
    """Build a gossip round in which each rank splits its vector equally among itself and its receivers, so that the
    columns of the mixing matrix add up to 1.

    So do the rows if all ranks send to and receive from equally many.
    """
    return MixingRound(
        tuple(dict.fromkeys(sorted({p, *targets}), 1.0 / len({p, *targets})) for p, targets in enumerate(receivers))
    )


def make_metropolis_weights(neighbors: Sequence[Collection[int]]) -> MixingRound:
    """Compute Metropolis weights, which are doubly stochastic on any undirected graph.

    W_qp = 1 / (1 + max(d_p, d_q)) between neighbors, and a rank keeps the rest.

    ``neighbors`` is symmetric: an undirected graph. If all ranks have d neighbors, every share is 1/(d+1).
    """
    degrees = [len(set(adjacent) - {p}) for p, adjacent in enumerate(neighbors)]
    shares = []
    for p, adjacent in enumerate(neighbors):
        own = 1.0 / (1 + degrees[p])
        outgoing = {q: 1.0 / (1 + max(degrees[p], degrees[q])) for q in set(adjacent) - {p}}
        if any(p not in neighbors[q] for q in outgoing):
            raise ValueError(
                f"a neighbor of rank {p} does not name it: Metropolis weights need edges in both directions"
            )
        outgoing[p] = own + sum(own - share for share in outgoing.values())
        shares.append(dict(sorted(outgoing.items())))
    return MixingRound(tuple(shares))


def _circulant(size: int, hops: Collection[int]) -> MixingRound:
    return make_uniform_weights([[(p + hop) % size for hop in hops] for p in range(size)])


# -- graphs: doubly stochastic -----------------------------------------------------------------------------------------


def ring(size: int) -> Graph:
    """Build the graph in which each rank exchanges with the two ranks next to it."""
    return (make_metropolis_weights([{(p - 1) % size, (p + 1) % size} for p in range(size)]),)


def torus(size: int) -> Graph:
    """Build a grid of a × b ranks that wraps around; each rank exchanges with its neighbors along both sides."""
    a, b = compute_torus_sides(size)
    neighbors = []
    for p in range(size):
        y, x = divmod(p, b)
        neighbors.append({(y + 1) % a * b + x, (y - 1) % a * b + x, y * b + (x + 1) % b, y * b + (x - 1) % b})
    return (make_metropolis_weights(neighbors),)


def compute_torus_sides(size: int) -> tuple[int, int]:
    """Factor ``size`` into a × b, with a ≤ b and as close to each other as possible."""
    a = max(a for a in range(1, size + 1) if size % a == 0 and a * a <= size)
    return a, size // a


def complete(size: int) -> Graph:
    """Build the graph in which every rank exchanges with all others, so that one exchange gives the exact mean."""
    return (make_metropolis_weights([range(size)] * size),)


def random_regular(size: int, degree: int, seed: int = 0) -> Graph:
    """Build a connected random graph with ``degree`` neighbors per rank; it mixes fast at a cost independent of P.

    Starts from a regular circulant graph and swaps the ends of random pairs of edges, which changes no degree.
    """
    rng = random.Random(seed)
    neighbors = [{(p + hop) % size for hop in _balanced_hops(size, degree)} for p in range(size)]
    edges = [(p, q) for p in range(size) for q in sorted(neighbors[p]) if p < q]
    while True:
        for _ in range(SWAPS_PER_EDGE * len(edges)):
            _swap_ends(edges, neighbors, rng)
        graph = (make_metropolis_weights(neighbors),)
        if is_connected(graph):
            return graph


#: Swap attempts per edge: many times more than needed to forget the start (each attempt uses two edges). Not tuned.
SWAPS_PER_EDGE = 10


def _balanced_hops(size: int, degree: int) -> list[int]:
    """Return the neighbor offsets ±1, ±2, … of a regular circulant graph, plus ``size // 2`` if ``degree`` is odd."""
    hops = [h for hop in range(1, degree // 2 + 1) for h in (hop, -hop)]
    return [*hops, size // 2] if degree % 2 else hops


def _swap_ends(edges: list[tuple[int, int]], near: list[set[int]], rng: random.Random) -> None:
    """Replace edges a–b and c–d by a–d and c–b, unless one of those exists already."""
    i = rng.randrange(len(edges))
    j = rng.randrange(len(edges))
    (a, b), (c, d) = edges[i], edges[j]
    if rng.random() < 0.5:
        c, d = d, c
    if len({a, b, c, d}) < 4 or d in near[a] or b in near[c]:
        return
    for p, old, new in ((a, b, d), (b, a, c), (c, d, b), (d, c, a)):
        near[p].remove(old)
        near[p].add(new)
    edges[i] = (a, d)
    edges[j] = (c, b)


def exponential(size: int) -> Graph:
    """Build the graph in which each rank sends to the ranks 1, 2, 4, 8 … after it."""
    return (_circulant(size, _list_powers_of_two(size)),)


def one_peer(size: int) -> Graph:
    """Build the one-peer exponential graph: ⌈log₂ size⌉ rounds; in round k each rank sends to the rank 2^k ahead."""
    return tuple(_circulant(size, [hop]) for hop in _list_powers_of_two(size)) or (_circulant(size, []),)


def _list_powers_of_two(size: int) -> list[int]:
    return [2**k for k in range((size - 1).bit_length())]


def matching(size: int, seed: int = 0) -> Graph:
    """Build a gossip schedule of ``size`` − 1 rounds of disjoint rank pairs; each pair occurs once, in seeded order."""
    rng = random.Random(seed)
    order = rng.sample(range(size), size)
    last = size - 1
    rounds = []
    for r in range(last):
        pairs = [(last, r), *(((r + i) % last, (r - i) % last) for i in range(1, size // 2))]
        neighbors: list[set[int]] = [set() for _ in range(size)]
        for a, b in pairs:
            neighbors[order[a]].add(order[b])
            neighbors[order[b]].add(order[a])
        rounds.append(make_metropolis_weights(neighbors))
    rng.shuffle(rounds)
    return tuple(rounds) or ring(size)


# -- graphs: one way ---------------------------------------------------------------------------------------------------


def directed_ring(size: int) -> Graph:
    """Build the graph in which each rank sends only to the next one."""
    return (_circulant(size, {1 % size}),)


def random_directed(size: int, degree: int, seed: int = 0) -> Graph:
    """Build a graph in which each rank sends to ``degree`` others drawn from ``seed``; in-degrees vary.

    One of them is the next on a random round trip, which connects all ranks.
    """
    rng = random.Random(seed)
    trip = rng.sample(range(size), size)
    receivers: list[list[int]] = [[] for _ in range(size)]
    for i, p in enumerate(trip):
        following = trip[(i + 1) % size]
        others = [q for q in range(size) if q not in (p, following)]
        receivers[p] = [following, *rng.sample(others, degree - 1)]
    return (make_uniform_weights(receivers),)


#: All graphs by name. Each function takes the number of ranks, and degree and seed where it is random.
GRAPHS: dict[str, Callable[..., Graph]] = {
    "ring": ring,
    "torus": torus,
    "exponential": exponential,
    "complete": complete,
    "random_regular": random_regular,
    "one_peer": one_peer,
    "matching": matching,
    "directed_ring": directed_ring,
    "random_directed": random_directed,
}

#: Graphs whose degree can be chosen.
GRAPHS_WITH_DEGREE = ("random_regular", "random_directed")


@functools.lru_cache(maxsize=256)
def build_graph(graph: str, size: int, degree: int | None = None, seed: int = 0) -> Graph:
    """Build the named graph for ``size`` ranks; raise `BadInput` if `find_graph_problem` finds a problem."""
    reason = find_graph_problem(graph, size, degree)
    if reason is not None:
        raise BadInput(f"a graph {graph!r} over {size} ranks: {' '.join(reason)}")
    if size == 1:
        return (make_uniform_weights([[]]),)
    options = {"degree": default_degree(graph, size) if degree is None else degree, "seed": seed}
    make = GRAPHS[graph]
    return make(size, **{name: options[name] for name in inspect.signature(make).parameters if name in options})


def default_degree(graph: str, size: int) -> int:
    """Return the lowest degree that connects a large random graph well and that ``size`` ranks allow."""
    if graph == "random_directed":
        return min(2, size - 1)
    return min(3 if size % 2 == 0 else 4, size - 1)


def find_graph_problem(graph: str, size: int, degree: int | None = None) -> tuple[str, str] | None:
    """Return the violated rule and a suggested fix if the graph does not exist, else None. One rank needs no graph."""
    if size == 1:
        return None
    if graph == "torus" and compute_torus_sides(size)[0] == 1:
        return f"each side of a torus needs at least 2 ranks, and {size} is prime.", "Use graph='ring' or 'one_peer'."
    if graph == "matching" and size % 2:
        return f"{size} ranks cannot all be in pairs.", "Use graph='one_peer', or an even number of workers."
    if graph not in GRAPHS_WITH_DEGREE or degree is None:
        return None
    if degree >= size:
        return f"a rank has only {size - 1} others to exchange with.", f"Use degree={size - 1} or less."
    if graph == "random_regular" and degree * size % 2:
        rule = f"{size} ranks of degree {degree} make {degree * size} ends of edges, which must be an even number."
        return rule, f"Use degree={degree - 1 if degree > 2 else degree + 1}, or an even number of workers."
    if graph == "random_regular" and degree == 1 and size > 2:
        return "with one neighbor each, the ranks form pairs that never hear of each other.", "Use degree=2 or more."
    return None


def supports_any_size(graph: str, degree: int | None = None) -> bool:
    """Return whether the graph exists for every number of ranks, so that it can be drawn again when ranks are lost."""
    return graph not in ("torus", "matching") and (graph not in GRAPHS_WITH_DEGREE or degree is None)


# -- how fast a graph mixes --------------------------------------------------------------------------------------------


def compute_diameter(graph: Graph) -> int | None:
    """Count the gossip rounds that data needs, in the worst case, to reach all ranks from any rank and starting round.

    None if it never does, because the graph does not connect its ranks.
    """
    longest = 0
    for start in range(len(graph)):
        count = _count_exchanges(graph, start)
        if count is None:
            return None
        longest = max(longest, count)
    return longest


def _count_exchanges(graph: Graph, start: int) -> int | None:
    size = graph[0].size
    known = [1 << p for p in range(size)]
    all_ranks = (1 << size) - 1
    count = 0
    # If a whole period spreads nothing new, no later one will.
    while any(mask != all_ranks for mask in known):
        before = list(known)
        for _ in graph:
            known, previous = [0] * size, known
            for p, receivers in enumerate(graph[(start + count) % len(graph)].shares):
                for q in receivers:
                    known[q] |= previous[p]
            count += 1
            if all(mask == all_ranks for mask in known):
                return count
        if known == before:
            return None
    return count


def is_connected(graph: Graph) -> bool:
    """Return whether data from any rank eventually reaches all others."""
    return compute_diameter(graph) is not None
