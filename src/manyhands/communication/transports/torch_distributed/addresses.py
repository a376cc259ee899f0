"""Find the IP address at which other hosts can reach this host.

Gloo takes the address of the host's name, but Debian and Ubuntu map that name to 127.0.1.1. Then the routing table
decides: the address is the one from which this host reaches the launcher's store or, if that is here, another rank.
"""

import contextlib
import ipaddress
import os
import socket
from collections.abc import Iterable, Iterator
from typing import Any

LOOPBACK = "127.0.0.1"
#: A route is looked up only for a port other than 0. Nothing is sent to it.
_ANY_PORT = 9


def find_own_address(store_host: str) -> str:
    """Return an IP address that other hosts can reach: the one that ``--hosts`` has tested, else that of this host's
    name, else the local address on the route to ``store_host``, else "".
    """
    if tested := os.environ.get("MANYHANDS_ADDRESS"):
        return tested
    for family, (address, *_) in _resolve(socket.gethostname()):
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))  # the name may stand for an address that this host does not have
            return str(address)
    return find_source_address([store_host] if store_host else [])


def find_source_address(hosts: Iterable[str]) -> str:
    """Return this host's address on the route to the first of ``hosts`` not reached by loopback, else ""."""
    for host in hosts:
        for family, target in _resolve(host):
            with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(target)  # for UDP this only chooses a route
                if _is_reachable(address := probe.getsockname()[0]):
                    return str(address)
    return ""


def list_addresses(host: str) -> list[str]:
    """Return the IP addresses of ``host`` that other hosts can use."""
    return [str(target[0]) for _, target in _resolve(host)] if host else []


def _resolve(host: str) -> Iterator[tuple[int, Any]]:
    """Yield the family and socket address for each address of ``host`` that other hosts can use."""
    with contextlib.suppress(OSError, UnicodeError):
        for family, *_, target in socket.getaddrinfo(host, _ANY_PORT, type=socket.SOCK_DGRAM):
            if _is_reachable(str(target[0])):
                yield family, target


def _is_reachable(address: str) -> bool:
    """Return whether other hosts can use an IP address: it is not loopback, unspecified or IPv6 link-local.

    >>> [_is_reachable(address) for address in ("127.0.1.1", "::1", "fe80::1", "0.0.0.0", "10.0.0.1", "fd00::1")]
    [False, False, False, False, True, True]
    """
    parsed = ipaddress.ip_address(address)
    return not (parsed.is_loopback or parsed.is_unspecified or (parsed.version == 6 and parsed.is_link_local))
