"""Tells `DistributedDataParallel` of the gradients that a native program has computed.

Its reducer waits in C++ hooks of the nodes that accumulate gradients, and reads ``.grad`` from there. So a backward
pass that reaches those nodes without any gradient makes it do all that it would have done in torch's own pass.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from manyhands._internal.torch_compat.autograd import FUNCTION_APPLY

_KEY = "manyhands.reducers"
_AT_END, _EARLY = range(2)

#: Gets the factors of a pass that begins, by the ids of their parameters, and returns those that it needs packed. It
#: gets none when the pass has ended.
FactorListener = Callable[[Mapping[int, Any]], Sequence[Any]]


class ReducerMark:
    """Stands for a reducer's hook, which Python cannot see, among the hooks of a parameter."""

    def __init__(self, listener: FactorListener | None = None) -> None:
        self.listener = listener


#: Most processes have none, and need not look at each parameter's node.
_early_marks: weakref.WeakSet[ReducerMark] = weakref.WeakSet()


def get_reducer_table(node: Any) -> dict[int, ReducerMark]:
    """Return the live table of marks on the node that accumulates a parameter's gradient."""
    return node.metadata.setdefault(_KEY, {})  # type: ignore[no-any-return]


def _iter_tables(parameters: Iterable[Tensor]) -> Iterator[dict[int, ReducerMark]]:
    for parameter in parameters:
        if parameter.requires_grad:
            with torch.inference_mode(False), torch.enable_grad():
                table = get_reducer_table(get_gradient_edge(parameter).node)
            yield table


def mark_reduced(parameters: Iterable[Tensor]) -> None:
    """Note that a reducer may wait for these parameters. It keeps their nodes alive, and with them the marks."""
    for table in _iter_tables(parameters):
        table[_AT_END] = ReducerMark()


def mark_early(parameters: Iterable[Tensor], listener: FactorListener | None = None) -> None:
    """Let programs hand these gradients to their reducer when they are final. Its hook must then use no engine."""
    for table in _iter_tables(parameters):
        table[_EARLY] = ReducerMark(listener)
        _early_marks.add(table[_EARLY])


def unmark_early(parameters: Iterable[Tensor]) -> None:
    """Let programs hand these gradients over at their end again."""
    for table in _iter_tables(parameters):
        table.pop(_EARLY, None)


def find_early_mark(parameter: Tensor) -> ReducerMark | None:
    """Return a parameter's mark of `mark_early`, if it has one."""
    return next((table.get(_EARLY) for table in _iter_tables([parameter])), None) if _early_marks else None


class _Arrival(torch.autograd.Function):
    """Leads a backward pass to the nodes of its arguments."""

    @staticmethod
    def forward(ctx: Any, *parameters: Tensor) -> Tensor:
        ctx.gradients = (None,) * len(parameters)
        return torch.empty((), dtype=torch.float32, device="cpu")

    @staticmethod
    def backward(ctx: Any, _: Tensor) -> tuple[None, ...]:
        return ctx.gradients  # type: ignore[no-any-return]


class ReducerNotice:
    """Finds the root of the pass that announces the gradients of ``parameters``."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._nodes = [get_gradient_edge(parameter).node for parameter in parameters]
        self._tables = list(map(get_reducer_table, self._nodes))
        self._root: Tensor | None = None

    def find_root(self) -> Tensor | None:
        """Return None if no reducer waits. The pass has to retain its graph."""
        if self._root is None and any(self._tables):
            with torch.enable_grad():
                self._root = FUNCTION_APPLY.__get__(None, _Arrival)(*self._parameters)
        return self._root
