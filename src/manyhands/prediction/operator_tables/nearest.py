"""A table of operators prepared for look-up, by exact key or by the nearest operators of the same name.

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

from manyhands.cluster.measured import OperatorTime
from manyhands.prediction.analytic.operations import Operation, Shape
from manyhands.prediction.operator_tables.interpolation import Numbers, inverse_distance, nonnegative

Key = tuple[str, str, tuple[tuple[int, ...], ...], tuple[tuple[int, ...], ...], str, str, str]

#: The phase of rows that record the machine's speed, see `host_slowdown`.
GAUGE = "gauge"
#: The distance added by a different dtype, layout, options, or phase, in units of log e.
APART = np.array([2.0, 2.0, 2.0, 0.5])
#: Minimum number of measurements of an operator from which its error can be estimated.
FEWEST = 3
#: The relative error assumed for names with fewer points, and for the one fit over all names.
FEW, UNKNOWN = 0.3, 0.6


def key(x: Operation | OperatorTime) -> Key:
    """Return the key under which an operator is looked up in a table."""
    return x.name, x.phase, x.operands, x.results, options_text(x), x.dtype, x.layout


def anonymous(x: Operation) -> Operation:
    """Drop the module and parameter names from ``x``, so that identical layers count as one operator.

    A recurrent layer's workspace is left out as well, since its size is unknown with fake tensors.
    """
    x = replace(x, module="", parameters=(), options=tuple(map(str, x.options)))
    if x.name == "mkldnn_rnn_layer":
        results = x.results[:-1]
        return replace(x, results=results, written_B=_size_B(results, x.dtype))
    if x.name == "mkldnn_rnn_layer_backward":
        operands = x.operands[:-1]
        return replace(x, operands=operands, read_B=_size_B(operands, x.dtype))
    return x


def _size_B(shapes: Sequence[Shape], dtype: str) -> int:
    itemsize: int = getattr(torch, dtype).itemsize
    return itemsize * sum(map(math.prod, shapes))


def options_text(x: Operation | OperatorTime) -> str:
    """Format an operator's non-tensor arguments as a table stores them."""
    return x.options if isinstance(x.options, str) else ", ".join(map(str, x.options))


def quantities(x: Operation | OperatorTime) -> tuple[float, float, float, float]:
    """Return the terms whose weighted sum models an operator's time: 1, FLOPs, bytes, and an update's tensor count."""
    return 1.0, float(x.flops), float(x.moved_B), float(len(x.operands)) if x.phase == "update" else 0.0


def position(x: Operation | OperatorTime) -> tuple[float, float, float, float]:
    """Return an operator's coordinates for the nearest-neighbor search among operators of the same name."""
    result = x.results[0] if x.results else (len(x.operands),)
    rows, elements = (result[0] if result else 1), math.prod(result)
    return (
        math.log1p(x.flops),
        math.log1p(x.moved_B),
        math.log1p(rows),
        math.log1p(x.flops / max(elements, 1)),
    )


class _OperatorRows:
    """A timing model fitted to all measurements of one operator name."""

    def __init__(self, rows: Sequence[OperatorTime]) -> None:
        seconds = np.array([x.seconds for x in rows])
        row_quantities = np.array([quantities(x) for x in rows])
        self._coefficients = nonnegative(row_quantities, seconds)
        if not self._coefficients.any():
            self._coefficients[0] = float(np.median(seconds))
        self._corrections = np.log(seconds / (row_quantities @ self._coefficients))
        self._positions = np.array([position(x) for x in rows])
        self._tags = np.array([_tags(x) for x in rows])
        #: Mean relative error when each point is predicted from the others.
        self.error = FEW
        if len(rows) >= FEWEST:
            distances = self._distances(self._positions, self._tags)
            np.fill_diagonal(distances, np.inf)
            remaining = inverse_distance(distances, self._corrections) - self._corrections
            self.error = float(np.mean(np.abs(np.expm1(remaining))))

    def seconds(self, x: Operation) -> float:
        """Predict the time of an operator whose shapes were not measured."""
        distances = self._distances(np.array([position(x)]), np.array([_tags(x)]))
        correction = float(inverse_distance(distances, self._corrections)[0])
        return float(np.dot(quantities(x), self._coefficients)) * math.exp(correction)

    def _distances(self, positions: Numbers, tags: NDArray[np.int64]) -> Numbers:
        """Compute the distances of m operators from the n measured ones, ``(m, 4), (m, 4) → (m, n)``."""
        between = np.square(positions[:, None] - self._positions[None]).sum(axis=2)
        distances: Numbers = np.sqrt(between + (tags[:, None] != self._tags[None]) @ np.square(APART))
        return distances


def _tags(x: Operation | OperatorTime) -> list[int]:
    """Hash dtype, layout, options and phase, since integers are faster to compare than strings."""
    return [hash(text) for text in (x.dtype, x.layout, options_text(x), x.phase)]


class Table:
    """The measured operator times for one number of threads and co-runners, indexed for lookup."""

    def __init__(self, rows: Iterable[OperatorTime]) -> None:
        by_name: dict[str, list[OperatorTime]] = defaultdict(list)
        self.host: dict[str, OperatorTime] = {}
        self._hits: dict[Key, OperatorTime] = {}
        for row in rows:
            if row.phase == "host":
                self.host[row.name] = row
            elif row.phase != GAUGE:
                by_name[row.name].append(row)
                self._hits[key(row)] = row
        self._rows = by_name
        self._names = dict[str, _OperatorRows]()
        operators = [x for same_name in by_name.values() for x in same_name if x.phase != "update"]
        operator_quantities = np.array([quantities(x) for x in operators]).reshape(-1, 4)
        self._roof = nonnegative(operator_quantities, np.array([x.seconds for x in operators])) if operators else None

    def hit(self, x: Operation) -> tuple[float, float] | None:
        """Return seconds and relative error if exactly this operator was measured, else None."""
        row = self._hits.get(key(x))
        return None if row is None else (row.seconds, row.spread)

    def between(self, x: Operation) -> tuple[float, float] | None:
        """Interpolate seconds and relative error between measured operators of the same name; None without any."""
        if x.name not in self._rows:
            return None
        name = self._names.get(x.name)
        if name is None:
            name = self._names[x.name] = _OperatorRows(self._rows[x.name])
        return name.seconds(x), name.error

    def roof(self, x: Operation) -> tuple[float, float] | None:
        """Estimate seconds and relative error from one roofline fitted to all measured operators; None if there are
        none.
        """
        return None if self._roof is None else (float(np.dot(quantities(x), self._roof)), UNKNOWN)
