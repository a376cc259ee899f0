"""Keep a run going while hosts fail and return: restart all ranks, on the hosts that are left, from a checkpoint.

- A lost host, a broken link or a killed worker ends the attempt, and the next begins at once. The workers of a script
  without checkpoints go on instead, if they can (`user_loop.survival`).
- An error of the ranks' own is not retried, and restarts that bring no new checkpoint are limited.
- A host that is back joins at a fresh checkpoint. `mh.train` writes one on request; a script is stopped one step after
  its next ``worker.save``, so that what it does along with saving is complete.
"""

import dataclasses
import logging
import os
import secrets
import shlex
import signal
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from manyhands._internal.host.exit_codes import EXIT_INTERRUPTED
from manyhands.errors import BadInput
from manyhands.launch.hosts.attempt import AttemptResult
from manyhands.launch.hosts.connection import HostConnection
from manyhands.launch.hosts.events import AttemptContext, HostEvent, RankNotice
from manyhands.launch.hosts.host_pool import HostPool, choose_hosts_to_drop
from manyhands.launch.hosts.job import HostJob
from manyhands.launch.hosts.remote.hand_over import NO_SESSION
from manyhands.launch.hosts.supervisor import HostSupervisor

log = logging.getLogger(__name__)

#: Restarts since the last new checkpoint. Those on fewer hosts than before are not counted: they end by themselves.
MAX_FRUITLESS_RESTARTS = 3
#: A host is left out when this many of its workers have been killed since the last new checkpoint.
MAX_KILLS_PER_HOST = 2
#: How long a run that has too few hosts waits for others to return.
RETURN_TIMEOUT_S = 60.0
#: The pause between two checks of the links while ranks start. Later the ranks notice a dead link themselves.
LINK_CHECK_INTERVAL_S = 2.0
#: A single check may fail because ranks fill the link with a checkpoint.
MAX_FAILED_LINK_CHECKS = 3
POLL_INTERVAL_S = 0.25


def run_with_recovery(
    supervisor: HostSupervisor,
    *,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
    max_restarts: int | None = None,
) -> AttemptResult:
    """Run the supervisor's job until it is done, is interrupted or cannot go on; return how the last attempt ended.

    Unless the supervisor has resumed, all hosts have to be connected. The result's ``cause`` is the whole message,
    with the command that continues.
    """
    loop = RestartLoop(supervisor, clock, sleep)
    try:
        result = loop.run(MAX_FRUITLESS_RESTARTS if max_restarts is None else max_restarts)
    except KeyboardInterrupt:
        result = AttemptResult("interrupted", EXIT_INTERRUPTED)
    if result.outcome != "interrupted":
        return result
    if (is_script := supervisor.job.command == "run") and supervisor.job.out is not None and not loop.saved.steps:
        return dataclasses.replace(result, cause=result.cause or "interrupted")  # its workers have said what they saved
    advice = loop.describe_newest() or ("The script has not called worker.save()." if is_script else "")
    return dataclasses.replace(result, cause=". ".join(filter(None, [result.cause or "interrupted", advice])))


@dataclass
class _AttemptState:
    """What the supervisor has seen of the attempt that is running."""

    assigned: dict[str, range]
    connections: list[HostConnection]
    newcomers: list[str]  # hosts that were not part of the attempt before
    check_links_at: float
    link_check: Future[list[tuple[str, str]]] | None = None
    failed_checks: dict[tuple[str, str], int] = field(default_factory=dict)  # of each link, in a row
    linked_at: float = 0.0  # when no link was known to fail
    is_training: bool = False
    saves_on_request: bool = False
    is_pausing: bool = False  # to take in a host
    is_abandoning: bool = False  # the script has begun anew, though it has a checkpoint

    @property
    def size(self) -> int:
        """The number of ranks."""
        return sum(map(len, self.assigned.values()))


class RestartLoop:
    """Starts attempts of one job, and decides after each whether and where the next one runs."""

    def __init__(self, supervisor: HostSupervisor, clock: Callable[[], float], sleep: Callable[[float], None]) -> None:
        self.saved = SavedWork(supervisor.job)
        self._supervisor = supervisor
        self._clock = clock
        self._sleep = sleep
        self._pool = HostPool(supervisor, clock)
        self._sizes: list[int] | None = None  # the numbers of ranks on which the plan works
        self._min_size = 1  # raised while fewer ranks are known to reject the run
        self._up_to_date: set[str] = set()  # the hosts that were given the newest checkpoint; others would lose work
        self._lacking: set[str] = set()  # the hosts that could not store it
        self._command_id = secrets.token_hex(8)
        self._restarts = 0
        self._unrecorded: list[dict[str, Any]] = []  # events
        self._fruitless = 0
        self._kills: Counter[str] = Counter()

    def run(self, max_fruitless: int) -> AttemptResult:
        """Run attempts until one is done or interrupted, or no other may follow."""
        job = self._supervisor.job
        if self._supervisor.resumed and self._supervisor.detached is not None:
            self._restore(self._supervisor.detached.loop)
        assigned = self._pool.get_ranks(self._supervisor.resumed) or self._assign(self._pool.list_connected())
        if job.command == "train" and job.out is None and len(assigned) > 1:
            log.warning("without --out there are no checkpoints: if a host fails, the others start from the beginning")
        before = assigned
        while True:
            attempt, result = self._run_attempt(assigned, [name for name in assigned if name not in before])
            if result.outcome in ("done", "interrupted"):
                return result
            if (detached := self._supervisor.detached) is not None and detached.wants_stop():
                return result
            if attempt.is_abandoning:
                return self._give_up("the restarted script began to train anew, without loading its checkpoint")
            is_planned = result.outcome == "halted" and attempt.is_pausing and not result.lost
            reason = "" if is_planned else self._remove_cause(attempt, result)
            if reason is None:
                return result
            before, assigned = assigned, self._wait_for_hosts(reason or "a host is lost")
            if not assigned:
                return self._give_up(f"{reason or 'a host is lost'}; {self._describe_shortage()}")
            self._fruitless += not is_planned and not assigned.keys() < before.keys()
            if self._fruitless > max_fruitless:
                reason += f", after {max_fruitless} restarts without a new checkpoint."
                return self._give_up(
                    reason + " Workers are killed when memory runs out." * (result.outcome == "killed")
                )
            self._announce(reason, before, assigned)

    def _describe(self) -> dict[str, Any]:
        """Return what a later command needs to continue this loop, besides the notices of the next attempt."""
        saved = self.saved
        known = saved.newest, saved.steps, sorted(saved.run_folders), sorted(saved.loaded_folders)
        hosts = {"up_to_date": sorted(self._up_to_date), "lacking": sorted(self._lacking)}
        return {"saved": known, "restarts": self._restarts, "id": self._command_id, "sizes": self._sizes, **hosts}

    def _restore(self, state: Mapping[str, Any]) -> None:
        newest, steps, run_folders, loaded_folders = state["saved"]
        self.saved = SavedWork(self.saved.job, newest and SavedStep(*newest), steps, {*run_folders}, {*loaded_folders})
        self._restarts, self._command_id, self._sizes = state["restarts"], state["id"], state["sizes"]
        self._up_to_date, self._lacking = set(state["up_to_date"]), set(state["lacking"])

    def _assign(self, names: Sequence[str]) -> dict[str, range]:
        """Return the ranks of each host for an attempt on ``names``; empty if the run cannot continue there."""
        sizes = self._sizes or range(1, self._pool.full_size + 1)
        assigned = self._pool.assign_ranks(names, [size for size in sizes if size >= self._min_size])
        return assigned if not self._up_to_date or self._up_to_date & assigned.keys() else {}

    # -- during an attempt ---------------------------------------------------------------------------------------------

    def _run_attempt(self, assigned: dict[str, range], newcomers: list[str]) -> tuple[_AttemptState, AttemptResult]:
        connections = self._pool.prepare_connections(assigned)
        attempt = _AttemptState(assigned, connections, newcomers, self._clock() + LINK_CHECK_INTERVAL_S)
        context = AttemptContext(
            number=self._restarts,
            full_size=self._pool.full_size,
            ranks=[rank for ranks in assigned.values() for rank in ranks],
            folders=sorted(self.saved.run_folders),
            restarts=list(self._unrecorded),
            needs_sizes=self._sizes is None,
            command_id=self._command_id,
            started_ms=time.time_ns() // 10**6,
        )
        if self._supervisor.detached is not None:
            self._supervisor.detached.loop |= self._describe()
        result = self._supervisor.run_attempt(
            connections, variables=context.as_variables(), observe=lambda event: self._observe(attempt, event)
        )
        return attempt, result

    def _observe(self, attempt: _AttemptState, event: HostEvent | None) -> signal.Signals | None:
        """Follow a running attempt; return the signal that its ranks are to get."""
        if isinstance(event, RankNotice):
            return self._handle_notice(attempt, event)
        if event is not None or self._supervisor.list_unknown_hosts():  # a new agent would replace a healthy one
            return None
        self._pool.poll()
        if not attempt.is_training:
            return signal.SIGKILL if self._has_lasting_broken_link(attempt) else None
        if attempt.saves_on_request and not attempt.is_pausing and self._can_grow(attempt):
            attempt.is_pausing = True
            return signal.SIGUSR1
        return None

    def _handle_notice(self, attempt: _AttemptState, notice: RankNotice) -> signal.Signals | None:
        newest = self.saved.newest
        if self.saved.record(notice):
            self._fruitless = 0
            self._kills.clear()
        if notice.kind == "sizes" and self._pool.full_size in notice.values["sizes"]:
            self._sizes = notice.values["sizes"]
        elif notice.kind == "saved":
            hosts = [name for name, ranks in attempt.assigned.items() for _ in ranks]
            lacking = notice.values.get("lacking", ())
            self._up_to_date = {name for rank, name in enumerate(hosts) if rank not in lacking}
            self._lacking = attempt.assigned.keys() - self._up_to_date
        elif notice.kind == "continuing":
            if self.saved.is_resumable(notice.values["folder"]) and self._can_grow(attempt):
                attempt.is_pausing = True
                return signal.SIGKILL
        elif notice.kind == "training":
            attempt.saves_on_request = notice.values.get("folder") is not None
            if not attempt.is_training:
                self._begin_training(attempt, notice.values["step"], newest)
                return signal.SIGKILL if attempt.is_abandoning else None
        return None

    def _begin_training(self, attempt: _AttemptState, step: int, newest: SavedStep | None) -> None:
        attempt.is_training = True
        attempt.is_abandoning = self.saved.is_abandoned
        self._unrecorded.clear()
        self._min_size = 1
        if step:  # a host with a full disk loads from a temporary copy
            self._up_to_date = attempt.assigned.keys() - self._lacking or set(attempt.assigned)
        if newest is not None and step < newest.step and not attempt.is_abandoning and len(self.saved.steps) == 1:
            log.warning("the ranks have not found step %d in %s, and continue from step %d", *newest, step)
            if step:
                self.saved.newest = SavedStep(step, newest.folder)

    def _can_grow(self, attempt: _AttemptState) -> bool:
        return sum(map(len, self._assign(self._pool.list_connected(after_probation=True)).values())) > attempt.size

    def _has_lasting_broken_link(self, attempt: _AttemptState) -> bool:
        """Check the links in the background; return whether one has failed `MAX_FAILED_LINK_CHECKS` times in a row."""
        if attempt.link_check is None:
            if len(attempt.connections) > 1 and (attempt.failed_checks or self._clock() >= attempt.check_links_at):
                attempt.link_check = self._supervisor.find_broken_links(attempt.connections)
        elif attempt.link_check.done():
            attempt.failed_checks = {
                link: attempt.failed_checks.get(link, 0) + 1 for link in attempt.link_check.result()
            }
            attempt.link_check = None
            attempt.check_links_at = self._clock() + LINK_CHECK_INTERVAL_S
        if not attempt.failed_checks:
            attempt.linked_at = self._clock()
        is_overdue = self._clock() - attempt.linked_at >= self._supervisor.job.link_timeout_s
        return is_overdue and max(attempt.failed_checks.values(), default=0) >= MAX_FAILED_LINK_CHECKS

    # -- between attempts ----------------------------------------------------------------------------------------------

    def _remove_cause(self, attempt: _AttemptState, result: AttemptResult) -> str | None:
        """Drop the hosts that have ended an attempt, and return what has happened; None if a restart would not help."""
        if result.outcome == "failed" and result.has_regrouped:
            return None
        if reasons := self._drop_unreachable(attempt):
            return "; ".join(reasons)
        cause = result.cause.partition("\n")[0].rstrip(".")
        if result.outcome == "killed" and result.host is not None:
            self._kills[result.host] += 1
            others = [name for name in attempt.assigned if name != result.host]
            if self._kills[result.host] >= MAX_KILLS_PER_HOST and self._assign(others):
                self._pool.drop(result.host)
        if result.outcome != "failed":
            return cause or "the hosts could not reach each other for a while"
        if self._sizes is not None and attempt.size not in self._sizes:  # a host was lost before the ranks had told
            return f"the plan does not work on {attempt.size} of its {self._pool.full_size} ranks"
        if attempt.is_training or not self._restarts:
            return None
        others = [name for name in attempt.assigned if name not in attempt.newcomers]
        if attempt.newcomers and self._assign(others):  # their data may have changed, or their folder be in use
            for name in attempt.newcomers:
                self._pool.drop(name)
            log.warning("%s", result.cause)
            return f"the run could not start with {_format_hosts(attempt.newcomers)}"
        if result.status != BadInput.exit_code or attempt.size == self._pool.full_size:
            return None
        self._min_size = attempt.size + 1  # what more hosts had accepted, such as a large model or a full disk
        log.warning("%s", result.cause)
        return f"the run could not start on {', '.join(attempt.assigned)}"

    def _drop_unreachable(self, attempt: _AttemptState) -> list[str]:
        """Drop the hosts that the supervisor or the other hosts cannot reach, and return the reason for each."""
        connected = [host for host in attempt.connections if host.loss is None]
        broken = self._supervisor.find_broken_links(connected).result() if len(connected) > 1 else []
        reasons = {host.name: f"host {host.name} is lost ({host.loss})" for host in attempt.connections if host.loss}
        broken = [link for link in broken if not reasons.keys() & link]
        for name in choose_hosts_to_drop(attempt.assigned, broken):
            peers = sorted({peer for link in broken if name in link for peer in link} - {name})
            reasons[name] = f"host {name} is cut off from {', '.join(peers)}"
        for name in reasons:
            self._pool.drop(name)
        return list(reasons.values())

    def _wait_for_hosts(self, reason: str) -> dict[str, range]:
        """Return the ranks of the next attempt; empty if too few hosts are connected for `RETURN_TIMEOUT_S`."""
        deadline = None
        while True:
            self._pool.poll()
            for after_probation in (True, False):
                if assigned := self._assign(self._pool.list_connected(after_probation=after_probation)):
                    return assigned
            if deadline is None:
                deadline = self._clock() + RETURN_TIMEOUT_S
                log.warning("%s; waiting up to %.0f s for hosts to return", reason, RETURN_TIMEOUT_S)
            if self._clock() >= deadline:
                return {}
            self._sleep(POLL_INTERVAL_S)

    def _announce(self, reason: str, before: dict[str, range], assigned: dict[str, range]) -> None:
        """Log a restart, and keep it for the ranks to record."""
        back = [name for name in assigned if name not in before]
        reasons = [reason] if reason else []
        reasons += [f"{_format_hosts(back)} {'are' if len(back) > 1 else 'is'} back"] if back else []
        reason = "; ".join(reasons) or "a host came back and was lost again"
        self._restarts += 1
        size = sum(map(len, assigned.values()))
        self._unrecorded.append({"number": self._restarts, "reason": reason, "hosts": list(assigned), "workers": size})
        start = self.saved.describe_start()
        log.warning("restart %d: %s. The run continues on %s %s", self._restarts, reason, ", ".join(assigned), start)

    def _describe_shortage(self) -> str:
        if not (left := self._pool.list_connected()):
            return "no host is left"
        if self._up_to_date and not self._up_to_date.intersection(left):
            return f"the newest checkpoint is only on {', '.join(sorted(self._up_to_date))}"
        if self._min_size > 1:
            return "no other host has returned"
        sizes = " or ".join(map(str, self._sizes or ()))
        return f"{_format_hosts(left)} cannot go on alone: the mesh or strategy needs {sizes} ranks"

    def describe_newest(self) -> str:
        """Return sentences that name the newest checkpoint, its hosts and how to continue; empty if there is none."""
        is_everywhere = len(self._up_to_date) in (0, len(self._supervisor.specs))
        return self.saved.describe_newest("the hosts" if is_everywhere else _format_hosts(sorted(self._up_to_date)))

    def _give_up(self, reason: str) -> AttemptResult:
        ending = self.describe_newest() or "There is no checkpoint."
        return AttemptResult("failed", 1, f"{reason.rstrip('.')}. {ending}")


def _format_hosts(names: Sequence[str]) -> str:
    return f"host{'s' if len(names) > 1 else ''} {', '.join(names)}"


class SavedStep(NamedTuple):
    """The newest checkpoint of a run, in a folder that is named as the ranks name it."""

    step: int
    folder: str


@dataclass
class SavedWork:
    """The checkpoints that all attempts of a command have written, and the folders from which the ranks continue."""

    job: HostJob
    newest: SavedStep | None = None
    #: The highest step that this command has saved in each folder.
    steps: dict[str, int] = field(default_factory=dict)
    #: The folders of `mh.train`, which continues from them by itself.
    run_folders: set[str] = field(default_factory=set)
    #: The folders that a script has given to ``worker.load``.
    loaded_folders: set[str] = field(default_factory=set)

    def record(self, notice: RankNotice) -> bool:
        """Take note of what a rank has saved or loaded; return whether it has saved a step that none had before."""
        if notice.kind not in ("training", "loaded", "saved") or notice.values.get("folder") is None:
            return False
        folder = os.path.normpath(notice.values["folder"])
        step: int = notice.values["step"]
        if notice.kind != "saved":
            (self.run_folders if notice.kind == "training" else self.loaded_folders).add(folder)
            if step and not self.steps:
                self.newest = SavedStep(step, folder)
            return False
        self.newest = SavedStep(step, folder)
        is_new = step > self.steps.get(folder, -1)
        self.steps[folder] = max(step, self.steps.get(folder, -1))
        return is_new

    def is_resumable(self, folder: str) -> bool:
        """Return whether the ranks are known to continue from ``folder`` when they are started again."""
        return os.path.normpath(folder) in self.run_folders | self.loaded_folders

    @property
    def is_abandoned(self) -> bool:
        """Whether there are checkpoints, but none in a folder that the ranks have been seen to continue from."""
        return bool(self.steps) and not any(map(self.is_resumable, self.steps))

    def describe_start(self) -> str:
        """Return from where a restart continues, as the end of a sentence."""
        if self.is_abandoned:
            return "if the script now loads its checkpoint"
        if self.newest is not None:
            return "from its newest checkpoint"
        if self.job.command == "run":
            return "from the script's beginning, with the files that it has written"
        if self.job.out is None:
            return "from the beginning, because it has no --out"
        return "from the beginning, because there is no checkpoint yet"

    def describe_newest(self, hosts: str) -> str:
        """Return sentences on the newest checkpoint, which ``hosts`` have, and how to continue; empty without one."""
        if self.newest is None:
            return ""
        step, folder = self.newest
        where = f"The last checkpoint is step {step} in {folder}, on {hosts}."
        if self.is_abandoned:
            line = f"worker.load({folder!r}, missing_ok=True)"
            return f"{where} To continue, add `{line}` after worker.prepare(), and repeat the command."
        flag = ["--resume"] * (self.job.command == "train" and "--resume" not in self.job.arguments)
        words = ["manyhands", self.job.command, "--hosts", self.job.hosts, *flag, *self.job.arguments]
        return f"{where} To continue: {shlex.join(words)}"


# -- whole restarts ----------------------------------------------------------------------------------------------------
# Restart a script that is written for torchrun. It finds its own snapshot, as it would there.
#
# It needs all of its hosts: on fewer ranks it would silently train with a smaller batch.


def run_with_restarts(supervisor: HostSupervisor, loop: Mapping[str, Any]) -> AttemptResult:
    """Run attempts until one is done or interrupted, or the ``max_restarts`` of ``loop`` are used up."""
    pool, detached = HostPool(supervisor, time.monotonic), supervisor.detached
    is_asked = loop["max_restarts"] is not None
    count, most = loop.get("restarts", 0), loop["max_restarts"] if is_asked else MAX_FRUITLESS_RESTARTS
    while True:
        if detached is not None:
            detached.loop["restarts"] = count
        result = supervisor.run_once({"TORCHELASTIC_RESTART_COUNT": str(count), "TORCHELASTIC_MAX_RESTARTS": str(most)})
        if count >= most or not _calls_for_restart(result, is_asked=is_asked) or (detached and detached.wants_stop()):
            return result
        cause = result.cause.rstrip(".")
        if not _wait_for_all(pool, supervisor, cause):
            return dataclasses.replace(result, cause=f"{cause}. A script for torchrun restarts only on all its hosts.")
        count += 1
        log.warning("restart %d of at most %d: %s", count, most, cause)


def _calls_for_restart(result: AttemptResult, *, is_asked: bool) -> bool:
    """Return whether to start again. Unless the user has asked, that takes a lost host or link or a killed worker."""
    if result.outcome in ("done", "interrupted"):
        return False
    if result.outcome == "failed" and not result.lost:
        return is_asked and result.error_class != BadInput.__name__
    # Such a host may have finished before it was switched off, and a new start would overwrite its results.
    return is_asked or NO_SESSION not in result.cause


def _wait_for_all(pool: HostPool, supervisor: HostSupervisor, cause: str) -> bool:
    deadline = None
    while deadline is None or time.monotonic() < deadline:
        pool.poll()
        if assigned := pool.assign_ranks(pool.list_connected(), [pool.full_size]):
            hosts = pool.prepare_connections(assigned)
            if len(hosts) == 1 or not supervisor.find_broken_links(hosts).result():
                return True
        if deadline is None:
            deadline = time.monotonic() + RETURN_TIMEOUT_S
            log.warning("%s; waiting up to %.0f s for hosts to return", cause, RETURN_TIMEOUT_S)
        time.sleep(POLL_INTERVAL_S)
    return False
