"""Compares the results of a training step's native program with those of plain torch.

Two correct programs round differently. Where that puts a number on the other side of a ReLU, a maximum or a comparison,
all that follows changes by up to a few per cent, so only such tensors get a wide tolerance.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.torch_compat.autograd import run_engine
from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engines.tape.ir.calls import SlotRole, TensorMetadata, Transcript, copy_values_
from manyhands.engines.tape.ir.instructions import Instruction, ProgramBuffer, TorchCall
from manyhands.engines.tape.ir.memory import copy_with_strides
from manyhands.engines.tape.ir.sizes import get_hint
from manyhands.engines.tape.lower.exactness import DISCONTINUOUS

#: Differences relative to a tensor's norm. Smooth models agree to about 1e-6, and with Winograd's convolutions to 1e-4.
TIGHT, WIDE = 1e-3, 5e-2
#: A gradient below this fraction of the total gradient norm is rounding, as that of a bias before BatchNorm is.
NEGLIGIBLE_GRADIENT = 1e-5
#: A value below this may be the difference of two ordinary ones, such as a mean of normalized values.
NEGLIGIBLE_VALUE = 1e-5
#: Torch adds up a row of a softmax one vector after another. Over GPT-2's vocabulary its gradients are then 1e-3 off
#: those in float64, and a program's 1e-5. So longer rows than this get the wide tolerance, too.
MAX_ACCURATE_ROW = 2**14
#: Near a minimum, a gradient is a small sum of large terms. It may then differ by so many times what torch's own does
#: when the parameters change by this fraction, which is about eight roundings.
NOISE_FACTOR, NUDGE = 4, 1e-6

_distrusted: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()


def distrust(parameters: Iterable[Tensor]) -> None:
    """Note that a program on these parameters has failed its check, which leaves single calls on them to torch."""
    _distrusted.update({id(p): p for p in parameters})


def is_distrusted(x: Tensor) -> bool:
    """Return whether `distrust` has got this tensor."""
    return id(x) in _distrusted


class StepResults(NamedTuple):
    """A training step's results by slot number: the outputs that the loop keeps, mutated inputs, and gradients."""

    values: Mapping[int, Tensor]
    gradients: Mapping[Any, Tensor]


def find_discontinuous(code: Sequence[Instruction]) -> set[ProgramBuffer]:
    """Return the buffers that depend on a `DISCONTINUOUS` operator, or on a sum that torch rounds badly."""
    rough: set[ProgramBuffer] = set()
    for call in code:
        if isinstance(call, TorchCall) and (call.reads & rough or _is_rough(call)):
            rough |= call.writes
    return rough


def _is_rough(call: TorchCall) -> bool:
    name = operator_name(call.operator).strip("_")
    if name == "log_softmax_backward_data" and call.args[0].shape:
        return bool(get_hint(call.args[0].shape[call.args[2]]) > MAX_ACCURATE_ROW)
    return name in DISCONTINUOUS


def make_leaves(transcript: Transcript, given: Mapping[int, Any]) -> tuple[dict[int, Any], dict[int, Tensor]]:
    """Return ``given`` values by slot on which a step can be repeated without a trace, and those with gradients."""
    values, leaves = dict(given), {}
    for number, x in given.items():
        if isinstance(x, Tensor):
            x = x.detach()
            values[number] = copy_with_strides(x) if number in transcript.written else x
            if transcript.slots[number].value.requires_grad:
                leaves[number] = values[number].requires_grad_()
    return values, leaves


def nudge_parameters(transcript: Transcript, given: Mapping[int, Any]) -> dict[int, Any]:
    """Return ``given`` values by slot with those that have gradients changed by up to `NUDGE`, always alike."""
    generator, values = torch.Generator().manual_seed(0), dict(given)
    for number, x in given.items():
        if isinstance(x, Tensor) and transcript.slots[number].value.requires_grad:
            # An input is scaled as a whole, which keeps its ties.
            shape = x.shape if transcript.slots[number].role is SlotRole.PARAMETER else ()
            factors = x.new_empty(shape, dtype=x.dtype.to_real()).uniform_(1 - NUDGE, 1 + NUDGE, generator=generator)
            values[number] = copy_values_(TensorMetadata.of(x).allocate(), x.detach() * factors)
    return values


def play_precisely(play: Callable[[dict[int, Any]], StepResults], given: Mapping[int, Any]) -> StepResults | None:
    """Return what ``play`` computes from ``given`` values by slot in float64; None if the calls need float32."""
    try:
        return play({n: x.detach().double() if _is_single(x) else x for n, x in given.items()})
    except Exception:  # any call may reject the mixture of types
        return None


def _is_single(x: Any) -> bool:
    return isinstance(x, Tensor) and x.dtype is torch.float32


def differentiate(
    roots: Sequence[Tensor],
    leaves: Mapping[int, Tensor],
    seeds: Sequence[Tensor],
    *,
    retain: bool,
    creates_graph: bool = False,
) -> dict[int, Tensor]:
    """Return the gradients of those ``leaves`` on which the ``roots`` depend."""
    gradients: Sequence[Tensor | None]
    inputs = tuple(leaves.values())
    if run_engine is None or not inputs:
        gradients = torch.autograd.grad(roots, inputs, seeds, retain, creates_graph, allow_unused=True)
    else:  # the public function imports SymPy to compare shapes, which takes 35 MB
        gradients = run_engine(
            tuple(roots), tuple(seeds), retain, creates_graph, inputs, allow_unreachable=True, accumulate_grad=False
        )
    return {number: g for number, g in zip(leaves, gradients, strict=True) if g is not None}


def describe_difference(
    actual: StepResults,
    expected: StepResults,
    *,
    rough_values: Collection[int],
    rough_gradients: Collection[Any],
    nudged: StepResults | None = None,
    precise: StepResults | None = None,
) -> str:
    """Return how ``actual`` differs from ``expected`` by more than rounding, or an empty string.

    ``nudged`` has torch's results after `nudge_parameters`, which show how much rounding can change them.
    ``precise`` has those of `play_precisely`. A gradient may agree with them instead: torch's long sums have a bias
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
        if error := _measure_excess(x, expected.values[number], tolerance, floor):
            return f"a result differs from torch's by {error:.2g} of its norm"
    total = math.hypot(*(_norm(g) for g in expected.gradients.values()))
    floor = NEGLIGIBLE_GRADIENT * total
    if nudged is not None:  # of all gradients together, since a small one may stay the same by chance
        floor += NOISE_FACTOR * math.hypot(*(_norm(nudged.gradients[n] - g) for n, g in expected.gradients.items()))
    for number, g in actual.gradients.items():
        tolerance = WIDE if number in rough_gradients else TIGHT
        if error := _measure_excess(g, expected.gradients[number], tolerance, floor):
            exact = precise.gradients.get(number) if precise else None
            if exact is not None and exact.shape == g.shape:
                noise = NOISE_FACTOR * _norm(exact - expected.gradients[number]) * _has_same_values(precise, expected)
                noise = min(noise, NEGLIGIBLE_VALUE * math.sqrt(g.numel()))
                if not _measure_excess(g, exact.to(g), tolerance, floor + noise):
                    continue
            return f"a gradient differs from torch's by {error:.2g} of its norm"
    return ""


def _has_same_values(precise: StepResults | None, expected: StepResults) -> bool:
    """Return whether float64 has computed the same step. It draws other normal numbers, for one."""
    return precise is not None and not any(
        x.shape != y.shape or _measure_excess(x, y.to(x), TIGHT, NEGLIGIBLE_VALUE)
        for x, y in ((expected.values[number], y) for number, y in precise.values.items() if number in expected.values)
    )


def _measure_excess(x: Tensor, expected: Tensor, tolerance: float, floor: float) -> float:
    """Return the relative error of ``x`` against ``expected`` if it exceeds the tolerance, otherwise 0."""
    if x.is_complex():
        x, expected = torch.view_as_real(x), torch.view_as_real(expected)
    if x.dtype is not torch.float32:  # torch has no norms of integers, nor of the smallest floating-point types
        x, expected = x.double(), expected.double()
    difference = float(torch.dist(x, expected))
    if not math.isfinite(difference):
        if not torch.equal(x.isfinite(), expected.isfinite()):
            return math.inf
        difference = _norm(x - expected)
    norm = _norm(expected)
    return 0.0 if difference <= tolerance * norm + floor else difference / (norm or 1.0)


def _norm(x: Tensor) -> float:
    """Return the norm of the finite elements."""
    norm = float(torch.linalg.vector_norm(x))
    return norm if math.isfinite(norm) else float(torch.linalg.vector_norm(x[x.isfinite()].abs().double()))
