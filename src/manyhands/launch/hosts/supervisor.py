"""All hosts of one command: connect to them, check them, send them files, and run attempts on them."""

import contextlib
import dataclasses
import functools
import json
import logging
import queue
import secrets
import signal
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

from manyhands._internal.host import system
from manyhands._internal.host_paths import LINKS_VARIABLE, get_working_folder
from manyhands.errors import BadInput, ManyhandsError
from manyhands.launch.hosts import checks, links
from manyhands.launch.hosts.attempt import AttemptObserver, AttemptResult, HostAttempt
from manyhands.launch.hosts.channel import run_in_background
from manyhands.launch.hosts.connection import HostConnection, HostProblem, ask_all, call_for_all, raise_problems
from manyhands.launch.hosts.detached import DetachedRun, describe_job
from manyhands.launch.hosts.events import HostEvent, RankOutput
from manyhands.launch.hosts.files.command import CommandFiles
from manyhands.launch.hosts.job import HostJob
from manyhands.launch.hosts.remote.hand_over import NO_SESSION
from manyhands.launch.hosts.session import OutageWatch
from manyhands.launch.hosts.spec import HostSpec
from manyhands.launch.supervision.output import write_stream

log = logging.getLogger(__name__)


#: The pause between two checks of the links in `HostSupervisor.run_once`, and how many have to fail in a row: a
#: saturated link may lose the packets of one.
LINK_CHECK_INTERVAL_S, MAX_LINK_FAILURES = 10.0, 3


class HostSupervisor:
    """The connections of one command to its hosts. As a context manager, it ends all of them."""

    def __init__(self, specs: Sequence[HostSpec], job: HostJob, detached: DetachedRun | None = None) -> None:
        if system.IS_WINDOWS:
            raise BadInput("--hosts needs Linux or macOS on every machine. On Windows, use WSL 2.")
        self.job = job
        #: The record of a run that may outlast this command.
        self.detached = detached
        #: After `resume`, the hosts of the attempt that is under way, with their numbers of ranks.
        self.resumed: dict[str, int] = {}
        #: The `HostAttempt.list_unknown_hosts` of the present or last attempt.
        self.list_unknown_hosts: Callable[[], list[HostConnection]] = list
        self._slots: dict[str, int] = {}  # the ranks of each host when all take part
        #: The hosts as the user listed them.
        self.specs = tuple(specs)
        self._checked: dict[str, HostConnection] = {}
        self._opened: list[HostConnection] = []
        self._events: queue.SimpleQueue[HostEvent | None] = queue.SimpleQueue()
        self._files = CommandFiles(job, None if detached is None else detached.store_mirror)
        self._hidden_gpus: dict[str, str] = {}
        self._last_hosts: Sequence[HostConnection] = ()
        self._outage = OutageWatch(job.grace_s)
        self._tokens = {spec.name: secrets.token_hex(8) for spec in specs}
        self._is_closed = False
        self._opening = threading.Lock()
        self._admitting = threading.Lock()

    def __enter__(self) -> HostSupervisor:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End all connections, and with them the ranks, unless those are detached. Safe to call twice."""
        with self._opening:
            self._is_closed = True
        for closing in [run_in_background(host.close) for host in self._opened]:
            closing.result()
        self._files.close()
        if self.detached is not None:
            self.detached.close()
            self._show_last_output()

    def _show_last_output(self) -> None:
        """Show what has arrived while the command was leaving. The hosts will not send it again."""
        for event in self.take_events():
            if isinstance(event, RankOutput) and event.rank == 0:
                write_stream(event.stream, event.data)

    def take_events(self) -> list[HostEvent | None]:
        """Return what the hosts have reported outside an attempt."""
        return [self._events.get() for _ in range(self._events.qsize())]

    @property
    def hosts(self) -> list[HostConnection]:
        """The open connections, in the order of `specs`."""
        found = (self._checked.get(spec.name) for spec in self.specs)
        return [host for host in found if host is not None and host.loss is None]

    def list_slots(self) -> list[tuple[HostConnection, int]]:
        """Return the last connection to each host, open or not, and its number of ranks when all take part."""
        return [(self._checked[name], count) for name, count in self._slots.items()]

    def start(self, request: checks.WorkerRequest) -> None:
        """Connect to all hosts, check them and their links, send the files, and decide on the workers.

        The hosts import torch meanwhile. Raises `BadInput` with the problems of all hosts.
        """
        fixed = [spec.workers for spec in self.specs]
        checks.check_total(fixed, request)
        hosts = call_for_all(self.connect, self.specs)
        for warnings in call_for_all(lambda host: checks.compare_software(host, hosts[0]), hosts):
            for warning in warnings:
                log.warning("%s", warning)
        self._choose_addresses(hosts)
        self._files.open(hosts)
        call_for_all(self._count_gpus, hosts)
        without_gpu = [host.name for host in hosts if not host.gpus]
        if 0 < len(without_gpu) < len(hosts):
            log.warning("all hosts compute on their CPUs, because %s has no GPU", without_gpu[0])
            self._hidden_gpus = {"CUDA_VISIBLE_DEVICES": ""}
        if request.uses_gpus and not without_gpu:
            capacities, request = [host.gpus for host in hosts], dataclasses.replace(request, limit=None, least=1)
        else:
            capacities = [max(1, host.facts.cores // request.threads) for host in hosts]
        for host, count in zip(hosts, checks.spread_workers(fixed, capacities, request), strict=True):
            host.workers = count
        self._checked = {host.name: host for host in hosts}
        self._slots = {host.name: host.workers for host in hosts}
        if self.detached is not None and not self.detached.try_lock():
            raise BadInput(f"Another command follows a run in {self.detached.out}. Choose another --out.")

    def resume(self, state: Mapping[str, Any]) -> bool:
        """Take up the hosts of a detached run; return False if they only have its files left.

        Raises `ManyhandsError` if none answers.
        """
        self._hidden_gpus, self._slots, self.resumed = state["hidden_gpus"], state["slots"], state["attempt"]
        for spec, stored in zip(self.specs, state["hosts"], strict=True):
            self._tokens[spec.name] = stored["token"]
            host = self._checked[spec.name] = HostConnection(spec, self._events.put, self._outage, stored["token"])
            host.restore(stored)
            self._opened.append(host)
        self._files.restore(state["files"], state["mirror"], list(self._checked.values()))
        call_for_all(lambda host: host.resume(self.job, is_needed=host.name in self.resumed), self._opened)
        if self.hosts:
            return True
        needed = [self._checked[name] for name in self.resumed]
        self.list_unknown_hosts = lambda: [host for host in needed if host.loss != NO_SESSION]
        if self.list_unknown_hosts() == needed:
            raise ManyhandsError("\n".join(f"host {host.name}: {host.loss}" for host in needed))
        self._last_hosts = self._reopen_forgetful()
        return False

    def _reopen_forgetful(self) -> list[HostConnection]:
        """Connect anew to the hosts that have lost their session, as in a reboot, but may still have files."""
        hosts = call_for_all(self.connect, [host.spec for host in self._checked.values() if host.loss == NO_SESSION])
        for host in hosts:
            self._files.reopen(host, self._checked[host.name])
            self._checked[host.name] = host
        return hosts

    def detach(self, hosts: Sequence[HostConnection]) -> None:
        """Let the ranks that have just started outlast this command."""
        assert self.detached is not None
        state = {
            "job": describe_job(self.job),
            "hosts": [host.describe() for host in self._checked.values()],
            "slots": self._slots,
            "attempt": {host.name: host.workers for host in hosts},
            "hidden_gpus": self._hidden_gpus,
            "files": self._files.describe(),
        }
        try:
            self.detached.store(state)
        except OSError as e:
            raise HostProblem(hosts[0].name, f"the run cannot be recorded in {self.detached.out}: {e}") from None
        ask_all(hosts, "set_detached", is_detached=True)

    def end_detached(self, status: int, cause: str) -> None:
        """Let the agents of a detached run end with this command, and record how it has ended."""
        if self.detached is not None:
            ask_all(self.hosts, "set_detached", is_detached=False)
            with contextlib.suppress(OSError):  # nothing has come of the run, and its folder is gone
                self.detached.store_end(status, cause)

    def connect(self, spec: HostSpec) -> HostConnection:
        """Open a connection to a host that has this version of manyhands; raise `HostProblem` otherwise."""
        host = HostConnection(spec, self._events.put, self._outage, self._tokens[spec.name])
        with self._opening:
            if self._is_closed:
                raise HostProblem(spec.name, "the command has ended")
            self._opened = [*(other for other in self._opened if not other.is_closed), host]
        with _closing_on_error(host):
            folder = get_working_folder(json.loads(self.job.variables.get(LINKS_VARIABLE, "{}")))
            host.open(self.job, folder, may_detach=self.detached is not None)
            checks.check_own_version(host)
        return host

    def _choose_addresses(self, hosts: Sequence[HostConnection]) -> None:
        if self.job.has_peers:
            tried = links.choose_addresses(hosts, any_network=self.job.any_network)
            raise_problems(links.describe_broken_links(tried))

    def _count_gpus(self, host: HostConnection) -> None:
        host.gpus = host.call("count_gpus")  # which waits until it has imported torch

    def list_missing(self, paths: Sequence[str]) -> list[str]:
        """Return the paths at which some host has nothing."""
        return sorted({path for found in ask_all(self.hosts, "list_missing", paths=paths).values() for path in found})

    def reconnect(self, spec: HostSpec) -> Future[HostConnection]:
        """Try once, in the background, to connect to a lost host, check it and its links, and send it the files.

        The future fails with a `ManyhandsError` that names the cause. After a success, the host is in `hosts`.
        """
        return run_in_background(functools.partial(self._admit, spec))

    def _admit(self, spec: HostSpec) -> HostConnection:
        before = self._checked[spec.name]
        before.close()
        host = self.connect(spec)
        with _closing_on_error(host):
            checks.compare_software(host, next(iter(self.hosts), before))
            self._count_gpus(host)
            host.workers = before.workers
            with self._admitting:
                self._choose_addresses([*self.hosts, host])
                self._files.admit(host)
                self._checked[spec.name] = host
        return host

    def find_broken_links(self, hosts: Sequence[HostConnection]) -> Future[list[tuple[str, str]]]:
        """Find in the background which hosts cannot connect to which, apart from those that are lost."""
        return run_in_background(lambda: links.list_broken_links(hosts))

    def run_attempt(
        self,
        hosts: Sequence[HostConnection],
        *,
        variables: Mapping[str, str] | None = None,
        observe: AttemptObserver = lambda _: None,
    ) -> AttemptResult:
        """Start the ranks on ``hosts``, show their output, and return once all have ended. Rank 0 is on the first.

        ``variables`` adds to the ranks' environment. The first failure ends all ranks. Ctrl-C and SIGTERM are passed on
        to them; a second one, or one between attempts, raises `KeyboardInterrupt`.
        """
        is_resumed, self.resumed = bool(self.resumed), {}
        if not is_resumed:
            self.take_events()
            try:
                self._files.begin_attempt(hosts, self.hosts)
            except BadInput as e:
                return AttemptResult("failed", 1, str(e))
        attempt = HostAttempt(self.job, hosts, self._events, self.detached)
        self.list_unknown_hosts = attempt.list_unknown_hosts
        on_start = (lambda: None) if self.detached is None else functools.partial(self.detach, hosts)
        with self._files.follow(attempt.list_hosts):
            self._last_hosts = ()  # not sooner: results still come back if Ctrl-C strikes while hosts exchange files
            environment = None if is_resumed else self._hidden_gpus | dict(variables or {})
            result = attempt.run(environment, observe, on_start)
        self._last_hosts = attempt.list_hosts() or hosts
        return result

    def run_once(self, variables: Mapping[str, str] | None = None) -> AttemptResult:
        """Run one attempt on all hosts, and end it if a link stays dead: torch.distributed alone would wait long."""
        hosts, stopped = [self._checked[name] for name in self.resumed] or self.hosts, threading.Event()

        def watch_links() -> list[tuple[str, str]]:
            failures: dict[tuple[str, str], int] = {}
            limit = max(MAX_LINK_FAILURES, 1 + self.job.link_timeout_s / LINK_CHECK_INTERVAL_S)
            while not stopped.wait(LINK_CHECK_INTERVAL_S):
                failures = {link: failures.get(link, 0) + 1 for link in links.list_broken_links(hosts)}
                if lasting := [link for link, count in failures.items() if count >= limit]:
                    return lasting
            return []

        dead = run_in_background(watch_links)
        try:
            result = self.run_attempt(
                hosts, variables=variables, observe=lambda _: signal.SIGKILL if dead.done() else None
            )
        finally:
            stopped.set()
        if result.outcome == "halted":
            return AttemptResult("disconnected", 1, "the link from {} to {} is dead".format(*dead.result()[0]))
        return result

    def fetch_results(self) -> None:
        """Copy the run's folder and the other outputs from the hosts of the last attempt. Raises `ManyhandsError`.

        Does nothing if a second Ctrl-C has ended that attempt.
        """
        if self._last_hosts:
            self._reopen_forgetful()
            self._files.fetch(self._last_hosts, self.hosts)


@contextlib.contextmanager
def _closing_on_error(host: HostConnection) -> Iterator[None]:
    try:
        yield
    except BaseException as e:
        host.close()
        if isinstance(e, OSError):
            raise HostProblem(host.name, str(e)) from e
        raise
