"""Shared benchmark harness: candidates run in alternating rounds, and are compared by medians of paired ratios.

The host's speed changes within tens of seconds (a cache line travels between two cores in 0.24 or 0.89 µs, depending
on where the virtual cores sit), so consecutive measurements are not comparable. Here every candidate is started
first and stays, blocked on a pipe and not spinning; a *round* gives each of them one short burst, the order rotated by
one from round to round. A ratio is taken within a round; its median and its p10 – p90 are over rounds.

Before and after each round two pinned processes play ping-pong with a cache line for about 1 ms, and the share of CPU
time that went to processes of others is read from /proc. A round is *steady* if the ping-pong changed by less than
half and others took less than a tenth; if at least five rounds were, only those count.
"""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
import statistics
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from mmap import mmap
from multiprocessing import reduction
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

#: A round counts as steady below these (the two moods of the host lie a factor 3.5 apart).
SAME_MOOD, OTHERS = 1.5, 0.10
ENOUGH_STEADY = 5
#: Between two bursts: OpenMP's threads spin for some milliseconds after their last work before they sleep.
PAUSE_S = 0.01

# -- bursts ------------------------------------------------------------------------------------------------------------


class Burst(NamedTuple):
    """Seconds per step of one burst on one rank."""

    median_s: float
    mean_s: float


def burst(step: Callable[[], object], steps: int, warm: int, start_at: float) -> Burst:
    """Time ``steps`` calls after ``warm`` others; ranks begin together at ``start_at`` of the common clock."""
    clock = time.perf_counter
    while clock() < start_at:
        pass
    for _ in range(warm):
        step()
    stamps = [clock()]
    for _ in range(steps):
        step()
        stamps.append(clock())
    each = [b - a for a, b in itertools.pairwise(stamps)]
    return Burst(statistics.median(each), (stamps[-1] - stamps[0]) / steps)


#: ``(steps, warm) → a burst per rank``
Candidate = Callable[[int, int], list[Burst]]


class Group:
    """Processes of our own, one a rank: ``make(rank, *arguments)`` runs in each and returns what a step is.

    It may return a pair, the step and something to know about it; ``facts`` has the latter, one a rank.
    """

    def __init__(self, ranks: int, make: Callable[..., Any], *arguments: Any) -> None:
        context = forkserver()
        self._connections: list[Connection] = []
        self._processes: list[Any] = []
        for rank in range(ranks):
            ours, theirs = context.Pipe()
            process = context.Process(target=_serve_bursts, args=(theirs, make, rank, *arguments), daemon=True)
            process.start()
            theirs.close()
            self._connections.append(ours)
            self._processes.append(process)
        self.facts = self._answers()

    def __call__(self, steps: int, warm: int) -> list[Burst]:
        """Time one burst on all ranks."""
        start_at = time.perf_counter() + 0.002
        for connection in self._connections:
            connection.send((steps, warm, start_at))
        return self._answers()

    def _answers(self) -> list[Any]:
        answers = []
        for connection in self._connections:
            try:
                answer = connection.recv()
            except EOFError:
                answer = RuntimeError("a benchmark process ended unexpectedly; its message stands above")
            if isinstance(answer, BaseException):
                self.close()
                raise answer
            answers.append(answer)
        return answers

    def close(self) -> None:
        """End the processes."""
        for connection in self._connections:
            connection.close()
        for process in self._processes:
            process.join(2.0)
            if process.exitcode is None:
                process.kill()
                process.join()


def _serve_bursts(connection: Connection, make: Callable[..., Any], rank: int, *arguments: Any) -> None:
    try:
        made = make(rank, *arguments)
        step, facts = made if isinstance(made, tuple) else (made, None)
        connection.send(facts)
        while True:
            connection.send(burst(step, *connection.recv()))
    except EOFError:
        return
    except Exception as e:
        with contextlib.suppress(OSError):
            connection.send(RuntimeError(f"rank {rank} of {make.__name__}: {type(e).__name__}: {e}"))


def forkserver() -> Any:
    """Return a context that forks from a server which has only imported torch: a start takes 0.1 s, not 2."""
    context = multiprocessing.get_context("forkserver")
    # The list of launch/groups/forked.py: whoever comes first starts the one server.
    context.set_forkserver_preload(["torch", "manyhands.training.loop", "manyhands.launch.worker_process"])
    return context


# -- the state of the host ---------------------------------------------------------------------------------------------


class PingPong:
    """Measures the latency of a cache line between two cores; inactive on a single core."""

    TURNS = 1500

    def __init__(self) -> None:
        self._group: Group | None = None
        cores = sorted(os.sched_getaffinity(0))
        if len(cores) > 1:
            # Not at the top: `--store` imports this module before it checks which manyhands is installed.
            from manyhands._internal.host.pages import create_memory_file

            fd = create_memory_file("ping-pong")
            os.ftruncate(fd, 4096)
            self._group = Group(2, _ping_pong, cores[:2], reduction.DupFd(fd), reduction.DupFd(fd))
            os.close(fd)

    def __call__(self) -> float | None:
        """Measure the one-way latency in seconds, the interpreter's loop included."""
        return self._group(self.TURNS, 100)[0].median_s / 2 if self._group else None

    def close(self) -> None:
        """End the two processes."""
        if self._group:
            self._group.close()


def _ping_pong(rank: int, cores: Sequence[int], *fds: Any) -> Callable[[], None]:
    os.sched_setaffinity(0, {cores[rank]})
    words = memoryview(mmap(fds[rank].detach(), 4096)).cast("Q")
    turn = 0

    def ping() -> None:
        nonlocal turn
        turn += 1
        words[0] = turn
        while words[8] < turn:
            pass

    def pong() -> None:
        nonlocal turn
        turn += 1
        while words[0] < turn:
            pass
        words[8] = turn

    return pong if rank else ping


class CpuTime(NamedTuple):
    """Clock ticks of all cores so far: in all, not idle, and spent by this program and its descendants."""

    total: int
    busy: int
    own: int

    @classmethod
    def now(cls) -> CpuTime:
        """Read /proc, on Linux."""
        if sys.platform != "linux":
            return cls(0, 0, 0)
        ticks = [int(x) for x in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]
        idle = ticks[3] + ticks[4]
        parents: dict[int, int] = {}
        spent: dict[int, int] = {}
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                fields = stat.read_text().rpartition(")")[2].split()
                pid = int(stat.parent.name)
                parents[pid], spent[pid] = int(fields[1]), sum(map(int, fields[11:15]))  # ended children, too
        own = sum(t for pid, t in spent.items() if _descends(pid, os.getpid(), parents))
        return cls(sum(ticks), sum(ticks) - idle, own)


def _descends(pid: int, ancestor: int, parents: Mapping[int, int]) -> bool:
    while pid not in (0, ancestor):
        pid = parents.get(pid, 0)
    return pid == ancestor


def compute_foreign_cpu_share(before: CpuTime, after: CpuTime) -> float:
    """Compute the fraction of all cores that other processes (and the hypervisor) used in between."""
    total = after.total - before.total
    return max(0.0, (after.busy - before.busy) - (after.own - before.own)) / total if total else 0.0


# -- rounds ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Round:
    """One burst of every candidate, and the state of the host before and after."""

    seconds: dict[str, float]
    ping_pong_s: tuple[float | None, float | None]
    others: float

    @property
    def steady(self) -> bool:
        """Whether the host's latency stayed stable and other processes used little CPU time."""
        before, after = self.ping_pong_s
        same = before is None or after is None or max(before, after) < SAME_MOOD * min(before, after)
        return same and self.others < OTHERS


class Spread(NamedTuple):
    """A median with its 10th and 90th percentile."""

    median: float
    p10: float
    p90: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        """Compute the spread of at least one value."""
        ordered = sorted(values)
        last = len(ordered) - 1
        return cls(statistics.median(ordered), ordered[round(0.1 * last)], ordered[round(0.9 * last)])


@dataclass(frozen=True)
class Rounds:
    """All rounds of one row of a benchmark."""

    every: list[Round]

    @property
    def used(self) -> list[Round]:
        """The steady rounds if there are enough of them, else all."""
        steady = [r for r in self.every if r.steady]
        return steady if len(steady) >= min(ENOUGH_STEADY, len(self.every)) else self.every

    def seconds(self, name: str) -> Spread:
        """Return the spread of one candidate's times."""
        return Spread.of([r.seconds[name] for r in self.used])

    def of(self, formula: Callable[[dict[str, float]], float]) -> Spread:
        """Return the spread of a value that ``formula`` computes from the times of each round."""
        return Spread.of([formula(r.seconds) for r in self.used])

    def ratio(self, over: str, under: str) -> Spread:
        """Return the spread of one candidate's time over another's, within each round."""
        return self.of(lambda s: s[over] / s[under])

    def fastest(self, names: Sequence[str]) -> str:
        """Return the candidate with the smallest median."""
        return min(names, key=lambda name: self.seconds(name).median)


def slowest_median(ranks: Sequence[Burst]) -> float:
    """Return the median step of the slowest rank; this is the default score of a burst."""
    return max(b.median_s for b in ranks)


def slowest_mean(ranks: Sequence[Burst]) -> float:
    """Return the mean step of the slowest rank, for more ranks than cores, where single steps mean little."""
    return max(b.mean_s for b in ranks)


def mean_median(ranks: Sequence[Burst]) -> float:
    """Return the mean of the ranks' median steps, for independent processes."""
    return statistics.fmean(b.median_s for b in ranks)


def alternate(
    candidates: Mapping[str, Candidate],
    probe: Callable[[], float | None],
    *,
    rounds: int,
    burst_s: float,
    counts: Mapping[str, Callable[[Sequence[Burst]], float]] | None = None,
    least: int = 3,
) -> Rounds:
    """Run bursts of about ``burst_s`` seconds of each candidate in rotation; ``counts`` reduces the ranks' times."""
    length = {name: _count_burst_steps(c, burst_s, least) for name, c in candidates.items()}

    def one_burst(name: str) -> float:
        ranks = candidates[name](length[name], max(1, length[name] // 10))
        return (counts or {}).get(name, slowest_median)(ranks)

    return time_in_rounds({name: partial(one_burst, name) for name in candidates}, probe, rounds=rounds)


def time_in_rounds(
    candidates: Mapping[str, Callable[[], float]], probe: Callable[[], float | None], *, rounds: int
) -> Rounds:
    """Time every candidate once per round."""
    names = list(candidates)
    every = []
    for r in range(rounds):
        seconds = {}
        used, before = CpuTime.now(), probe()
        for name in names[r % len(names) :] + names[: r % len(names)]:
            time.sleep(PAUSE_S)
            seconds[name] = candidates[name]()
        time.sleep(PAUSE_S)
        every.append(Round(seconds, (before, probe()), compute_foreign_cpu_share(used, CpuTime.now())))
    return Rounds(every)


def _count_burst_steps(candidate: Candidate, burst_s: float, least: int) -> int:
    """Count the steps that take about ``burst_s``. This warms the candidate up (DDP rebuilds its buckets at first)."""
    steps = least
    while True:
        each = slowest_mean(candidate(steps, 1))
        if each * steps >= 0.5 * burst_s or steps >= 10_000:
            return max(least, min(10_000, round(burst_s / each)))
        steps = min(10_000, max(2 * steps, round(0.7 * burst_s / each)))


class WorkerBursts:
    """A running group of our workers as a candidate. ``job`` gets ``arguments``, then those of `burst` but the step."""

    def __init__(self, workers: Any, job: str, *arguments: Any) -> None:
        self._run = partial(workers.run, job, *arguments)

    def __call__(self, steps: int, warm: int) -> list[Burst]:
        """Time one burst."""
        return [Burst(*b) for b in self._run(steps, warm, time.perf_counter() + 0.002)]
