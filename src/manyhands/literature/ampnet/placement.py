"""Which rank owns which node: contiguous runs of similar cost, in the order in which an instance visits the nodes.

A node's cost is its work for one instance: visits, operations as torch counts them, an update, and messages to and from
other ranks, each at its measured time. The work is counted and not timed, so that every rank and every run gets the
same result. A node without a module lies with the node that receives its first message. So a loop lies on one rank as
far as its modules do, and only what enters and leaves it is sent.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from manyhands.errors import BadInput
from manyhands.literature.ampnet.graph import Edge, Graph, Port, check_samples, graph_of, modules_of
from manyhands.literature.ampnet.nodes.node import Loss, Source
from manyhands.literature.ampnet.nodes.transform import Transform
from manyhands.literature.ampnet.strategy import AMPNet
from manyhands.parallelism.pipeline.splitting.balance import cheapest_runs

#: Seconds, of which only ratios matter: CPU time on a core of a 2.5 GHz Xeon, torch 2.13, forward and back together.
#: - ``MODULE_S``: a visit to a module (or the loss) that computes next to nothing; ``OTHER_S``: a visit to another
#:   node.
#: - ``MESSAGE_S``: a message and its gradient, at either end.
#: - ``OPERATION_S``: an operation forward, with the two of backward.
#: - ``PARAMETER_S``: a parameter's gradient and update.
MODULE_S, OTHER_S, MESSAGE_S, OPERATION_S, PARAMETER_S = 100e-6, 10e-6, 60e-6, 5e-11, 1e-9


def fitted(model: nn.Module, strategy: AMPNet, ranks: int, sample: Any) -> tuple[Graph, dict[str, int]]:
    """The graph of a model and the rank of every node; `BadInput` if model and options do not go together."""
    graph = graph_of(model)
    check_samples(graph, strategy.samples)
    return graph, place_nodes(graph, ranks, sample, strategy.samples)


def place_nodes(graph: Graph, ranks: int, sample: Any, samples: int = 1) -> dict[str, int]:
    """The rank of every node, for instances of ``samples`` samples. ``sample``: the inputs of one sample, (1, …).

    Raises `BadInput` where there are more ranks than parameterised nodes.
    """
    learners = graph.learners
    if ranks > len(learners):
        raise BadInput(
            f"ampnet on {ranks} ranks: the graph has {len(learners)} nodes with parameters ({', '.join(learners)}), "
            f"and every rank needs at least one. Use mesh=pipeline={max(1, len(learners))} at most."
        )
    seconds, messages = _costs_and_messages(graph, sample, samples)
    home = _homes(graph, messages)
    order = list(dict.fromkeys(home[name] for name in seconds))
    order += [name for name in graph.nodes if home[name] == name and name not in order]
    at = {name: order.index(home[name]) for name in graph.nodes}
    alone = [sum(s for name, s in seconds.items() if at[name] == i) for i in range(len(order))]
    between = [[0.0] * len(order) for _ in order]
    for edge, count in messages.items():
        a, b = at[edge.start.node], at[edge.end.node]
        between[a][b] += count * MESSAGE_S
        between[b][a] += count * MESSAGE_S
    blocks = _balance(alone, between, [name in learners for name in order], ranks)
    rank_of = [rank for rank, (lo, hi) in enumerate(blocks) for _ in range(lo, hi)]
    return {name: 0 if name in graph.sources else rank_of[at[name]] for name in graph.nodes}


def _homes(graph: Graph, messages: Iterable[Edge]) -> dict[str, str]:
    """For each node, the module with which it lies: its own, or the first one that its messages reach.

    The loss, and nodes that lead only to the loss, lie with the module from which the loss gets outputs.
    """
    goes_to: dict[str, str] = {}
    for edge in messages:
        goes_to.setdefault(edge.start.node, edge.end.node)
    last = graph.loss
    while not isinstance(graph.nodes[last], Transform | Source):
        last = graph.edges[graph.coming[Port(last, 0)]].start.node
    home = {}
    for name in graph.nodes:
        at, seen = name, {name}
        while not isinstance(graph.nodes[at], Transform) and goes_to.get(at, at) not in seen:
            at = goes_to[at]
            seen.add(at)
        home[name] = at if isinstance(graph.nodes[at], Transform) else last
    return home


def sent_B(graph: Graph, place: Mapping[str, int], ranks: int, inputs: Any) -> list[int]:
    """Bytes that each rank sends for an instance: activations along edges to other ranks, and gradients back."""
    sent = [0] * ranks
    with _without_side_effects(graph):
        for edge, message in graph.passing(inputs):
            start, end = place[edge.start.node], place[edge.end.node]
            if start != end:
                sent[start] += sum(x.nbytes for x in message.payload if x is not None)
                sent[end] += sum(x.nbytes for x in message.payload if x is not None and x.requires_grad)
    return sent


def _costs_and_messages(graph: Graph, sample: Any, samples: int) -> tuple[dict[str, float], Counter[Edge]]:
    """Seconds of each node for an instance, in the order of first visits, and the number of messages by edge."""
    seconds: dict[str, float] = {}
    messages: Counter[Edge] = Counter()
    taking, before = "", 0  # the node that took the last message did all computing since then
    with _without_side_effects(graph), torch.no_grad(), FlopCounterMode(display=False) as counter:
        for edge, _ in graph.passing(sample):
            operations = counter.get_total_flops()
            if taking:
                seconds[taking] += (operations - before) * OPERATION_S * samples
            messages[edge] += 1
            taking, before = edge.end.node, operations
            visit = MODULE_S if isinstance(graph.nodes[taking], Transform | Loss) else OTHER_S
            seconds[taking] = seconds.get(taking, 0.0) + visit
    for name, module in modules_of(graph).items():
        if name in seconds:
            seconds[name] += PARAMETER_S * sum(p.numel() for p in module.parameters())
    return seconds, messages


@contextlib.contextmanager
def _without_side_effects(graph: Graph) -> Iterator[None]:
    """Undo what happens within: dropout draws nothing, statistics stay as they are."""
    was_training, generator = graph.training, torch.get_rng_state()
    graph.eval()
    try:
        yield
    finally:
        graph.train(was_training)
        torch.set_rng_state(generator)


def _balance(
    costs: Sequence[float], between: Sequence[Sequence[float]], learns: Sequence[bool], ranks: int
) -> list[tuple[int, int]]:
    """``ranks`` contiguous runs, each with something that learns, chosen so that the most expensive costs least.

    A run costs what its nodes cost, and the messages (``between``) to and from other runs.
    """
    n = len(costs)
    # Sums over the first i, and over the first i rows and k columns.
    alone = [0.0, *itertools.accumulate(costs[i] + sum(between[i]) for i in range(n))]
    learners = [0, *itertools.accumulate(learns)]
    within = [[0.0] * (n + 1)]
    for row in between:
        within.append([a + b for a, b in zip(within[-1], itertools.accumulate(row, initial=0.0), strict=True)])

    def cost(lo: int, hi: int) -> float:
        if learners[lo] == learners[hi]:
            return math.inf
        inside = within[hi][hi] - within[lo][hi] - within[hi][lo] + within[lo][lo]
        return alone[hi] - alone[lo] - inside

    starts = cheapest_runs(n, ranks, cost)[1]
    return list(itertools.pairwise([*starts, n]))
