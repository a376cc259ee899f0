"""Clusters for tests of predictions."""

import dataclasses

from manyhands.planning.cluster import ClusterHost, Link, Quantity, load
from manyhands.planning.simulation.unequal_workers import format_core_name


def make_cluster(*, latency_s=1e-2, bandwidth_Bps=1e6):
    """Make a cluster whose nodes have one core, so that every exchange crosses the given link."""
    base = load("ethernet_1g")
    link = dataclasses.replace(
        base.get_link("between"),
        latency=Quantity(latency_s, "s", "test"),
        bandwidth=Quantity(bandwidth_Bps, "B/s", "test"),
    )
    node = dataclasses.replace(base.node, devices=Quantity(1, "count", "test"))
    return dataclasses.replace(base, node=node, links={**base.links, "between": link})


def make_link(*, mbit=100.0, latency_s=1e-4, burst_B=None):
    burst = None if burst_B is None else Quantity(burst_B, "B", "test")
    latency, bandwidth = Quantity(latency_s, "s", "test"), Quantity(mbit, "Mbit/s", "test")
    return Link(kind="test", latency=latency, bandwidth=bandwidth, burst=burst)


def make_hosts(workers, *, speeds=None, slow=None, **link):
    """Make a cluster with so many ``workers`` by host. All links are alike, except those of the host ``slow``."""
    hosts = {
        name: ClusterHost(
            workers=Quantity(count, "count", "test"),
            speed=Quantity((speeds or {}).get(name, 1.0), "ratio", "test"),
            links={peer: make_link(mbit=1.0) for peer in workers if name == slow != peer},
        )
        for name, count in workers.items()
    }
    base = load("laptop")
    device = dataclasses.replace(base.device, name=format_core_name())  # so that this machine's times are not scaled
    return dataclasses.replace(base, device=device, links={**base.links, "between": make_link(**link)}, hosts=hosts)
