"""The port at which an agent answers its own ranks and the other agents of its command."""

from __future__ import annotations

import contextlib
import functools
import hmac
import socket
import threading
from collections.abc import Callable, Sequence
from typing import Any

from manyhands.launch.hosts.channel import (
    HEARTBEAT_INTERVAL_S,
    MAX_SILENT_INTERVALS,
    Channel,
    answer_request,
    run_in_background,
)
from manyhands.launch.hosts.files.barrier import SECRET_B


def start_server(address: str, secret: str, requests: Sequence[Callable[..., Any]]) -> int:
    """Call these functions for whoever knows the ``secret``, until this process ends; return the port."""
    listener = socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET)
    functions = {function.__name__: function for function in requests}

    def serve(connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError, EOFError, ValueError, LookupError):
            connection.settimeout(MAX_SILENT_INTERVALS * HEARTBEAT_INTERVAL_S)
            if not hmac.compare_digest(connection.recv(SECRET_B), secret.encode()):
                return
            connection.settimeout(None)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            channel, ended = Channel(connection.fileno(), connection.fileno()), threading.Event()

            def send_heartbeats() -> None:  # they also end the connection to a dead host, once TCP gives up
                while not ended.wait(HEARTBEAT_INTERVAL_S):
                    channel.send({"kind": "heartbeat"})

            heartbeats = run_in_background(send_heartbeats)
            try:
                while True:
                    request = channel.receive(None)
                    channel.send(answer_request(functions[request["kind"]], request))
            finally:
                ended.set()
                heartbeats.exception()

    def accept() -> None:
        while True:
            with contextlib.suppress(ConnectionError):
                run_in_background(functools.partial(serve, listener.accept()[0]))

    run_in_background(accept)
    return int(listener.getsockname()[1])
