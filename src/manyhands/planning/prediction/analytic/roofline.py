"""The roofline: an operator's time is bound by arithmetic or by memory, whichever takes longer.

    T = max(FLOPs/peak, bytes/B)          ridge: peak/B operations per byte

S. Williams, A. Waterman, D. Patterson 2009, "Roofline: An Insightful Visual Performance Model for Multicore
Architectures", CACM 52(4), 65-76. It is a lower bound.
"""

from manyhands._internal.registry import Reference


def compute_min_time_s(flops: float, moved_B: float, *, peak_flops_per_s: float, memory_Bps: float) -> float:
    """Return the minimum time of an operator that performs ``flops`` operations and moves ``moved_B`` bytes."""
    return max(flops / peak_flops_per_s, moved_B / memory_Bps)


def compute_ridge_point(*, peak_flops_per_s: float, memory_Bps: float) -> float:
    """Return the arithmetic intensity (FLOPs per byte) above which an operator is compute-bound."""
    return peak_flops_per_s / memory_Bps


vars(compute_min_time_s)["paper"] = Reference(
    "S. Williams, A. Waterman, D. Patterson",
    "Roofline: An Insightful Visual Performance Model for Multicore Architectures",
    2009,
    "CACM 52(4), 65-76",
)
