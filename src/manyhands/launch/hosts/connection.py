"""The supervisor's end of the connection to one host."""

import contextlib
import dataclasses
import functools
import itertools
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, BinaryIO, cast

from manyhands._internal.host.process_control import signal_group
from manyhands.errors import BadInput, shorten
from manyhands.launch.hash_seed import add_hash_seed
from manyhands.launch.hosts import ssh
from manyhands.launch.hosts.channel import (
    GREETING,
    MAX_SILENT_INTERVALS,
    Channel,
    HostMessage,
    run_in_background,
)
from manyhands.launch.hosts.events import HostEvent, HostLoss, RankExit, RankNotice, RankOutput
from manyhands.launch.hosts.job import HostJob
from manyhands.launch.hosts.remote.hand_over import NO_SESSION
from manyhands.launch.hosts.session import SESSION_VARIABLE, HostSession, OutageWatch
from manyhands.launch.hosts.spec import HostSpec
from manyhands.launch.supervision.processes import wait_for_exit

#: The deadline of a request to a host that is alive: importing torch or hashing files may need a slow network disk.
REQUEST_TIMEOUT_S = 300.0
#: The pause between two tries to take up a session.
RETRY_INTERVAL_S = 1.0
#: An sshd drops some logins while more than ten are under way (``MaxStartups``), and a jump host sees them all.
_first_logins = threading.BoundedSemaphore(8)
#: The longest wait of a login for its turn, so that hosts which never answer do not fail one after the other.
MAX_TURN_WAIT_S = 15.0
#: How often a dropped login is repeated. Other users' logins count there too.
MAX_DROPPED_LOGINS = 3
_DROPPED_LOGIN = re.compile(r"MaxStartups|exchange_identification: (read: Connection reset|Connection closed)")
_STORED = "workers", "gpus", "address", "interface", "is_local", "is_in_place", "shares_out", "relocated"
#: How many heartbeat intervals logging in and starting Python may take.
LOGIN_INTERVALS = 40
#: How long an agent gets to end its processes before its ssh is killed.
CLOSE_TIMEOUT_S = 3.0
#: How long ssh gets to pass on the last confirmations to an agent that stays.
LEAVE_S = 0.3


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
    protocol: int | None
    source: str
    torch: str
    python: str
    executable: str
    system: str
    cores: int
    folder: str
    client_address: str  # of the supervisor's machine, as the host sees it


class HostConnection:
    """The session with a host's agent. Any thread may use it.

    A later connection with the same ``token`` ends what is left of this one on the host.
    """

    facts: HostFacts

    def __init__(self, spec: HostSpec, report: Callable[[HostEvent], None], outage: OutageWatch, token: str) -> None:
        self.outage = outage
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
        #: Further variables for the ranks of the next attempt.
        self.variables: dict[str, str] = {}
        self._report = report
        self._token = token
        self._session = HostSession()
        self._logins: list[HostLogin] = []
        self._receiver: threading.Thread | None = None
        self._has_ranks = False  # or has had some; otherwise its agent does not wait
        self._is_recalling = False
        self._is_detached = False
        self._returns = 0  # from outages
        self._link_timeout_s = 0
        self._heard_at = time.monotonic()
        self._pending: dict[int, Future[HostMessage]] = {}
        self._numbers = itertools.count()
        self._lock = threading.Lock()
        self._closing = threading.Lock()

    def open(self, job: HostJob, folder: str, *, may_detach: bool = False) -> None:
        """Start the agent, which begins to import torch; ``folder`` is the default working folder of a remote host."""
        spec, bootstrap = self._prepare(job, may_detach=may_detach)
        self.is_in_place = self.is_local and self.spec.folder is None
        for retry in itertools.count():
            with contextlib.ExitStack() as turn:
                if _first_logins.acquire(timeout=MAX_TURN_WAIT_S):
                    turn.callback(_first_logins.release)
                if (login := self._log_in()).attach(bootstrap, self._session):
                    break
            errors = login.read_errors()
            if retry == MAX_DROPPED_LOGINS or not _DROPPED_LOGIN.search(errors):
                self.close()
                raise HostProblem(self.name, ssh.explain_failure(self.name, errors))
            self._logins.remove(login)
            login.close()
            time.sleep(RETRY_INTERVAL_S * (retry + random.SystemRandom().random()))
        self._begin_receiving(login)
        facts = self.call("describe_host", folder=spec.folder or folder)
        self.facts = HostFacts(**{field.name: facts.get(field.name) for field in dataclasses.fields(HostFacts)})

    def _prepare(self, job: HostJob, *, may_detach: bool) -> tuple[HostSpec, bytes]:
        """Find out how to log in; return the complete spec, and the script that starts a new agent."""
        spec = self.spec
        configured = {} if self.name in ssh.LOOPBACK_NAMES else ssh.read_settings(self.name)
        self.is_local = ssh.is_this_machine(self.name, configured)
        if self.is_local:
            spec = dataclasses.replace(spec, python=spec.python or sys.executable, folder=spec.folder or os.getcwd())
        self._command = ["sh"] if self.is_local else ssh.build_ssh_command(self.name, configured)
        self._link_timeout_s = job.link_timeout_s
        settings = {"token": self._token, "grace_s": max(job.grace_s, job.link_timeout_s), "may_detach": may_detach}

        def build_bootstrap(*, resumes: bool) -> bytes:
            variables = {**add_hash_seed(job.variables), SESSION_VARIABLE: json.dumps(settings | {"resumes": resumes})}
            return ssh.build_bootstrap(spec, variables, job.entry, job.command)

        self._resuming_bootstrap = build_bootstrap(resumes=True)
        return spec, build_bootstrap(resumes=False)

    def _begin_receiving(self, login: HostLogin) -> None:
        receiver = threading.Thread(target=self._receive, args=[login], daemon=True, name=f"host {self.name}")
        receiver.start()
        self._receiver = receiver

    def describe(self) -> dict[str, Any]:
        """Return what `restore` needs in another command."""
        known = {name: getattr(self, name) for name in _STORED}
        return {"spec": dataclasses.asdict(self.spec), "token": self._token, "facts": vars(self.facts), **known}

    def restore(self, stored: Mapping[str, Any]) -> None:
        """Take over what an earlier command has found out about the host."""
        vars(self).update({name: stored[name] for name in _STORED}, facts=HostFacts(**stored["facts"]))

    def resume(self, job: HostJob, *, is_needed: bool) -> None:
        """Continue the session of a detached agent, and report its events again; or else set `loss`."""
        if not is_needed:
            self._mark_lost("it had no workers when the run was left", is_expected=True)
            return
        self._prepare(job, may_detach=True)
        self._numbers = itertools.count(time.time_ns())  # answers to an earlier command may still arrive
        self._has_ranks = self._is_recalling = True
        try:
            login = self._log_in()
            if not login.attach(self._resuming_bootstrap, self._session, is_successor=True):
                errors = login.read_errors()
                raise HostProblem(
                    self.name, NO_SESSION if NO_SESSION in errors else ssh.explain_failure(self.name, errors)
                )
            self._begin_receiving(login)
            self.call("recall")
        except HostProblem as e:
            self._mark_lost(e.reason, is_expected=True)

    def _log_in(self) -> HostLogin:
        with self._lock:
            if self.loss is not None:
                raise HostProblem(self.name, self.loss)
            try:
                self._logins.append(login := HostLogin(self._command))
            except OSError as e:
                reason = f"{self._command[0]} cannot be run ({e.strerror}). Install OpenSSH."
                raise HostProblem(self.name, reason) from None
        return login

    def request(self, kind: str, /, **values: Any) -> Future[HostMessage]:
        """Ask the agent to call its function ``kind``. The future fails with `HostProblem`, also after a loss."""
        future: Future[HostMessage] = Future()
        with self._lock:
            if self.loss is not None:
                future.set_exception(HostProblem(self.name, self.loss))
                return future
            number = next(self._numbers)
            self._pending[number] = future
            self._has_ranks |= kind == "start_ranks"
            self._is_detached = values.get("is_detached", self._is_detached or kind == "recall")
        self._session.send({"kind": kind, "number": number, **values})
        return future

    def wait(self, future: Future[HostMessage]) -> HostMessage:
        """Return the answer to a request, or raise `HostProblem`. A host that misses the deadline is lost."""
        while True:
            returns = self._returns
            with contextlib.suppress(TimeoutError):
                return future.result(REQUEST_TIMEOUT_S)
            if returns == self._returns and not self._may_return():
                self._mark_lost(f"it has not answered a request for {REQUEST_TIMEOUT_S:.0f} s; its disk may hang")

    def call(self, kind: str, /, **values: Any) -> Any:
        """Return the value of the agent's function ``kind``, or raise `HostProblem`."""
        return self.wait(self.request(kind, **values))["value"]

    def start_read(self, **values: Any) -> Callable[[], bytes]:
        """Ask for a part of a file, and return the function that waits for it."""
        answer = self.request("read_chunk", **values)
        return lambda: self.wait(answer)["data"]

    def close(self) -> None:
        """End the connection, and with it the host's ranks, unless they are detached. Safe to call twice."""
        was_open = self._mark_lost("the connection was closed", is_expected=True)
        with self._closing:
            if self.is_closed:
                return
            self._session.detach()
            logins = list(self._logins)
            if was_open and logins:
                logins[-1].end_agent(waits=not self._is_detached)
            for login in logins:
                login.kill()
            if self._receiver is not None:
                self._receiver.join(CLOSE_TIMEOUT_S)
            for login in logins:
                login.close()
            self.is_closed = True

    def _receive(self, login: HostLogin | None) -> None:
        while login is not None:
            try:
                while True:
                    self._dispatch(self._session.receive(login.channel))
                    self._heard_at = time.monotonic()
                    self.outage.note_message()
            except TimeoutError:
                reason = f"it has been silent for {max(MAX_SILENT_INTERVALS, self._link_timeout_s)} s"
            except OSError, EOFError:
                last = login.read_errors().strip().rpartition("\n")[2].strip()
                reason = "its connection has ended" + (f": {shorten(last)}" if last else "")
            except ValueError, LookupError, TypeError:
                reason = "something else than this version of manyhands has written to its connection"
                break
            self._session.detach()
            login = self._log_in_again()
        if self._mark_lost(reason):
            self._session.detach()
            for earlier in self._logins:
                earlier.kill()

    def _may_return(self) -> bool:
        """Return whether this machine's outage explains the host's silence, or the link timeout allows it."""
        silent_s = time.monotonic() - self._heard_at
        is_allowed = MAX_SILENT_INTERVALS <= silent_s < self._link_timeout_s and not self.outage.is_given_up
        return self.outage.excuses_silence() or is_allowed

    def _log_in_again(self) -> HostLogin | None:
        """Take up the session over a new connection, for as long as the host may return.

        The old connection stays open: its end would tell an agent that still listens to stop.
        """
        with contextlib.suppress(HostProblem):
            while self.loss is None and self._has_ranks and self._may_return():
                login = self._log_in()
                if login.attach(self._resuming_bootstrap, self._session):
                    self._returns += 1
                    return login
                is_gone = NO_SESSION in login.read_errors()
                self._logins.remove(login)
                login.close()
                if is_gone:
                    break
                time.sleep(RETRY_INTERVAL_S)
        return None

    def _dispatch(self, message: HostMessage) -> None:
        match message["kind"]:
            case "answer":
                with self._lock:
                    future = self._pending.pop(message["number"], None)
                if future is not None and "problem" in message:
                    future.set_exception(HostProblem(self.name, message["problem"]))
                elif future is not None:
                    future.set_result(message)
            case "output" if self.loss is None or self._is_detached:
                self._report(RankOutput(self.name, message["rank"], message["stream"], message["data"]))
            case "recalled":
                self._is_recalling = False
            case "notice" | "exit" if self._is_recalling and message.get("name") != "line":
                pass  # the agent is about to repeat it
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


def ask_all(
    hosts: Sequence[HostConnection], kind: str, /, *, may_fail: bool = True, **values: Any
) -> dict[HostConnection, Any]:
    """Send all hosts one request, and return the values of those that answer it.

    Unless it ``may_fail``, the problem of a host that is not lost is raised.
    """
    results = {}
    for host, answer in [(host, host.request(kind, **values)) for host in hosts]:
        try:
            results[host] = host.wait(answer)["value"]
        except HostProblem:
            if not may_fail and host.loss is None:
                raise
    return results


def call_for_all[T](function: Callable[[Any], T], items: Sequence[Any]) -> list[T]:
    """Call a function for all items at once; raise one `BadInput` with the messages of all that raise one."""
    futures = [run_in_background(functools.partial(function, item)) for item in items]
    raise_problems([str(error) for future in futures if isinstance(error := future.exception(), BadInput)])
    return [future.result() for future in futures]


def raise_problems(messages: Sequence[str]) -> None:
    """Raise one `BadInput` with all messages, if there are any."""
    if messages:
        raise BadInput("\n".join(dict.fromkeys(messages)))


class HostLogin:
    """A started ``command`` with its pipes. Raises OSError if it cannot be run."""

    def __init__(self, command: Sequence[str]) -> None:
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
        except OSError:
            self._errors.close()
            raise
        self._input = cast(BinaryIO, self._process.stdin)
        self._output = cast(BinaryIO, self._process.stdout)
        self._writer: threading.Thread | None = None
        self.channel = Channel(self._output.fileno(), self._input.fileno())

    def attach(self, bootstrap: bytes, session: HostSession, *, is_successor: bool = False) -> bool:
        """Let the shell run ``bootstrap``, and carry the session if an agent greets; return whether one has.

        The session ``is_successor`` if another command has had its place so far.
        """
        try:
            self._input.write(bootstrap)
            self.channel.read_until(GREETING, LOGIN_INTERVALS)
            if is_successor:
                session.adopt(self.channel.receive())
        except (OSError, EOFError, ValueError) as e:
            if not isinstance(e, TimeoutError):
                wait_for_exit(self._process, CLOSE_TIMEOUT_S)
            return False
        self._writer = session.attach(self.channel, lambda: None)
        return True

    def end_agent(self, *, waits: bool = True) -> None:
        """Close the agent's input, after the session was detached. If it ``waits``, that ends its processes."""
        if self._writer is not None:
            self._writer.join(CLOSE_TIMEOUT_S)
            if not self._writer.is_alive():
                self._input.close()
                wait_for_exit(self._process, CLOSE_TIMEOUT_S if waits else LEAVE_S)

    def kill(self) -> None:
        """Kill the process and its group, which also ends a read or write that blocks."""
        if self._process.poll() is None:
            signal_group(self._process.pid, "SIGKILL")

    def close(self) -> None:
        """Kill the process, and release its files. Nothing may read from the channel any more."""
        self.kill()
        wait_for_exit(self._process, CLOSE_TIMEOUT_S)
        if self._writer is not None:
            self._writer.join(CLOSE_TIMEOUT_S)
        for file in (self._input, self._output, self._errors):
            file.close()

    def read_errors(self) -> str:
        """Return the end of what ssh and the agent have written to standard error."""
        with contextlib.suppress(OSError, ValueError):
            size_B = os.fstat(self._errors.fileno()).st_size
            return os.pread(self._errors.fileno(), 8192, max(0, size_B - 8192)).decode(errors="replace")
        return ""
