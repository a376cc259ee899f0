"""Clusters for tests of predictions."""

import dataclasses

from manyhands.cluster import Figure, load


def make_cluster(*, latency_s=1e-2, bandwidth_Bps=1e6):
    """Make a cluster whose nodes have one core, so that every exchange crosses the given link."""
    base = load("ethernet_1g")
    link = dataclasses.replace(
        base.link("between"), latency=Figure(latency_s, "s", "test"), bandwidth=Figure(bandwidth_Bps, "B/s", "test")
    )
    node = dataclasses.replace(base.node, devices=Figure(1, "count", "test"))
    return dataclasses.replace(base, node=node, links={**base.links, "between": link})
