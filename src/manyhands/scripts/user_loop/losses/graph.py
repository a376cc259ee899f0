"""Reads the nodes of an autograd graph."""

from __future__ import annotations

import functools
from typing import Any

from manyhands.engine.tape import output_shape, saved_value

#: A node, and the index of one of its forward outputs. It stands for that tensor.
AutogradEdge = tuple[Any, int]

#: Operations that rearrange values without changing them, and keep their order.
RESHAPES = frozenset(
    {"View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze", "Clone", "Alias", "ToCopy", "NanToNum"}
)
#: Operations whose result is a sum of their inputs.
ADDITIONS = frozenset({"Add", "Sub", "Rsub", "Neg"})
#: Operations that select or join values.
SELECTIONS = frozenset({"Stack", "Cat", "Select", "Unbind", "Slice", "Index", "MaskedSelect", "MaskedFill", "Where"})
SUMS = frozenset({"Sum", "Nansum", "Mean"})

#: The values of ``at::Reduction``, which torch's loss functions save.
REDUCE_MEAN, REDUCE_SUM = 1, 2


def get_operation_name(node: Any) -> str:
    """Return the name of a node's forward operation, such as ``Mean``."""
    return _parse_operation_name(type(node))  # type: ignore[arg-type]


@functools.lru_cache(maxsize=1024)
def _parse_operation_name(kind: type) -> str:
    return kind.__name__.rpartition("Backward")[0] or kind.__name__


def get_inputs(node: Any) -> list[AutogradEdge]:
    """Return the edges to those inputs of an autograd node that require gradients."""
    return [edge for edge in node.next_functions if edge[0] is not None]


def find_norm_input(node: Any) -> AutogradEdge | None:
    """Return ``x`` if the node computes ``x.norm(1)`` or ``x.norm(p) ** p``, which are sums over its elements."""
    power: Any = 1
    if get_operation_name(node) == "Pow" and len(node.next_functions) == 1:
        node, power = node.next_functions[0][0], saved_value(node, "exponent", "a tensor")
    if get_operation_name(node) not in ("Norm", "LinalgVectorNorm") or output_shape(node):
        return None
    order = saved_value(node, "ord", saved_value(node, "p"))
    return get_inputs(node)[0] if isinstance(power, int | float) and order == power else None


def get_saved_integer(node: Any, name: str) -> int:
    """Return a saved integer with its sign; torch exposes it as an unsigned one."""
    return _to_signed(saved_value(node, name))


def get_saved_dims(node: Any, ndim: int) -> list[int] | None:
    """Return the dims that an operation works along, counted from 0; None if it takes no such argument."""
    dims = saved_value(node, "dim", saved_value(node, "dims", False))
    if dims is False:
        return None
    if dims is None or dims == ():
        return list(range(ndim))
    return [_to_signed(dim) % max(ndim, 1) for dim in (dims if isinstance(dims, tuple) else [dims])]


def _to_signed(value: int) -> int:
    return value - 2**64 if value >= 2**63 else value
