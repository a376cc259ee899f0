"""Deals a sweep's trials to the hosts of a supervisor, and moves them to where cores are free.

All trials are dealt at once, so that hosts go on while this machine sleeps or the sweep is detached. A host that runs
out gets half of the longest queue. Each host is visited in a thread, so that a slow one delays no other.
"""

import contextlib
import functools
import itertools
import logging
import math
import queue
import signal
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field

from manyhands.errors import ManyhandsError
from manyhands.launch.hosts.channel import run_in_background
from manyhands.launch.hosts.connection import HostProblem
from manyhands.launch.hosts.detached import RunLeft
from manyhands.launch.hosts.events import RankExit, RankOutput
from manyhands.launch.hosts.host_pool import HostPool
from manyhands.launch.hosts.recovery import RETURN_TIMEOUT_S
from manyhands.launch.hosts.supervisor import HostSupervisor
from manyhands.launch.supervision.signals import handle_signals
from manyhands.scripts.sweep.ending import WARNINGS
from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.progress import SweepProgress
from manyhands.scripts.sweep.remote_spool import RemoteSpool, SpoolState
from manyhands.scripts.sweep.runner import TICK_S
from manyhands.scripts.sweep.settings import MAX_TRIALS, name_trial
from manyhands.scripts.sweep.sweep import ScriptSweep

log = logging.getLogger(__name__)

#: The failures of a host's runner or disk, without a result in between, after which it is left out.
MAX_FAILURES = 3
#: The pause between two visits to a host that has enough trials waiting.
VISIT_EVERY_S = 0.5


@dataclass
class _HostShare:
    """The trials of one connection."""

    spool: RemoteSpool
    state: SpoolState | None = None  # until the first visit has ended
    numbers: set[int] = field(default_factory=set)
    to_give: list[int] = field(default_factory=list)
    to_withdraw: int = MAX_TRIALS  # the queue of an earlier command is dealt anew
    visit: Future[SpoolState] | None = None
    visit_at: float = 0.0
    is_changing: bool = True  # a change of its queue is not yet in its state
    is_interrupted: bool = False

    @property
    def surplus(self) -> int:
        """How many more trials it has than it can run now."""
        return 0 if self.state is None else self.state.waiting + len(self.state.held) - self.state.limit


class TrialDealer:
    """Follows a supervisor that has started or resumed."""

    def __init__(
        self, supervisor: HostSupervisor, sweep: ScriptSweep, folder: SweepFolder, progress: SweepProgress
    ) -> None:
        self._supervisor = supervisor
        self._sweep = sweep
        self._folder = folder
        self._progress = progress
        self._pool = HostPool(supervisor, time.monotonic)
        self._missing = {sweep.name(number): number for number in progress.missing}
        self._undealt = set(progress.missing)
        self._shares: dict[str, _HostShare] = {}
        self._arrived: queue.SimpleQueue[TrialRecord] = queue.SimpleQueue()
        self._failures: Counter[str] = Counter()
        self._warnings: list[str] = []  # signals that the trials have yet to get

    def run(self, should_stop: Callable[[], bool]) -> None:
        """Return when no trial is missing, or all are stopped. Raises `RunLeft` if the command only starts them."""
        with handle_signals({x.name: lambda n, _: self._warnings.append(signal.Signals(n).name) for x in WARNINGS}):
            self._run(should_stop)

    def _run(self, should_stop: Callable[[], bool]) -> None:
        detached, deadline = self._supervisor.detached, math.inf
        while True:
            is_ending = should_stop() or not self._missing
            self._update_hosts(reconnects=not is_ending)
            self._collect()
            shares = list(self._shares.values())
            while self._warnings and (name := self._warnings.pop()):
                for share in shares:
                    share.spool.host.request("signal_ranks", name=name)
            if is_ending and all(x.state and not (x.state.is_running or x.is_changing) for x in shares):
                break
            deadline = math.inf if shares else min(deadline, time.monotonic() + RETURN_TIMEOUT_S)
            if time.monotonic() > deadline or all(
                self._failures[x.name] >= MAX_FAILURES for x in self._supervisor.specs
            ):
                raise ManyhandsError("no host is left")
            if is_ending:
                self._interrupt(shares)
            elif shares and all(share.state for share in shares):
                if (
                    detached
                    and detached.purpose == "start"
                    and not (self._undealt or any(x.is_changing for x in shares))
                ):
                    raise RunLeft
                self._deal(shares)
            for share in shares:
                self._visit(share)
            held = [number for share in shares if share.state for number in share.state.held]
            self._progress.show(len(held), held)
            time.sleep(TICK_S)
        for share in shares:
            with contextlib.suppress(HostProblem):
                if share.visit is not None:
                    share.visit.result()
                share.spool.close()

    def _update_hosts(self, *, reconnects: bool) -> None:
        for event in self._supervisor.take_events():
            if isinstance(event, RankOutput):
                log.warning("on %s: %s", event.host, event.data.decode(errors="replace").rstrip())
            elif isinstance(event, RankExit) and event.status:
                self._failures[event.host] += 1
        if reconnects:
            self._pool.poll()
        usable = {x.name: x for x in self._supervisor.hosts if self._failures[x.name] < MAX_FAILURES}
        for name, share in list(self._shares.items()):
            if usable.get(name) is not (host := share.spool.host):
                log.warning("host %s is lost (%s); its trials run elsewhere", name, host.loss or "it keeps failing")
                host.request("kill_ranks")
                self._undealt |= self._shares.pop(name).numbers
        new = [host for name, host in usable.items() if name not in self._shares]
        for host in new:
            spool = RemoteSpool(host, self._supervisor.job, self._sweep, self._folder, self._arrived.put)
            self._shares[host.name] = _HostShare(spool)
        if new and self._supervisor.detached is not None:
            self._supervisor.detach([host for host, _ in self._supervisor.list_slots()])

    def _collect(self) -> None:
        """Take in the visits that have ended, and then the results that they have brought."""
        for name, share in self._shares.items():
            if (visit := share.visit) is None or not visit.done():
                continue
            share.visit = None
            try:
                share.state = state = visit.result()
            except HostProblem as e:
                if share.spool.host.loss is None:
                    log.warning("%s", e)
                    self._failures[name] += 1
                continue
            share.is_changing = bool(share.to_give or share.to_withdraw)
            share.numbers |= self._undealt.intersection(state.held)
            self._undealt.difference_update(state.held)
            returned = share.numbers & set(state.withdrawn) if state.is_running else share.numbers - set(share.to_give)
            share.numbers -= returned
            self._undealt |= returned
        while not self._arrived.empty():
            record = self._arrived.get()
            del self._failures[record.host]
            if (number := self._missing.pop(name_trial(record.settings), None)) is not None:
                for numbers in self._undealt, *(share.numbers for share in self._shares.values()):
                    numbers.discard(number)
                self._progress.note_result(record)

    def _deal(self, shares: list[_HostShare]) -> None:
        idle = [share for share in shares if share.surplus < 0 and not share.is_changing]
        if self._undealt:
            # Free places come first, and the rest goes in proportion to what each host runs at once.
            free = _alternate([[share] * -share.surplus for share in idle])
            places = _alternate([[share] * share.state.limit for share in idle or shares if share.state])
            for number, share in zip(
                sorted(self._undealt), itertools.chain(free, itertools.cycle(places)), strict=False
            ):
                share.to_give.append(number)
                share.numbers.add(number)
                share.is_changing = True
            self._undealt.clear()
        elif idle and not any(share.is_changing for share in shares):
            longest = max(shares, key=lambda share: share.surplus)
            if longest.surplus > 0:
                longest.to_withdraw = math.ceil(longest.surplus / 2)
                longest.is_changing = True

    def _interrupt(self, shares: list[_HostShare]) -> None:
        for share in shares:
            share.spool.host.outage.give_up_soon()
            share.to_give.clear()
            if not (share.is_interrupted or share.is_changing):
                share.is_interrupted = True
                share.spool.host.request("signal_ranks", name="SIGINT")

    def _visit(self, share: _HostShare) -> None:
        if share.visit is None and (share.is_changing or share.surplus <= 0 or time.monotonic() >= share.visit_at):
            share.visit = run_in_background(functools.partial(share.spool.visit, share.to_give, share.to_withdraw))
            share.visit_at = time.monotonic() + VISIT_EVERY_S
            share.to_give = []
            share.to_withdraw = 0


def _alternate(lists: list[list[_HostShare]]) -> list[_HostShare]:
    return [share for turn in itertools.zip_longest(*lists) for share in turn if share is not None]
