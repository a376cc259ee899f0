"""Times the operators inside a training step: a dispatch mode sees each operator below autograd, in backward, too.

On CPU, backward runs in the caller's thread, so one mode sees everything. It slows a step by 10 to 30 µs per operator,
but most of that lies outside the timed intervals. The part inside them, the path through Python, is
`measure_timer_overhead_s` and is subtracted. Times measured like this add up to the step. Those of operators run alone
in a loop do not (11 % less for recurrent layers, 6 % more for convolutions), since caches and memory are in another
state.
"""

import itertools
import statistics
import time
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.modes import TorchDispatchMode
from manyhands.planning.prediction.analytic.operations import (
    OperatorRecorder,
    TracedOperator,
    get_storage_key,
    track_modules,
)

#: Names for what a step does to the vector of gradients: clear it before forward, and add to it at the end of a
#: backward.
CLEAR, ACCUMULATE = "clear_gradients", "accumulate_gradient"
#: The shortest time of an operator after the subtraction.
MIN_OPERATOR_S = 1e-7
#: Repetitions of an operator on a single element, for `measure_timer_overhead_s`.
OVERHEAD_REPETITIONS = 300


class PhaseMarkingLoss:
    """Wraps a loss and records that it was computed, which marks the start of backward."""

    reduction = "mean"
    l2 = 0.0

    def __init__(self, loss: Callable[..., Any]) -> None:
        self._loss = loss
        self.computed = False

    def __call__(self, outputs: Any, target: Any) -> Any:
        """Compute the loss."""
        returned = self._loss(outputs, target)
        self.computed = True
        return returned


def record_operator_sequence(
    step: Callable[[], Any], model: nn.Module, gradients: Collection[Tensor], loss: PhaseMarkingLoss
) -> OperatorSequence:
    """Run a training step once, and return the sequence of torch operators that it called.

    ``gradients`` are the flat gradient buffers, which distinguish gradient accumulation from other additions.
    """
    sequence = OperatorSequence({get_storage_key(x) for x in gradients}, loss)
    loss.computed = False
    with sequence, track_modules(model, sequence):
        step()
    return sequence


class OperatorSequence(OperatorRecorder):  # type: ignore[no-untyped-call]
    """The operators of a step in order, and their positions among all calls that pass the dispatcher."""

    def __init__(self, gradients: set[int], loss: PhaseMarkingLoss) -> None:
        super().__init__()
        self._gradients = gradients
        self._loss = loss
        self._recorded: list[bool] = []  # for each operator that passes the dispatcher; False if it moves nothing

    def match_times(self, stamps: OperatorTimer, excess: float) -> list[float] | None:
        """Return the time of each recorded operator in a later, timed step, or None if that step ran a different number
        of operators.
        """
        if len(stamps.seconds) != len(self._recorded):
            return None
        return [max(s - excess, MIN_OPERATOR_S) for s in itertools.compress(stamps.seconds, self._recorded)]

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.phase = "backward" if self._loss.computed else "forward"
        before = len(self.operations)
        out = super().__torch_dispatch__(func, types, args, kwargs)
        self._recorded.append(len(self.operations) > before)
        return out

    def record(self, func: Any, name: str, args: Any, kwargs: Any, out: Any) -> None:
        super().record(func, name, args, kwargs, out)
        if name in ("zero_", "add_") and get_storage_key(args[0]) in self._gradients:
            numel = args[0].numel()
            make_operator = make_clear_operator if name == "zero_" else make_accumulate_operator
            self.operations[-1] = make_operator(numel, args[0].element_size(), self.operations[-1].dtype)


def make_clear_operator(numel: int, itemsize: int, dtype: str) -> TracedOperator:
    """Describe the operator that zeroes a flat gradient buffer."""
    return TracedOperator(CLEAR, "forward", "", ((numel,),), ((numel,),), dtype, 0, 0, numel * itemsize)


def make_accumulate_operator(numel: int, itemsize: int, dtype: str) -> TracedOperator:
    """Describe the operator that adds a parameter's gradient to the flat gradient buffer."""
    shapes = ((numel,), (numel,))
    size_B = numel * itemsize
    return TracedOperator(ACCUMULATE, "backward", "", shapes, ((numel,),), dtype, numel, 2 * size_B, size_B)


class OperatorTimer(TorchDispatchMode):
    """A dispatch mode that times each operator in order, and does nothing else, to keep its overhead small."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.seconds: list[float] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        clock = time.perf_counter
        if kwargs is None:
            kwargs = {}
        start = clock()
        out = func(*args, **kwargs)
        self.seconds.append(clock() - start)
        return out


def measure_timer_overhead_s() -> float:
    """Measure the seconds that `OperatorTimer` adds to each operator, by timing a one-element operator with and without
    it.

    Called from Python without the mode, the operator is some 0.3 µs slower than called from backward; this is ignored.
    """
    x = torch.zeros(1)
    plain_s: list[float] = []
    for _ in range(OVERHEAD_REPETITIONS):
        start = time.perf_counter()
        x.zero_()
        plain_s.append(time.perf_counter() - start)
    stamps = OperatorTimer()
    with stamps:
        for _ in range(OVERHEAD_REPETITIONS):
            x.zero_()
    return max(statistics.median(stamps.seconds) - statistics.median(plain_s), 0.0)
