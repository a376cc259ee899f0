"""Decides whether two ways to compute a tensor differ by more than rounding, for every check against torch.

Two correct programs round differently. Where that puts a number on the other side of a ReLU, a maximum or a comparison,
all that follows changes by up to a few per cent, so only such tensors get a wide tolerance.
"""

import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

#: Differences relative to a tensor's norm. Smooth models agree to about 1e-6, and with Winograd's convolutions to 1e-4.
TIGHT, WIDE = 1e-3, 5e-2
#: For the same kernels with sums in another order, or for float64 with parts that stay in float32.
STRICT = 1e-5
#: For types of 16 bits or fewer.
COARSE = 0.1
#: A gradient below this fraction of the total gradient norm is rounding, as that of a bias before BatchNorm is.
NEGLIGIBLE_GRADIENT = 1e-5
#: A value below this may be the difference of two ordinary ones, such as a mean of normalized values.
NEGLIGIBLE_VALUE = 1e-5
#: Near a minimum, a gradient is a small sum of large terms. It may then differ by this multiple of what torch's
#: own does when the parameters change by a few roundings.
NOISE_FACTOR = 4
#: The approximate number of elements that are subtracted at once.
MAX_SUBTRACTED = 2**20


class StepResults(NamedTuple):
    """A training step's results by any keys: the outputs that the loop keeps, mutated inputs, and gradients."""

    values: Mapping[Any, Tensor]
    gradients: Mapping[Any, Tensor]


def is_close(actual: Tensor, expected: Tensor, tolerance: float = TIGHT, floor: float = 0.0) -> bool:
    """Return whether two tensors have one shape, and differ by at most ``tolerance`` of the norm plus ``floor``.

    Integers have to be equal.
    """
    if actual.shape != expected.shape:
        return False
    if not (expected.is_floating_point() or expected.is_complex()):
        return torch.equal(actual, expected)
    return not measure_excess(actual.detach(), expected.detach(), widen(tolerance, expected.dtype), floor)


def widen(tolerance: float, dtype: torch.dtype) -> float:
    """Return ``tolerance``, or `COARSE` for a type that rounds by more."""
    return max(tolerance, COARSE) if dtype.itemsize < 4 else tolerance


def compute_gradient_floor(gradients: Collection[Tensor]) -> float:
    """Return the difference in any of a step's ``gradients`` that is nothing but rounding."""
    return NEGLIGIBLE_GRADIENT * math.hypot(*map(_norm, gradients))


def describe_difference(
    actual: StepResults,
    expected: StepResults,
    *,
    rough_values: Collection[Any] = (),
    rough_gradients: Collection[Any] = (),
    nudged: StepResults | None = None,
    precise: StepResults | None = None,
) -> str:
    """Return how ``actual`` differs from ``expected`` by more than rounding, or an empty string.

    ``rough_values`` and ``rough_gradients`` get the `WIDE` tolerance.
    ``nudged`` has torch's results for slightly changed parameters, which show how much rounding can change them.
    ``precise`` has its results in float64. A gradient may agree with them instead: torch's long sums have a bias
    that no nudge shows, as for a bias before BatchNorm. A tiny one may miss them by a few times what torch's own
    does, as behind a saturated softmax, whose roundings are too coarse for a nudge to change.
    """
    if actual.gradients.keys() != expected.gradients.keys():
        return "it has gradients for other tensors than torch"
    for number, x in actual.values.items():
        tolerance = WIDE if number in rough_values else TIGHT
        floor = NEGLIGIBLE_VALUE * math.sqrt(x.numel())
        if nudged is not None and x.is_floating_point():
            floor += NOISE_FACTOR * _norm(nudged.values[number].double() - expected.values[number].double())
        if error := measure_excess(x, expected.values[number], tolerance, floor):
            return f"a result differs from torch's by {error:.2g} of its norm"
    floor = compute_gradient_floor(expected.gradients.values())
    if nudged is not None:  # of all gradients together, since a small one may stay the same by chance
        floor += NOISE_FACTOR * math.hypot(*(_norm(nudged.gradients[n] - g) for n, g in expected.gradients.items()))
    for number, g in actual.gradients.items():
        tolerance = WIDE if number in rough_gradients else TIGHT
        if error := measure_excess(g, expected.gradients[number], tolerance, floor):
            exact = precise.gradients.get(number) if precise else None
            if exact is not None and exact.shape == g.shape:
                noise = NOISE_FACTOR * _norm(exact - expected.gradients[number]) * _has_same_values(precise, expected)
                noise = min(noise, NEGLIGIBLE_VALUE * math.sqrt(g.numel()))
                if not measure_excess(g, exact.to(g), tolerance, floor + noise):
                    continue
            return f"a gradient differs from torch's by {error:.2g} of its norm"
    return ""


def _has_same_values(precise: StepResults | None, expected: StepResults) -> bool:
    """Return whether float64 has computed the same step. It draws other normal numbers, for one."""
    return precise is not None and not any(
        x.shape != y.shape or measure_excess(x, y.to(x), TIGHT, NEGLIGIBLE_VALUE)
        for x, y in ((expected.values[number], y) for number, y in precise.values.items() if number in expected.values)
    )


def measure_excess(x: Tensor, expected: Tensor, tolerance: float, floor: float = 0.0) -> float:
    """Return the relative error of ``x`` against ``expected`` if it exceeds the tolerance, otherwise 0."""
    if x.is_complex():
        x, expected = torch.view_as_real(x), torch.view_as_real(expected)
    # Torch has no norms of integers, nor of the smallest floating-point types.
    if x.dtype not in (torch.float32, torch.bfloat16):
        x, expected = x.double(), expected.double()
    difference = _measure_distance(x, expected)
    if not math.isfinite(difference):
        if not torch.equal(x.isfinite(), expected.isfinite()):
            return math.inf
        difference = _norm(x - expected)
    norm = _norm(expected)
    return 0.0 if difference <= tolerance * norm + floor else difference / (norm or 1.0)


def _measure_distance(x: Tensor, y: Tensor) -> float:
    """Subtract a large tensor in parts, since a check already holds two sets of gradients at the peak of memory."""
    if x.numel() <= MAX_SUBTRACTED or x.shape != y.shape or {x.layout, y.layout} != {torch.strided}:
        return float(torch.dist(x, y))
    dim, parts = x.shape.index(max(x.shape)), x.numel() // MAX_SUBTRACTED + 1
    return math.hypot(*map(float, map(torch.dist, x.chunk(parts, dim), y.chunk(parts, dim))))


def _norm(x: Tensor) -> float:
    """Return the norm of the finite elements."""
    norm = float(torch.linalg.vector_norm(x))
    return norm if math.isfinite(norm) else float(torch.linalg.vector_norm(x[x.isfinite()].abs().double()))
