"""A supervisor whose hosts, ranks and clock are simulated, to test the restart loop without processes."""

import json
import signal
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

from manyhands.errors import CommunicationError
from manyhands.launch.hosts.attempt import AttemptResult
from manyhands.launch.hosts.events import ATTEMPT_VARIABLE, AttemptContext, RankNotice
from manyhands.launch.hosts.recovery import run_with_recovery
from manyhands.launch.hosts.spec import HostSpec
from manyhands.launch.hosts.supervisor import HostJob

TICK_S = 0.5  # a step takes one
START_S = 3.0  # from the start of the ranks to their first step
SILENCE_S = 10.0  # until a dead host or link is noticed
HANG_S = 100_000.0


class Fault(NamedTuple):
    """``down``: a host is unreachable; ``cut``: only from ``other``; ``kill``: a worker of it is killed, once."""

    kind: str
    host: str
    at_s: float
    lasts_s: float = HANG_S
    other: str = ""


class Start(NamedTuple):
    """The first step of an attempt."""

    at_s: float
    step: int
    workers: dict[str, int]
    context: AttemptContext


@dataclass
class FakeConnection:
    spec: HostSpec
    name: str
    workers: int
    loss: str | None = None

    def close(self):
        self.loss = self.loss or "closed"


@dataclass
class FakeSupervisor:
    """Trains for ``steps`` steps, with a checkpoint at every ``save_every`` for the hosts that take part."""

    faults: list[Fault] = field(default_factory=list)
    workers: dict[str, int] = field(default_factory=lambda: dict.fromkeys("abc", 1))
    command: str = "train"
    out: str | None = "run"
    steps: int = 400
    save_every: int = 20
    sizes: list[int] | None = None  # on which the plan works; None: all
    loads: str = "always"  # when a script calls worker.load: always, if saved, never
    ends: dict[int, AttemptResult] = field(default_factory=dict)  # by step, in every attempt that gets there
    rejects: dict[str, float] = field(default_factory=dict)  # hosts whose ranks reject a restart, until when
    full_disks: set[str] = field(default_factory=set)
    full_from: dict[str, int] = field(default_factory=dict)  # the step from which the ranks report a failed copy
    interrupt_at_s: float = HANG_S

    def __post_init__(self):
        arguments = ("train.py",) if self.command == "run" else ("--out", self.out) if self.out else ()
        out = Path(self.out) if self.out and self.command == "train" else None
        self.job = HostJob(self.command, arguments, out, hosts=",".join(self.workers))
        self.hosts = [FakeConnection(HostSpec(name), name, count) for name, count in self.workers.items()]
        self.specs = [host.spec for host in self.hosts]
        self.sizes = self.sizes or list(range(1, sum(self.workers.values()) + 1))
        self._slots = [(host, host.workers) for host in self.hosts]
        self.resumed, self.detached = {}, None
        self.now_s = 0.0
        self.saved = None
        self.copies = {}  # the step of each host's newest checkpoint
        self.attempts = 0
        self.starts = []
        self.steps_taken = 0

    def list_slots(self):
        return self._slots

    def run(self):
        return run_with_recovery(self, clock=lambda: self.now_s, sleep=self.advance)

    def advance(self, seconds):
        self.now_s += seconds
        assert self.now_s < HANG_S, "the run hangs"
        if self.now_s >= self.interrupt_at_s:
            raise KeyboardInterrupt
        for host in self.hosts:
            if self._is_active("down", {host.name}, since_s=SILENCE_S):
                host.loss = host.loss or "no answer"

    def _is_active(self, kind, names, since_s=0.0):
        return any(
            fault.kind == kind
            and {fault.host, fault.other} - {""} <= names
            and fault.at_s + since_s <= self.now_s < fault.at_s + fault.lasts_s
            for fault in self.faults
        )

    def _list_cuts(self, names):
        return [pair for pair in combinations(names, 2) if self._is_active("cut", set(pair))]

    def list_unknown_hosts(self):
        return []

    def reconnect(self, spec):
        assert all(host.loss for host in self.hosts if host.name == spec.name)
        future = Future()
        others = [host for host in self.hosts if host.loss is None]
        is_cut = any(self._is_active("cut", {spec.name, host.name}) for host in others)
        if is_cut or self._is_active("down", {spec.name}):
            future.set_exception(CommunicationError(f"{spec.name} cannot be reached"))
        else:
            self.hosts = [*others, FakeConnection(spec, spec.name, 99)]
            future.set_result(self.hosts[-1])
        return future

    def find_broken_links(self, hosts):
        for host in hosts:
            if self._is_active("down", {host.name}):
                host.loss = host.loss or "no answer"
        future = Future()
        future.set_result(self._list_cuts([host.name for host in hosts]))
        return future

    def run_attempt(self, hosts, *, variables, observe):
        assert hosts
        assert all(host.loss is None for host in hosts)
        self.attempts += 1
        context = AttemptContext(**json.loads(variables[ATTEMPT_VARIABLE]))
        names = [host.name for host in hosts]
        ranks = self._run_ranks({host.name: host.workers for host in hosts}, context)
        began_s, stalled_s, is_asked = self.now_s, 0.0, False
        while True:
            self.advance(TICK_S)
            if lost := tuple(host.name for host in hosts if host.loss):
                return AttemptResult("host_lost", 1, f"{lost[0]} is lost", lost=lost)
            for fault in self.faults:
                if fault.kind == "kill" and fault.host in names and self.now_s - TICK_S < fault.at_s <= self.now_s:
                    return AttemptResult("killed", 1, f"a worker on {fault.host} was killed", fault.host)
            events = [None]
            if self._is_active("down", set(names)) or self._list_cuts(names):
                stalled_s += TICK_S
                has_begun = self.starts and self.starts[-1].at_s > began_s  # a rendezvous waits for ever
                if has_begun and stalled_s > SILENCE_S:
                    return AttemptResult("disconnected", 1, "the link is dead")
            else:
                stalled_s = 0.0
                done = ranks.send(is_asked or None)
                if isinstance(done, AttemptResult):
                    return done
                events += [RankNotice(names[0], 0, kind, values) for kind, values in done]
            for event in events:
                number = observe(event)
                if number == signal.SIGKILL:
                    return AttemptResult("halted")
                if number == signal.SIGUSR1:
                    assert self.command == "train", "SIGUSR1 kills a script"
                    assert self.starts[-1].at_s > began_s, "SIGUSR1 kills a rank that does not train yet"
                    is_asked = True

    def _copy_checkpoint(self, workers, step):
        """Give the hosts a checkpoint; return the ranks that are known to lack it."""
        full = {name for name, first in self.full_from.items() if step >= first}
        self.copies |= dict.fromkeys(set(workers) - self.full_disks - full, step)
        hosts = [name for name, count in workers.items() for _ in range(count)]
        return [rank for rank, name in enumerate(hosts) if name in full]

    def _run_ranks(self, workers, context):
        """Yield the notices of each tick, and then the result."""
        assert sum(workers.values()) == len(context.ranks)
        yield [("sizes", {"sizes": self.sizes})] * context.needs_sizes
        if len(context.ranks) not in self.sizes:
            yield AttemptResult("failed", 2, "the plan is invalid")
        if set(workers) <= self.full_disks:
            yield AttemptResult("failed", 2, "run cannot be written")
        for name in workers:
            if context.number and self.now_s < self.rejects.get(name, 0.0):
                yield AttemptResult("failed", 2, f"the data on {name} differs", name)
        for _ in range(int(START_S / TICK_S)):
            yield []
        is_train = self.command == "train"
        loads = not is_train and (self.loads == "always" or (self.loads == "if saved" and self.saved))
        step = max(self.copies.get(name, 0) for name in workers) if loads or self.out in context.folders else 0
        self._copy_checkpoint(workers, step)
        self.starts.append(Start(self.now_s, step, workers, context))
        loaded = [("loaded", {"step": step or None, "folder": self.out})] if loads else []
        is_asked = yield [*loaded, ("training", {"step": step, "folder": self.out if is_train else None})]
        saves = False
        while step < self.steps:
            step += 1
            notices = [("continuing", {"folder": self.out})] * (saves and not is_train)
            self.steps_taken += 1
            if step in self.ends:
                yield self.ends[step]
            saves = self.out is not None and (is_asked or step % self.save_every == 0)
            if saves:
                self.saved = step
                lacking = self._copy_checkpoint(workers, step)
                notices.append(("saved", {"step": step, "folder": self.out, "lacking": lacking}))
            pauses, is_asked = is_asked, (yield notices)
            if pauses:
                yield AttemptResult("halted", 75)
        yield AttemptResult("done")
