"""Measures this machine's memory bandwidth, matmul throughput, operator dispatch time and timing jitter.

    bandwidth    a ← b + s c on vectors too large for a cache (the triad of STREAM, McCalpin 1995), 1 … cores processes
    products     a large matrix product on one core, and on all of them at once
    dispatch     an operator on one number, averaged over runs of a hundred
    jitter       the same small workload, repeated on all cores: quantiles over the median

Each runs on a worker group with one single-threaded process per core. `HostMeasurements` converts the results to the
values of a cluster file. The latency α and the inverse bandwidth β of its link are fitted to a measured curve of
messages,

    t = α + βn      by least squares of the relative error, weights 1 / t²

This is an approximation, which is why curves are used where possible: transports change their algorithms with the size.
"""

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from manyhands._internal.host.cpus import get_processor_name
from manyhands._internal.timing import time_repeatedly
from manyhands.communication.transports import list_measurable_transports
from manyhands.errors import CommunicationError
from manyhands.launch import environment
from manyhands.launch.worker_group import WorkerGroup
from manyhands.launch.worker_process import WorkerContext
from manyhands.planning.cluster import Cluster, Device, Link, Node, Quantity
from manyhands.planning.cluster.measured import Measurements, OperationCurve
from manyhands.planning.prediction.calibration.retries import MAX_SPREAD, round_significant
from manyhands.planning.prediction.calibration.timestamps import compute_median_and_spread
from manyhands.planning.prediction.profiles.measure import run_measurement

#: Floats in a vector of the triad: three vectors are 192 MB, more than the last-level cache of most machines.
TRIAD_NUMEL = 16 * 2**20
#: Rows of the matrices, by dtype; a product takes some 20 ms on one core.
MATMUL_ROWS = {"float32": 768, "float64": 640, "bfloat16": 512}
#: Rows of the matrices for jitter; a product takes some 0.1 ms.
JITTER_MATMUL_ROWS = 160
QUANTILES = (0.01, 0.1, 0.25, 0.5, 0.75, 0.9, 0.99, 1.0)
#: Seconds of one measurement.
MEASUREMENT_S, QUICK_MEASUREMENT_S = 0.4, 0.15
_JITTER_DURATION_FACTOR = 4  # jitter is measured this many times as long

Rate = tuple[float, float]  # a rate and its spread
Work = Callable[[object], object]

# -- in the workers ----------------------------------------------------------------------------------------------------


def _make_triad(floats: int) -> Work:
    a, b, c = (torch.ones(floats) for _ in range(3))
    return lambda _: torch.add(b, c, alpha=3.0, out=a)


def _make_matmul(rows: int, dtype: str) -> Work:
    x = torch.full((rows, rows), 0.5, dtype=getattr(torch, dtype))
    out = torch.empty_like(x)
    return lambda _: torch.mm(x, x, out=out)


def _make_dispatch_loop(count: int) -> Work:
    x = torch.ones(1)

    def work(_: object) -> None:
        for _ in range(count):
            x.add_(1.0)

    return work


_WORK: dict[str, Callable[..., Work]] = {
    "triad": _make_triad,
    "product": _make_matmul,
    "operators": _make_dispatch_loop,
}


def time_workload(member: WorkerContext, active: int, seconds: float, name: str, *arguments: Any) -> list[float]:
    """Repeat workload ``name`` for about ``seconds`` on the first ``active`` ranks; return each repetition's time."""
    work = _WORK[name](*arguments) if member.comm.rank < active else None
    member.comm.barrier()
    times_s = [] if work is None else time_repeatedly(work, seconds)
    member.comm.barrier()
    return times_s


# -- in the launcher ---------------------------------------------------------------------------------------------------


def compute_jitter(by_rank: Sequence[Sequence[float]]) -> dict[str, Any]:
    """Compute timing jitter: statistics, over all ranks, of each repetition's time divided by its rank's median.

    - ``ratios``: the ratio at each of ``quantiles``
    - ``deviation``: its standard deviation, without the slowest 1 %
    - ``slowest``: the mean over repetitions of the slowest rank's ratio, which is the cost of running in lockstep
    """
    ratios = [np.array(times_s) / statistics.median(times_s) for times_s in by_rank]
    all_ratios = np.concatenate(ratios)
    without_slowest = all_ratios[all_ratios <= np.quantile(all_ratios, 0.99)]
    repetitions = min(map(len, ratios))
    return {
        "quantiles": list(QUANTILES),
        "ratios": [float(ratio) for ratio in np.quantile(all_ratios, QUANTILES)],
        "deviation": float(without_slowest.std()),
        "slowest": float(np.max([rank_ratios[:repetitions] for rank_ratios in ratios], axis=0).mean()),
    }


@dataclass(frozen=True)
class HostMeasurements:
    """The measured memory bandwidth, arithmetic rates, dispatch time and jitter of one machine."""

    cores: int
    bandwidth_Bps: Mapping[int, Rate]  # of all processes together, by their number
    products: Mapping[str, Mapping[int, Rate]]  # operations per second of all processes together, by dtype and number
    dispatch_s: Rate
    jitter: Mapping[str, Any]

    def to_table(self) -> dict[str, Any]:
        """Return the measurements that have no field in a `Cluster`, for the file's host table."""
        processes = list(self.bandwidth_Bps)
        return {
            "bandwidth": {
                "processes": processes,
                "GBps": [round_significant(rate / 1e9) for rate, _ in self.bandwidth_Bps.values()],
            },
            "products_GFLOPs": {
                dtype: {str(count): round_significant(rate / 1e9) for count, (rate, _) in by_processes.items()}
                for dtype, by_processes in self.products.items()
            },
            "jitter": {
                name: [round_significant(x) for x in value] if isinstance(value, list) else round_significant(value)
                for name, value in self.jitter.items()
            },
        }

    def to_cluster(self, measured: Measurements, versions: Mapping[str, str]) -> Cluster:
        """Describe this machine as a cluster whose devices are its cores.

        A core's peak rate is measured with all cores busy, its bandwidth with the others idle.
        """
        source = f"measured {measured.when[:10]}"
        name = get_processor_name()
        cores = self.cores
        memory_B = environment.get_memory_B() or 8 * 10**9

        def rate(value: Rate, unit: str, factor: float) -> Quantity:
            return Quantity(round_significant(value[0] / factor), unit, source, min(round(value[1], 4), MAX_SPREAD))

        peak = {
            dtype: rate((by_processes[cores][0] / cores, by_processes[cores][1]), "GFLOP/s", 1e9)
            for dtype, by_processes in self.products.items()
        }
        memory_source = f"{source}: total memory divided by cores"
        return Cluster(
            name="this machine",
            about=f"{name}, cores: {cores}, measured by manyhands calibrate at {measured.when}",
            nodes=Quantity(1, "count", "the machine that was measured"),
            device=Device(
                name=f"a core of {name}",
                kind="cpu",
                memory=Quantity(round_significant(memory_B / cores / 1e9), "GB", memory_source),
                memory_bandwidth=rate(self.bandwidth_Bps[1], "GB/s", 1e9),
                peak=peak,
                dispatch=rate(self.dispatch_s, "us", 1e-6),
                jitter=Quantity(
                    round_significant(min(self.jitter["deviation"], 10.0)), "ratio", f"{source}, middle 99 %"
                ),
            ),
            node=Node(
                devices=Quantity(cores, "count", "cores this process may use"),
                cores=Quantity(cores, "count", "cores this process may use"),
                memory=Quantity(round_significant(memory_B / 1e9), "GB", "reported by the operating system"),
                memory_bandwidth=rate(self.bandwidth_Bps[cores], "GB/s", 1e9),
            ),
            links={"within": _fit_link(measured, source)},
            versions=dict(versions),
            measured=measured,
        )


def _fit_link(measured: Measurements, source: str) -> Link:
    """Fit the latency and bandwidth between two local workers to the send times of the best measured transport."""
    curves = (measured.find_curve(transport, "send", 2) for transport in list_measurable_transports())
    curve = next((curve for curve in curves if curve is not None), None)
    if curve is None:
        why = "; ".join(measured.notes)
        raise CommunicationError(f"no transport could be measured here, so there is nothing to write. {why}")
    alpha, beta, error = fit_alpha_beta(curve)
    source = f"{source}, fitted to {curve.operation}"
    spread = min(round(error, 3), MAX_SPREAD)
    return Link(
        kind=f"memory, by transport {curve.transport}",
        latency=Quantity(round_significant(max(alpha, 1e-8) * 1e6), "us", source, spread),
        bandwidth=Quantity(round_significant(1e-9 / max(beta, 1e-13)), "GB/s", source, spread),
    )


def fit_alpha_beta(curve: OperationCurve) -> tuple[float, float, float]:
    """Fit the model time = α + β × bytes to a timing curve; return the latency α in seconds, β in seconds per byte, and
    the mean relative error, all ≥ 0.
    """
    sizes = np.array(curve.sizes_B, float)
    seconds = np.array(curve.seconds)
    floor = float(seconds.min())
    if len(sizes) < 2:
        return floor, 0.0, 0.0
    matrix = np.stack([1 / seconds, sizes / seconds], axis=1)
    scale = np.abs(matrix).max(axis=0)
    alpha, beta = np.linalg.lstsq(matrix / scale, np.ones(len(sizes)), rcond=None)[0] / scale
    if alpha <= 0:
        alpha = floor
    if beta <= 0:
        beta = max(seconds[-1] - seconds[0], 0.0) / (sizes[-1] - sizes[0])
    error = float(np.mean(np.abs(alpha + beta * sizes - seconds) / seconds))
    return float(alpha), float(beta), error


def measure_host(workers: WorkerGroup, *, quick: bool, say: Callable[[str], None]) -> HostMeasurements:
    """Measure memory bandwidth, matmul throughput, dispatch time and jitter, with one worker process per core."""
    each_s = QUICK_MEASUREMENT_S if quick else MEASUREMENT_S
    cores = workers.size
    processes = sorted({1, *(2**i for i in range(1, 8) if 2**i < cores), cores})

    def rate(active: int, amount: float, *work: Any) -> Rate:
        """Measure the combined throughput of ``active`` ranks and its spread; ``amount`` is the bytes or FLOPs of one
        repetition.
        """
        by_rank = run_measurement(workers, time_workload, active, each_s, *work)[:active]
        medians = [compute_median_and_spread(np.array(times_s)) for times_s in by_rank]
        return sum(amount / median_s for median_s, _ in medians), max(spread for _, spread in medians)

    triad_B = 3 * 4 * TRIAD_NUMEL  # counted as in STREAM: two vectors read, one written
    memory = {count: rate(count, triad_B, "triad", TRIAD_NUMEL) for count in processes}
    say(f"memory: {memory[1][0] / 1e9:.3g} GB/s for one process, {memory[cores][0] / 1e9:.3g} for {cores}")
    rates = {
        dtype: {count: rate(count, 2 * rows**3, "product", rows, dtype) for count in sorted({1, cores})}
        for dtype, rows in MATMUL_ROWS.items()
    }
    say(", ".join(f"{d} {by[cores][0] / cores / 1e9:.3g} GFLOP/s" for d, by in rates.items()) + " a core")
    operator_s = compute_median_and_spread(
        np.array(run_measurement(workers, time_workload, 1, each_s / 2, "operators", 100)[0]) / 100
    )
    jitter = compute_jitter(
        run_measurement(
            workers, time_workload, cores, _JITTER_DURATION_FACTOR * each_s, "product", JITTER_MATMUL_ROWS, "float32"
        )
    )
    say(f"dispatch {operator_s[0] * 1e6:.2f} us; jitter {100 * jitter['deviation']:.2g} %")
    return HostMeasurements(cores, memory, rates, operator_s, jitter)
