"""Models communication time between the named hosts of a cluster, with the algorithms that the gloo transport uses.

n bytes, p ranks, d_h of them on host h; α is the largest latency of the links that take part, and T(b) the time for
b bytes to cross a link. gloo sends a message only after the receiver has asked for it, so a round of messages takes 2α.

    all_reduce       2(p−1)(w+1) α + T(2(p−1)/p n)        a ring in rank order; n/p bytes go in w windows
    reduce_scatter, all_gather, all_to_all
                     2α + max_h Σ_g T(d_h d_g n/p)        every rank sends to every other, through its host's port
    all_reduce of 16-bit floats                           a reduce_scatter and an all_gather
    broadcast        ⌈lg p⌉ 2α + T(k n)                   a binomial tree; k: how often it leaves the root's host
    barrier          ⌈lg p⌉ 2α
    send, pull, push 2α + T(k n)                          k ranks of a host send as far; servers are on the last host

A link's bandwidth is that of payload, with both directions busy. After a pause a rate limiter lets a burst through, and
those bytes take only the time to copy them.

Approximations: MPI and NCCL have other algorithms; different pairs of hosts share nothing but their ports.
"""

import functools
import math
from collections import Counter
from collections.abc import Sequence

from manyhands.communication.transports.common.events import CommOperation
from manyhands.parallel.interfaces import Strategy
from manyhands.planning.cluster import Cluster, Link
from manyhands.planning.simulation.costs.buckets import BucketCost
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.planning.simulation.costs.measured_exchange import HOST_LINKS, ExchangeEstimate

#: How often a byte of a mean is read or written: weighting, the sockets of both directions, summing, and dividing.
MEMORY_PASSES = 10
#: gloo's ring has two segments of at most 1 MiB in flight (gloo/allreduce.cc).
RING_WINDOW_B = 2 * 2**20
#: gloo has two threads for collectives.
BUCKETS_IN_FLIGHT = 2
#: Relative spread of a link whose bandwidth has none.
DEFAULT_SPREAD = 0.1

#: The bytes that one port sends over each link.
PortLoad = Sequence[tuple[Link, float]]


class HostLinkCosts:
    """Estimates the seconds of communication operations between the first ``workers`` on a cluster's ``hosts``."""

    def __init__(self, cluster: Cluster, workers: int) -> None:
        self._cluster = cluster
        self._hosts = cluster.list_worker_hosts(workers)
        self._copy_s_per_B = MEMORY_PASSES / cluster.device.memory_bandwidth.si
        self._pause_s = 0.0
        self._exposed_share = 1.0  # of the time of a step's exchanges
        self.estimate = functools.lru_cache(maxsize=1024)(self._estimate)

    def pause_for(self, strategy: Strategy, cost: ComputeCost) -> None:
        """Assume that links are idle before each of the strategy's exchanges, for the steps that it computes."""
        self._pause_s = (strategy.exchange.every or 1) * (cost.compute_s + cost.update_s + cost.rest_s)
        self.estimate.cache_clear()

    def overlap_with_backward(self, buckets: Sequence[BucketCost], compute_s: float, whole_B: float) -> None:
        """Assume that a step's exchanges, which cost as much as an all-reduce of ``whole_B``, are sent as ``buckets``.

        ``compute_s`` is the time of forward and backward. Copying takes the cores that compute, so it is never hidden.
        """
        ranks = tuple(range(len(self._hosts)))
        whole = CommOperation("all_reduce", round(whole_B), len(ranks), ranks)
        _, ports = self._list_traffic(whole)
        if not (buckets and ports):
            return
        links = [link for port in ports for link, _ in port]
        latency_s = 4 * (len(ranks) - 1) * max(link.latency.si for link in links)
        burst_s = min(0.0 if link.burst is None else link.burst.si / link.bandwidth_Bps() for link in links)
        wire_s_per_B = max(self._compute_port_s(port, 0.0) for port in ports) / whole_B
        copy_s_per_B = min(self._copy_s_per_B * 2 * (len(ranks) - 1) / len(ranks), wire_s_per_B)
        backward_s = buckets[-1].ready * compute_s
        sent_s, copying_s = -min(burst_s, self._pause_s), 0.0
        end_s = backward_s + copy_s_per_B * sum(bucket.size_B for bucket in buckets)
        for bucket in buckets:
            ready_s = bucket.ready * compute_s + copying_s
            copying_s += copy_s_per_B * bucket.size_B
            sent_s = max(sent_s, ready_s - burst_s) + max(wire_s_per_B * bucket.size_B, latency_s / BUCKETS_IN_FLIGHT)
            end_s = max(end_s, max(sent_s, ready_s) + latency_s) + bucket.rebuild * compute_s
        self._exposed_share = 1.0
        self._exposed_share = (end_s - backward_s) / self._estimate(whole).seconds
        self.estimate.cache_clear()

    def _estimate(self, operation: CommOperation) -> ExchangeEstimate:
        rounds, ports = self._list_traffic(operation)
        links = [link for port in ports for link, _ in port]
        if not links:
            return ExchangeEstimate(0.0, 0.0, HOST_LINKS)
        is_step = operation.purpose == "step"
        seconds = rounds * 2 * max(link.latency.si for link in links)
        seconds += max(self._compute_port_s(port, self._pause_s if is_step else 0.0) for port in ports)
        seconds *= self._exposed_share if is_step else 1.0
        spreads = (DEFAULT_SPREAD if link.bandwidth.spread is None else link.bandwidth.spread for link in links)
        return ExchangeEstimate(seconds, seconds * max(spreads), HOST_LINKS)

    def _list_traffic(self, operation: CommOperation) -> tuple[int, list[PortLoad]]:
        """Return the operation's rounds of messages, and what each port sends."""
        get_link, n = self._cluster.get_host_link, operation.payload_B
        hosts = [self._hosts[rank] for rank in operation.ranks]
        if operation.name in ("pull", "push"):
            return 1, [[(get_link(hosts[0], list(self._cluster.hosts)[-1]), n)]]
        if operation.name == "send":
            distance = abs(operation.ranks[0] - operation.ranks[1])
            senders = min(distance, len(self._hosts) - distance, *map(self._hosts.count, hosts))
            return 1, [[(get_link(*hosts), n * (1 if hosts[0] == hosts[1] else senders))]]
        p, counts = len(hosts), Counter(hosts)
        if p == 1:
            return 0, []
        if operation.name == "all_reduce" and not operation.half:
            edges = set(zip(hosts, [*hosts[1:], hosts[0]], strict=True))
            windows = max(math.ceil(n / p / RING_WINDOW_B), 1)  # the later ones hide half of their latency
            return (p - 1) * (windows + 1), [[(get_link(*edge), 2 * (p - 1) / p * n)] for edge in edges]
        peers = {h: [g for g in counts if g != h] or [h] for h in counts}
        if operation.name in ("broadcast", "barrier"):
            rounds = math.ceil(math.log2(p))
            root = hosts[0] if operation.source is None else self._hosts[operation.source]
            copies = min(rounds, p - counts[root]) or rounds
            return rounds, [[(get_link(root, g), copies * n)] for g in peers[root]]
        rounds = 2 if operation.half else 1
        pairs = {(h, g): counts[h] * counts[g] if g != h else p - 1 for h in counts for g in peers[h]}
        return rounds, [[(get_link(h, g), rounds * pairs[h, g] * n / p) for g in peers[h]] for h in counts]

    def _compute_port_s(self, port: PortLoad, pause_s: float) -> float:
        """Compute the seconds in which a port sends its load, after it has been idle for ``pause_s``."""
        wire_s = sum(size_B / link.bandwidth_Bps() for link, size_B in port)
        burst_s = min(0.0 if link.burst is None else link.burst.si / link.bandwidth_Bps() for link, _ in port)
        copy_s = self._copy_s_per_B * sum(size_B for _, size_B in port)
        return max(wire_s - min(burst_s, pause_s), min(wire_s, copy_s))
