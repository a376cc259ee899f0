"""Models a training step's framework overhead: the time spent outside operators, in autograd, the dispatcher and
Python.

    T − Σ tᵢ = a + b·operators + c·views + d·calls of modules

T is the median uninstrumented step, tᵢ are the operators' medians in the table. The fit is by least squares over all
steps, relative to T, with non-negative coefficients. Its rows in the table have the phase ``host``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from manyhands.planning.cluster.measured import OperatorTime
from manyhands.planning.prediction.operator_tables.interpolation import fit_nonnegative

OVERHEAD_TERMS = ("step", "operator", "view", "call")

#: For one network at one batch size: T, Σ tᵢ, operators, views, calls.
StepSample = tuple[float, float, int, int, int]


def fit_overhead(steps: Sequence[StepSample], *, threads: int, co_runners: int) -> tuple[OperatorTime, ...]:
    """Fit the framework overhead per step, operator, view and module call, and return one table row for each.
    ``spread`` is the mean relative error of a whole step.
    """
    table = np.array(steps, dtype=float)
    step_s = table[:, 0]
    counts = np.column_stack([np.ones(len(table)), table[:, 2:]])
    coefficients = fit_nonnegative(counts, step_s - table[:, 1], step_s)
    error = float(np.mean(np.abs(table[:, 1] + counts @ coefficients - step_s) / step_s))
    return tuple(
        OperatorTime(
            name=name, phase="host", operands=(), results=(), options="", dtype="",
            threads=threads, co_runners=co_runners, seconds=float(c), spread=error,
        )
        for name, c in zip(OVERHEAD_TERMS, coefficients, strict=True)
    )  # fmt: skip


def estimate_overhead_s(rows: Mapping[str, OperatorTime], *, operators: int, views: int, calls: int) -> float:
    """Estimate a step's framework overhead from its numbers of operators, views and module calls; 0 if not measured."""
    counts = dict(zip(OVERHEAD_TERMS, (1, operators, views, calls), strict=True))
    return sum(row.seconds * counts[name] for name, row in rows.items())
