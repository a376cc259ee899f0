"""All-gather a few bytes among the ranks of one host through Unix sockets, with rank 0 as the hub.

A backend is slow for a few bytes: gloo hands them to a thread that may wait 4 ms for a core, and NCCL copies them to
the GPU and back, which makes the host wait for all kernels. Rank 0 listens in a private folder, until all have come.
"""

import contextlib
import socket
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

from manyhands.communication.communicator import GatherRows

#: Turns an error of the socket to a rank into one that names ranks and step.
ErrorTranslator = Callable[[OSError, int], Exception]


@contextlib.contextmanager
def open_socket_gather(
    store: Any, rank: int, size: int, timeout_s: float, translate: ErrorTranslator
) -> Iterator[GatherRows | None]:
    """Yield a function that all-gathers a few bytes over Unix sockets, or None on all ranks if any cannot reach rank 0,
    e.g. from another host. Collective.
    """
    if not hasattr(socket, "AF_UNIX"):  # Windows
        yield None
        return
    with contextlib.ExitStack() as sockets:
        own = sockets.enter_context(socket.socket(socket.AF_UNIX))
        peers = {}
        own.settimeout(timeout_s)
        with tempfile.TemporaryDirectory(prefix="mh-") if rank == 0 else contextlib.nullcontext() as folder:
            reached = False
            with contextlib.suppress(OSError):
                if rank == 0:
                    own.bind(f"{folder}/rows")
                    own.listen(size)
                else:
                    own.connect(store.get("path"))
                    own.sendall(rank.to_bytes(4))
                    peers[0] = own
                reached = True
            if rank == 0:
                store.set("path", f"{folder}/rows")
            store.set(str(rank), str(int(reached)))
            all_reached = all(int(store.get(str(p))) for p in range(size))
        for _ in range(size - 1 if all_reached and rank == 0 else 0):
            peer = sockets.enter_context(own.accept()[0])
            peer.settimeout(timeout_s)
            peers[int.from_bytes(_receive(peer, 4))] = peer

        def gather(row: bytes) -> bytes:
            other = 0
            try:
                if rank:
                    own.sendall(row)
                    return _receive(own, size * len(row))
                rows = row
                for other in range(1, size):
                    rows += _receive(peers[other], len(row))
                for other in range(1, size):
                    peers[other].sendall(rows)
                return rows
            except OSError as e:
                raise translate(e, other) from e

        yield gather if all_reached else None


def _receive(peer: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        if not (part := peer.recv(count - len(data))):
            raise ConnectionResetError
        data += part
    return data
