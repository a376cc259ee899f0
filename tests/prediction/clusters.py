"""Clusters for tests of predictions."""

import dataclasses

from manyhands.cluster import Quantity, load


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
