"""Measures how much slower this machine is now than when its operator times were calibrated.

A host's speed varies by up to a half, with clock rates, other guests and the placement of cores. So three reference
workloads are trained again briefly, with as many processes and threads, and the table's times are multiplied by the
geometric mean of current time / baseline. The baselines are the table's rows of phase ``gauge``: bursts of the same
workloads, measured in the same rounds as the operators.
"""

import functools
import itertools
import statistics
from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands._internal import timing
from manyhands.communication.transports import choose_process_transport
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.errors import CommunicationError, WorkerFailed
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.planning.cluster.measured import OperatorTime
from manyhands.planning.prediction.operator_tables.nearest import REFERENCE_PHASE
from manyhands.planning.prediction.operator_tables.networks import NETWORKS, BenchmarkWorkload, list_workloads
from manyhands.planning.prediction.operator_tables.operator_timing import PhaseMarkingLoss
from manyhands.planning.prediction.profiles.measure import run_measurement
from manyhands.planning.simulation.costs.compute import ReplicaTimer
from manyhands.tasks.models import losses
from manyhands.tasks.optim import optimizers

#: A perceptron, a convolutional net and a transformer.
REFERENCE_WORKLOADS = list_workloads(NETWORKS[:3])[:3]
#: Seconds for all reference workloads together in a prediction, and for each in every round of measuring a table.
MEASUREMENT_S, BURST_S = 0.3, 0.03
#: Minimum steps of a burst. The first is not counted: the caches still hold other data.
MIN_BURST_STEPS = 3
#: Steps before the first burst, so that the allocator and the convolutions' kernels settle.
WARMUP_STEPS = 3
#: Number of different batches that a network cycles through.
NUM_BATCHES = 3

#: For each reference workload: network, batch and optimizer, and seconds of a step's gradients.
Baselines = tuple[tuple[str, str, float], ...]


class WorkloadTrainer(ReplicaTimer):
    """Trains a benchmark network on one worker at one batch size, with the replica and flat gradients of a real run.

    ``compute`` and ``update`` return how many seconds they took.
    """

    def __init__(self, cell: BenchmarkWorkload) -> None:
        self.model = cell.network.build()
        self.loss = PhaseMarkingLoss(losses.build("cross_entropy") or torch.nn.functional.cross_entropy)
        self.optimizer = optimizers.build(cell.optimizer, self.model.parameters())
        replica = DataReplica(self.model, self.optimizer, self.loss, SingleCommunicator(), common=True)
        batches = [Batch(*cell.network.make_samples(cell.batch), cell.batch, cell.batch) for _ in range(NUM_BATCHES)]
        super().__init__(replica, itertools.cycle(batches))

    @property
    def gradients(self) -> list[Tensor]:
        """The flat buffers that gradients are accumulated into."""
        return [piece.grad for piece in self._replica.pieces]


def make_reference_row(
    cell: BenchmarkWorkload, seconds: float, spread: float, *, threads: int, co_runners: int
) -> OperatorTime:
    """Return a reference workload's step time as a row of the table of operator times."""
    return OperatorTime(
        name=cell.network.model, phase=REFERENCE_PHASE, operands=(), results=(),
        options=f"batch {cell.batch}, {cell.optimizer}",
        dtype="", threads=threads, co_runners=co_runners, seconds=seconds, spread=spread,
    )  # fmt: skip


def time_burst(training: WorkloadTrainer, seconds: float) -> float:
    """Compute gradients repeatedly for ``seconds``, and return the median time."""
    times_s = [training.compute() for _ in timing.repeat_for(seconds, min_runs=MIN_BURST_STEPS)]
    return statistics.median(times_s[1:])


def get_baselines(table: Sequence[OperatorTime], threads: int, co_runners: int) -> Baselines:
    """Return the reference workloads' calibrated step times for these numbers of threads and processes."""
    phase_and_setup = (REFERENCE_PHASE, threads, co_runners)
    return tuple((x.name, x.options, x.seconds) for x in table if (x.phase, x.threads, x.co_runners) == phase_and_setup)


class SlowdownMeter:
    """Times the reference workloads again inside a worker, to compare them with their calibrated step times."""

    def __init__(self, baselines: Baselines) -> None:
        earlier_s = {(name, options): seconds for name, options, seconds in baselines}
        self._gauges = [
            (WorkloadTrainer(cell), earlier_s[name])
            for cell in REFERENCE_WORKLOADS
            if (name := _get_reference_key(cell)) in earlier_s
        ]
        for training, _ in self._gauges:
            for _ in range(WARMUP_STEPS):
                training.compute()

    def measure_slowdown(self, seconds: float) -> float:
        """Run the reference workloads, and return the ratio of their current to their calibrated time; 1 if there are
        none.
        """
        times_s = [time_burst(training, seconds / len(self._gauges)) for training, _ in self._gauges]
        return timing.compute_slowdown(times_s, [baseline_s for _, baseline_s in self._gauges])


def _get_reference_key(cell: BenchmarkWorkload) -> tuple[str, str]:
    gauge = make_reference_row(cell, 0.0, 0.0, threads=1, co_runners=1)
    return gauge.name, gauge.options


def measure_slowdown(table: Sequence[OperatorTime], threads: int, co_runners: int) -> float:
    """Return how much slower this machine is now than at calibration, or 1 if unknown. The result is the median over
    concurrent workers, and is measured once per process.
    """
    baselines = get_baselines(table, threads, co_runners)
    return _measure_slowdown_once(baselines, threads, co_runners) if baselines else 1.0


@functools.lru_cache(maxsize=8)
def _measure_slowdown_once(baselines: Baselines, threads: int, co_runners: int) -> float:
    try:
        with start_worker_group(choose_process_transport(), co_runners, threads=threads) as workers:
            return statistics.median(run_measurement(workers, measure_slowdown_in_worker, baselines))
    except WorkerFailed, CommunicationError:
        return 1.0


def measure_slowdown_in_worker(member: WorkerContext, baselines: Baselines) -> float:
    """Measure how much slower the reference workloads run now than at calibration, in all workers at the same time."""
    gauge = SlowdownMeter(baselines)
    member.comm.barrier()
    return gauge.measure_slowdown(MEASUREMENT_S)
