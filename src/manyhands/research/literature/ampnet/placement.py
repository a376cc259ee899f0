"""Places AMPNet nodes on ranks: each rank gets consecutive nodes, in forward order, with a similar total cost.

A node's cost is its work for one instance: visits, operations as torch counts them, an update, and messages to and from
other ranks, each at its measured time. The work is counted and not timed, so that every rank and every run gets the
same result. A node without a module lies with the node that receives its first message. So a loop lies on one rank as
far as its modules do, and only what enters and leaves it is sent.
"""

import itertools
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from manyhands._internal.probe import probe
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline.splitting.stages import minimize_max_run_cost
from manyhands.research.literature.ampnet.graph import (
    Edge,
    Graph,
    Port,
    check_instance_size,
    get_node_modules,
    to_graph,
)
from manyhands.research.literature.ampnet.nodes import Loss, Source, Transform
from manyhands.research.literature.ampnet.strategy import AMPNet

#: Seconds, of which only ratios matter: CPU time on a core of a 2.5 GHz Xeon, torch 2.13, forward and back together.
MODULE_VISIT_S = 100e-6  # a visit to a module (or the loss) that computes next to nothing
ROUTING_VISIT_S = 10e-6  # a visit to any other node
MESSAGE_S = 60e-6  # a message and its gradient, at either end
OPERATION_S = 5e-11  # one operation of forward, with the two of backward
PARAMETER_S = 1e-9  # one parameter's gradient and update


def build_and_place_graph(model: nn.Module, strategy: AMPNet, ranks: int, sample: Any) -> tuple[Graph, dict[str, int]]:
    """Return a model's graph and the rank of every node; raise `BadInput` if the options do not fit the model."""
    graph = to_graph(model)
    check_instance_size(graph, strategy.samples)
    return graph, place_nodes(graph, ranks, sample, strategy.samples)


def place_nodes(graph: Graph, ranks: int, sample: Any, samples: int = 1) -> dict[str, int]:
    """Assign each graph node to a rank so that estimated costs are balanced, for instances of ``samples`` samples.
    ``sample`` is one sample's inputs, of shape (1, …).

    Raises `BadInput` where there are more ranks than parameterized nodes.
    """
    trainable = graph.trainable_nodes
    if ranks > len(trainable):
        raise BadInput(
            f"ampnet on {ranks} ranks: the graph has {len(trainable)} nodes with parameters ({', '.join(trainable)}), "
            f"and every rank needs at least one. Use mesh=pipeline={max(1, len(trainable))} at most."
        )
    seconds, messages = _estimate_node_costs(graph, sample, samples)
    hosts = _find_host_modules(graph, messages)
    order = list(dict.fromkeys(hosts[name] for name in seconds))
    order += [name for name in graph.nodes if hosts[name] == name and name not in order]
    position = {name: order.index(hosts[name]) for name in graph.nodes}
    compute_s = [sum(s for name, s in seconds.items() if position[name] == i) for i in range(len(order))]
    message_s = [[0.0] * len(order) for _ in order]
    for edge, count in messages.items():
        a, b = position[edge.start.node], position[edge.end.node]
        message_s[a][b] += count * MESSAGE_S
        message_s[b][a] += count * MESSAGE_S
    blocks = _balance_runs(compute_s, message_s, [name in trainable for name in order], ranks)
    rank_of = [rank for rank, (lo, hi) in enumerate(blocks) for _ in range(lo, hi)]
    return {name: 0 if name in graph.sources else rank_of[position[name]] for name in graph.nodes}


def _find_host_modules(graph: Graph, messages: Iterable[Edge]) -> dict[str, str]:
    """Map each node to the `Transform` node whose rank it shares: itself, or the first that its messages reach.

    The loss, and nodes that lead only to the loss, lie with the module from which the loss gets outputs.
    """
    goes_to: dict[str, str] = {}
    for edge in messages:
        goes_to.setdefault(edge.start.node, edge.end.node)
    last = graph.loss
    while not isinstance(graph.nodes[last], Transform | Source):
        last = graph.edges[graph.coming[Port(last, 0)]].start.node
    hosts = {}
    for name in graph.nodes:
        current = name
        seen = {name}
        while not isinstance(graph.nodes[current], Transform) and goes_to.get(current, current) not in seen:
            current = goes_to[current]
            seen.add(current)
        hosts[name] = current if isinstance(graph.nodes[current], Transform) else last
    return hosts


def measure_instance_traffic_B(graph: Graph, place: Mapping[str, int], ranks: int, inputs: Any) -> list[int]:
    """Measure the bytes that each rank sends for an instance: activations to other ranks, and gradients back."""
    sent = [0] * ranks
    with probe(graph) as twin:
        for edge, message in twin.eval().iter_messages(inputs):
            start, end = place[edge.start.node], place[edge.end.node]
            if start != end:
                sent[start] += sum(x.nbytes for x in message.payload if x is not None)
                sent[end] += sum(x.nbytes for x in message.payload if x is not None and x.requires_grad)
    return sent


def _estimate_node_costs(graph: Graph, sample: Any, samples: int) -> tuple[dict[str, float], Counter[Edge]]:
    """Estimate each node's seconds per instance, in the order of first visits, and count the messages on each edge."""
    seconds: dict[str, float] = {}
    messages: Counter[Edge] = Counter()
    receiver = ""  # the node that took the last message did all computing since then
    earlier_operations = 0
    with probe(graph) as twin, torch.no_grad(), FlopCounterMode(display=False) as counter:
        for edge, _ in twin.eval().iter_messages(sample):
            operations = counter.get_total_flops()
            if receiver:
                seconds[receiver] += (operations - earlier_operations) * OPERATION_S * samples
            messages[edge] += 1
            receiver = edge.end.node
            earlier_operations = operations
            visit = MODULE_VISIT_S if isinstance(graph.nodes[receiver], Transform | Loss) else ROUTING_VISIT_S
            seconds[receiver] = seconds.get(receiver, 0.0) + visit
    for name, module in get_node_modules(graph).items():
        if name in seconds:
            seconds[name] += PARAMETER_S * sum(p.numel() for p in module.parameters())
    return seconds, messages


def _balance_runs(
    costs: Sequence[float], between: Sequence[Sequence[float]], is_trainable: Sequence[bool], ranks: int
) -> list[tuple[int, int]]:
    """Split the ordered nodes into one contiguous range per rank, each with a trainable node, so that the most
    expensive range costs the least.

    A range costs what its nodes cost, plus the messages (``between``) to and from other ranges.
    """
    n = len(costs)
    # Sums over the first i, and over the first i rows and k columns.
    alone = [0.0, *itertools.accumulate(costs[i] + sum(between[i]) for i in range(n))]
    trainable = [0, *itertools.accumulate(is_trainable)]
    within = [[0.0] * (n + 1)]
    for row in between:
        within.append([a + b for a, b in zip(within[-1], itertools.accumulate(row, initial=0.0), strict=True)])

    def cost(lo: int, hi: int) -> float:
        if trainable[lo] == trainable[hi]:
            return math.inf
        inside = within[hi][hi] - within[lo][hi] - within[hi][lo] + within[lo][lo]
        return alone[hi] - alone[lo] - inside

    starts = minimize_max_run_cost(n, ranks, cost)[1]
    return list(itertools.pairwise([*starts, n]))
