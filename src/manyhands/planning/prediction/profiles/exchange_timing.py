"""Times a plan's communication operations on this machine, at their actual sizes, on the workers being profiled.

A calibrated curve is some minutes old and measured at other sizes. With such a curve, the error of a predicted step is
three times as large on a host with changing load. So each operation of a step is measured again for a moment, in the
order in which a step uses them (`calibration.patterns`). The plan's own step is never timed as a whole.

Cost: `MEASUREMENT_S` per pattern, in workers that already run; a few rounds for tensors that take longer.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from manyhands._internal.host import cpus
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.counting import UNMEASURED_PURPOSES
from manyhands.communication.transports.common.events import CommOperation
from manyhands.launch.worker_group import WorkerGroup
from manyhands.launch.worker_process import WorkerContext
from manyhands.planning.cluster.measured import OperationCurve
from manyhands.planning.prediction.calibration.collectives import CurveMeter
from manyhands.planning.prediction.calibration.patterns import PATTERNS
from manyhands.planning.prediction.calibration.retries import BlockAttempt
from manyhands.planning.prediction.profiles.measure import run_measurement
from manyhands.planning.simulation.costs.exchange import SERVER_OPERATIONS

#: Length of the measurement of each pattern.
MEASUREMENT_S = 0.15
#: Maximum number of sizes measured per operation: of a longer list, the ends and evenly spaced ones between.
MAX_SIZES = 6


def measure_curves(
    workers: WorkerGroup,
    transport: str,
    operations: Iterable[CommOperation],
    compute_s: float,
    *,
    visited: bool = False,
) -> tuple[OperationCurve, ...]:
    """Time communication operations at their actual sizes on a worker group, and return curves of time against size.

    ``compute_s``: how long a step computes. ``visited``: access to the servers' memory is measured by `server_timing`.
    """
    kind = get_transport(transport)
    patterns = select_patterns_and_sizes(
        operations, workers.size, shares_memory=kind.shares_memory, one_sided=kind.one_sided, visited=visited
    )
    if not patterns:
        return ()
    by_rank = run_measurement(workers, measure_patterns, patterns, compute_s, extra_s=4 * MEASUREMENT_S * len(patterns))
    return build_curves(by_rank[0], transport, workers.size)


def measure_curves_in_worker(
    comm: Communicator, operations: Iterable[CommOperation], compute_s: float
) -> tuple[OperationCurve, ...]:
    """Time communication operations on running ranks. Collective; all ranks get the same timing curves."""
    patterns = select_patterns_and_sizes(
        operations, comm.size, shares_memory=comm.shares_memory, one_sided=comm.one_sided
    )
    return build_curves(measure_patterns(WorkerContext(comm), patterns, compute_s), comm.transport, comm.size)


def build_curves(measured: Sequence[dict[str, Any]], transport: str, ranks: int) -> tuple[OperationCurve, ...]:
    """Convert results in the format of `CurveMeter` to one curve for each operation."""
    oversubscribed = ranks > cpus.count_usable_cores()
    return tuple(
        curve
        for series in measured
        for curve in BlockAttempt(series, None, None, oversubscribed).curves(transport, ranks)
    )


def measure_patterns(
    member: WorkerContext, patterns: dict[str, Sequence[int]], compute_s: float
) -> list[dict[str, Any]]:
    """Time each communication pattern at its listed message sizes. Runs in each worker."""
    return [
        CurveMeter(member.comm, name, MEASUREMENT_S, max(sizes), compute_s).measure_sizes(sizes)
        for name, sizes in patterns.items()
    ]


def select_patterns_and_sizes(
    operations: Iterable[CommOperation], ranks: int, *, shares_memory: bool, one_sided: bool, visited: bool = False
) -> dict[str, Sequence[int]]:
    """Return the benchmark patterns that cover the given communication operations, each with its message sizes in
    bytes.

    Covers operations between all ``ranks`` or between two of them, without those whose purpose is in
    `UNMEASURED_PURPOSES`.
    """
    relevant = [
        op
        for op in operations
        if op.purpose not in UNMEASURED_PURPOSES and (op.size == ranks or op.name in ("send", *SERVER_OPERATIONS))
    ]
    one_copy = shares_memory and any(op.name == "all_gather" and op.common for op in relevant)
    scatters = any(op.name == "reduce_scatter" for op in relevant)
    by_pattern: dict[str, set[int]] = {}
    for op in relevant:
        match op.name:
            case "reduce_scatter":
                name = "sharded" if one_copy else "scattered"
            case "all_gather":
                name = "sharded" if op.common and shares_memory else "scattered" if scatters else "all_gather"
            case "broadcast" if op.common:
                name = "barrier"
            case "pull" | "push":
                if shares_memory:
                    by_pattern["handed"] = {0}
                if visited:
                    continue
                name = "served" if shares_memory or one_sided else "send"
            case "send":  # neighbours swap tensors; a pipeline stage sends one way
                name = "send" if op.purpose == "cut" else "swap"
            case "all_reduce" | "broadcast" | "all_to_all" | "barrier":
                name = op.name
            case _:
                continue
        by_pattern.setdefault(name, set()).add(0 if name == "barrier" else op.payload_B)
    return {
        name: _subsample_sizes(sorted(sizes - {0} or {0}))
        for name, sizes in by_pattern.items()
        if any(sizes) or not PATTERNS[name].sized
    }


def _subsample_sizes(sizes: Sequence[int]) -> Sequence[int]:
    if len(sizes) <= MAX_SIZES:
        return sizes
    last = len(sizes) - 1
    return [sizes[round(i * last / (MAX_SIZES - 1))] for i in range(MAX_SIZES)]
