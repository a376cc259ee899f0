"""A rank's part in showing each host's files to all others at a barrier. The agents do the copying."""

import contextlib
import json
import os
import socket
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from manyhands._internal.host.link_timeout import read_link_timeout_s
from manyhands.launch.hosts.channel import HEARTBEAT_INTERVAL_S, MAX_SILENT_INTERVALS, Channel, HostMessage
from manyhands.launch.hosts.events import is_supervised

#: As JSON, the address and port of a rank's own agent, and the command's secret. It is set if there are other hosts.
AGENT_VARIABLE = "MANYHANDS_AGENT"
#: A connection to an agent begins with the secret.
SECRET_B = 32
#: How long an agent that is alive may work on one request.
ANSWER_TIMEOUT_S = 1800.0
#: A file may be rewritten while it is copied, or a host be lost.
MAX_TRIES = 3


class AgentLink:
    """A TCP connection to an agent. All methods raise OSError if it fails, is silent or reports a problem."""

    def __init__(self, address: str, port: int, secret: str) -> None:
        self._patience = max(MAX_SILENT_INTERVALS, read_link_timeout_s(os.environ))
        self._socket = socket.create_connection((address, port), self._patience * HEARTBEAT_INTERVAL_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.settimeout(None)
        self._channel = Channel(self._socket.fileno(), self._socket.fileno())
        self._unanswered: deque[HostMessage] = deque()
        self._socket.sendall(secret.encode())

    def call(self, kind: str, /, **values: Any) -> Any:
        """Return the value of the agent's function ``kind``."""
        return self._start(kind, values)()["value"]

    def start_read(self, **values: Any) -> Callable[[], bytes]:
        """Ask for a part of a file, and return the function that waits for it."""
        wait = self._start("read_chunk", values)
        return lambda: wait()["data"]

    def _start(self, kind: str, values: HostMessage) -> Callable[[], HostMessage]:
        answer: HostMessage = {}
        self._unanswered.append(answer)
        self._channel.send({"kind": kind, "number": 0, **values})

        def wait() -> HostMessage:
            deadline = time.monotonic() + ANSWER_TIMEOUT_S
            while not answer and time.monotonic() < deadline:
                try:
                    message = self._channel.receive(self._patience)
                except EOFError, ValueError, TimeoutError:
                    raise ConnectionError("the connection has ended or gone silent") from None
                if message["kind"] == "answer":
                    self._unanswered.popleft().update(message)
            if "value" not in answer:
                raise OSError(answer.get("problem", f"no answer within {ANSWER_TIMEOUT_S:.0f} s"))
            return answer

        return wait

    def close(self) -> None:
        """End the connection."""
        self._socket.close()


def has_other_hosts() -> bool:
    """Return whether this is a rank of a script that ``--hosts`` runs on several hosts."""
    return AGENT_VARIABLE in os.environ and is_supervised()


def share_files(gather: Callable[[Any], list[Any]]) -> list[str]:
    """Give all hosts what any has written; return warnings, the same on all ranks. Collective, right after a barrier.

    ``gather`` returns the JSON value of each rank that is left. If nothing was written, that is all the traffic.
    """
    host, notes = os.environ["MANYHANDS_HOST"], []
    with contextlib.closing(AgentLink(*json.loads(os.environ[AGENT_VARIABLE]))) as agent:
        if not any(gather(agent.call("pass_barrier", rank=int(os.environ["RANK"])))):
            return []
        for _ in range(MAX_TRIES):
            ranks = dict(reversed(gather([host, os.environ["RANK"]])))  # the first of each host
            hosts = sorted(ranks, key=lambda name: int(ranks[name]))
            is_first = ranks[host] == os.environ["RANK"]
            reports = list(filter(None, gather(is_first and agent.call("exchange", hosts=hosts, is_restart=False))))
            notes += [line for report in reports for line in report["notes"]]
            if not (problems := [line for report in reports for line in report["problems"]]):
                break
    return notes + problems
