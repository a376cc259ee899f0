"""Splits a backward pass in two: input gradients are computed at once, and weight gradients are deferred.

P. Qi, X. Wan, G. Huang, M. Lin (2023), Zero bubble pipeline parallelism, arXiv 2401.10241: for y = x·W the two products
dx = dy·Wᵀ and dW = xᵀ·dy need only dy, so the second can wait.

The graph of a stage is walked once per micro-batch. A node lies *on the path* if it leads to an input. A *fork* is a
node on the path with another edge, which leads only to weights (``addmm``, for instance). The pass for the inputs runs
only the path, and keeps the gradients that flow into each fork. Later each fork is run again from there, towards its
weights only. Nothing is computed twice, except where an operation computes both products at once (custom functions).

If several forks use one weight (tied within the stage), this cannot separate its gradients: such a stage computes
everything at once.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, Node, get_gradient_edge


class DeferredWeightGrads:
    """The postponed weight-gradient half of a backward pass, which a single call of `accumulate` runs."""

    def __init__(self, forks: Sequence[_WeightFork]) -> None:
        self._forks = list(forks)

    def accumulate(self) -> None:
        """Compute the deferred weight gradients and add them to the weights' ``.grad``, as ``backward`` does."""
        forks, self._forks = self._forks, []
        for fork in forks:
            edges = [GradientEdge(fork.node, i) for i, g in enumerate(fork.gradients) if g is not None]
            if edges:
                torch.autograd.backward(
                    edges, [g for g in fork.gradients if g is not None], inputs=list(fork.weights.values())
                )


class _WeightFork:
    """An autograd node on the path to the inputs that also leads to weights, and the gradients that flow into it."""

    def __init__(self, node: Node, weights: dict[int, Tensor]) -> None:
        self.node = node
        self.weights = weights
        self.gradients: list[Tensor | None] = []

    def save_gradients(self, gradients: tuple[Tensor | None, ...]) -> None:
        """Save the incoming gradients; this is a pre-hook of the backward pass for the inputs."""
        self.gradients = list(gradients)


def backward_inputs_first(
    outputs: Sequence[Tensor], gradients: Sequence[Tensor | None], inputs: Sequence[Tensor]
) -> tuple[list[Tensor | None], DeferredWeightGrads]:
    """Compute the gradients of a stage's input leaves; return them with the deferred weight-gradient computation.

    ``gradients``: those of the outputs; None for a 0-dim loss. Without inputs, and where weights are tied, everything
    is computed now and added to ``.grad``.
    """
    forks = _find_forks(outputs, gradients, inputs) if inputs else None
    if forks is None:
        earlier = [x.grad for x in inputs]
        for x in inputs:
            x.grad = None
        torch.autograd.backward(list(outputs), list(gradients))
        gradients = [x.grad for x in inputs]
        for x, before in zip(inputs, earlier, strict=True):
            x.grad = before
        return gradients, DeferredWeightGrads([])
    hooks = [fork.node.register_prehook(fork.save_gradients) for fork in forks if not fork.gradients]
    try:
        result = torch.autograd.grad(list(outputs), list(inputs), list(gradients), retain_graph=True, allow_unused=True)
    finally:
        for hook in hooks:
            hook.remove()
    return list(result), DeferredWeightGrads(forks)


def _find_forks(
    outputs: Sequence[Tensor], gradients: Sequence[Tensor | None], inputs: Sequence[Tensor]
) -> list[_WeightFork] | None:
    """Return the autograd nodes at which paths to weights branch off the paths to the inputs; None if two such nodes
    lead to the same weight.
    """
    input_nodes = [get_gradient_edge(x).node for x in inputs]  # kept alive, because nodes are identified by id
    targets = {id(node) for node in input_nodes}
    roots = [o.grad_fn for o in outputs if o.grad_fn is not None]
    order = sort_children_first(roots)
    on_path: dict[int, bool] = {}
    weights: dict[int, dict[int, Tensor]] = {}  # by node that lies off the path: the leaves it leads to
    forks: list[_WeightFork] = []
    for node in order:
        children = [child for child, _ in node.next_functions if child is not None]
        on_path[id(node)] = id(node) in targets or any(on_path[id(c)] for c in children)
        leaves_below: dict[int, Tensor] = {}
        for child in children:
            if not on_path[id(child)]:
                leaves_below |= weights[id(child)]
        if on_path[id(node)]:
            if leaves_below:
                forks.append(_WeightFork(node, leaves_below))
        else:
            leaf: Any = getattr(node, "variable", None)
            weights[id(node)] = leaves_below if leaf is None else {id(leaf): leaf}
    for output, gradient in zip(outputs, gradients, strict=True):
        root = output.grad_fn
        if root is not None and not on_path[id(root)]:  # this output does not depend on the inputs
            fork = _WeightFork(root, weights[id(root)])
            fork.gradients = [None] * output.output_nr + [torch.ones_like(output) if gradient is None else gradient]
            forks.append(fork)
    count = sum(len(f.weights) for f in forks)
    return forks if count == len({w for f in forks for w in f.weights}) else None


def sort_children_first(roots: Sequence[Node]) -> list[Node]:
    """Return the graph's nodes in topological order, each after all nodes that it leads to."""
    order: list[Node] = []
    seen: set[int] = set()
    stack: list[tuple[Node, bool]] = [(r, False) for r in roots]
    while stack:
        node, expanded = stack.pop()
        if expanded:
            order.append(node)
        elif id(node) not in seen:
            seen.add(id(node))
            stack.append((node, True))
            stack += [(child, False) for child, _ in node.next_functions if child is not None and id(child) not in seen]
    return order
