"""Lets a new ssh connection take up the session of an agent that has lost its own.

While its ranks run, that agent waits at a Unix socket, through which the new login passes it the two pipes. When they
have ended, it stores its unconfirmed messages and exits, and the new login continues as the agent. Both are in a
temporary folder that only the user can open.
"""

import contextlib
import os
import select
import shutil
import socket
import time
from pathlib import Path
from typing import Any

from manyhands._internal import files
from manyhands._internal.host.socket_paths import find_socket_dir
from manyhands.launch.hosts.channel import HEARTBEAT_INTERVAL_S, MAX_SILENT_INTERVALS, Channel, HostMessage
from manyhands.launch.hosts.session import HostSession

#: An agent may notice the silence this much later than the supervisor.
FIND_TIMEOUT_S = (MAX_SILENT_INTERVALS + 2) * HEARTBEAT_INTERVAL_S
POLL_INTERVAL_S = 0.25
#: What a login prints if it finds neither the agent nor its messages.
NO_SESSION = "its workers have ended meanwhile"


class SessionFolder:
    """The folder of the session with the random name ``token``. It exists only while the supervisor is away."""

    def __init__(self, token: str) -> None:
        #: What a stored session says about the command's files; see `WorkingFolder`.
        self.reopening: dict[str, Any] | None = None
        #: Of a detached run, its notices and exits.
        self.detached: list[HostMessage] | None = None
        self._path = Path(find_socket_dir(), f"mh-agent-{token}")
        self._address = str(self._path / "socket")

    def listen(self) -> socket.socket:
        """Create the folder, and return the socket for `accept_pipes`."""
        self._path.mkdir(0o700)
        return socket.create_server(self._address, family=socket.AF_UNIX)

    def store(
        self, session: HostSession, reopening: dict[str, Any] | None, detached: list[HostMessage] | None = None
    ) -> None:
        """Write what a later agent needs to continue the session."""
        with files.atomic_path(self._path / "messages") as path, open(path, "wb") as file:
            channel = Channel(-1, file.fileno())
            counts = session.received, session.confirmed, len(session.backlog)
            state = {
                "folder": os.getcwd(),
                "reopening": reopening,
                "detached": detached and list(map(_drop_data, detached)),
            }
            channel.send({"kind": "session", "counts": counts, **state})
            for message in session.backlog:
                channel.send(message)

    def take_up(self, reading: int, writing: int) -> HostSession | None:
        """Return the stored session, or else lend the pipes to its agent and return None when that is done."""
        deadline = time.monotonic() + FIND_TIMEOUT_S
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError), self._connect() as agent:
                socket.send_fds(agent, [b"pipes"], [reading, writing])
                if agent.recv(1):
                    os.close(reading)
                    os.close(writing)
                    agent.settimeout(None)
                    agent.recv(1)  # sshd would close the pipes if this process ended
                    return None
            if self._is_own() and (self._path / "messages").exists():
                return self._load()
            time.sleep(POLL_INTERVAL_S)
        self.remove()
        raise SystemExit(NO_SESSION)

    def end_agent(self) -> None:
        """End the session's agent and its ranks if they still run, and drop its messages."""
        with contextlib.suppress(OSError), self._connect() as agent:
            agent.send(b"end")
            agent.recv(1)
        self.remove()

    def remove(self) -> None:
        """Remove the folder, if there is one."""
        if self._is_own():
            shutil.rmtree(self._path, ignore_errors=True)

    def _is_own(self) -> bool:
        with contextlib.suppress(OSError):
            return self._path.lstat().st_uid == os.getuid()
        return False

    def _connect(self) -> socket.socket:
        agent = socket.socket(socket.AF_UNIX)
        agent.settimeout(FIND_TIMEOUT_S)
        if not self._is_own() or agent.connect_ex(self._address):
            agent.close()
            raise ConnectionRefusedError
        return agent

    def _load(self) -> HostSession:
        with open(self._path / "messages", "rb") as file:
            channel = Channel(file.fileno(), -1)
            header = channel.receive(None)
            received, confirmed, length = header["counts"]
            session = HostSession(received, confirmed, [channel.receive(None) for _ in range(length)])
        os.chdir(header["folder"])
        self.reopening, self.detached = header["reopening"], header.get("detached")
        self.remove()
        return session


def _drop_data(message: HostMessage) -> HostMessage:
    return {key: value for key, value in message.items() if key != "data"}


def accept_pipes(listener: socket.socket) -> list[int] | None:
    """Wait briefly for a new login. Return its pipes for reading and writing, and a descriptor whose closing ends it.

    Raises EOFError if the session is to end.
    """
    if not select.select([listener], [], [], POLL_INTERVAL_S)[0]:
        return None
    with contextlib.suppress(OSError), listener.accept()[0] as login:
        login.settimeout(FIND_TIMEOUT_S)
        word, pipes, *_ = socket.recv_fds(login, 8, 2)
        if word == b"end":
            login.detach()  # the login waits for the end of this process
            raise EOFError
        if pipes:
            login.send(b"+")
            return [*pipes, login.detach()]
    return None
