"""How often to write a checkpoint, if writing takes δ seconds and failures are M seconds apart on average.

    Young   τ = √(2δM)
    Daly    τ = √(2δM)·(1 + ⅓√(δ/2M) + ⅑·δ/2M) − δ  for δ < 2M,  else M
    time    T_w = M·e^(R/M)·(e^((τ+δ)/M) − 1)·T_s/τ          R: restart; failures are exponential

J. W. Young 1974, "A first order approximation to the optimum checkpoint interval", CACM 17(9), 530-531; J. T. Daly
2006, "A higher order estimate of the optimum checkpoint interval for restart dumps", FGCS 22(3), 303-312.
"""

import math

from manyhands._internal.registry import Reference
from manyhands.planning.simulation.faults.failures import compute_daly_interval_s

__all__ = ["compute_daly_interval_s", "wall_s", "young_s"]


def young_s(write_s: float, failure_s: float) -> float:
    """Return the optimal seconds of work between two checkpoints, by Young's first-order formula."""
    return math.sqrt(2 * write_s * failure_s)


def wall_s(work_s: float, interval_s: float, write_s: float, restart_s: float, failure_s: float) -> float:
    """Return the expected wall-clock seconds to finish a job, including checkpoints, failures and restarts."""
    attempts = math.expm1((interval_s + write_s) / failure_s)
    return failure_s * math.exp(restart_s / failure_s) * attempts * work_s / interval_s


vars(compute_daly_interval_s)["paper"] = Reference(
    "J. T. Daly",
    "A higher order estimate of the optimum checkpoint interval for restart dumps",
    2006,
    "FGCS 22(3), 303-312",
)
