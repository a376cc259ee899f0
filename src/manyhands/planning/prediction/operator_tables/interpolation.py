"""Interpolates between measured operator times: a small linear fit, corrected by interpolating its residuals.

    t(x) = f(x) · exp(Σ wᵢ rᵢ / Σ wᵢ),    rᵢ = log(tᵢ / f(xᵢ)),    wᵢ = |x − xᵢ|⁻²

f is a sum of costs: non-negative coefficients times quantities (operations, bytes, one). It resembles a roofline, but
with a sum instead of a maximum, since computing and moving overlap only partly and a sum has a unique best fit. The
correction is Shepard's inverse-distance weighting (Shepard 1968, "A two-dimensional interpolation function for
irregularly-spaced data", equation 1): exact at every point, otherwise between the smallest and the largest of its
neighbors, and their mean far from all of them.
"""

from __future__ import annotations

import itertools

import numpy as np
from numpy.typing import NDArray

FloatArray = NDArray[np.float64]

#: Nearest neighbors that are used.
NUM_NEIGHBORS = 8
#: Points closer than this count as the same.
DISTANCE_TOLERANCE = 1e-9
#: Fits whose errors differ by less, relative to the values, are equally good. Rounding makes a difference of about
#: 1e-15, which varies between processors; no time is measured to more than six digits.
FIT_TOLERANCE = 1e-9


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
