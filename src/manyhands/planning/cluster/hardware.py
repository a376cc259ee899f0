"""A cluster: nodes of equal devices, and the links at each level between devices.

    host      a device and the memory of its node        (PCI Express; none where the device is a processor core)
    within    two devices of a node                      (NVLink, PCI Express, shared memory)
    between   two nodes                                  (InfiniBand, Ethernet, the internet)
    sites     two sites of ``nodes_per_site`` nodes      (a wide-area link, which all workers of a site share)

Bandwidths are for one direction. ``shared_by`` says how many devices share a port; when all use it at once, each gets
that fraction of it. An efficiency is the fraction of a peak or a bandwidth that the best known program reaches; without
one, the full value is used.

A cluster may instead list its ``hosts`` by name, each with its own workers, speed and links, as `manyhands calibrate
--hosts` writes them. Workers fill the hosts in order. ``node`` is then the host with the least memory for each worker,
and ``between`` stands for every link that no host lists.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, get_origin, get_type_hints

from manyhands._internal.quantity import PlausibleRange, Quantity
from manyhands.errors import BadInput
from manyhands.planning.cluster.measured import Measurements

#: The levels of links, from a device outwards.
LINK_LEVELS = ("host", "within", "between", "sites")

_Efficiency = Annotated[Quantity | None, PlausibleRange("an efficiency", "share", 1e-4, 1.0, "0.8 ratio")]
_Jitter = Annotated[Quantity | None, PlausibleRange("a jitter", "share", 0.0, 10.0, "0.02 ratio")]


@dataclass(frozen=True, kw_only=True)
class Device:
    """What one worker computes on: a GPU, or a core of a processor."""

    name: str
    kind: str  # cuda or cpu
    memory: Annotated[Quantity, PlausibleRange("a device's memory", "size", 1e6, 1e13, "80 GB")]
    memory_bandwidth: Annotated[Quantity, PlausibleRange("a device's memory bandwidth", "rate", 1e8, 1e14, "2039 GB/s")]
    #: Peak operations by dtype, as torch names them. A dtype that is missing cannot be estimated.
    peak: Annotated[Mapping[str, Quantity], PlausibleRange("a device's peak", "operations", 1e7, 1e17, "19.5 TFLOP/s")]
    #: Time from the call of an operator to its start, when no other work overlaps it.
    dispatch: Annotated[Quantity | None, PlausibleRange("the dispatch of an operator", "time", 1e-8, 1e-2, "5 us")] = (
        None
    )
    #: The fraction of the peak that a large matrix product reaches.
    efficiency: _Efficiency = None
    #: The fraction of the memory bandwidth that a stream reaches.
    memory_efficiency: _Efficiency = None
    #: Standard deviation over mean of the time for the same work.
    jitter: _Jitter = None

    def get_peak_flops(self, dtype: str) -> float:
        """Return the peak operations per second for ``dtype``, e.g. ``"float32"``."""
        if dtype not in self.peak:
            raise BadInput(
                f"device {self.name}: no peak for {dtype}; its file has {', '.join(self.peak)}. Add {dtype} under "
                "[device.peak], with unit and source."
            )
        return self.peak[dtype].si


@dataclass(frozen=True, kw_only=True)
class Node:
    """One machine of a cluster: its number of devices, and the CPU cores and memory that these devices share."""

    devices: Annotated[Quantity, PlausibleRange("the devices of a node", "number", 1, 4096, "8 count")]
    cores: Annotated[Quantity | None, PlausibleRange("the cores of a node", "number", 1, 4096, "64 count")] = None
    memory: Annotated[Quantity | None, PlausibleRange("a node's memory", "size", 1e6, 1e14, "1 TB")] = None
    memory_bandwidth: Annotated[
        Quantity | None, PlausibleRange("a node's memory bandwidth", "rate", 1e8, 1e13, "204.8 GB/s")
    ] = None


@dataclass(frozen=True, kw_only=True)
class Link:
    """The latency and bandwidth of one level of a cluster's interconnect, such as NVLink or Ethernet."""

    kind: str
    latency: Annotated[Quantity, PlausibleRange("a link's latency", "time", 1e-8, 5.0, "2 us")]
    bandwidth: Annotated[Quantity, PlausibleRange("a link's bandwidth in one direction", "rate", 1e3, 1e13, "300 GB/s")]
    shared_by: Annotated[
        Quantity | None, PlausibleRange("the devices that share a port", "number", 1, 4096, "8 count")
    ] = None
    efficiency: _Efficiency = None
    jitter: _Jitter = None
    #: What a rate limiter lets through at once after a pause. It counts only for the links of a cluster's ``hosts``.
    burst: Annotated[Quantity | None, PlausibleRange("a link's burst", "size", 0.0, 1e10, "32 kB")] = None

    def bandwidth_Bps(self, users: int = 1) -> float:
        """Return the bandwidth that each of ``users`` devices of a node has when they all send at the same time."""
        sharing = 1.0 if self.shared_by is None else self.shared_by.si
        efficiency = 1.0 if self.efficiency is None else self.efficiency.si
        return self.bandwidth.si * efficiency / max(1.0, min(sharing, users))

    def transfer_time_s(self, size_B: float, users: int = 1) -> float:
        """Return latency plus size / bandwidth: the time to send a message while ``users`` devices of a node send at
        once.
        """
        return self.latency.si + size_B / self.bandwidth_Bps(users)


@dataclass(frozen=True, kw_only=True)
class ClusterHost:
    """One named machine of a cluster whose machines may differ."""

    workers: Annotated[Quantity, PlausibleRange("the workers of a host", "number", 1, 4096, "4 count")]
    #: Of one worker, relative to the cluster's device; None: 1.
    speed: Annotated[Quantity | None, PlausibleRange("a host's speed", "share", 1e-4, 1e4, "0.5 ratio")] = None
    cores: Annotated[Quantity | None, PlausibleRange("the cores of a host", "number", 1, 4096, "4 count")] = None
    #: By the name of the other host, which need not repeat it. Under its own name: between two of its workers.
    links: Mapping[str, Link] = field(default_factory=dict)

    @property
    def relative_speed(self) -> float:
        """The speed of one worker, as a number."""
        return 1.0 if self.speed is None else self.speed.si


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """A complete description of the hardware: ``clusters.load("dgx_a100")()`` or ``cluster.load("mine.toml")``."""

    name: str
    about: str
    device: Device
    node: Node
    #: Links by level: ``host``, ``within``, ``between``, ``sites``; one may be missing if there is nothing to link.
    links: Mapping[str, Link]
    #: Number of nodes; None: unlimited.
    nodes: Annotated[Quantity | None, PlausibleRange("the nodes of a cluster", "number", 1, 1e6, "16 count")] = None
    #: Versions of the programs that measured the values, if they were measured.
    versions: Mapping[str, str] = field(default_factory=dict)
    #: Tables of measurements, if `manyhands calibrate` made the file.
    measured: Measurements | None = None
    #: Workers fill one site after the other; None: there is one site.
    nodes_per_site: Annotated[Quantity | None, PlausibleRange("the nodes of a site", "number", 1, 1e6, "16 count")] = (
        None
    )
    #: The machines by name, in the order in which workers fill them; empty if all nodes are alike.
    hosts: Mapping[str, ClusterHost] = field(default_factory=dict)

    @property
    def devices_per_node(self) -> int:
        """The number of devices of a node, as an int."""
        return int(self.node.devices.si)

    @property
    def devices(self) -> int | None:
        """The total number of devices in the cluster, or None if the number of nodes is unlimited."""
        if self.hosts:
            return sum(self.workers_by_host.values())
        return None if self.nodes is None else int(self.nodes.si) * self.devices_per_node

    @property
    def devices_per_site(self) -> int | None:
        """The number of devices at one site (such as a data center), or None if the cluster has only one site."""
        return None if self.nodes_per_site is None else int(self.nodes_per_site.si) * self.devices_per_node

    @property
    def workers_by_host(self) -> dict[str, int]:
        """The number of workers of each of ``hosts``."""
        return {name: int(host.workers.si) for name, host in self.hosts.items()}

    @property
    def threads_per_worker(self) -> int:
        """The threads that each worker on ``hosts`` gets by default: all use the smallest share of a host's cores."""
        shares = (int((host.cores or host.workers).si // host.workers.si) for host in self.hosts.values())
        return max(min(shares, default=1), 1)

    def list_worker_hosts(self, workers: int) -> list[str]:
        """Return the name of each worker's host, in rank order; raise `BadInput` if ``hosts`` have too few."""
        names = [name for name, count in self.workers_by_host.items() for _ in range(count)]
        if workers > len(names):
            raise BadInput(f"{workers} workers on cluster {self.name}: its hosts have {len(names)} workers in all.")
        return names[:workers]

    def list_slowdowns(self, workers: int) -> tuple[float, ...]:
        """Return how many times as long as the cluster's device each worker computes, in rank order."""
        if not self.hosts:
            return (1.0,) * workers
        return tuple(1 / self.hosts[name].relative_speed for name in self.list_worker_hosts(workers))

    def get_host_link(self, a: str, b: str) -> Link:
        """Return the link between a worker on host ``a`` and one on host ``b``."""
        listed = self.hosts[a].links.get(b) or self.hosts[b].links.get(a)
        return listed or self.get_link("within" if a == b else "between")

    def select_hosts(self, workers_by_host: Mapping[str, int]) -> Cluster:
        """Return this cluster with only the given hosts, and the given number of workers on each."""
        hosts = {
            name: replace(
                self.hosts[name],
                workers=replace(self.hosts[name].workers, value=count),
                links={peer: link for peer, link in self.hosts[name].links.items() if peer in workers_by_host},
            )
            for name, count in workers_by_host.items()
        }
        return replace(self, hosts=hosts)

    def describe_hosts(self) -> dict[str, Any]:
        """Return the workers and speeds of ``hosts``, and their links, as JSON-compatible values."""
        return {
            "workers": self.workers_by_host,
            "speeds": {name: host.relative_speed for name, host in self.hosts.items()},
            "links": [
                {
                    "hosts": [name, peer],
                    "latency_s": link.latency.si,
                    "bandwidth_Bps": link.bandwidth_Bps(),
                    "burst_B": 0.0 if link.burst is None else link.burst.si,
                }
                for name, host in self.hosts.items()
                for peer, link in host.links.items()
            ],
        }

    def count_sites(self, workers: int) -> int:
        """Return how many sites (such as data centers) this number of workers occupies, with one device each."""
        return -(-workers // (self.devices_per_site or workers))

    def count_nodes(self, workers: int) -> int:
        """Return the number of nodes that ``workers`` occupy, with one device each; raise if there are too few."""
        if self.hosts:
            return len(set(self.list_worker_hosts(workers)))
        needed = -(-workers // self.devices_per_node)
        if self.nodes is not None and needed > self.nodes.si:
            raise BadInput(
                f"{workers} workers on cluster {self.name}: it has {int(self.nodes.si)} nodes of "
                f"{self.devices_per_node} devices, {self.devices} workers at most."
            )
        return needed

    def get_link_level(self, workers: int) -> str:
        """Return the outermost link level used inside a site: ``within`` if the workers fit on one node, else
        ``between``.
        """
        return "between" if self.count_nodes(workers) > 1 else "within"

    def get_link(self, level: str) -> Link:
        """Return the `Link` at an interconnect level such as ``within``; raise `BadInput` if the cluster has none
        there.
        """
        if level not in self.links:
            raise BadInput(
                f"cluster {self.name}: no link {level!r}; it has {', '.join(self.links) or 'none'}. Add [link.{level}] "
                "with latency and bandwidth, unit and source."
            )
        return self.links[level]


def get_plausible_ranges(kind: type[Any]) -> dict[str, PlausibleRange]:
    """Return the plausible range of each quantity of a hardware class, by field name."""
    hints = get_type_hints(kind, include_extras=True)
    return {name: hint.__metadata__[0] for name, hint in hints.items() if get_origin(hint) is Annotated}
