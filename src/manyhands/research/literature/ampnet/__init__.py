"""AMPNet: asynchronous pipelined training of dynamic networks (Gaunt et al. 2017, arXiv 1705.09786).

A model is a `Graph` of nodes that exchange messages. Start with `graph` and `nodes`; `runtime` runs a graph on several
ranks, and `strategy` has the options.

    graph = ampnet.Graph({"x": Source(pick), "a": Transform(nn.Linear(4, 2)), "loss": Loss()}, ["x -> a", "a -> loss"])
"""

from manyhands.research.literature.ampnet.graph import Graph
from manyhands.research.literature.ampnet.message import Message, State
from manyhands.research.literature.ampnet.nodes import (
    Add,
    Begin,
    Broadcast,
    Concat,
    Cond,
    Drop,
    Flatmap,
    GraphNode,
    Group,
    Isu,
    Loss,
    Phi,
    Source,
    Split,
    Transform,
    Ungroup,
)

__all__ = [
    "Add",
    "Begin",
    "Broadcast",
    "Concat",
    "Cond",
    "Drop",
    "Flatmap",
    "Graph",
    "GraphNode",
    "Group",
    "Isu",
    "Loss",
    "Message",
    "Phi",
    "Source",
    "Split",
    "State",
    "Transform",
    "Ungroup",
]
