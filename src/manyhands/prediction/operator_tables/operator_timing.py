"""Times the operators inside a training step: a dispatch mode sees each operator below autograd, in backward, too.

On CPU, backward runs in the caller's thread, so one mode sees everything. It slows a step by 10 to 30 µs per operator,
but most of that lies between the stamps and is not counted. The part inside them, the way through Python, is `excess_s`
and is subtracted. Times measured like this add up to the step. Those of operators run alone in a loop do not (11 % less
for recurrent layers, 6 % more for convolutions), since caches and memory are in another state.
"""

from __future__ import annotations

import itertools
import statistics
import time
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat import TorchDispatchMode
from manyhands.prediction.analytic.operations import Operation, Recorder, naming
from manyhands.prediction.analytic.operator_work import storage

#: Names for what a step does to the vector of gradients: clear it before forward, and add to it at the end of a
#: backward.
CLEAR, ACCUMULATE = "clear_gradients", "accumulate_gradient"
#: The shortest time of an operator after the subtraction.
LEAST_S = 1e-7
#: Repetitions of an operator on a single element, for `excess_s`.
TIMES = 300


class WatchedLoss:
    """A loss that notes when it has been computed: what runs from then on is backward."""

    reduction, l2 = "mean", 0.0

    def __init__(self, loss: Callable[..., Any]) -> None:
        self._loss = loss
        self.computed = False

    def __call__(self, outputs: Any, target: Any) -> Any:
        """Compute the loss."""
        returned = self._loss(outputs, target)
        self.computed = True
        return returned


def learn(step: Callable[[], Any], model: nn.Module, gradients: Collection[Tensor], loss: WatchedLoss) -> Course:
    """Runs ``step`` once and records its operators.

    ``gradients`` are the vectors that gradients are added to, which distinguishes these additions from others.
    """
    course, loss.computed = Course({storage(x) for x in gradients}, loss), False
    with course, naming(model, course):
        step()
    return course


class Course(Recorder):  # type: ignore[no-untyped-call]
    """The operators of a step in order, and their places among all operators that pass the dispatcher."""

    def __init__(self, gradients: set[int], loss: WatchedLoss) -> None:
        super().__init__()
        self._gradients, self._loss = gradients, loss
        self._recorded: list[bool] = []  # for each operator that passes the dispatcher; False if it moves nothing

    def seconds(self, stamps: Stamps, excess: float) -> list[float] | None:
        """The time of each of its operators in another step; None if that step ran other operators."""
        if len(stamps.seconds) != len(self._recorded):
            return None
        return [max(s - excess, LEAST_S) for s in itertools.compress(stamps.seconds, self._recorded)]

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.phase = "backward" if self._loss.computed else "forward"
        before = len(self.operations)
        out = super().__torch_dispatch__(func, types, args, kwargs)
        self._recorded.append(len(self.operations) > before)
        return out

    def record(self, func: Any, name: str, args: Any, kwargs: Any, out: Any) -> None:
        super().record(func, name, args, kwargs, out)
        if name in ("zero_", "add_") and storage(args[0]) in self._gradients:
            numel = args[0].numel()
            stand_in = clear_operator if name == "zero_" else accumulate_operator
            self.operations[-1] = stand_in(numel, args[0].element_size(), self.operations[-1].dtype)


def clear_operator(numel: int, itemsize: int, dtype: str) -> Operation:
    """The operator that sets a vector of gradients to zero."""
    return Operation(CLEAR, "forward", "", ((numel,),), ((numel,),), dtype, 0, 0, numel * itemsize)


def accumulate_operator(numel: int, itemsize: int, dtype: str) -> Operation:
    """The operator that adds a parameter's gradient to its place in the vector."""
    shapes, size_B = ((numel,), (numel,)), numel * itemsize
    return Operation(ACCUMULATE, "backward", "", shapes, ((numel,),), dtype, numel, 2 * size_B, size_B)


class Stamps(TorchDispatchMode):
    """A context that measures each operator's time, in order, and does nothing else, to keep the overhead small."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.seconds: list[float] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        clock = time.perf_counter
        if kwargs is None:
            kwargs = {}
        began = clock()
        out = func(*args, **kwargs)
        self.seconds.append(clock() - began)
        return out


def excess_s() -> float:
    """The overhead inside a stamp: an operator on a single element in the mode, minus the same without it.

    Called from Python without the mode, the operator is some 0.3 µs slower than called from backward; this is ignored.
    """
    x = torch.zeros(1)
    plain_s: list[float] = []
    for _ in range(TIMES):
        began = time.perf_counter()
        x.zero_()
        plain_s.append(time.perf_counter() - began)
    stamps = Stamps()
    with stamps:
        for _ in range(TIMES):
            x.zero_()
    return max(statistics.median(stamps.seconds) - statistics.median(plain_s), 0.0)
