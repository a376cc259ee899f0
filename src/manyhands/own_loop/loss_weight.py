"""Reads from a loss's graph whether it is a sum or a mean, and of how many values.

    ∇L = Σ_p c_p ∇L_p        c_p = n_p / Σ_q n_q for a mean of n_p values,   c_p = 1 for a sum

Averaging gradients with equal weights is wrong where labels are padded, classes have weights, or the loss is a sum. The
graph is followed from the loss through sums and constant factors to the reductions that made its terms.

Exact if all terms are sums, or all are means of equally many values, or all are means with a fixed number of values a
sample. Sums beside a mean are taken as penalties, which are equal on all workers. A sum that is divided by a number is
taken as a mean of that many values.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

#: Results of `counted` that are no count.
SUM, UNKNOWN = -1.0, -2.0
#: A loss with more nodes above its reductions is not worth the time in every step.
MOST_NODES = 200

_LINEAR = {f"{name}Backward{k}" for name in ("Add", "Sub", "Rsub", "Neg", "ToCopy", "Clone") for k in (0, 1)}
_TORCH_MEAN, _TORCH_SUM = 1, 2  # at::Reduction


def counted(loss: Tensor) -> float:
    """The number of values of which ``loss`` is a mean, or `SUM`, or `UNKNOWN`. Call it before backward."""
    terms = set[float]()
    open_nodes: list[tuple[Any, Any]] = [(loss.grad_fn, None)]  # each with the nearest division above it
    for _ in range(MOST_NODES):
        if not open_nodes:
            means = terms - {SUM}
            return SUM if not means else means.pop() if len(means) == 1 else UNKNOWN
        node, division = open_nodes.pop()
        if node is None:
            break
        name, inputs = type(node).__name__, [child for child, _ in node.next_functions if child is not None]
        if name in _LINEAR or (name.startswith("MulBackward") and len(inputs) == 1):
            open_nodes += [(child, division) for child in inputs]
        elif name.startswith("DivBackward") and len(inputs) == 1 and node.next_functions[0][0] is not None:
            open_nodes.append((inputs[0], node))
        else:
            count = _reduced(node, name)
            terms.add(abs(float(division._saved_other)) if count == SUM and division is not None else count)
    return UNKNOWN


def is_scaled(loss: Tensor) -> bool:
    """Whether a `torch.amp.GradScaler` may have multiplied ``loss``: its factor is a float32 tensor."""
    node: Any = loss.grad_fn
    factor = node._saved_other if type(node).__name__ == "MulBackward0" else None
    return isinstance(factor, Tensor) and factor.dtype is torch.float32 and not factor.requires_grad


def _reduced(node: Any, name: str) -> float:
    if name == "MeanBackward0":
        return float(node._saved_self_sym_numel)
    reduction = getattr(node, "_saved_reduction", None)
    if name == "SumBackward0" or reduction == _TORCH_SUM:
        return SUM
    if reduction != _TORCH_MEAN:
        return UNKNOWN
    return float(node._saved_total_weight if name.startswith("NllLoss") else node._saved_self.numel())
