"""Find out which ranks share a host."""

from collections import Counter
from collections.abc import Sequence

import torch

from manyhands._internal.host.identity import get_host_name, get_node_id
from manyhands.communication.communicator import Communicator, start_gather

#: Room for a node id and the longest name that DNS allows.
_DESCRIPTION_B = 320


def gather_hosts(comm: Communicator) -> list[str]:
    """Return the name of each rank's host, in rank order. Collective, counted as ``consensus``.

    Two ranks have equal names if and only if they share a host: see `name_hosts`.
    """
    own = describe_host().encode()[:_DESCRIPTION_B]
    rows = torch.zeros(comm.size, _DESCRIPTION_B, dtype=torch.uint8)
    rows[comm.rank, : len(own)] = torch.tensor(list(own), dtype=torch.uint8)
    with comm.count_as("consensus"):
        start_gather(rows, comm).wait()
    return name_hosts([bytes(row).rstrip(b"\0").decode(errors="replace") for row in rows.tolist()])


def describe_host() -> str:
    """Return this host's node id and name as one string, for `name_hosts`."""
    return f"{get_node_id()}:{get_host_name()}"


def name_hosts(descriptions: Sequence[str]) -> list[str]:
    """Return a host name for each rank's `describe_host`, with the node id added where different hosts share a name.

    >>> name_hosts(["0:ubuntu", "0:ubuntu", "1:ubuntu", "2:attic"])
    ['ubuntu (node 0)', 'ubuntu (node 0)', 'ubuntu (node 1)', 'attic']
    """
    hosts = [description.partition(":")[::2] for description in descriptions]
    counts = Counter(name for _, name in set(hosts))
    return [name if counts[name] == 1 else f"{name} (node {node})" for node, name in hosts]
