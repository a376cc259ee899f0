"""The null step: the time of a synchronous step on parameter servers when there is nothing to compute.

    T(n, W) = ℓ + W·c + n·max(1/B_worker, W/(S·B_server))

ℓ is a step's fixed cost, c the cost of coordinating one more worker, and n the bytes that each worker fetches and sends
back. A sparse step moves only its rows, whatever the size of the table.

M. Abadi et al. 2016, "TensorFlow: A System for Large-Scale Machine Learning", OSDI, section 6.2 and figure 7 (not the
white paper of 2015). The measurements are the paper's: 16 servers, scalar 1.8 ms for 1 worker and 8.8 ms for 100; dense
100 MB 147 and 613 ms; 1 GB 1.01 and 7.16 s; sparse 5 to 20 ms. The formula is the usual one for this, derived here.

`backup_gain` is the normalized speed-up of section 6.3: t(0)/t(b)·n/(n + b).
"""

from dataclasses import dataclass

from manyhands._internal.registry import Reference


@dataclass(frozen=True)
class ServerPool:
    """A set of parameter servers, as seen by the workers."""

    servers: int
    worker_Bps: float
    server_Bps: float
    step_s: float = 0.0
    per_worker_s: float = 0.0


def step_s(moved_B: float, workers: int, service: ServerPool) -> float:
    """Return the seconds of a null step in which each worker moves ``moved_B`` bytes of parameters, and as many of
    gradients.
    """
    s_per_B = max(1 / service.worker_Bps, workers / (service.servers * service.server_Bps))
    return service.step_s + workers * service.per_worker_s + moved_B * s_per_B


def sparse_B(rows: int, row_B: float) -> float:
    """Return the bytes that a sparse embedding lookup moves in both directions, regardless of the table's size."""
    return 2 * rows * row_B


def backup_gain(step_s_without: float, step_s_with: float, needed: int, backups: int) -> float:
    """Return the speed-up from backup workers, normalized by the increase in the number of machines."""
    return step_s_without / step_s_with * needed / (needed + backups)


vars(step_s)["paper"] = Reference(
    "M. Abadi et al.", "TensorFlow: A System for Large-Scale Machine Learning", 2016, "OSDI, 265-283", survey="VI-A"
)
