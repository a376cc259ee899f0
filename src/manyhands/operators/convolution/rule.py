"""Which algorithm is likely to be fastest, by sizes alone."""

from __future__ import annotations

import functools

from manyhands.operators.convolution.algorithm import named
from manyhands.operators.convolution.problem import Problem
from manyhands.operators.operator import TORCH


@functools.lru_cache(maxsize=4096)
def likely_fastest(problem: Problem) -> str:
    """The name of an algorithm that takes the problem, or `TORCH`."""
    if min(problem.inputs, problem.outputs) >= 32 and problem.output_pixels.size >= 256:
        return next((name for name in ("winograd4", "winograd2") if named(name).takes(problem)), TORCH)
    return TORCH
