"""One start of all ranks on some hosts: show their output, pass on signals, and find out how it has ended.

Ranks send these notices, besides those of `events`:

failure   an error, see `remote.failures`
suspect   the same for an error that a script may still catch; it counts only if a failure follows
result    the command has returned, so its exit status is a result and not a failure
remark    a warning, which is shown once for all ranks, and also after a failure
stray     a script writes a file that no other machine will get
line      a line of a script's standard error
progress  a script "joins" the others, or has initialized torch.distributed by itself
outlasts  whether a script's ranks would now go on without lost ones; they have ``regrouped``, and ``settled`` since

An agent sends ``abandoned`` when it interrupts its ranks, because the supervisor was silent for the whole grace period.
"""

import contextlib
import logging
import math
import os
import queue
import shlex
import signal
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from manyhands._internal import cuda_requests, shortcuts
from manyhands._internal.host.exit_codes import EXIT_INTERRUPTED, describe_exit_code
from manyhands.launch.hosts.connection import HostConnection, HostProblem, ask_all
from manyhands.launch.hosts.detached import DetachedRun, RunLeft
from manyhands.launch.hosts.events import HostEvent, HostLoss, RankExit, RankNotice, RankOutput
from manyhands.launch.hosts.job import HostJob
from manyhands.launch.hosts.remote.hand_over import NO_SESSION
from manyhands.launch.interruption import EXIT_PAUSED
from manyhands.launch.supervision.output import RankOutputPrinter
from manyhands.launch.supervision.signals import COMMAND_GRACE_S, FAILURE_GRACE_S, SCRIPT_GRACE_S, StopRequest

log = logging.getLogger(__name__)

#: Gets each event of an attempt, and None twice a second. A signal that it returns goes to all ranks; SIGKILL also
#: ends the attempt.
AttemptObserver = Callable[[HostEvent | None], signal.Signals | None]

TICK_S = 0.5
#: The most folders that warnings name because their files stay on the hosts.
MAX_STRAYS = 10


@dataclass(frozen=True)
class AttemptResult:
    """How an attempt ended. No rank is left on a host that is still connected.

    done          all ranks have ended by themselves without an error, apart from any on unknown hosts
    interrupted   by the user's Ctrl-C or SIGTERM
    halted        on the observer's request
    failed        a rank has raised an error of its own, or exited with a status other than 0
    killed        a signal has killed a rank
    disconnected  ranks have lost each other or waited too long, though no rank or host is known to be the cause
    host_lost     the connection to a host has ended or gone silent

    ``status`` is the command's exit status if this attempt is the last. ``cause`` is the message for the user, with the
    host's name; it has not been printed. ``host`` and ``rank`` are its origin, and ``error_class`` the name of the
    exception, if the rank has reported one. ``lost`` names all hosts whose connection has ended.
    """

    outcome: Literal["done", "interrupted", "halted", "failed", "killed", "disconnected", "host_lost"]
    status: int = 0
    cause: str = ""
    host: str | None = None
    rank: int | None = None
    error_class: str | None = None
    lost: tuple[str, ...] = ()
    has_regrouped: bool = False


class HostAttempt:
    """The supervisor's view of one attempt. ``events`` is where the hosts' connections report."""

    def __init__(
        self,
        job: HostJob,
        hosts: Sequence[HostConnection],
        events: queue.SimpleQueue[HostEvent | None],
        detached: DetachedRun | None = None,
    ) -> None:
        self._job = job
        self._detached = detached
        self._hosts = hosts
        self._events = events
        self._host_of = [host.name for host in hosts for _ in range(host.workers)]
        self._output = RankOutputPrinter(self._host_of, shows_all=job.shows_all_output)
        self._statuses: dict[int, int] = {}
        self._with_result: set[int] = set()
        self._remarks: set[str] = set()
        self._strays: set[str] = set()
        self._joins: Counter[int] = Counter()
        self._is_parallel = False
        self._failures: list[AttemptResult] = []
        self._suspects: list[AttemptResult] = []
        self._outlasts = False
        self._gone: set[int] = set()  # the ranks without which the others go on
        self._deferred: list[AttemptResult] = []  # failures that they may outlast
        self._is_settled = True
        self._is_pausing = False
        self._signals: list[signal.Signals] = []  # of the user, not yet passed on
        self._stop = StopRequest(self._interrupt)
        self._interruption = ""  # its cause, unless that is the user
        self._is_halted = False
        self._shown_unknown: set[str] = set()
        self._deadline = math.inf

    def run(
        self, variables: Mapping[str, str] | None, observe: AttemptObserver, on_start: Callable[[], None] = lambda: None
    ) -> AttemptResult:
        """Start the ranks with further environment ``variables``, and return once all have ended.

        With None, an earlier command has started them. Raises `RunLeft` if this one is only to start them.
        """
        is_following = self._detached is not None and self._detached.purpose == "attach"
        with self._output.held_lines, contextlib.nullcontext() if is_following else self._stop.listen():
            try:
                if variables is None:
                    self._catch_up(observe)
                else:
                    self._start_ranks(variables)
                    on_start()
                self._wait_for_ranks(observe)
            except HostProblem as e:
                if not any(host.loss for host in self._hosts):
                    self._fail(AttemptResult("failed", 1, str(e), e.host))
            # An answer also shows that the host is alive: ranks may notice its loss before the supervisor does.
            ask_all(self._hosts, "kill_ranks")
            self._handle_waiting(observe)
            result = self._conclude()
            self._output.finish(result.rank)
        lost = tuple(host.name for host in self._hosts if host.loss is not None)
        return replace(result, lost=lost, has_regrouped=bool(self._gone))

    def _handle_waiting(self, observe: AttemptObserver) -> None:
        for _ in range(self._events.qsize()):
            if (event := self._events.get()) is not None:
                self._handle(event)
                observe(event)

    def _catch_up(self, observe: AttemptObserver) -> None:
        """Handle what has happened without a command."""
        self._handle_waiting(observe)
        if self._detached is not None and self._detached.wants_stop() and not self._have_all_ended():
            self._interrupt(signal.SIGINT)

    def _check_detached(self, detached: DetachedRun, event: HostEvent | None) -> None:
        for host in self.list_unknown_hosts():
            if host.name not in self._shown_unknown:
                self._shown_unknown.add(host.name)
                log.warning("host %s cannot be reached, so only the others are followed: %s", host.name, host.loss)
        if not self._stop.is_made() and event is None and detached.wants_stop():
            self._interrupt(signal.SIGINT)
        if detached.has_started(event) and not self._stop.is_made() and not self._failures:
            raise RunLeft

    def _interrupt(self, number: int) -> bool:
        """Keep a signal for the ranks. Closing the terminal counts as SIGTERM."""
        self._stop.note()
        self._signals.append(signal.SIGINT if number == signal.SIGINT else signal.SIGTERM)
        self._hosts[0].outage.give_up_soon()
        self._events.put(None)
        return True

    def list_hosts(self) -> list[HostConnection]:
        """Return the connected hosts whose ranks have not been left out."""
        names = {name for rank, name in enumerate(self._host_of) if rank not in self._gone}
        return [host for host in self._hosts if host.loss is None and host.name in names]

    def list_unknown_hosts(self) -> list[HostConnection]:
        """Return the hosts that cannot be reached, but whose ranks may go on, since they do not need a command.

        Only the other ranks can tell that such a host has failed.
        """
        if self._detached is None or self._detached.purpose == "start":
            return []
        names = {name for rank, name in enumerate(self._host_of) if rank not in self._gone}
        return [host for host in self._hosts if host.loss not in (None, NO_SESSION) and host.name in names]

    def _list_needed_ranks(self) -> list[int]:
        """Return the ranks whose end the attempt waits for. Those that outlast a host decide about it themselves."""
        silent = {host.name for host in self._hosts[1:] if host.loss is not None and self._outlasts}
        if not self._failures:
            silent.update(host.name for host in self.list_unknown_hosts())
        return [rank for rank, name in enumerate(self._host_of) if rank not in self._gone and name not in silent]

    def _have_all_ended(self) -> bool:
        return all(rank in self._statuses for rank in self._list_needed_ranks())

    def _start_ranks(self, variables: Mapping[str, str]) -> None:
        first, job = self._hosts[0], self._job
        places = [(host.address, host.interface) for host in self._hosts]
        if len(places) == 1:
            places = [("127.0.0.1", "lo" if first.facts.system.startswith("Linux") else "lo0")]
        common = {
            "WORLD_SIZE": len(self._host_of),
            "GROUP_WORLD_SIZE": len(self._hosts),
            "MASTER_ADDR": places[0][0],
            "MASTER_PORT": first.call("find_free_port", address=places[0][0]),
            **variables,
        }
        names = "TERM", "COLORTERM", "NO_COLOR", cuda_requests.VARIABLE, shortcuts.VARIABLE
        inherited = {name: os.environ[name] for name in names if name in os.environ}
        data_folder = {name: os.environ[name] for name in ("MANYHANDS_DATA",) if name in os.environ}
        answers = []
        for index, host in enumerate(self._hosts):
            address, interface = places[index]
            own = {
                "GROUP_RANK": index,
                "LOCAL_WORLD_SIZE": host.workers,
                "MANYHANDS_HOST": host.name,
                "MANYHANDS_ADDRESS": address,
                "MANYHANDS_INTERFACE": interface,
                **host.variables,
            }
            ranks = []
            for local_rank in range(host.workers):
                rank = self._host_of.index(host.name) + local_rank
                values = {**inherited, **common, **own, "RANK": rank, "LOCAL_RANK": local_rank}
                piped = "pipe" if job.shows_all_output else None, "pipe"
                streams = piped if rank else (_describe_stream(1), _describe_stream(2))
                ranks.append({"rank": rank, "variables": {k: str(v) for k, v in values.items()}, "streams": streams})
            answer = host.request(
                "start_ranks",
                ranks=ranks,
                arguments=[job.command, *job.get_host_arguments(host.relocated)],
                folder=host.facts.folder,
                import_paths=[] if host.is_in_place else job.inputs.import_paths,
                # Without "=", NCCL takes the name for a prefix.
                defaults=data_folder | ({"NCCL_SOCKET_IFNAME": f"={interface}"} if interface else {}),
            )
            answers.append((host, answer))
        for host, answer in answers:
            host.wait(answer)

    def _wait_for_ranks(self, observe: AttemptObserver) -> None:
        tick_at = time.monotonic()
        while not self._have_all_ended() and (now := time.monotonic()) < self._deadline:
            if self._find_lost_host() is not None:
                return
            while self._signals:
                self._signal_ranks(self._signals.pop())
                self._end_within(SCRIPT_GRACE_S if self._job.command == "run" else COMMAND_GRACE_S)
            event = None
            if now >= tick_at:
                tick_at = now + TICK_S
                self._output.show_waiting_lines(now)
            else:
                with contextlib.suppress(queue.Empty):
                    event = self._events.get(timeout=tick_at - now)
                if event is None:
                    continue
                self._handle(event)
            if (number := observe(event)) is not None and not self._stop.is_made() and not self._failures:
                if number == signal.SIGKILL:
                    self._is_halted = True
                    return
                self._is_pausing = True
                self._signal_ranks(number)
            if self._detached is not None:
                self._check_detached(self._detached, event)

    def _find_lost_host(self) -> HostConnection | None:
        """Return a lost host whose ranks have not all finished; rank 0 may work on alone for long."""
        needed = {self._host_of[rank] for rank in self._list_needed_ranks() if self._statuses.get(rank) != 0}
        return next((host for host in self._hosts if host.loss is not None and host.name in needed), None)

    def _signal_ranks(self, number: signal.Signals) -> None:
        for host in self._hosts:
            host.request("signal_ranks", name=number.name)

    def _end_within(self, seconds: float) -> None:
        self._deadline = min(self._deadline, time.monotonic() + seconds)

    def _handle(self, event: HostEvent) -> None:
        if isinstance(event, HostLoss) or event.host not in self._host_of or event.rank in self._gone:
            return
        match event:
            case RankOutput():
                self._output.write(event.rank, event.stream, event.data)
            case RankNotice(kind="line") if event.rank or not self._output.is_holding:  # rank 0 has also written it
                self._output.add_line(event.rank, event.values["line"])
            case RankNotice(kind="abandoned"):
                self._stop.note()
                self._interruption = (
                    f"the hosts have stopped, since this machine was silent for {self._job.grace_s:g} s (--grace)"
                )
                self._end_within(COMMAND_GRACE_S)
            case RankNotice(kind="remark") if event.values["text"] not in self._remarks:
                self._remarks.add(event.values["text"])
                log.warning("%s", event.values["text"])
            case RankNotice(kind="stray"):
                self._report_stray(event)
            case RankNotice(kind="result"):
                self._with_result.add(event.rank)
            case RankNotice(kind="suspect"):
                self._suspects.append(self._read_failure(event))
            case RankNotice(kind="progress" | "training"):
                self._is_parallel = True
                self._joins[event.rank] += event.values.get("joins", 0)
                self._check_joins()
                self._outlasts &= event.rank != 0  # a new training says so again
            case RankNotice(kind="outlasts"):
                self._outlasts = event.values["is_true"]
            case RankNotice(kind="regrouped"):
                self._gone.update(event.values["ranks"])
                self._deferred = [failure for failure in self._deferred if failure.rank not in self._gone]
                self._is_settled = False
            case RankNotice(kind="settled"):
                self._is_settled = True
            case RankNotice(kind="failure"):
                self._fail(self._read_failure(event))
            case RankExit():
                self._statuses[event.rank] = event.status
                self._handle_exit(event)

    def _report_stray(self, notice: RankNotice) -> None:
        given, path = notice.values["given"], notice.values["path"]
        is_shared = os.path.isabs(given) and os.path.exists(path)
        if not is_shared and (folder := os.path.dirname(given)) not in self._strays and len(self._strays) < MAX_STRAYS:
            self._strays.add(folder)
            text = "the script writes %s outside its working folder, so that stays in %s:%s. Only --out comes back here"
            log.warning(text, given, notice.host, path)

    def _handle_exit(self, event: RankExit) -> None:
        if event.status == 0:
            self._check_joins()
        elif event.rank in self._with_result or (self._is_pausing and event.status == EXIT_PAUSED):
            self._end_within(COMMAND_GRACE_S)
        elif not self._stop.is_made() and all(x.rank != event.rank for x in (*self._failures, *self._deferred)):
            cause = f"worker {event.rank} on {event.host} {describe_exit_code(event.status)}"
            is_killed = event.status < 0 or event.status - 128 in (signal.SIGINT, signal.SIGTERM)
            if not is_killed:
                self._fail(AttemptResult("failed", event.status, cause, event.host, event.rank))
                return
            self._fail(AttemptResult("killed", 1, cause, event.host, event.rank))
            if event.status == -signal.SIGKILL and self._failures:  # never a reaction to another's, so it is the cause
                self._failures.insert(0, self._failures.pop())
                self._end_within(0)

    def _check_joins(self) -> None:
        """Fail if a script waits in `mh.join` for one that has ended."""
        for left in (rank for rank, status in self._statuses.items() if status == 0):
            if waiting := [rank for rank, joins in self._joins.items() if joins > self._joins[left]]:
                cause = (
                    f"worker {min(waiting)} calls mh.join(), but worker {left} on {self._host_of[left]} has ended its "
                    "script. All workers have to join equally often."
                )
                self._fail(AttemptResult("failed", 1, cause, self._host_of[left], left, "OutOfStep"))

    def _read_failure(self, notice: RankNotice) -> AttemptResult:
        values = notice.values
        outcome: Literal["disconnected", "failed"] = "disconnected" if values["is_secondary"] else "failed"
        cause = f"on {notice.host}: {values['message']}"
        if not any(host.is_in_place for host in self._hosts if host.name == notice.host):
            cause += _explain_missing(values.get("missing"))
        return AttemptResult(outcome, values["status"], cause, notice.host, notice.rank, values["error_class"])

    def _fail(self, failure: AttemptResult) -> None:
        if self._outlasts and failure.rank and failure.outcome != "failed" and not self._failures:
            self._deferred.append(failure)
            return
        self._failures += [*self._deferred, failure]
        self._deferred.clear()
        if not self._stop.is_made():
            self._output.is_holding = True
            self._end_within(FAILURE_GRACE_S)

    def _conclude(self) -> AttemptResult:
        if self._stop.is_made():
            return AttemptResult("interrupted", EXIT_INTERRUPTED, self._interruption)
        statuses = [status for rank, status in sorted(self._statuses.items()) if rank not in self._gone]
        is_complete = self._have_all_ended()
        if (host := self._find_lost_host()) is not None and (self._failures or not is_complete):
            return AttemptResult("host_lost", 1, f"host {host.name} is lost: {host.loss}", host.name)
        own = [failure for failure in self._failures if failure.outcome != "disconnected"]
        if self._is_halted or (self._is_pausing and EXIT_PAUSED in statuses and not own):
            return AttemptResult("halted", 1)
        if own and not self._is_settled:
            reason = own[0].cause.partition("\n")[0]
            log.warning("the script cannot go on with fewer workers; %s", reason)
            return AttemptResult("disconnected", 1, "workers were lost")
        if self._deferred:  # after the training, which a restart would repeat
            return replace(self._deferred[0], outcome="failed")
        if causes := own or (self._failures and [*self._suspects, *self._failures]):
            # If all ranks raise the same error, rank 0 knows the most about it.
            alike = (f for f in causes if f.rank == 0 and f.error_class and f.error_class == causes[0].error_class)
            return next(alike, causes[0])
        if not is_complete:
            return AttemptResult("failed", 1, "some workers have not ended, though others have")
        if self._job.command == "run" and len(statuses) > 1 and not self._is_parallel and not self._with_result:
            log.warning("the script never called mh.join(), so each of %d workers did all of its work", len(statuses))
        status = next(filter(None, statuses), 0)
        return AttemptResult("failed" if status else "done", status)


def _explain_missing(missing: str | None) -> str:
    """Return advice about a file that a rank has missed on another host; ``missing`` is empty if it is not known."""
    if missing is None:
        return ""
    if missing and not os.path.exists(missing):
        is_module = missing.endswith(".py")
        return "" if is_module else "\n\nA file that a worker on another host writes is visible after worker.barrier()."
    if os.path.isabs(missing):
        return f"\n\n{missing} exists only here. Put it on that host too, or give it to the script as an argument."
    option = f"--send {shlex.quote(missing)}" if missing else "--send PATH"
    what = f"{missing} exists here, but hosts" if missing else "Hosts"
    return f"\n\n{what} get only the code and the files that the command names. Add {option}"


def _describe_stream(descriptor: int) -> str | list[int]:
    """Return the size of the terminal that a standard stream of this process is, so that rank 0 gets one, too."""
    with contextlib.suppress(OSError):
        size = os.get_terminal_size(descriptor)
        return [size.lines, size.columns]
    return "pipe"
