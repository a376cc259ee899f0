"""Choose an algorithm for each layer: the least total time whose workspaces fit a limit together.

    minimize Σ seconds[layer, a(layer)]    subject to    Σ workspace[layer, a(layer)] ≤ limit

This is the multiple-choice knapsack problem. It is solved exactly, layer by layer, keeping only the partial choices
that no other one beats in both time and workspace.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np


class AlgorithmCost(NamedTuple):
    """The time and workspace of an algorithm."""

    seconds: float
    workspace_B: int


def compute_min_workspace_B(layers: Sequence[Mapping[str, AlgorithmCost]]) -> int:
    """Return the smallest total workspace that any choice of one algorithm per layer needs."""
    return sum(min(cost.workspace_B for cost in layer.values()) for layer in layers)


def solve(layers: Sequence[Mapping[str, AlgorithmCost]], limit_B: float = math.inf) -> list[str]:
    """Choose an algorithm for each layer. ``limit_B`` must be at least `compute_min_workspace_B`."""
    fastest = [min(layer, key=layer.__getitem__) for layer in layers]
    if sum(layer[name].workspace_B for layer, name in zip(layers, fastest, strict=True)) <= limit_B:
        return fastest
    totals = np.zeros((1, 2))
    survivors = []
    for layer in layers:
        totals = (totals[:, None] + np.array(list(layer.values()))).reshape(-1, 2)
        order = np.lexsort(totals.T)  # by workspace, then by time
        seconds, workspace_B = totals[order].T
        best_before = np.minimum.accumulate(np.concatenate(([math.inf], seconds[:-1])))
        survivors.append(order[(seconds < best_before) & (workspace_B <= limit_B)])
        totals = totals[survivors[-1]]
    index = len(totals) - 1
    names = []
    for layer, indices in zip(reversed(layers), reversed(survivors), strict=True):
        index, algorithm = divmod(int(indices[index]), len(layer))
        names.append(list(layer)[algorithm])
    return names[::-1]
