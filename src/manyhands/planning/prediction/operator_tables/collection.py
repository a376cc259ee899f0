"""Builds a table of operator times by timing the torch operators inside real training steps of various networks.

Everything is as in training: the replica, gradients in one vector, changing weights, the tuned allocator, and separate
processes (as many side by side as there are co-runners, each with its own networks). Instrumented steps alternate with
plain ones, which give the host's overhead (`step_estimate`) and the time of updates.

The machine's speed changes during the measurement, so all networks are run in several rounds. In each time slot, a few
steps of a reference workload show the current speed (`host_slowdown`), and all times are scaled to the median speed.
"""

import dataclasses
import itertools
import statistics
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from manyhands._internal import timing
from manyhands.communication.transports import choose_process_transport
from manyhands.errors import BadInput
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.planning.cluster.measured import OperatorTime
from manyhands.planning.prediction.analytic.operations import TracedOperator
from manyhands.planning.prediction.operator_tables import host_slowdown, step_estimate
from manyhands.planning.prediction.operator_tables.nearest import (
    OperatorKey,
    anonymize,
    format_options,
    get_operator_key,
)
from manyhands.planning.prediction.operator_tables.networks import (
    NETWORKS,
    BenchmarkNetwork,
    BenchmarkWorkload,
    list_workloads,
)
from manyhands.planning.prediction.operator_tables.operator_timing import (
    OperatorTimer,
    measure_timer_overhead_s,
    record_operator_sequence,
)
from manyhands.planning.prediction.profiles import measure as measurement

#: Rounds over all networks. A machine's state lasts for seconds and changes all operators equally, by up to a half, so
#: measurements made in one go would all be off together.
ROUNDS = 4
#: Slots over which the machine's speed is smoothed, 20 to 100 ms each.
SMOOTHING_SLOTS = 5
#: Steps before the first that counts: the allocator and the convolutions' prepared kernels settle.
WARMUP_STEPS = 3
#: Minimum number of steps of each kind in a slot, however short it is.
MIN_STEPS = 1

#: Slot and seconds.
SlotTime = tuple[int, float]


@dataclass(frozen=True)
class NetworkMeasurement:
    """One worker's measurements of one network at one batch size."""

    cell: BenchmarkWorkload
    rows: tuple[OperatorTime, ...]
    #: Measurements of uninstrumented steps, see `step_estimate`.
    step: step_estimate.StepSample
    #: Median seconds in each round: gradients, update.
    rounds: tuple[tuple[float, float], ...]
    #: For a reference workload, the median step of its burst in each round.
    bursts: tuple[float, ...] = ()


def measure_operator_table(
    budget_s: float = 40.0, threads: int = 1, co_runners: int = 1, networks: Sequence[BenchmarkNetwork] = NETWORKS
) -> tuple[OperatorTime, ...]:
    """Measure operator times with ``co_runners`` processes of ``threads`` threads each, in about ``budget_s`` seconds.

    Times are medians over all uses in all steps of all processes; ``spread`` is half the interquartile range, relative
    to the median. A short budget leaves out the last batch sizes of the networks. This process's own state is not
    changed.
    """
    return build_table(measure_networks(budget_s, threads, co_runners, networks))


def measure_networks(
    budget_s: float,
    threads: int,
    co_runners: int,
    networks: Sequence[BenchmarkNetwork] = NETWORKS,
    *,
    rounds: int = ROUNDS,
) -> list[NetworkMeasurement]:
    """Time the operators of the benchmark networks, and return separate results per worker, network and batch size."""
    if budget_s <= 0 or threads < 1 or co_runners < 1:
        raise BadInput(
            f"a table of operators with budget_s={budget_s}, threads={threads}, co_runners={co_runners}: the first "
            "is a number above 0, the others are integers from 1. E.g. measure(40, threads=1, co_runners=2)."
        )
    network_fields = [dataclasses.asdict(x) for x in networks]
    with start_worker_group(choose_process_transport(), co_runners, threads=threads) as workers:
        by_worker = measurement.run_measurement(
            workers, time_networks, budget_s, rounds, network_fields, extra_s=budget_s
        )
    return parse_measurements(by_worker, networks, threads, co_runners)


def parse_measurements(
    by_worker: Sequence[Sequence[Mapping[str, Any]]],
    networks: Sequence[BenchmarkNetwork],
    threads: int,
    co_runners: int,
) -> list[NetworkMeasurement]:
    """Convert the plain records that workers return from `time_networks` to `NetworkMeasurement` objects."""
    all_cells = list_workloads(networks)
    return [
        NetworkMeasurement(
            all_cells[i],
            tuple(OperatorTime(**row, threads=threads, co_runners=co_runners) for row in fields["rows"]),
            tuple(fields["step"]),
            tuple(fields["rounds"]),
            tuple(fields["bursts"]),
        )
        for worker in by_worker
        for i, fields in enumerate(worker)
    ]


def build_table(observed: Sequence[NetworkMeasurement]) -> tuple[OperatorTime, ...]:
    """Combine per-network measurements into one table: each operator's median time over networks and workers, the
    fitted framework overhead, and the step times of the reference workloads.
    """
    if not observed:
        return ()
    by_key: dict[OperatorKey, list[OperatorTime]] = defaultdict(list)
    for row in (row for observation in observed for row in observation.rows):
        by_key[get_operator_key(row)].append(row)
    median = statistics.median
    rows = [
        dataclasses.replace(group[0], seconds=median(x.seconds for x in group), spread=median(x.spread for x in group))
        for group in by_key.values()
    ]
    counted = {"threads": rows[0].threads, "co_runners": rows[0].co_runners}
    bursts: dict[BenchmarkWorkload, list[float]] = defaultdict(list)
    for observation in observed:
        bursts[observation.cell] += observation.bursts
    gauges = [
        host_slowdown.make_reference_row(cell, median(times), _compute_half_range(times), **counted)
        for cell, times in bursts.items()
        if times
    ]
    return (*rows, *step_estimate.fit_overhead([x.step for x in observed], **counted), *gauges)


def _compute_half_range(values: Sequence[float]) -> float:
    """Return half the range of ``values``, relative to their median."""
    return (max(values) - min(values)) / 2 / statistics.median(values)


def time_networks(
    member: WorkerContext, budget_s: float, rounds: int, networks: list[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Time the operators of all workloads in this worker; all workers run the same workload in the same time slot."""
    began = time.perf_counter()
    excess = measure_timer_overhead_s()
    torch.manual_seed(0)
    all_cells = list_workloads([BenchmarkNetwork(**x) for x in networks])
    trainings: list[_InstrumentedTraining] = []
    gauge = host_slowdown.WorkloadTrainer(host_slowdown.REFERENCE_WORKLOADS[0])
    speed = timing.HostSpeed(lambda: host_slowdown.time_burst(gauge, 0.0))
    for slot in range(rounds * len(all_cells)):
        cell_index = slot % len(all_cells)
        if cell_index == len(trainings):
            trainings.append(_InstrumentedTraining(all_cells[cell_index], excess))
        speed.measure()
        left_s = began + budget_s * (slot + 1) / (rounds * len(all_cells)) - time.perf_counter()
        out_of_time = slot > 0 and time.perf_counter() - began > budget_s
        slot_s = torch.tensor([-1.0 if out_of_time else max(left_s, 0.0)], dtype=torch.float64)
        member.comm.broadcast(slot_s).wait()  # rank 0 decides, so that all run side by side and end together
        if slot_s.item() < 0:
            break
        trainings[cell_index].run_for(slot_s.item(), slot)
    slowdowns = speed.compute_slowdowns(window=SMOOTHING_SLOTS)
    return [x.record(slowdowns) for x in trainings if x.timed_steps]


class _InstrumentedTraining(host_slowdown.WorkloadTrainer):
    """Trains a network, and times the operators of every other step."""

    def __init__(self, cell: BenchmarkWorkload, excess: float) -> None:
        super().__init__(cell)
        self._excess = excess
        self._gauges = cell in host_slowdown.REFERENCE_WORKLOADS
        self._course = record_operator_sequence(self.compute, self.model, self.gradients, self.loss)
        self._operators = [anonymize(x) for x in self._course.operations]
        self._update_operator = step_estimate.make_optimizer_operator(
            self.optimizer, [p.numel() for p in self.model.parameters()]
        )
        for _ in range(WARMUP_STEPS):
            self.compute()
            self.update()
        # Times, each with its slot.
        self._bursts: list[SlotTime] = []
        self._operator_times: list[list[SlotTime]] = [[] for _ in self._operators]
        self._update_times: list[SlotTime] = []
        self._gradient_times: list[SlotTime] = []  # gradients, in uninstrumented steps

    def run_for(self, seconds: float, slot: int) -> None:
        """Train for the given time, alternating between steps timed as a whole and steps timed operator by operator."""
        for _ in timing.repeat_for(seconds, min_runs=MIN_STEPS):
            self._gradient_times.append((slot, self.compute()))
            self._update_times.append((slot, self.update()))
            stamps = OperatorTimer()
            with stamps:
                self.compute()
            self.update()
            if (operator_times_s := self._course.match_times(stamps, self._excess)) is not None:
                for times, operator_s in zip(self._operator_times, operator_times_s, strict=True):
                    times.append((slot, operator_s))
        if self._gauges:
            self._bursts.append((slot, host_slowdown.time_burst(self, host_slowdown.BURST_S)))

    @property
    def timed_steps(self) -> int:
        """The number of instrumented steps that matched the recorded operator sequence: all of them, unless control
        flow depends on values.
        """
        return len(self._operator_times[0])

    def record(self, slowdowns: Sequence[float]) -> dict[str, Any]:
        """Return the fields of `NetworkMeasurement` as plain values; ``slowdowns`` is the host slowdown per slot."""
        course = self._course
        median = statistics.median
        counts = (len(course.operations), course.views, course.calls)
        samples: dict[TracedOperator, list[float]] = defaultdict(list)
        for operation, timed in zip(self._operators, self._operator_times, strict=True):
            samples[operation] += _normalize_times(timed, slowdowns)
        stamped_s = sum(len(seconds) / self.timed_steps * median(seconds) for seconds in samples.values())
        gradients_s = _normalize_times(self._gradient_times, slowdowns)
        samples[self._update_operator] = _normalize_times(self._update_times, slowdowns)
        rounds = zip(
            _compute_slot_medians(self._gradient_times, slowdowns),
            _compute_slot_medians(self._update_times, slowdowns),
            strict=True,
        )
        return {
            "rows": [_make_row(x, seconds) for x, seconds in samples.items()],
            "step": (median(gradients_s), stamped_s, *counts),
            "rounds": list(rounds),
            "bursts": _normalize_times(self._bursts, slowdowns),
        }


def _compute_slot_medians(timed: Sequence[SlotTime], slowdowns: Sequence[float]) -> list[float]:
    """Return the median seconds in each time slot, corrected for the machine's speed."""
    return [
        statistics.median(_normalize_times(times, slowdowns))
        for _, times in itertools.groupby(timed, key=lambda t: t[0])
    ]


def _normalize_times(timed: Iterable[SlotTime], slowdowns: Sequence[float]) -> list[float]:
    return [seconds / slowdowns[slot] for slot, seconds in timed]


def _make_row(x: TracedOperator, seconds: Sequence[float]) -> dict[str, Any]:
    """Return the fields of an `OperatorTime`, except threads and co-runners."""
    low, median_s, high = statistics.quantiles(seconds, n=4) if len(seconds) > 1 else (seconds[0],) * 3
    return {
        "name": x.name, "phase": x.phase, "operands": x.operands, "results": x.results, "options": format_options(x),
        "dtype": x.dtype, "layout": x.layout, "flops": x.flops, "moved_B": x.moved_B,
        "seconds": median_s, "spread": (high - low) / 2 / median_s,
    }  # fmt: skip
