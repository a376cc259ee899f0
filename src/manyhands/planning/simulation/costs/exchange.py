"""Models communication time on a cluster: latency plus bytes over bandwidth (α + βn) for each link, and the fastest
standard algorithm for each collective.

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

Sites are a third level: reduce and scatter within a site, exchange between sites, gather. A site has one link to the
others. A message to the rank h places away shares it with h − 1 others (at most a site's workers), as if all ranks sent
equally far at once. Server j lies at the site of rank j, and a request occupies it for the link's latency, too.

Approximation: links are modeled as if they had no other traffic, except for the sharing described here.

On a machine that `manyhands calibrate` has measured, operations within a node are estimated from the transport's curves
(`measured_exchange`) if there are any. The formulas then only convert a curve to another number of ranks.
Operations between the named hosts of a cluster are estimated by `host_links`.
"""

import functools
import math
from collections.abc import Hashable, Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.communication.counting import OFF_STEP_PURPOSES
from manyhands.communication.transports import get_transport
from manyhands.communication.transports.common.events import CommOperation
from manyhands.planning.cluster import Cluster, Link
from manyhands.planning.cluster.measured import COMMON_GATHER, REREAD, WAKE_UP, OperationCurve
from manyhands.planning.simulation.costs.host_links import HostLinkCosts
from manyhands.planning.simulation.costs.measured_exchange import (
    CURVE,
    EXTRAPOLATED,
    FORMULA,
    FORMULA_SPREAD,
    ExchangeEstimate,
    TransportCurves,
    get_transport_curves,
)

#: Operations between a worker and a server's memory.
SERVER_OPERATIONS = ("pull", "push")


class ExchangeCosts:
    """Estimates the seconds of communication operations on a cluster. Until `begin` is called all operations are free,
    so that setup takes no simulated time.

    ``transport``: use its measured curves, if the cluster has some; None: those of shared memory. A measured machine
    may have more workers than cores. ``here``: curves that replace those of the cluster, since they are newer, or
    measured at exactly the needed sizes. ``crossing``: how many pulls and pushes share a link between sites.
    """

    def __init__(
        self,
        cluster: Cluster | None,
        workers: int,
        transport: str | None = None,
        here: Sequence[OperationCurve] = (),
        *,
        crossing: int = 1,
    ) -> None:
        self._cluster = cluster
        self._begun = False
        self._per_node = workers if cluster is None else cluster.devices_per_node
        self._workers, self._crossing = workers, crossing
        #: The workers of a site; all, if there is one site.
        self.per_site = workers
        self._gamma = 0.0
        self._links: dict[str, Link] = {}
        self._curves: TransportCurves | None = None
        #: Seconds estimated so far, by the source of the estimate.
        self.sources = {CURVE: 0.0, EXTRAPOLATED: 0.0, FORMULA: 0.0}
        #: The total error of those seconds, assuming that all errors have the same sign.
        self.spread_s = 0.0
        #: Seconds that a server's optimizer takes per byte of pushed gradient.
        self.serving_s_per_B = 0.0
        #: Seconds from the release of a server's lock until a waiting rank continues.
        self.woken_s = 0.0
        #: Estimates all operations, unless nodes are alike or the workers share the memory of one host.
        self.between_hosts: HostLinkCosts | None = None
        is_launched = cluster is not None and cluster.hosts and transport and not get_transport(transport).virtual
        if cluster is not None and cluster.hosts and (is_launched or cluster.count_nodes(workers) > 1):
            self.between_hosts = HostLinkCosts(cluster, workers)
        elif cluster is not None and workers > 1:
            newer = {(curve.operation, curve.ranks) for curve in here}
            older = get_transport_curves(cluster.measured, transport)
            measured = [*here, *(curve for curve in older if (curve.operation, curve.ranks) not in newer)]
            if measured:
                self._curves = TransportCurves(measured, workers, self._per_node, self._compute_single_node_s)
                self._per_node = max(self._per_node, workers)
                woken = self._curves.estimate(WAKE_UP, 0, 2)
                self.woken_s = 0.0 if woken is None else woken.seconds
            self._per_node = workers if cluster.hosts else self._per_node  # all are on the first
            levels = ["between"] if not measured and cluster.count_nodes(workers) > 1 else []
            levels += ["within"] if min(workers, self._per_node) > 1 else []
            if not measured and cluster.count_sites(workers) > 1:
                self.per_site = cluster.devices_per_site or workers
                levels.append("sites")
            self._links = {level: cluster.get_link(level) for level in levels}
            memory, efficiency = cluster.device.memory_bandwidth.si, cluster.device.memory_efficiency
            self._gamma = 3 / (memory * (1.0 if efficiency is None else efficiency.si))  # two numbers read, one written
        self._collective = functools.lru_cache(maxsize=256)(self._estimate_collective)
        self._message = functools.cache(self._estimate_message)
        self._to_servers = "between" if "between" in self._links else "within"

    def begin(self) -> None:
        """Start charging time for operations."""
        self._begun = True

    def __call__(self, operation: CommOperation) -> float:
        """Return the seconds of ``operation``, counted from the arrival of the last rank."""
        if not (self._links or self.between_hosts) or not self._begun or operation.purpose in OFF_STEP_PURPOSES:
            return 0.0
        if self.between_hosts is not None:
            estimate = self.between_hosts.estimate(operation)
        elif "sites" in self._links and (sharing := self._count_link_sharers(operation)):
            estimate = _make_formula_estimate(float(self._compute_cross_site_s(operation.payload_B, sharing)))
        elif operation.name in SERVER_OPERATIONS:
            estimate = self._message(operation.name, operation.payload_B, self._to_servers)
        elif operation.name == "send":
            a, b = operation.ranks
            level = "within" if a // self._per_node == b // self._per_node else "between"
            estimate = self._message(operation.name, operation.payload_B, level)
        else:
            estimate = self._collective(operation)
        seconds, spread_s, source = estimate
        if operation.name == "push":
            seconds += self.serving_s_per_B * operation.payload_B
        self.sources[source] = self.sources.get(source, 0.0) + seconds
        self.spread_s += spread_s
        return seconds

    def sum_s(self, exchanges: Iterable[tuple[CommOperation, float]]) -> float:
        """Return the total seconds of (communication operation, count) pairs. Calls `begin` first."""
        self.begin()
        return sum(self(operation) * times for operation, times in exchanges)

    def all_reduce_s(self, payload_B: int) -> float:
        """Return the seconds of an all-reduce between all workers. Implies `begin`."""
        return self.sum_s([(CommOperation("all_reduce", payload_B, self._workers, tuple(range(self._workers))), 1)])

    def queue(self, operation: CommOperation) -> Hashable | None:
        """Return the parameter server whose port a push or pull occupies; None for other operations."""
        return operation.destination if operation.name in SERVER_OPERATIONS else None

    def sends_s(self, size_B: int, sources: NDArray[np.int64], destinations: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return the seconds to send ``size_B`` bytes from each source rank to the corresponding destination rank."""
        seconds = np.zeros(len(sources))
        near = sources // self._per_node == destinations // self._per_node
        for level, chosen in (("within", near), ("between", ~near)):
            if level in self._links:
                seconds[chosen] = self._message("send", size_B, level).seconds
        if "sites" in self._links:
            far = sources // self.per_site != destinations // self.per_site
            seconds[far] = self._compute_cross_site_s(size_B, self._distance(sources[far], destinations[far]))
        return seconds

    def _count_link_sharers(self, operation: CommOperation) -> int:
        """Count the messages that share the link between sites, this one included; 0 if it does not use that link."""
        a, b = operation.source, operation.destination
        if a is None or b is None or a // self.per_site == b // self.per_site:
            return 0
        return self._crossing if operation.name in SERVER_OPERATIONS else int(self._distance(a, b))

    def _distance(self, a: Any, b: Any) -> Any:
        return np.minimum((a - b) % self._workers, (b - a) % self._workers)

    def _compute_cross_site_s(self, size_B: int, sharing: Any) -> Any:
        """Compute the seconds of a message between sites; it is never faster than the node's own port."""
        link, max_sharing = self._links["sites"], min(self.per_site, self._workers - self.per_site)
        share_Bps = link.bandwidth_Bps() / np.minimum(sharing, max_sharing)
        return link.latency.si + size_B / np.minimum(share_Bps, self._links["between"].bandwidth_Bps())

    def _estimate_message(self, name: str, size_B: int, level: str) -> ExchangeEstimate:
        estimate = None if self._curves is None else self._curves.estimate(name, size_B, 2)
        return estimate or _make_formula_estimate(self._links[level].transfer_time_s(size_B))

    def _estimate_collective(self, operation: CommOperation) -> ExchangeEstimate:
        estimate = None
        if self._curves is not None:
            estimate = self._curves.estimate(
                operation.name, operation.payload_B, operation.size, common=operation.common
            )
        return estimate or _make_formula_estimate(self._compute_closed_form_s(operation))

    def _compute_single_node_s(self, name: str, n: float, ranks: int) -> float:
        """Compute the α-β model's seconds for an operation on ``n`` bytes within one node, for use by
        `TransportCurves`.
        """
        link = self._links["within"]
        if name == REREAD:
            return (ranks - 1) / ranks * n / link.bandwidth_Bps()
        if name in (*SERVER_OPERATIONS, "send"):
            return link.transfer_time_s(n)
        return _compute_single_level_s("barrier" if name == COMMON_GATHER else name, n, ranks, link, 1, self._gamma)

    def _compute_closed_form_s(self, operation: CommOperation) -> float:
        if "sites" not in self._links:
            return self._compute_within_site_s(operation)
        sites: dict[int, list[int]] = {}
        for rank in operation.ranks:
            sites.setdefault(rank // self.per_site, []).append(rank)
        if len(sites) == 1:
            return self._compute_within_site_s(operation)
        fullest = max(sites.values(), key=len)
        inner = operation._replace(size=len(fullest), ranks=tuple(fullest), common=False)
        name, link = operation.name, self._links["sites"]
        parts = ("reduce_scatter", "all_gather") if name == "all_reduce" else (name,)
        inner_s = (
            sum(self._compute_within_site_s(inner._replace(name=part)) for part in parts) if inner.size > 1 else 0.0
        )
        n = operation.payload_B * (inner.size if name == "all_to_all" else 1)
        # Where a site has few nodes, their ports may be slower than its link.
        smallest_site = min(map(len, sites.values()))
        ports_Bps = smallest_site * self._links["between"].bandwidth_Bps(min(smallest_site, self._per_node))
        slower = max(1.0, link.bandwidth_Bps() / ports_Bps)
        return inner_s + _compute_single_level_s(
            name, n * slower, len(sites), link, 1, self._gamma / inner.size / slower
        )

    def _compute_within_site_s(self, operation: CommOperation) -> float:
        name, n, gamma = operation.name, operation.payload_B, self._gamma
        nodes = {rank // self._per_node for rank in operation.ranks}
        p, m = operation.size, len(nodes)
        d = -(-p // m)
        if m == 1 and operation.common and name == "all_gather":
            name = "barrier"
        if m == 1 or d == 1:
            return _compute_single_level_s(name, n, p, self._links["between" if m > 1 else "within"], 1, gamma)
        within, between = self._links["within"], self._links["between"]
        if name == "all_to_all":
            return _compute_single_level_s(name, n, p, between, d, gamma)
        if name == "all_reduce":
            within_s = _compute_single_level_s("reduce_scatter", n, d, within, 1, gamma) + _compute_single_level_s(
                "all_gather", n, d, within, 1, gamma
            )
            return within_s + _compute_single_level_s(name, n / d, m, between, d, gamma)
        part = n / d if name in ("reduce_scatter", "all_gather") else n
        return _compute_single_level_s(name, n, d, within, 1, gamma) + _compute_single_level_s(
            name, part, m, between, d if part < n else 1, gamma
        )


def _make_formula_estimate(seconds: float) -> ExchangeEstimate:
    return ExchangeEstimate(seconds, FORMULA_SPREAD * seconds, FORMULA)


def _compute_single_level_s(name: str, n: float, p: int, link: Link, users: int, gamma: float) -> float:
    """Compute the α-β model's seconds for a collective of ``n`` bytes among ``p`` ranks over one kind of link, which
    ``users`` devices of a node use at the same time.
    """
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
