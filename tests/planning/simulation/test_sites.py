"""Clusters of several sites: their files and their exchange costs."""

import dataclasses

import pytest

from manyhands.communication.transports.common.events import CommOperation
from manyhands.errors import BadInput
from manyhands.planning.cluster import load
from manyhands.planning.cluster.file import dumps, parse
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from validation.scale import build_cluster

SITE, SIZE_B, LINK_BPS = 32_768, 10**9, 50e9 * 0.949


def price(cluster, workers, operation=None):
    prices = ExchangeCosts(load(cluster) if isinstance(cluster, str) else cluster, workers)
    prices.begin()
    return prices(operation or CommOperation("all_reduce", SIZE_B, workers, tuple(range(workers))))


def test_all_reduce_uses_the_site_link_only_with_several_sites():
    one_site_s = price("dgx_h100", SITE)
    assert price("h100_sites", SITE) == one_site_s
    assert price("h100_sites", 2 * SITE) == pytest.approx(one_site_s + 0.01 + SIZE_B / LINK_BPS, rel=1e-4)  # adding


def test_a_last_site_of_one_node_is_as_slow_as_its_port():
    cluster = build_cluster(256, 2)  # 8 nodes a site, whose ports together are faster than its link
    port_s = SIZE_B / cluster.get_link("between").bandwidth_Bps()
    assert price(cluster, 129) - price(cluster, 128) == pytest.approx(0.01 + port_s, rel=0.03)  # adding takes 2 %


@pytest.mark.parametrize("hop", [1, 100])
def test_messages_that_cross_at_once_share_the_link(hop):
    ranks = SITE - 1, SITE - 1 + hop
    send = CommOperation("send", SIZE_B, 2, ranks, *ranks)
    assert price("h100_sites", 2 * SITE, send) == pytest.approx(0.01 + hop * SIZE_B / LINK_BPS)


def test_cluster_file_needs_site_size_and_site_link_together():
    sites = load("h100_sites")
    assert parse(dumps(sites)) == sites
    with pytest.raises(BadInput, match="needs the size of a site"):
        parse(dumps(dataclasses.replace(sites, nodes_per_site=None)))
    with pytest.raises(BadInput, match="sites need a link"):
        parse(dumps(dataclasses.replace(sites, links=load("dgx_h100").links)))
