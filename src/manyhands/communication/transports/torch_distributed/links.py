"""Detect that another host is down or cut off, and end the waits for it. Linux only.

A dead link closes no socket, so gloo would wait until its deadline. Therefore TCP keepalive is turned on for this
process's connections to the other hosts, and a thread reads the kernel's count of the segments that each has received.
The other host's kernel answers the probes, so its ranks may compute, hold the GIL or be stopped for any time. When
nothing at all has come from an address for `SILENT_CHECKS` checks in a row, the thread shuts down the connections to it
and to the store. Operations on them then fail as if the peer had exited.

``TCP_USER_TIMEOUT`` would need no thread, but it also ends the connection to a live peer that does not read, and the
error would not tell which host is silent.
"""

import contextlib
import ipaddress
import logging
import os
import socket
import stat
import struct
import sys
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NamedTuple

from manyhands._internal.host.identity import is_launched_by_hosts
from manyhands._internal.host.link_timeout import read_link_timeout_s
from manyhands.errors import HostUnreachable

log = logging.getLogger(__name__)

#: How long a host may be silent, unless ``MANYHANDS_LINK_TIMEOUT`` says otherwise. ``--hosts`` restarts the run, so it
#: gives up sooner.
LINK_TIMEOUT_S = 30
SUPERVISED_LINK_TIMEOUT_S = 10
#: The timeout has this many probes and checks. These are counted, so that a suspension of this host does not count.
SILENT_CHECKS = 10
#: After this many, a silent host is blamed for an operation that fails: another rank may have given it up first.
SUSPICIOUS_CHECKS = 5
#: Linux's maximum, so that the kernel does not close a connection before the thread has seen why.
_MAX_PROBES = 127
#: ``tcpi_state`` and ``tcpi_segs_in`` of ``struct tcp_info`` (linux/tcp.h, since Linux 4.2).
_TCP_INFO = struct.Struct("B139xI")
_ESTABLISHED = 1


class RemoteHost(NamedTuple):
    """The name of another host, and the first rank on it, if any."""

    name: str
    rank: int | None


class _TcpConnection(NamedTuple):
    """An established TCP connection of this process."""

    socket: socket.socket
    inode: int
    own_address: str
    address: str
    port: int
    segments: int  # received so far


class LinkMonitor:
    """Watches the connections of the world's rank ``rank`` to ``hosts``, which are given by address, until `close`.

    It also covers the connections of groups that are made later. Without hosts it starts no thread.
    """

    def __init__(
        self, hosts: Mapping[str, RemoteHost], rank: int, *, store_port: int | None, get_step: Callable[[], int | None]
    ) -> None:
        #: Whether a host was given up.
        self.has_lost_host = False
        #: Whether the ranks go on without a silent host, unless that has rank 0 and the store.
        self.outlasts_hosts = False
        self._hosts = hosts
        self._rank = rank
        self._store_port = store_port
        self._get_step = get_step
        self._interval_s = _read_link_timeout_s() / SILENT_CHECKS
        self._segments: dict[int, int] = {}  # by inode, at the last check
        self._silent_checks: Mapping[str, int] = {}  # by address
        self._is_reported = False
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True, name="links")
        if hosts:
            self._check()
            self._thread.start()

    def explain_failure(self, doing: str) -> HostUnreachable | None:
        """Return the error to raise for an operation that has just failed, if a host is silent."""
        checks, address = max(((n, address) for address, n in self._silent_checks.items()), default=(0, ""))
        if checks < SUSPICIOUS_CHECKS:
            return None
        self._is_reported = True
        name, peer = self._hosts[address]
        return HostUnreachable(self._rank, peer, self._get_step(), doing, name, checks * self._interval_s)

    def close(self) -> None:
        """Stop the thread."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join()

    def _watch(self) -> None:
        while not self.has_lost_host:
            if self._closed.wait(self._interval_s):
                return
            self._check()
            if max(self._silent_checks.values(), default=0) >= SILENT_CHECKS:
                self._disconnect()
        # A rank that is computing fails only at its next operation, which may be much later.
        if not self._closed.wait(self._interval_s) and not self._is_reported:
            log.error("%s", self.explain_failure("a computation"))

    def _check(self) -> None:
        """Turn on keepalive for new connections, and count one more check for each address that has sent nothing."""
        segments: dict[int, int] = {}
        news: Counter[str] = Counter()
        for connection in _iter_connections():
            if connection.address in self._hosts:
                if connection.inode not in self._segments:
                    _enable_keepalive(connection.socket, self._interval_s)
                segments[connection.inode] = connection.segments
                news[connection.address] += connection.segments != self._segments.get(connection.inode)
        self._segments = segments
        self._silent_checks = {x: self._silent_checks.get(x, 0) + 1 for x, count in news.items() if not count}

    def _disconnect(self) -> None:
        """Shut down the connections to silent hosts, and to the store, in which a rank may wait for one of them."""
        silent = {address for address, checks in self._silent_checks.items() if checks >= SUSPICIOUS_CHECKS}
        self.has_lost_host = not (self.outlasts_hosts and all(self._hosts[address].rank for address in silent))
        for connection in _iter_connections():
            if connection.address in silent or (self.has_lost_host and connection.port == self._store_port):
                with contextlib.suppress(OSError):
                    connection.socket.shutdown(socket.SHUT_RDWR)


def list_own_addresses() -> list[str]:
    """Return the addresses, except loopback, that this process's connections have at its own end."""
    own = {connection.own_address for connection in _iter_connections()}
    return sorted(address for address in own if not ipaddress.ip_address(address).is_loopback)


def list_connections() -> dict[int, str]:
    """Return the address at the other end of each of this process's connections, by its inode."""
    return {connection.inode: connection.address for connection in _iter_connections()}


def shut_down(inodes: Collection[int]) -> None:
    """End these connections, also for other processes that have them."""
    for connection in _iter_connections():
        if connection.inode in inodes:
            with contextlib.suppress(OSError):
                connection.socket.shutdown(socket.SHUT_RDWR)


def _read_link_timeout_s() -> int:
    return read_link_timeout_s(os.environ) or (SUPERVISED_LINK_TIMEOUT_S if is_launched_by_hosts() else LINK_TIMEOUT_S)


def _enable_keepalive(connection: socket.socket, interval_s: float) -> None:
    with contextlib.suppress(OSError):  # it has just been reset
        for option in ("TCP_KEEPIDLE", "TCP_KEEPINTVL"):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), int(interval_s))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _MAX_PROBES)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def _iter_connections() -> Iterator[_TcpConnection]:
    """Yield this process's established TCP connections, as duplicates that are open until the next one is yielded."""
    try:
        descriptors = [int(name) for name in os.listdir("/proc/self/fd")] if sys.platform == "linux" else []
    except OSError:
        return
    for descriptor in descriptors:
        with contextlib.suppress(OSError, struct.error), contextlib.ExitStack() as stack:
            if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):  # closing a duplicate would release a file's locks
                continue
            duplicate = os.dup(descriptor)
            stack.callback(os.close, duplicate)
            # With this flag Python leaves the blocking mode alone, which the duplicate shares with torch's descriptor.
            connection = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=duplicate)
            stack.callback(connection.detach)
            state, segments = _TCP_INFO.unpack(
                connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            )
            if state == _ESTABLISHED and segments:  # an emulated kernel may not count them
                own_address = connection.getsockname()[0].removeprefix("::ffff:")
                address, port, *_ = connection.getpeername()
                inode = os.fstat(duplicate).st_ino
                yield _TcpConnection(connection, inode, own_address, address.removeprefix("::ffff:"), port, segments)
