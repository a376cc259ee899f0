"""How quickly a gossip graph mixes, from its eigenvalues."""

import functools

import torch

from manyhands.communication.graphs import Graph


def spectral_gap(graph: Graph) -> float:
    """Compute the spectral gap 1 − |λ₂| of the product of a gossip graph's mixing matrices. The ranks' disagreement
    shrinks by a factor of 1 − gap per cycle through all rounds, so 0 means no convergence.
    """
    if graph[0].size == 1:
        return 1.0
    product = functools.reduce(lambda done, mixing: mixing.matrix() @ done, graph[1:], graph[0].matrix())
    moduli = torch.linalg.eigvals(product).abs().sort(descending=True).values
    return max(0.0, 1.0 - float(moduli[1]))
