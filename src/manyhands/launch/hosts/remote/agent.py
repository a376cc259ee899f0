"""The process at the far end of an ssh connection: it answers the supervisor's requests, and ends with the command.

If the connection goes silent instead of ending, the ranks go on for a grace period, and `hand_over` may replace it.
Those of a detached run go on in either case.

It never imports torch, which would stall its heartbeats. Requests about ranks go on to the `rank_starter`, a child that
is forked before the first thread. Each of the two kills all remaining processes when the other has ended.
"""

import hashlib
import importlib.metadata
import json
import math
import os
import platform
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NoReturn

from manyhands._internal.host import cpus
from manyhands.launch.hosts.channel import (
    GREETING,
    HEARTBEAT_INTERVAL_S,
    PROTOCOL,
    Channel,
    HostMessage,
    answer_request,
    run_in_background,
)
from manyhands.launch.hosts.remote import addresses, rank_starter
from manyhands.launch.hosts.remote.hand_over import SessionFolder, accept_pipes
from manyhands.launch.hosts.remote.peers import PeerFiles
from manyhands.launch.hosts.remote.working_folder import WorkingFolder
from manyhands.launch.hosts.session import MIN_OUTAGE_S, SESSION_VARIABLE, HostSession
from manyhands.launch.supervision import processes
from manyhands.version import VERSION

#: How long ranks get to save after the grace period.
SAVE_TIMEOUT_S = 600.0
_OUTPUT_IS_MISSING = b"\nmanyhands: output is missing here, since too much of it came while this machine was offline\n"


def describe_host(folder: str) -> dict[str, Any]:
    """Create and enter the working folder, and return the fields of `HostFacts`."""
    path = Path.home() / os.path.expanduser(folder)
    try:
        path.mkdir(parents=True, exist_ok=True)
        os.chdir(path)
    except OSError as e:
        raise ValueError(
            f"its working folder {path} cannot be created ({e.strerror}). Name another in a host file, with folder=."
        ) from None
    try:
        torch_version = importlib.metadata.version("torch")
    except importlib.metadata.PackageNotFoundError:
        raise ValueError(f"its Python, {sys.executable}, has no torch. Install torch there.") from None
    source = hashlib.sha256()
    for file in sorted(Path(__file__).parents[3].rglob("*.py")):
        source.update(file.read_bytes())
    return {
        "manyhands": VERSION,
        "protocol": PROTOCOL,
        "source": source.hexdigest(),
        "torch": torch_version,
        "python": platform.python_version(),
        "executable": sys.executable,
        "system": f"{platform.system()} {platform.machine()}",
        "cores": cpus.count_usable_cores(),
        "folder": os.getcwd(),
        "client_address": os.environ.get("SSH_CONNECTION", "").partition(" ")[0],
    }


class HostAgent:
    """Serves one session, over as many connections as that takes."""

    def __init__(
        self, session: HostSession, starter: Channel, folder: SessionFolder, grace_s: float, may_detach: bool = False
    ) -> None:
        self._session = session
        self._starter = starter
        self._folder = folder
        self._grace_s = grace_s
        self._may_detach = may_detach
        self._disk = ThreadPoolExecutor(1)
        self._files = WorkingFolder()
        # Requests about this host's files keep their order; those that concern other hosts run at once.
        self._in_order: dict[str, Any] = {x.__name__: x for x in (describe_host, *self._files.list_requests())}
        at_once: list[Callable[..., Any]] = [*addresses.REQUESTS, *PeerFiles(self._files).list_requests()]
        self._at_once = {x.__name__: x for x in at_once}
        self._unanswered: set[int] = set()
        self._running: set[int] = set()  # ranks
        self._has_had_ranks = session.received > 0
        self._is_stored = False
        #: Whether the end of a connection leaves the ranks running, and what a later command has to hear of them.
        self._is_detached: bool = folder.detached is not None
        self._journal: list[HostMessage] = folder.detached or []
        self._sending = threading.RLock()
        self._ending = threading.Lock()

    def run(self, descriptors: Sequence[int]) -> NoReturn:
        """Serve until the command ends. The first two ``descriptors`` are the pipes of its connection."""
        try:
            if self._folder.reopening is not None:
                self._files.open_folder(**self._folder.reopening)
            run_in_background(self._relay).add_done_callback(self._exit)
            while (not self._serve(*descriptors) or self._is_detached) and self._grace_s and self._has_had_ranks:
                with self._folder.listen() as listener:
                    descriptors = self._wait_for_return(listener)
                self._folder.remove()
        finally:
            self._exit()

    def _serve(self, reading: int, writing: int, *others: int) -> bool:
        """Answer the requests of one connection; return whether the supervisor has ended it, and not gone silent."""
        channel, heard_at = Channel(reading, writing), -math.inf
        try:
            os.write(writing, GREETING)
            self._session.attach(channel, lambda: os.close(writing))
            while True:
                request = self._session.receive(channel)
                heard_at = time.monotonic()
                if request["kind"] != "heartbeat":
                    self._handle(request)
        except OSError, EOFError:
            # A machine that is back with another address resets its old connection.
            return time.monotonic() - heard_at < MIN_OUTAGE_S
        finally:
            self._session.detach()
            for descriptor in (reading, *others):
                os.close(descriptor)

    def _handle(self, request: HostMessage) -> None:
        self._unanswered.add(request["number"])
        if (kind := request["kind"]) in self._in_order:
            self._disk.submit(self._answer_in_order, request)
        elif kind in ("set_detached", "recall"):
            self._send(answer_request(getattr(self, kind), request))
        elif kind in self._at_once:
            run_in_background(lambda: self._send(answer_request(self._at_once[kind], request)))
        else:
            if kind in ("start_ranks", "kill_ranks"):
                self._note_killed(forgets=kind == "start_ranks")
                self._running = {settings["rank"] for settings in request.get("ranks", ())}
                self._has_had_ranks = True
            self._starter.send(request)

    def set_detached(self, is_detached: bool) -> None:
        """Set whether the ranks and their files outlast the command."""
        self._is_detached = is_detached
        self._files.reserve(is_reserved=is_detached)

    def recall(self) -> None:
        """Repeat the notices and exits of the present attempt, for a command that has not begun it."""
        with self._sending:
            for message in ({"kind": "recalled"}, *self._journal):
                self._session.send(message)

    def _note_killed(self, *, forgets: bool) -> None:
        with self._sending:
            killed = [{"kind": "exit", "rank": rank, "status": -signal.SIGKILL} for rank in self._running]
            self._journal = [] if forgets else self._journal + killed

    def _answer_in_order(self, request: HostMessage) -> None:
        with self._files.lock:
            self._send(answer_request(self._in_order[request["kind"]], request))

    def _send(self, message: HostMessage) -> None:
        with self._sending:
            self._session.send(message)
            if message["kind"] == "answer":
                self._unanswered.discard(message["number"])
            elif message["kind"] == "exit":
                self._running.discard(message["rank"])
            if self._may_detach and message["kind"] in ("exit", "notice") and message.get("name") != "line":
                self._journal.append(message)

    def _relay(self) -> None:
        is_dropping = False
        while True:
            message = self._starter.receive(None)
            if message["kind"] != "output" and message.get("name") != "line":
                self._send(message)
            elif self._session.wait_for_room():
                is_dropping = False
                self._send(message)
            elif not is_dropping:
                is_dropping = True
                self._send({"kind": "output", "rank": message["rank"], "stream": 2, "data": _OUTPUT_IS_MISSING})

    def _wait_for_return(self, listener: socket.socket) -> Sequence[int]:
        """Return the descriptors of the next connection. Exits when no rank is left, or after the grace period."""
        for seconds, ending in ((self._grace_s, "SIGINT"), (SAVE_TIMEOUT_S, "SIGKILL"), (MIN_OUTAGE_S, None)):
            deadline = time.monotonic() + seconds
            while (self._running or self._unanswered) and time.monotonic() < deadline:
                if (descriptors := accept_pipes(listener)) is not None:
                    return descriptors
            if ending is not None and (ranks := list(self._running)):
                self._send({"kind": "notice", "rank": ranks[0], "name": "abandoned", "values": {}})
                self._starter.send({"kind": "signal_ranks", "number": -1, "name": ending})
        self._files.close(is_continued=True)
        self._folder.store(self._session, self._files.reopening, self._journal if self._is_detached else None)
        self._is_stored = True
        self._exit()

    def _exit(self, _: object = None) -> NoReturn:
        with self._ending:
            processes.kill_descendants()
            self._session.flush(HEARTBEAT_INTERVAL_S)
            if not self._is_stored:
                self._files.close(is_continued=False)
                self._folder.remove()
            os._exit(0)


def main(entry: str, command: str) -> NoReturn:
    """Serve the supervisor on standard input and output; ranks will call ``main`` of the module ``entry``."""
    reading, writing = os.dup(0), os.dup(1)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)  # nothing that is printed may reach the channel
    settings = json.loads(os.environ.pop(SESSION_VARIABLE, "{}"))  # an older supervisor sets none
    folder = SessionFolder(settings.get("token", ""))
    if not settings.get("resumes"):
        folder.end_agent()
    session = folder.take_up(reading, writing) if settings.get("resumes") else HostSession()
    if session is None:
        sys.exit()
    if settings.get("may_detach"):
        _leave_login(reading, writing)
    processes.adopt_orphans()
    near, far = (end.detach() for end in socket.socketpair())
    if os.fork() == 0:
        for descriptor in (reading, writing, near):
            os.close(descriptor)
        rank_starter.serve(far, entry, command)
    os.close(far)
    limits = settings.get("grace_s", 0.0), settings.get("may_detach", False)
    HostAgent(session, Channel(near, near), folder, *limits).run([reading, writing])


def _leave_login(*pipes: int) -> None:
    """Go on in a session of its own. The login's process only waits, since sshd would close the pipes at its end."""
    if child := os.fork():
        for descriptor in pipes:
            os.close(descriptor)
        os.waitpid(child, 0)
        os._exit(0)
    os.setsid()


if __name__ == "__main__":
    main(*sys.argv[1:])
