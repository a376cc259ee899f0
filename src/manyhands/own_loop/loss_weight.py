"""Reads from a loss's graph whether its terms are sums or means, and of how many values.

    ∇L = Σ_p c_p ∇L_p        c_p = n_p / Σ_q n_q for a mean of n_p values,   c_p = 1 for a sum

Averaging gradients with equal weights is wrong where labels are padded, classes have weights, or the loss is a sum. The
graph is followed from the loss through additions and constant factors to the reductions that made its terms, and each
term gets its own c_p. A penalty on the parameters is the same on all workers, and counts once.

Exact for such losses, with two guesses: a sum that is divided by a number is a mean of that many values, and a sum
that is multiplied by one stays a sum. Any other term, such as a root of a mean or a compiled loss, is taken for a mean
over samples.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

#: What stands for a count: a sum, something else, and a loss whose terms differ.
SUM, UNKNOWN, MIXED = -1.0, -2.0, -3.0

#: Operations of autograd that keep a single number a weighted sum of their inputs.
_LINEAR = {"Add", "Sub", "Rsub", "Neg", "ToCopy", "Clone", "View", "Squeeze", "Unsqueeze"}
_ELEMENTWISE = _LINEAR | {"Mul", "Div", "Pow", "Abs", "Sqrt", "Exp", "Log", "Log1P", "Softplus", "Relu", "Clamp"}
#: Operations that a penalty consists of. None of them is a layer, through which samples would enter.
_OF_PENALTIES = _ELEMENTWISE | {"Sum", "Mean", "LinalgVectorNorm", "Norm", "MseLoss", "Cat", "Stack", "Slice", "T"}
_OF_PENALTIES |= {"Permute", "Transpose", "UnsafeView", "ReshapeAlias", "AccumulateGrad"}
_TORCH_MEAN, _TORCH_SUM = 1, 2  # at::Reduction


@dataclass
class Terms:
    """The terms of a loss that depend on samples: their nodes, and for each a count, `SUM` or `UNKNOWN`."""

    counts: list[float]
    nodes: list[Any] = field(default_factory=list)
    penalised: bool = False
    divisors: list[float] = field(default_factory=list)  # numbers by which sums are divided

    @property
    def counted(self) -> float:
        """What all terms have in common, or `MIXED`."""
        first = self.counts[0]
        return MIXED if len(set(self.counts)) > 1 or (first == SUM and self.penalised) else first

    @contextlib.contextmanager
    def scaled(self, factors: Sequence[float]) -> Iterator[None]:
        """Inside, backward multiplies each term by its factor."""
        with contextlib.ExitStack() as hooks:
            for node, factor in zip(self.nodes, factors, strict=False):
                if factor != 1:
                    hooks.enter_context(node.register_prehook(functools.partial(_times, factor)))
            yield


def _times(factor: float, gradients: Sequence[Tensor | None]) -> tuple[Tensor | None, ...]:
    return tuple(None if gradient is None else gradient * factor for gradient in gradients)


def terms_of(loss: Tensor) -> Terms:
    """The terms of a loss that is a single number. Call it before backward."""
    if loss.grad_fn is None:
        return Terms([UNKNOWN])
    divisions = _reductions(loss.grad_fn)
    nodes = [node for node in divisions if len(divisions) == 1 or not _is_penalty(node)] or list(divisions)
    terms = Terms([_count(node) for node in nodes], nodes, penalised=len(nodes) < len(divisions))
    # What divides a mean, too, is a constant, such as the number of micro-batches.
    constants = {None, *(divisions[node] for node, count in zip(nodes, terms.counts, strict=True) if count != SUM)}
    for i, node in enumerate(nodes):
        if divisions[node] not in constants:
            terms.counts[i] = abs(float(divisions[node]._saved_other))
            terms.divisors.append(terms.counts[i])
    return terms


def is_scaled(loss: Tensor) -> bool:
    """Whether a `torch.amp.GradScaler` may have multiplied ``loss``: its factor is a float32 tensor."""
    node: Any = loss.grad_fn
    factor = node._saved_other if _operation(node) == "Mul" else None
    return isinstance(factor, Tensor) and factor.dtype is torch.float32 and not factor.requires_grad


def _operation(node: Any) -> str:
    return type(node).__name__.partition("Backward")[0]


def _inputs(node: Any) -> list[Any]:
    return [child for child, _ in node.next_functions if child is not None]


def _divides(node: Any) -> bool:
    """Whether the node divides by something without a gradient."""
    return _operation(node) == "Div" and _inputs(node) == [node.next_functions[0][0]]


def _reductions(root: Any) -> dict[Any, Any]:
    """The nodes of which ``root`` is a weighted sum, each with the nearest division above it."""
    result: dict[Any, Any] = {}
    seen, open_nodes = set(), [(root, None)]
    while open_nodes:
        node, division = open_nodes.pop()
        if node in seen:
            continue
        seen.add(node)
        operation, inputs = _operation(node), _inputs(node)
        if operation in ("Sum", "Mean"):
            sizes = node._saved_self_sym_sizes
            if operation == "Sum" and _operation(inputs[0]) == "Stack" and len(sizes) == 1:
                operation, inputs = "Add", _inputs(inputs[0])
            elif not sizes:  # loss.mean() of what is a single number already
                operation = "Add"
        if operation in _LINEAR or (operation == "Mul" and len(inputs) == 1):
            open_nodes += [(child, division) for child in inputs]
        elif operation == "Div" and _divides(node):
            open_nodes.append((inputs[0], node))
        else:
            result[node] = division
    return result


def _is_penalty(root: Any) -> bool:
    seen, open_nodes = {root}, [root]
    while open_nodes:
        node = open_nodes.pop()
        operation, inputs = _operation(node), _inputs(node)
        if operation not in _OF_PENALTIES and not (operation == "Mm" and len(inputs) == 2):
            return False
        open_nodes += set(inputs) - seen
        seen.update(inputs)
    return True


def _count(node: Any) -> float:
    operation = _operation(node)
    if operation == "Mean":
        return float(node._saved_self_sym_numel)
    if operation == "Sum":
        below = _inputs(node)[0]
        while _operation(below) in _ELEMENTWISE:
            below = _inputs(below)[0]
        of_means = _operation(below) == "Mean" and 0 in getattr(below, "_saved_dim", ())  # x.mean(0).sum()
        return float(below._saved_self_sym_numel) if of_means else SUM
    reduction = getattr(node, "_saved_reduction", None)
    if reduction != _TORCH_MEAN:
        return SUM if reduction == _TORCH_SUM else UNKNOWN
    return float(node._saved_total_weight if operation.startswith("NllLoss") else node._saved_self.numel())
