"""Looks up measured operator times, by exact match or from the most similar measured operators of the same name.

An operator's position among others of its name consists of the logarithms of its operations, its bytes, the rows of its
result, and the operations per element of the result (a product's inner dim, a convolution's window). A different
layout, dtype, phase or options increases the distance.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

import numpy as np
import torch
from numpy.typing import NDArray

from manyhands.planning.cluster.measured import OperatorTime
from manyhands.planning.prediction.analytic.operations import Shape, TracedOperator
from manyhands.planning.prediction.operator_tables.interpolation import (
    FloatArray,
    fit_nonnegative,
    interpolate_inverse_distance,
)

OperatorKey = tuple[str, str, tuple[tuple[int, ...], ...], tuple[tuple[int, ...], ...], str, str, str]

#: The phase of rows that record the machine's speed, see `host_slowdown`.
REFERENCE_PHASE = "gauge"
#: The distance added by a different dtype, layout, options, or phase, in units of log e.
MISMATCH_DISTANCES = np.array([2.0, 2.0, 2.0, 0.5])
#: Minimum number of measurements of an operator from which its error can be estimated.
MIN_POINTS = 3
#: The relative error assumed for names with fewer points, and for the one fit over all names.
FEW_POINTS_ERROR, FALLBACK_ERROR = 0.3, 0.6


def get_operator_key(x: TracedOperator | OperatorTime) -> OperatorKey:
    """Return the key of an operator in a table of operator times: name, phase, shapes, options, dtype and layout."""
    return x.name, x.phase, x.operands, x.results, format_options(x), x.dtype, x.layout


def anonymize(x: TracedOperator) -> TracedOperator:
    """Drop the module and parameter names from ``x``, so that identical layers count as one operator.

    A recurrent layer's workspace is left out as well, since its size is unknown with fake tensors.
    """
    x = replace(x, module="", parameters=(), options=tuple(map(str, x.options)))
    if x.name == "mkldnn_rnn_layer":
        results = x.results[:-1]
        return replace(x, results=results, written_B=_count_bytes(results, x.dtype))
    if x.name == "mkldnn_rnn_layer_backward":
        operands = x.operands[:-1]
        return replace(x, operands=operands, read_B=_count_bytes(operands, x.dtype))
    return x


def _count_bytes(shapes: Sequence[Shape], dtype: str) -> int:
    itemsize: int = getattr(torch, dtype).itemsize
    return itemsize * sum(map(math.prod, shapes))


def format_options(x: TracedOperator | OperatorTime) -> str:
    """Format an operator's non-tensor arguments as a table stores them."""
    return x.options if isinstance(x.options, str) else ", ".join(map(str, x.options))


def get_cost_terms(x: TracedOperator | OperatorTime) -> tuple[float, float, float, float]:
    """Return the features of the linear model of an operator's time: 1, FLOPs, bytes moved and, for an optimizer
    update, the number of tensors.
    """
    return 1.0, float(x.flops), float(x.moved_B), float(len(x.operands)) if x.phase == "update" else 0.0


def compute_position(x: TracedOperator | OperatorTime) -> tuple[float, float, float, float]:
    """Return an operator's coordinates for the nearest-neighbor search among operators of the same name."""
    result = x.results[0] if x.results else (len(x.operands),)
    rows, elements = (result[0] if result else 1), math.prod(result)
    return (
        math.log1p(x.flops),
        math.log1p(x.moved_B),
        math.log1p(rows),
        math.log1p(x.flops / max(elements, 1)),
    )


class _OperatorFit:
    """A timing model fitted to all measurements of one operator name."""

    def __init__(self, rows: Sequence[OperatorTime]) -> None:
        seconds = np.array([x.seconds for x in rows])
        row_quantities = np.array([get_cost_terms(x) for x in rows])
        self._coefficients = fit_nonnegative(row_quantities, seconds)
        if not self._coefficients.any():
            self._coefficients[0] = float(np.median(seconds))
        self._corrections = np.log(seconds / (row_quantities @ self._coefficients))
        self._positions = np.array([compute_position(x) for x in rows])
        self._tags = np.array([_hash_attributes(x) for x in rows])
        #: Mean relative error when each point is predicted from the others.
        self.error = FEW_POINTS_ERROR
        if len(rows) >= MIN_POINTS:
            distances = self._compute_distances(self._positions, self._tags)
            np.fill_diagonal(distances, np.inf)
            remaining = interpolate_inverse_distance(distances, self._corrections) - self._corrections
            self.error = float(np.mean(np.abs(np.expm1(remaining))))

    def predict_s(self, x: TracedOperator) -> float:
        """Predict the time of an operator whose shapes were not measured."""
        distances = self._compute_distances(np.array([compute_position(x)]), np.array([_hash_attributes(x)]))
        correction = float(interpolate_inverse_distance(distances, self._corrections)[0])
        return float(np.dot(get_cost_terms(x), self._coefficients)) * math.exp(correction)

    def _compute_distances(self, positions: FloatArray, tags: NDArray[np.int64]) -> FloatArray:
        """Compute the distances of m operators from the n measured ones, ``(m, 4), (m, 4) → (m, n)``."""
        between = np.square(positions[:, None] - self._positions[None]).sum(axis=2)
        distances: FloatArray = np.sqrt(between + (tags[:, None] != self._tags[None]) @ np.square(MISMATCH_DISTANCES))
        return distances


def _hash_attributes(x: TracedOperator | OperatorTime) -> list[int]:
    """Hash dtype, layout, options and phase, since integers are faster to compare than strings."""
    return [hash(text) for text in (x.dtype, x.layout, format_options(x), x.phase)]


class OperatorTable:
    """The operator times measured with one number of threads and of concurrent processes, indexed for lookup."""

    def __init__(self, rows: Iterable[OperatorTime]) -> None:
        by_name: dict[str, list[OperatorTime]] = defaultdict(list)
        self.host: dict[str, OperatorTime] = {}
        self._hits: dict[OperatorKey, OperatorTime] = {}
        for row in rows:
            if row.phase == "host":
                self.host[row.name] = row
            elif row.phase != REFERENCE_PHASE:
                by_name[row.name].append(row)
                self._hits[get_operator_key(row)] = row
        self._rows = by_name
        self._fits = dict[str, _OperatorFit]()
        operators = [x for same_name in by_name.values() for x in same_name if x.phase != "update"]
        operator_quantities = np.array([get_cost_terms(x) for x in operators]).reshape(-1, 4)
        self._roof = (
            fit_nonnegative(operator_quantities, np.array([x.seconds for x in operators])) if operators else None
        )

    def estimate(self, x: TracedOperator) -> tuple[str, float, float] | None:
        """Return the source of an operator's time, its seconds and their relative error.

        The last resort is one roofline fitted to all measured operators; return None if none were measured.
        """
        if (row := self._hits.get(get_operator_key(x))) is not None:
            return "hit", row.seconds, row.spread
        if x.name in self._rows:
            return "interpolation", *self.interpolate(x)
        if self._roof is None:
            return None
        return "fallback", float(np.dot(get_cost_terms(x), self._roof)), FALLBACK_ERROR

    def interpolate(self, x: TracedOperator) -> tuple[float, float]:
        """Interpolate seconds and relative error between the measured operators of the same name."""
        if x.name not in self._fits:
            self._fits[x.name] = _OperatorFit(self._rows[x.name])
        fit = self._fits[x.name]
        return fit.predict_s(x), fit.error
