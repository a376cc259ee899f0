"""Which algorithm is likely to be fastest, by sizes alone."""

from __future__ import annotations

from manyhands.operators.recurrence.stack import Stack


def gains(stack: Stack, threads: int, *, backward: bool) -> bool:
    """Whether the native kernels are clearly faster than torch."""
    return stack.steps >= 8 and stack.hidden <= 256


def fastest_native(stack: Stack, threads: int) -> str:
    """``fused`` or ``wavefront``."""
    return "wavefront" if stack.directions == 1 and threads > 1 and stack.layers % threads == 0 else "fused"
