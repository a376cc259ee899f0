"""A host's side of the link test: list its addresses, listen on them briefly, and connect to those of other hosts.

A listener sends a random token and reads nothing. The token shows that an address leads to the right host: that of
Docker's bridge, for one, is the same on every machine.
"""

import contextlib
import errno
import functools
import ipaddress
import os
import secrets
import select
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any

from manyhands.launch.hosts.channel import run_in_background

#: Enough for two lost packets: TCP repeats its first one after 1 and 3 s.
PROBE_TIMEOUT_S = 3.5
#: A listener that the supervisor has not closed ends by itself.
LISTEN_TIMEOUT_S = 20.0
#: Interfaces that seldom lead to other machines are tried last.
_VIRTUAL_PREFIXES = ("docker", "br-", "veth", "virbr", "cni", "flannel", "podman")

#: For each token, the socket whose closing ends its listeners.
_listening: dict[str, socket.socket] = {}


def is_own_address(address: str) -> bool:
    """Return whether an IP address belongs to this machine. Sends nothing."""
    with contextlib.suppress(OSError, ValueError):
        if ipaddress.ip_address(address).is_loopback:
            return True
        with socket.socket(_get_family(address), socket.SOCK_DGRAM) as probe:
            probe.connect((address, 9))  # for UDP this only chooses a route
            return bool(probe.getsockname()[0] == address)
    return False


def _get_family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _iter_interface_addresses() -> Iterator[tuple[str, str]]:
    """Yield each address of this host with its interface, IPv4 first. Only Linux tells the interfaces."""
    if sys.platform != "linux":
        with contextlib.suppress(OSError):
            yield from ((str(entry[4][0]), "") for entry in socket.getaddrinfo(socket.gethostname(), None))
        return
    import psutil

    interfaces = psutil.net_if_addrs()
    for _, name in socket.if_nameindex():  # only the primary address, which gloo takes
        yield from [(x.address, name) for x in interfaces.get(name, ()) if x.family == socket.AF_INET][:1]
    for name, entries in interfaces.items():
        yield from ((x.address.partition("%")[0], name) for x in entries if x.family == socket.AF_INET6)


def list_addresses(hint: str | None, any_network: bool, with_ipv4: bool = False) -> list[tuple[str, str]]:
    """Return the addresses that other hosts might reach, with their interfaces, the most promising first.

    That is ``hint``, by default the address at which ssh has come in; others follow only with ``any_network``.
    ``with_ipv4`` adds the IPv4 addresses of the same interface.
    ``GLOO_SOCKET_IFNAME`` names the addresses of one interface instead.
    """
    interfaces = dict(_iter_interface_addresses())
    usable = [a for a in interfaces if not ((ip := ipaddress.ip_address(a)).is_loopback or ip.is_link_local)]
    usable.sort(key=lambda address: interfaces[address].startswith(_VIRTUAL_PREFIXES))
    if (chosen := os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]) and sys.platform == "linux":
        if not (on_chosen := [(a, chosen) for a in (*usable, "127.0.0.1") if interfaces.get(a) == chosen]):
            names = ", ".join(dict.fromkeys(interfaces.values()))
            raise ValueError(f"GLOO_SOCKET_IFNAME={chosen} is no interface with an address there. It has {names}.")
        return on_chosen
    if hint is None:
        hint = [*os.environ.get("SSH_CONNECTION", "").split(), "", "", ""][2]
    first = [hint] if "%" not in hint and is_own_address(hint) else []
    if first and with_ipv4:
        first += [address for address in usable if interfaces[address] == interfaces.get(hint) and ":" not in address]
    return [(address, interfaces.get(address, "")) for address in dict.fromkeys(first + usable * any_network)]


def start_listening(addresses: Sequence[str]) -> dict[str, Any]:
    """Listen on a free port of each address that allows it; return the ``token`` and the ``ports`` by address."""
    token, listeners = secrets.token_hex(16), {}
    for address in addresses:
        with contextlib.suppress(OSError):
            listeners[address] = socket.create_server((address, 0), family=_get_family(address))
            listeners[address].setblocking(False)
    ports = {address: listener.getsockname()[1] for address, listener in listeners.items()}
    stopped, _listening[token] = socket.socketpair()
    sockets = [stopped, *listeners.values()]

    def answer() -> None:
        deadline = time.monotonic() + LISTEN_TIMEOUT_S
        while (left_s := deadline - time.monotonic()) > 0:
            if stopped in (ready := select.select(sockets, [], [], left_s)[0]):
                break
            for listener in ready:
                with contextlib.suppress(OSError), listener.accept()[0] as connection:
                    connection.send(token.encode())
        stop_listening(token)
        for each in sockets:
            each.close()

    run_in_background(answer)
    return {"token": token, "ports": ports}


def stop_listening(token: str) -> None:
    """Close the listeners that `start_listening` has opened."""
    if (stop := _listening.pop(token, None)) is not None:
        stop.close()


def probe_listeners(targets: Sequence[tuple[str, int, str]]) -> list[float | str]:
    """Connect to each address and port at once, and expect its token; return the seconds taken, or the fault."""
    return [future.result() for future in [run_in_background(functools.partial(_probe, *t)) for t in targets]]


def _probe(address: str, port: int, token: str) -> float | str:
    started = time.perf_counter()
    try:
        with socket.create_connection((address, port), PROBE_TIMEOUT_S) as connection:
            round_trip_s = time.perf_counter() - started
            return round_trip_s if connection.recv(len(token)) == token.encode() else "other machine"
    except OSError as e:
        if is_own_address(address):
            return "other machine"
        if e.errno in (errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
            return "no route"
        return (
            "unreachable"
            if e.errno == errno.EHOSTUNREACH
            else "no answer"
            if isinstance(e, TimeoutError)
            else "rejected"
        )


REQUESTS = (list_addresses, start_listening, stop_listening, probe_listeners)
