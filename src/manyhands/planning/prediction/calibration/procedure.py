"""Calibrates this machine: benchmarks the hardware, each transport and torch's operators, in time-limited blocks.

Each block gets a share of the remaining time. A probe runs between blocks, and disturbed blocks are repeated while
there is time.

It measures memory bandwidth, matrix products, torch's operators inside training steps, and every transport from 64 B to
64 MB on 2, 4 and 8 workers.
"""

import contextlib
import dataclasses
import datetime
import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.progress import TextColumn, TimeElapsedColumn

from manyhands._internal.host import cpus
from manyhands._internal.reports.progress_bar import ProgressBar
from manyhands._internal.timing import HostSpeed
from manyhands.communication import get_transport, transports
from manyhands.communication.transports import choose_process_transport, list_measurable_transports
from manyhands.errors import BadInput, CommunicationError, UnknownName, WorkerFailed
from manyhands.launch import environment
from manyhands.launch.worker_group import WorkerGroup, start_worker_group
from manyhands.planning.cluster import Cluster
from manyhands.planning.cluster.measured import Measurements, OperationCurve, OperatorTime
from manyhands.planning.prediction.calibration import cache, collectives, patterns, retries
from manyhands.planning.prediction.calibration.host import HostMeasurements, measure_host
from manyhands.planning.prediction.calibration.knots import MAX_SIZE_B, MIN_SIZE_B
from manyhands.planning.prediction.calibration.retries import BlockAttempt, CacheLineProbe, has_state_changed
from manyhands.planning.prediction.profiles.measure import run_measurement
from manyhands.training.summary import get_versions

#: Seconds in total, those of them for operators, and in total with ``quick``, which has no table of operators.
TOTAL_S, OPERATORS_S, QUICK_S = 112.0, 40.0, 17.0
#: Fraction of the time for curves that is reserved for repeating blocks.
RETRY_FRACTION = 0.15
#: Minimum time of a block, even when time has run out, since two knots are not a curve.
MIN_BLOCK_S = 0.15
RANKS, QUICK_RANKS = (2, 4, 8), (2,)
MAX_QUICK_SIZE_B = 16 * 2**20
#: The longest wait for a message.
TIMEOUT_S = 30.0
#: The load by other programs, in cores, above which the machine counts as busy.
BUSY_LOAD = 0.5


@dataclass(frozen=True)
class Calibration:
    """The result of a calibration: the measured cluster, its file, and the time it took."""

    cluster: Cluster
    path: Path
    took_s: float

    def as_dict(self) -> dict[str, Any]:
        """Return the result as JSON-compatible values; the tables are only in the file."""
        measured = self.cluster.measured
        if measured is None:  # of several hosts
            about = {"path": str(self.path), "took_s": self.took_s, "versions": dict(self.cluster.versions)}
            return about | self.cluster.describe_hosts()
        return {
            "path": str(self.path),
            "took_s": self.took_s,
            "when": measured.when,
            "host": dict(measured.host),
            "curves": [
                {"transport": c.transport, "operation": c.operation, "ranks": c.ranks, "knots": len(c.sizes_B)}
                for c in measured.curves
            ],
            "operators": len(measured.operators),
            "notes": list(measured.notes),
            "versions": dict(self.cluster.versions),
        }


def calibrate(
    *,
    out: str | os.PathLike[str] | None = None,
    quick: bool = False,
    wanted: Sequence[str] | None = None,
    total_s: float | None = None,
    console: Console | None = None,
) -> Calibration:
    """Measure this machine and write the cluster file; see `api.calibrate`.

    ``total_s`` may be exceeded if it is shorter than the shortest times of all blocks.
    """
    if (launch := environment.detect_launcher()) is not None and launch.size > 1:
        raise BadInput(
            f"calibrate under {launch.launcher} with {launch.size} ranks: it measures one machine and starts its own "
            "workers. Run it without a launcher, or with hosts=True on all ranks to measure their hosts and links."
        )
    names, missing = _select_transports(wanted)
    path = cache.get_calibration_path() if out is None else Path(out)
    cache.check_writable(path)
    began = time.monotonic()
    limit_s = total_s if total_s is not None else QUICK_S if quick else TOTAL_S
    with _report_progress(console, began, limit_s) as report:
        run = _CalibrationRun(began, limit_s, quick, missing, report)
        with run.probe:
            host = run.run_host_block()
            curves = run.measure_curves(names)
            operators = () if quick else run.measure_operators()
            measured = run.build_result(host, curves, operators)
    cluster = host.to_cluster(measured, get_versions() | {"kernel": str(measured.host["kernel"])})
    cache.store(cluster, path)
    return Calibration(cluster, path, time.monotonic() - began)


def _select_transports(wanted: Sequence[str] | None) -> tuple[list[str], list[str]]:
    """Return the transports to measure and a note for each unavailable one; raise if a requested one is unavailable."""
    known = list_measurable_transports()
    missing = {name: why for name in known if (why := get_transport(name).get_unavailable_reason()) is not None}
    for name in wanted or ():
        if name not in known:
            also = f"Transports that can be measured: {', '.join(known)}."
            if name in transports:
                raise BadInput(f"calibrate transport {name}: it cannot be measured on processor cores. {also}")
            raise UnknownName("transport", name, known)
        if name in missing:
            raise BadInput(f"calibrate transport {name}: {missing[name]}.")
    names = [name for name in known if (wanted is None or name in wanted) and name not in missing]
    return names, [f"{name}: {why}" for name, why in missing.items() if wanted is None]


@contextlib.contextmanager
def _report_progress(console: Console | None, began: float, limit_s: float) -> Iterator[Callable[[str], None]]:
    """Yield a function that reports each finished benchmark: in a progress bar on a terminal, otherwise as a line.

    Without a console it reports nothing.
    """

    def write_line(text: str) -> None:
        if console is not None:
            with contextlib.suppress(OSError, ValueError):  # the terminal is gone
                console.file.write(f"{time.monotonic() - began:5.1f} s  {text}\n")
                console.file.flush()

    if console is None or not console.is_terminal or console.is_dumb_terminal:
        yield write_line
        return
    columns = TimeElapsedColumn(), TextColumn(f"of {limit_s:.0f} s at most")
    with ProgressBar(console, limit_s, *columns, redirect_stdout=False, redirect_stderr=False) as bar:
        yield lambda text: bar.show(completed=min(time.monotonic() - began, limit_s), description=text)


class _CalibrationRun:
    """Runs the benchmarks of one calibration within its time budget, and collects notes on their reliability."""

    def __init__(
        self, began: float, budget_s: float, quick: bool, notes: Sequence[str], report: Callable[[str], None]
    ) -> None:
        self._began = began
        self._total_s = budget_s
        self._quick = quick
        self._report = report
        self.probe = CacheLineProbe()
        self._speed = HostSpeed(self.probe.measure_latency_s)
        self._cores = cpus.count_usable_cores()
        self._load = cpus.get_load_average()
        self._operators_s = 0.0 if quick else OPERATORS_S * budget_s / TOTAL_S
        self._repeating_s = RETRY_FRACTION * (budget_s - self._operators_s)
        self._notes = list(notes)
        self._repeats = 0
        self._disturbed: list[str] = []
        self._last_s: float | None = None
        if self._load > BUSY_LOAD:
            self._notes.append(
                f"other programs were using the machine when the calibration began (load {self._load:.1f}, cores "
                f"{self._cores}), so its measurements are slower and less certain than on a quiet machine"
            )

    @property
    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began

    # -- the host ------------------------------------------------------------------------------------------------------

    def run_host_block(self) -> HostMeasurements:
        """Benchmark the hardware with one process per core; repeat once if the cache-line latency changed meanwhile."""
        with start_worker_group(choose_process_transport(), self._cores, threads=1, timeout_s=TIMEOUT_S) as workers:
            before = self._speed.measure()
            measurements = measure_host(workers, quick=self._quick, say=self._report)
            after = self._speed.measure()
            if has_state_changed(before, after) and self._repeating_s > 0:
                began = self._elapsed_s
                measurements = measure_host(workers, quick=self._quick, say=self._report)
                self._repeating_s -= self._elapsed_s - began
                self._repeats += 1
        self._last_s = self._speed.measure()
        return measurements

    # -- transports ----------------------------------------------------------------------------------------------------

    def measure_curves(self, names: Sequence[str]) -> list[OperationCurve]:
        """Measure time against message size for each transport's operations; record a note if a transport fails."""
        blocks = {name: self._list_blocks(name) for name in names}
        curves: list[OperationCurve] = []
        for i, name in enumerate(names):
            try:
                ranks = max(ranks for ranks, _, _ in blocks[name])
                with start_worker_group(name, ranks, threads=1, timeout_s=TIMEOUT_S) as workers:
                    while blocks[name]:
                        left_s = self._compute_remaining_s(names[i + 1 :])
                        weights = sum(w for rest in blocks.values() for _, _, w in rest)
                        size, pattern, weight = blocks[name].pop(0)
                        curves += self._measure_block(
                            workers, name, size, pattern, max(left_s * weight / weights, MIN_BLOCK_S)
                        )
            except (WorkerFailed, CommunicationError) as e:
                self._notes.append(f"measuring {name} ended early: {str(e).splitlines()[0]}")
                blocks[name].clear()
        return curves

    def _compute_remaining_s(self, names_to_start: Sequence[str]) -> float:
        starting = sum(get_transport(name).start_s for name in names_to_start)
        return self._total_s - self._elapsed_s - self._operators_s - max(self._repeating_s, 0.0) - starting

    def _list_blocks(self, name: str) -> list[tuple[int, str, float]]:
        """List the benchmarks to run for a transport, as (ranks, communication pattern, weight in the time budget)."""
        kind = get_transport(name)
        blocks = []
        more_ranks = [ranks for ranks in (16, 32, 64) if ranks <= self._cores]
        for ranks in QUICK_RANKS if self._quick else (*RANKS, *more_ranks):
            for pattern in patterns.select_patterns(
                shares_memory=kind.shares_memory, one_sided=kind.one_sided, ranks=ranks
            ):
                weight = 2.0 if ranks <= self._cores else 1.0  # runs that fit the machine are the most common
                blocks.append((ranks, pattern, weight * {"barrier": 0.2, "sharded": 1.5}.get(pattern, 1.0)))
        return blocks

    def _compute_max_size_B(self, ranks: int) -> int:
        """Return the largest message size to time: four tensors per rank may use a quarter of the memory."""
        limit_B = MAX_QUICK_SIZE_B if self._quick else MAX_SIZE_B
        memory_B = environment.get_memory_B() or 2**33
        return max(min(limit_B, memory_B // 16 // ranks // MIN_SIZE_B * MIN_SIZE_B), 2**16)

    def _measure_block(
        self, workers: WorkerGroup, name: str, ranks: int, pattern: str, budget_s: float
    ) -> list[OperationCurve]:
        attempts: list[BlockAttempt] = []
        most_B = self._compute_max_size_B(ranks)
        while True:
            before = self._last_s
            began = self._elapsed_s
            by_rank = run_measurement(
                workers, collectives.measure_pattern, ranks, pattern, budget_s, most_B, self._quick, extra_s=budget_s
            )
            self._last_s = self._speed.measure()
            attempts.append(BlockAttempt(by_rank[0], before, self._last_s, ranks > self._cores))
            if len(attempts) > 1:
                self._repeating_s -= self._elapsed_s - began
                self._repeats += 1
            if attempts[-1].is_stable or len(attempts) >= retries.MAX_ATTEMPTS or self._repeating_s < budget_s:
                break
        if not retries.pick_best_attempt(attempts).is_stable:
            self._disturbed.append(f"{name} {pattern} on {ranks}")
        curves = retries.build_best_curves(attempts, name, ranks)
        self._report(f"{name}, {ranks} ranks: {pattern}  {_format_curve(curves[0])}")
        return curves

    # -- operators -----------------------------------------------------------------------------------------------------

    def measure_operators(self) -> tuple[OperatorTime, ...]:
        """Measure operator times with one thread on each core, one thread alone, and one process with all threads."""
        from manyhands.planning.prediction.operator_tables import collection

        cores = self._cores
        setups = [(1, cores, 0.5), (1, 1, 0.25), (cores, 1, 0.25)] if cores > 1 else [(1, 1, 1.0)]
        budget_s = max(self._total_s - self._elapsed_s, self._operators_s / 4)
        operators: list[OperatorTime] = []
        for threads, co_runners, fraction in setups:
            try:
                operators += collection.measure_operator_table(budget_s * fraction, threads, co_runners)
            except (WorkerFailed, CommunicationError) as e:
                self._notes.append(f"measuring operators ended early: {str(e).splitlines()[0]}")
                break
            self._report(f"operators, {co_runners} processes of {threads} threads: {len(operators)} measured")
        # Rounded to four digits, as curves are. The spread of an outlier is capped: beyond that it only means
        # "unknown".
        return tuple(
            dataclasses.replace(
                o,
                seconds=retries.round_significant(o.seconds),
                spread=retries.round_significant(min(o.spread, retries.MAX_SPREAD), 2),
            )
            for o in operators
        )

    # -- the result ----------------------------------------------------------------------------------------------------

    def build_result(
        self, host: HostMeasurements, curves: Sequence[OperationCurve], operators: tuple[OperatorTime, ...]
    ) -> Measurements:
        """Combine all measurements, and add notes on their reliability."""
        table: dict[str, Any] = {**cache.describe_machine(), **host.to_table(), "allocator": "tuned"}
        table |= {
            "load_before": round(self._load, 2),
            "load_after": round(cpus.get_load_average(), 2),
            "repeated_blocks": self._repeats,
        }
        if self._speed.readings_s:
            usual_s = self._speed.median_s
            probes_s = {"least": self._speed.fastest_s, "median": usual_s, "most": max(self._speed.readings_s)}
            table["probe_us"] = {name: round(seconds * 1e6, 3) for name, seconds in probes_s.items()}
            elsewhere = [c for c in curves if any(has_state_changed(usual_s, p) for p in c.probe_s)]
            if elsewhere:
                self._notes.append(
                    f"the state of the host changed: during {len(elsewhere)} of {len(curves)} curves, a cache line did "
                    f"not take the usual {usual_s * 1e6:.2f} us to another core (see `probe` of each curve)"
                )
        else:
            self._notes.append(
                "whether the state of the host changed is unknown: two processes cannot share memory here, or never "
                "ran at the same time"
            )
        if self._disturbed:
            self._notes.append(
                f"{len(self._disturbed)} measurements stayed noisy when repeated, so their spread is wider: "
                f"{', '.join(self._disturbed[:6])}{' …' if len(self._disturbed) > 6 else ''}"
            )
        if self._quick:
            self._notes.append("quick calibration: few sizes, two ranks, no table of operators")
        when = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        return Measurements(when=when, curves=tuple(curves), operators=operators, host=table, notes=tuple(self._notes))


def _format_curve(curve: OperationCurve) -> str:
    low, high = curve.seconds[0], curve.seconds[-1]
    spread = sorted(curve.spread)[len(curve.spread) // 2]
    if len(curve.seconds) == 1:
        return f"{low * 1e6:.1f} us ±{100 * spread:.2g} %"
    return f"{low * 1e6:.1f} us … {high * 1e3:.2f} ms at {len(curve.sizes_B)} sizes ±{100 * spread:.2g} %"
