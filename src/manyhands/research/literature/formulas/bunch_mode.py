"""Compares splitting training patterns or neurons among nodes, for back-propagation in bunches (mini-batches).

    pattern parallel   a node takes b/P patterns, then W weight changes are summed: W words per all-reduce, every bunch
    network parallel   a node has n_l/P units of each layer: activations gathered, back-signals summed, each pattern

P. Färber, K. Asanović 1997, "Parallel Neural Network Training on Multi-Spert", ICA3PP. The two strategies, bunch mode
(b patterns between two updates; b = 1 is online learning) and the measure, connection updates per second, are the
paper's; the terms are derived here for a ring of nodes. The paper measured more than 530 MCUPS on 5 nodes and predicted
more than 800 on 8.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from manyhands._internal.registry import Reference


@dataclass(frozen=True)
class NodeSpeeds:
    """A node's training speed, and its communication time per message and per word sent."""

    connections_per_s: float  # weights that one node trains per second, one pattern after another
    word_s: float
    message_s: float = 0.0


def count_weights(units: Sequence[int]) -> int:
    """Return the number of weights, without biases, of a perceptron with the given layer sizes."""
    return sum(a * b for a, b in pairwise(units))


def pattern_parallel_s(units: Sequence[int], bunch: int, nodes: int, machine: NodeSpeeds) -> float:
    """Return the seconds per mini-batch (bunch) when its b samples are divided among P nodes, ⌈b/P⌉ on the busiest."""
    words = 2 * (nodes - 1) / nodes * count_weights(units)
    compute_s = math.ceil(bunch / nodes) * count_weights(units) / machine.connections_per_s
    return compute_s + words * machine.word_s + 2 * (nodes - 1) * machine.message_s


def network_parallel_s(units: Sequence[int], bunch: int, nodes: int, machine: NodeSpeeds) -> float:
    """Return the seconds per mini-batch (bunch) when each layer's neurons are divided among the nodes. The activations
    of a mini-batch are sent together, layer by layer.

    Forward, each layer except the last is gathered (all nodes have the input). Backward, each hidden layer's signals
    are partial sums that are scattered to their owners.
    """
    hidden = units[1:-1]
    words = 2 * bunch * (nodes - 1) / nodes * sum(hidden)
    compute_s = bunch * sum(a * math.ceil(b / nodes) for a, b in pairwise(units)) / machine.connections_per_s
    return compute_s + words * machine.word_s + 2 * len(hidden) * (nodes - 1) * machine.message_s


def connection_updates_per_s(units: Sequence[int], bunch: int, step_s: float) -> float:
    """Return the connection updates per second (CUPS): the number of weights times the samples per second."""
    return count_weights(units) * bunch / step_s


def crossover_bunch_size(units: Sequence[int], nodes: int, machine: NodeSpeeds) -> float:
    """Return the bunch size from which pattern parallelism is faster, if the work is divided evenly.

    Computing is then equal, so only communication counts: b* = (W − (L−1)·P·α/β)/Σ hidden units, with L hidden layers.
    Below b*, and for every b without hidden layers, dividing the network is cheaper.
    """
    hidden = units[1:-1]
    if not hidden:
        return math.inf
    more_messages = 2 * (nodes - 1) * (1 - len(hidden)) * machine.message_s
    saved = 2 * (nodes - 1) / nodes * machine.word_s
    return max(0.0, (saved * count_weights(units) + more_messages) / (saved * sum(hidden)))


vars(crossover_bunch_size)["paper"] = Reference(
    "P. Färber, K. Asanović", "Parallel neural network training on Multi-Spert", 1997, "ICA3PP", survey="V-A"
)
