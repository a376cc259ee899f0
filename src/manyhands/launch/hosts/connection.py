"""The supervisor's end of the connection to one host."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, cast

from manyhands.errors import BadInput, shorten
from manyhands.launch.hash_seed import add_hash_seed
from manyhands.launch.hosts import ssh
from manyhands.launch.hosts.channel import (
    CHUNK_B,
    GREETING,
    MAX_CHUNKS_IN_FLIGHT,
    MAX_SILENT_INTERVALS,
    Channel,
    HostMessage,
)
from manyhands.launch.hosts.events import HostEvent, HostLoss, RankExit, RankNotice, RankOutput
from manyhands.launch.hosts.job import HostJob
from manyhands.launch.hosts.spec import HostSpec

#: How many heartbeat intervals logging in and starting Python may take.
LOGIN_INTERVALS = 40
#: The deadline of a request to a host that is alive: importing torch or hashing files may need a slow network disk.
REQUEST_TIMEOUT_S = 300.0
#: How long an agent gets to end its processes before its ssh is killed.
CLOSE_TIMEOUT_S = 3.0


class HostProblem(BadInput):
    """A host cannot be reached or used. ``reason`` is the cause and the fix, without the host's name."""

    def __init__(self, host: str, reason: str) -> None:
        super().__init__(f"host {host}: {reason}")
        self.host = host
        self.reason = reason


@dataclass(frozen=True)
class HostFacts:
    """What an agent reports about its host. ``source`` is a checksum of manyhands' own files."""

    manyhands: str
    source: str
    torch: str
    python: str
    executable: str
    system: str
    cores: int
    folder: str
    client_address: str  # of the supervisor's machine, as the host sees it


class HostConnection:
    """An ssh process, or a shell on this machine, with the agent at its other end. Any thread may use it."""

    facts: HostFacts

    def __init__(self, spec: HostSpec, report: Callable[[HostEvent], None]) -> None:
        self.spec = spec
        #: The host's name as the user typed it.
        self.name = spec.name
        #: The number of ranks that an attempt starts here.
        self.workers = spec.workers or 1
        #: Why the connection has ended; None while it is open.
        self.loss: str | None = None
        self.gpus = 0
        #: The address at which the other hosts reach this one, and its network interface.
        self.address = ""
        self.interface = ""
        self.is_closed = False
        self.is_local = False
        #: Whether the host's working folder is the current one, so that it needs no files.
        self.is_in_place = False
        #: Whether the run's folder is the very one that the supervisor's machine has.
        self.shares_out = False
        #: The part of `InputFiles.relocated` that applies to this host.
        self.relocated: dict[str, str] = {}
        self._report = report
        self._process: subprocess.Popen[bytes] | None = None
        self._threads: list[threading.Thread] = []
        self._pending: dict[int, Future[HostMessage]] = {}
        self._numbers = itertools.count()
        self._lock = threading.Lock()
        self._closing = threading.Lock()

    def open(self, job: HostJob, folder: str) -> None:
        """Start the agent, which begins to import torch; ``folder`` is the default working folder of a remote host."""
        spec = self.spec
        self.is_local = ssh.is_this_machine(self.name)
        self.is_in_place = self.is_local and spec.folder is None
        if self.is_local:
            spec = dataclasses.replace(spec, python=spec.python or sys.executable, folder=spec.folder or os.getcwd())
        self._spawn(["sh"] if self.is_local else ssh.build_ssh_command(self.name))
        try:
            self._input.write(ssh.build_bootstrap(spec, add_hash_seed(job.variables), job.entry, job.command))
            self._channel.read_until(GREETING, LOGIN_INTERVALS)
        except (OSError, EOFError, ValueError) as e:
            if not isinstance(e, TimeoutError):
                self._wait_for_exit()
            reason = ssh.explain_failure(self.name, self._read_errors())
            self.close()
            raise HostProblem(self.name, reason) from None
        self._threads = [threading.Thread(target=self._receive, daemon=True, name=f"host {self.name}")]
        self._threads[0].start()
        self._threads.append(self._channel.start_heartbeats())
        facts = self.call("describe_host", folder=spec.folder or folder)
        self.facts = HostFacts(**{field.name: facts.get(field.name) for field in dataclasses.fields(HostFacts)})

    def _spawn(self, command: list[str]) -> None:
        with self._closing:
            if self.loss is not None:
                raise HostProblem(self.name, self.loss)
            self._errors = tempfile.TemporaryFile()  # noqa: SIM115  # a pipe would stay open in a ProxyCommand
            try:
                # In a session of its own, neither ssh nor a jump host's can ask at the terminal or get its Ctrl-C.
                self._process = subprocess.Popen(
                    command,
                    bufsize=0,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=self._errors,
                    env=os.environ | {"SSH_ASKPASS_REQUIRE": "never"},
                    start_new_session=True,
                )
            except OSError as e:
                self._errors.close()
                raise HostProblem(self.name, f"{command[0]} cannot be run ({e.strerror}). Install OpenSSH.") from None
            self._input = cast(BinaryIO, self._process.stdin)
            self._output = cast(BinaryIO, self._process.stdout)
            self._channel = Channel(self._output.fileno(), self._input.fileno())

    def request(self, kind: str, /, **values: Any) -> Future[HostMessage]:
        """Ask the agent to call its function ``kind``. The future fails with `HostProblem`, also after a loss."""
        future: Future[HostMessage] = Future()
        with self._lock:
            if self.loss is not None:
                future.set_exception(HostProblem(self.name, self.loss))
                return future
            number = next(self._numbers)
            self._pending[number] = future
        with contextlib.suppress(OSError):  # the receiving thread finds out why
            self._channel.send({"kind": kind, "number": number, **values})
        return future

    def wait(self, future: Future[HostMessage]) -> HostMessage:
        """Return the answer to a request, or raise `HostProblem`. A host that misses the deadline is lost."""
        try:
            return future.result(REQUEST_TIMEOUT_S)
        except TimeoutError:
            self._mark_lost(f"it has not answered a request for {REQUEST_TIMEOUT_S:.0f} s; its disk may hang")
            return future.result(0)

    def call(self, kind: str, /, **values: Any) -> Any:
        """Return the value of the agent's function ``kind``, or raise `HostProblem`."""
        return self.wait(self.request(kind, **values))["value"]

    def send_files(self, sources: Mapping[str, Path]) -> None:
        """Copy files to their paths on the host, in order. Each arrives whole or not at all."""
        answers: deque[Future[HostMessage]] = deque()
        for path, source in sources.items():
            with open(source, "rb") as file:
                mode, is_last = os.fstat(file.fileno()).st_mode & 0o777, False
                while not is_last:
                    offset, data = file.tell(), file.read(CHUNK_B)
                    is_last = len(data) < CHUNK_B
                    answers.append(
                        self.request("write_chunk", path=path, offset=offset, mode=mode if is_last else None, data=data)
                    )
                    if len(answers) > MAX_CHUNKS_IN_FLIGHT:
                        self.wait(answers.popleft())
        for answer in answers:
            self.wait(answer)

    def close(self) -> None:
        """End the connection, and with it the host's ranks. Safe to call twice."""
        is_open = self.loss is None and bool(self._threads)
        self._mark_lost("the connection was closed", is_expected=True)
        with self._closing:
            if self._process is None or self.is_closed:
                return
            if is_open and self._channel.stop_sending(CLOSE_TIMEOUT_S):
                self._input.close()
                self._wait_for_exit()
            self._kill()
            self._channel.stop_sending(CLOSE_TIMEOUT_S)
            self._wait_for_exit()
            for thread in self._threads:
                thread.join(CLOSE_TIMEOUT_S)
            for file in (self._input, self._output, self._errors):
                file.close()
            self.is_closed = True

    def _receive(self) -> None:
        try:
            while True:
                self._dispatch(self._channel.receive())
        except TimeoutError:
            reason = f"it has been silent for {MAX_SILENT_INTERVALS} s"
        except (OSError, EOFError):
            last = self._read_errors().strip().rpartition("\n")[2].strip()
            reason = "its connection has ended" + (f": {shorten(last)}" if last else "")
        except (ValueError, LookupError, TypeError):
            reason = "something else than manyhands has written to its connection"
        if self._mark_lost(reason):
            self._kill()  # which also ends a send that blocks

    def _dispatch(self, message: HostMessage) -> None:
        match message["kind"]:
            case "answer":
                with self._lock:
                    future = self._pending.pop(message["number"], None)
                if future is not None and "problem" in message:
                    future.set_exception(HostProblem(self.name, message["problem"]))
                elif future is not None:
                    future.set_result(message)
            case "output" if self.loss is None:
                self._report(RankOutput(self.name, message["rank"], message["stream"], message["data"]))
            case "notice" if self.loss is None:
                self._report(RankNotice(self.name, message["rank"], message["name"], message["values"]))
            case "exit" if self.loss is None:
                self._report(RankExit(self.name, message["rank"], message["status"]))

    def _mark_lost(self, reason: str, *, is_expected: bool = False) -> bool:
        """Record the end of the connection, and fail all requests; return False if that was done before."""
        with self._lock:
            if self.loss is not None:
                return False
            self.loss = reason
            pending, self._pending = self._pending, {}
        for future in pending.values():
            future.set_exception(HostProblem(self.name, reason))
        if not is_expected:
            self._report(HostLoss(self.name, reason))
        return True

    def _kill(self) -> None:
        if self._process is not None and self._process.poll() is None:
            with contextlib.suppress(OSError):
                os.killpg(self._process.pid, signal.SIGKILL)

    def _wait_for_exit(self) -> None:
        assert self._process is not None
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(CLOSE_TIMEOUT_S)

    def _read_errors(self) -> str:
        """Return the end of what ssh and the agent have written to standard error."""
        with contextlib.suppress(OSError, ValueError):
            size_B = os.fstat(self._errors.fileno()).st_size
            return os.pread(self._errors.fileno(), 8192, max(0, size_B - 8192)).decode(errors="replace")
        return ""
