"""Looks up measured operator times, by exact match or from the most similar measured operators of the same name.

An operator's position among others of its name consists of the logarithms of its operations, its bytes, the rows of its
result, and the operations per element of the result (a product's inner dim, a convolution's window). A different
layout, dtype, phase or options increases the distance.
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

import numpy as np
import torch
from numpy.typing import NDArray

from manyhands.planning.cluster.measured import OperatorTime
from manyhands.planning.prediction.analytic.operations import Shape, TracedOperator

OperatorKey = tuple[str, str, tuple[tuple[int, ...], ...], tuple[tuple[int, ...], ...], str, str, str]

#: The phase of rows that record the machine's speed, see `host_slowdown`.
REFERENCE_PHASE = "gauge"
#: The distance added by a different dtype, layout, options, or phase, in units of log e.
MISMATCH_DISTANCES = np.array([2.0, 2.0, 2.0, 0.5])
#: Minimum number of measurements of an operator from which its error can be estimated.
MIN_POINTS = 3
#: The relative error assumed for names with fewer points, and for the one fit over all names.
FEW_POINTS_ERROR, FALLBACK_ERROR = 0.3, 0.6
FloatArray = NDArray[np.float64]

#: Nearest neighbors that are used.
NUM_NEIGHBORS = 8
#: Points closer than this count as the same.
DISTANCE_TOLERANCE = 1e-9
#: Fits whose errors differ by less, relative to the values, are equally good. Rounding makes a difference of about
#: 1e-15, which varies between processors; no time is measured to more than six digits.
FIT_TOLERANCE = 1e-9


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


# -- interpolation -----------------------------------------------------------------------------------------------------
# Interpolates between measured operator times: a small linear fit, corrected by interpolating its residuals.
#
#     t(x) = f(x) · exp(Σ wᵢ rᵢ / Σ wᵢ),    rᵢ = log(tᵢ / f(xᵢ)),    wᵢ = |x − xᵢ|⁻²
#
# f is a sum of costs: non-negative coefficients times quantities (operations, bytes, one). It resembles a roofline, but
# with a sum instead of a maximum, since computing and moving overlap only partly and a sum has a unique best fit. The
# correction is Shepard's inverse-distance weighting (Shepard 1968, "A two-dimensional interpolation function for
# irregularly-spaced data", equation 1): exact at every point, otherwise between the smallest and the largest of its
# neighbors, and their mean far from all of them.


def fit_nonnegative(quantities: FloatArray, values: FloatArray, scale: FloatArray | None = None) -> FloatArray:
    """Solve a weighted non-negative least-squares problem exactly, for a small number k of coefficients.

    Finds the c ≥ 0 that minimize Σ ((quantities·c − values) / scale)², ``(n, k), (n,) → (k,)``.

    By default ``scale`` is ``values``, so that relative errors count. The best solution equals the unbounded best one
    over its non-zero terms, so all subsets of terms are tried. Several may be equally good (bytes are often a multiple
    of operations): then the one with the fewest terms wins, and among these the one with the first quantities.
    """
    scale = values if scale is None else scale
    count = quantities.shape[1]
    largest = np.maximum(np.abs(quantities).max(axis=0), 1e-300)
    scaled_quantities = quantities / largest / scale[:, None]
    scaled_values = values / scale
    fits = [(float(np.linalg.norm(scaled_values)), np.zeros(count))]
    for terms in range(1, count + 1):
        for subset in map(list, itertools.combinations(range(count), terms)):
            fitted = np.linalg.lstsq(scaled_quantities[:, subset], scaled_values, rcond=None)[0]
            if (fitted >= 0).all():
                coefficients = np.zeros(count)
                coefficients[subset] = fitted
                fits.append((float(np.linalg.norm(scaled_quantities @ coefficients - scaled_values)), coefficients))
    acceptable_error = min(error for error, _ in fits) + FIT_TOLERANCE * fits[0][0]
    best: FloatArray = next(coefficients for error, coefficients in fits if error <= acceptable_error) / largest
    return best


def interpolate_inverse_distance(distances: FloatArray, values: FloatArray) -> FloatArray:
    """Average the nearest values with inverse squared distances as weights, ``(m, n), (n,) → (m,)``.

    At distance zero the result is that point's value, or the mean of several. An infinite distance excludes a point;
    the result is NaN if all are excluded.
    """
    nearest = np.argsort(distances, axis=1, kind="stable")[:, :NUM_NEIGHBORS]
    nearest_distances = np.take_along_axis(distances, nearest, axis=1)
    with np.errstate(invalid="ignore"):
        is_same = nearest_distances <= DISTANCE_TOLERANCE
        weights = 1.0 / np.square(np.maximum(nearest_distances, DISTANCE_TOLERANCE))
        weights = np.where(is_same.any(axis=1, keepdims=True), is_same.astype(float), weights)
        mean: FloatArray = (weights * values[nearest]).sum(axis=1) / weights.sum(axis=1)
    return mean
