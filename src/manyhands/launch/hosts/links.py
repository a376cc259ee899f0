"""Try the links between hosts in both directions, and choose for each host an address that all others reach.

Names are not used: an ssh alias is no DNS name, and Debian maps a host's own name to 127.0.1.1.
"""

import contextlib
import dataclasses
import ipaddress
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from manyhands.launch.hosts.connection import HostConnection, HostProblem

_FIREWALL_FIX = "Ranks use arbitrary TCP ports: let the firewall of {target} accept all of them from {source}."
_NETWORK_FIX = "Reaching both by ssh is not enough: put them into one network, or join them by a VPN such as WireGuard."
_FAMILY_FIX = "Name all hosts by addresses of one family, or set AddressFamily for them in ~/.ssh/config."
_OTHER_NETWORKS = (
    "--any-network lets the hosts use their other addresses, which sends the training over those networks unencrypted."
)
#: By the fault that a probe reports: what it means, and the fix.
_FAULTS = {
    "rejected": ("the connection is rejected", _FIREWALL_FIX),
    "no answer": ("no answer", f"{_FIREWALL_FIX} If there is none, check that the two are in one network or VPN."),
    "unreachable": ("unreachable", f"{_FIREWALL_FIX} If there is none, check that the two are in one network or VPN."),
    "no route": ("no route", _NETWORK_FIX),
    "other machine": ("that address leads to another machine", _NETWORK_FIX),
}
#: For each source, target and address of the target: the round trip in seconds, or the fault.
_Probes = dict[tuple[str, str, str], float | str]


@dataclass(frozen=True)
class HostLink:
    """The result of connecting from one host to another. ``round_trip_s`` is None if that has failed."""

    source: str
    target: str
    address: str
    round_trip_s: float | None
    problem: str = ""
    fix: str = ""


def choose_addresses(hosts: Sequence[HostConnection], *, any_network: bool = False) -> list[HostLink]:
    """Try all links; if they work, set each host's ``address`` and ``interface``. Raises `HostProblem`.

    A host has the address by which ssh has reached it. With ``any_network``, its others are tried if a link fails.
    """
    if len(hosts) == 1:
        return []
    seen_as = next((host.facts.client_address for host in hosts if not host.is_local), "127.0.0.1")

    def ask(**options: bool) -> dict[str, dict[str, str]]:
        hints = [seen_as if host.is_local else None for host in hosts]
        asked = [host.request("list_addresses", hint=x, **options) for host, x in zip(hosts, hints, strict=True)]
        return {host.name: dict(host.wait(answer)["value"]) for host, answer in zip(hosts, asked, strict=True)}

    offered = ask(any_network=any_network)
    if len({":" in next(iter(addresses)) for addresses in offered.values() if addresses}) > 1 and not any_network:
        offered = _choose_family(offered, ask(any_network=False, with_ipv4=True))
    for name, addresses in offered.items():
        if not (addresses or any_network):
            raise HostProblem(
                name, f"the address that ssh uses for it is not its own, as behind NAT. {_OTHER_NETWORKS}"
            )
        if not addresses:
            raise HostProblem(name, "it has no network address that other hosts could reach.")
    for limit in (1, None) if any(len(addresses) > 1 for addresses in offered.values()) else (1,):
        candidates = {name: list(addresses)[:limit] for name, addresses in offered.items()}
        probes = _probe_links(hosts, candidates)
        if chosen := _find_common_addresses(candidates, probes):
            for host in hosts:
                host.address = chosen[host.name]
                host.interface = offered[host.name][host.address]
            pairs = itertools.permutations(candidates, 2)
            return [_describe_link(source, target, [chosen[target]], probes) for source, target in pairs]
    for host in hosts:
        if host.loss is not None:
            raise HostProblem(host.name, host.loss)
    links = [_describe_link(s, t, candidates[t], probes) for s, t in itertools.permutations(candidates, 2)]
    if not any(link.problem for link in links):
        problem = "it reaches it, but all hosts need one address of each that works, either all IPv4 or all IPv6"
        links[0] = dataclasses.replace(links[0], round_trip_s=None, problem=problem, fix=_FAMILY_FIX)
    if not any_network:
        last = max(index for index, link in enumerate(links) if link.problem)
        links[last] = dataclasses.replace(links[last], fix=f"{links[last].fix} {_OTHER_NETWORKS}")
    return links


def _choose_family(
    named: Mapping[str, dict[str, str]], both: Mapping[str, dict[str, str]]
) -> dict[str, dict[str, str]]:
    """Give hosts that ssh has reached by IPv6 the private IPv4 addresses of the same interface, as gloo needs one
    family. A public address would open the training to a network that the user has not named.
    """
    chosen = {}
    for name, addresses in named.items():
        private = {a: x for a, x in both[name].items() if ":" not in a and ipaddress.ip_address(a).is_private}
        chosen[name] = addresses if any(":" not in address for address in addresses) else private or addresses
    return chosen


def list_broken_links(hosts: Sequence[HostConnection]) -> list[tuple[str, str]]:
    """Return the source and target of each link that fails at the chosen addresses, except those of lost hosts."""
    probes = _probe_links(hosts, {host.name: [host.address] for host in hosts})
    connected = {host.name for host in hosts if host.loss is None}
    return [(s, t) for (s, t, _), result in probes.items() if isinstance(result, str) and {s, t} <= connected]


def _probe_links(hosts: Sequence[HostConnection], candidates: Mapping[str, Sequence[str]]) -> _Probes:
    """Connect from every host to the candidates of all others; leave out what a lost host cannot answer."""
    listening, probing, probes = {}, [], _Probes()
    for host, answer in [(host, host.request("start_listening", addresses=candidates[host.name])) for host in hosts]:
        with contextlib.suppress(HostProblem):
            listening[host] = host.wait(answer)["value"]
    for source in listening:
        targets = {
            (source.name, target.name, address): (address, port, listener["token"])
            for target, listener in listening.items()
            for address, port in listener["ports"].items()
            if target is not source
        }
        probing.append((source, targets, source.request("probe_listeners", targets=list(targets.values()))))
    for source, targets, answer in probing:
        with contextlib.suppress(HostProblem):
            probes |= zip(targets, source.wait(answer)["value"], strict=True)
    for host, listener in listening.items():
        host.request("stop_listening", token=listener["token"])
    return probes


def _find_common_addresses(candidates: Mapping[str, Sequence[str]], probes: _Probes) -> dict[str, str]:
    """Return for each host its first address that all others reach, all of one family, as gloo needs; or nothing."""
    reached = {
        target: [
            address
            for address in addresses
            if all(isinstance(probes.get((s, target, address)), float) for s in candidates if s != target)
        ]
        for target, addresses in candidates.items()
    }
    for is_ipv6 in (False, True):
        chosen = {name: next((a for a in found if (":" in a) == is_ipv6), "") for name, found in reached.items()}
        if all(chosen.values()):
            return chosen
    return {}


def _describe_link(source: str, target: str, addresses: Sequence[str], probes: _Probes) -> HostLink:
    faults = {}
    for address in addresses:
        if not isinstance(result := probes.get((source, target, address), "no route"), str):
            return HostLink(source, target, address, result)
        faults[address] = result
    tried = ", ".join(f"{address}: {_FAULTS[fault][0]}" for address, fault in faults.items())
    fix = next(fix for fault, (_, fix) in _FAULTS.items() if fault in faults.values())
    return HostLink(source, target, addresses[0], None, tried, fix.format(source=source, target=target))


def describe_broken_links(links: Sequence[HostLink]) -> list[str]:
    """Return a message for each link that has failed."""
    return [f"host {x.source} cannot connect to {x.target} ({x.problem}). {x.fix}" for x in links if x.problem]
