"""Prices operations on a cluster: α + βn on its links, and collectives by the best algorithm of their kind.

n bytes, p ranks, α seconds of latency and 1/β bytes per second of the link, 1/γ bytes per second reduced:

    all_reduce       min(⌈lg p⌉ (α + nβ + nγ),  2⌈lg p⌉ α + 2(p−1)/p nβ + (p−1)/p nγ)    doubling, Rabenseifner
    reduce_scatter   ⌈lg p⌉ α + (p−1)/p n (β + γ)                                        recursive halving
    all_gather       ⌈lg p⌉ α + (p−1)/p nβ                                               recursive doubling
    broadcast        min(⌈lg p⌉ (α + nβ),  2⌈lg p⌉ α + 2(p−1)/p nβ)                      binomial tree, van de Geijn
    all_to_all       (p−1) α + (p−1)/p nβ                                                pairwise
    barrier          ⌈lg p⌉ α                                                            dissemination
    send, pull, push α + nβ

Thakur, Rabenseifner & Gropp (2005), Optimization of collective communication operations in MPICH, IJHPCA 19(1). Ranks
fill nodes in order. Collectives across nodes with several devices have two levels: reduce and scatter within a node,
exchange between nodes by all devices at once (each with its share of the port), and gather within a node. If the tensor
is one shared copy on one node, an all-gather is a barrier. A parameter server has its own port, which serves one
message after the other, so it is a queue.

Approximation: links are priced as if they had no other traffic, except for devices of a node that share a port.

On a machine that `manyhands calibrate` has measured, operations within a node are priced by the transport's curves
(`curve_prices`) if there are any. The formulas then only convert a curve to another number of ranks.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Hashable, Sequence

from manyhands.cluster import Cluster, Link
from manyhands.cluster.measured import COMMON_GATHER, REREAD, WOKEN, Curve
from manyhands.communication.counting import LOOKING
from manyhands.communication.transports.events import Operation
from manyhands.simulation.curve_prices import CURVE, EXTRAPOLATED, FORMULA, UNKNOWN, Curves, Priced, curves_of

#: Operations between a worker and a server's memory.
SERVED = ("pull", "push")


class Prices:
    """The seconds that operations take; before `begin` everything is free, so that setting up takes no time.

    ``transport``: use its measured curves, if the cluster has some; None: those of shared memory. A measured machine
    may have more workers than cores. ``here``: curves that replace those of the cluster, since they are newer, or
    measured at exactly the needed sizes.
    """

    def __init__(
        self, cluster: Cluster | None, workers: int, transport: str | None = None, here: Sequence[Curve] = ()
    ) -> None:
        self._cluster = cluster
        self._begun = False
        self._per_node = workers if cluster is None else cluster.devices_per_node
        self._gamma = 0.0
        self._links: dict[str, Link] = {}
        self._curves: Curves | None = None
        #: Seconds priced so far, by the source of the price.
        self.sources = {CURVE: 0.0, EXTRAPOLATED: 0.0, FORMULA: 0.0}
        #: The total error of those seconds, assuming that all errors have the same sign.
        self.spread_s = 0.0
        #: Seconds that a server's optimizer takes per byte of pushed gradient.
        self.serving_s_per_B = 0.0
        #: Seconds from the release of a server's lock until a waiting rank continues.
        self.woken_s = 0.0
        if cluster is not None and workers > 1:
            newer = {(curve.operation, curve.ranks) for curve in here}
            older = curves_of(cluster.measured, transport)
            measured = [*here, *(curve for curve in older if (curve.operation, curve.ranks) not in newer)]
            if measured:
                self._curves = Curves(measured, workers, self._per_node, self._form)
                self._per_node = max(self._per_node, workers)
                woken = self._curves.price(WOKEN, 0, 2)
                self.woken_s = 0.0 if woken is None else woken.seconds
            levels = ["between"] if not measured and cluster.nodes_for(workers) > 1 else []
            levels += ["within"] if min(workers, self._per_node) > 1 else []
            self._links = {level: cluster.link(level) for level in levels}
            memory, efficiency = cluster.device.memory_bandwidth.si, cluster.device.memory_efficiency
            self._gamma = 3 / (memory * (1.0 if efficiency is None else efficiency.si))  # two numbers read, one written
        self._collective = functools.lru_cache(maxsize=256)(self._price)
        self._message = functools.cache(self._price_message)
        self._to_servers = "between" if "between" in self._links else "within"

    def begin(self) -> None:
        """From now on, operations take time."""
        self._begun = True

    def __call__(self, operation: Operation) -> float:
        """Seconds of ``operation``, counted from the arrival of the last rank."""
        if not self._links or not self._begun or operation.purpose in LOOKING:
            return 0.0
        if operation.name in SERVED:
            priced = self._message(operation.name, operation.payload_B, self._to_servers)
        elif operation.name == "send":
            a, b = operation.ranks
            level = "within" if a // self._per_node == b // self._per_node else "between"
            priced = self._message(operation.name, operation.payload_B, level)
        else:
            priced = self._collective(operation)
        seconds, spread_s, source = priced
        if operation.name == "push":
            seconds += self.serving_s_per_B * operation.payload_B
        self.sources[source] += seconds
        self.spread_s += spread_s
        return seconds

    def queue(self, operation: Operation) -> Hashable | None:
        """What the operation occupies: the server's port, or None."""
        return operation.destination if operation.name in SERVED else None

    def _price_message(self, name: str, size_B: int, level: str) -> Priced:
        priced = None if self._curves is None else self._curves.price(name, size_B, 2)
        return priced or _by_formula(self._links[level].seconds(size_B))

    def _price(self, operation: Operation) -> Priced:
        priced = None
        if self._curves is not None:
            priced = self._curves.price(operation.name, operation.payload_B, operation.size, common=operation.common)
        return priced or _by_formula(self._by_closed_form(operation))

    def _form(self, name: str, n: float, ranks: int) -> float:
        """The formula for one node, which `Curves` needs."""
        link = self._links["within"]
        if name == REREAD:
            return (ranks - 1) / ranks * n / link.bandwidth_Bps()
        if name in (*SERVED, "send"):
            return link.seconds(n)
        return _flat("barrier" if name == COMMON_GATHER else name, n, ranks, link, 1, self._gamma)

    def _by_closed_form(self, operation: Operation) -> float:
        name, n, gamma = operation.name, operation.payload_B, self._gamma
        nodes = {rank // self._per_node for rank in operation.ranks}
        p, m = operation.size, len(nodes)
        d = -(-p // m)
        if m == 1 and operation.common and name == "all_gather":
            name = "barrier"
        if m == 1 or d == 1:
            return _flat(name, n, p, self._links["between" if m > 1 else "within"], 1, gamma)
        within, between = self._links["within"], self._links["between"]
        if name == "all_to_all":
            return _flat(name, n, p, between, d, gamma)
        if name == "all_reduce":
            within_s = _flat("reduce_scatter", n, d, within, 1, gamma) + _flat("all_gather", n, d, within, 1, gamma)
            return within_s + _flat(name, n / d, m, between, d, gamma)
        part = n / d if name in ("reduce_scatter", "all_gather") else n
        return _flat(name, n, d, within, 1, gamma) + _flat(name, part, m, between, d if part < n else 1, gamma)


def _by_formula(seconds: float) -> Priced:
    return Priced(seconds, UNKNOWN * seconds, FORMULA)


def _flat(name: str, n: float, p: int, link: Link, users: int, gamma: float) -> float:
    """The formula for one level of links; ``users`` devices of a node send at the same time."""
    alpha, beta = link.latency.si, 1 / link.bandwidth_Bps(users)
    rounds, fraction = math.ceil(math.log2(p)) if p > 1 else 0, (p - 1) / p
    match name:
        case "all_reduce":
            doubling = rounds * (alpha + n * (beta + gamma))
            return min(doubling, 2 * rounds * alpha + fraction * n * (2 * beta + gamma))
        case "reduce_scatter":
            return rounds * alpha + fraction * n * (beta + gamma)
        case "all_gather":
            return rounds * alpha + fraction * n * beta
        case "broadcast":
            return min(rounds * (alpha + n * beta), 2 * rounds * alpha + 2 * fraction * n * beta)
        case "all_to_all":
            return (p - 1) * alpha + fraction * n * beta
        case _:
            return rounds * alpha
