"""An AMPNet graph: named nodes and edges between their ports, validated when it is created.

    Graph(
        {"x": Source(pick), "hidden": Transform(nn.Linear(4, 8)), "head": Transform(nn.Linear(8, 2)), "loss": Loss()},
        ["x -> hidden", "hidden -> head", "head -> loss"],
    )

``cond.1 -> phi.0`` names ports; a name alone is port 0. A graph is a module with parameters called
``node.parameter``. Calling it runs it in one process with autograd through everything; a distributed run must equal it.
"""

import graphlib
import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands._internal.tensor_trees import list_tensors
from manyhands.errors import BadInput, UnknownName
from manyhands.parallel.interfaces import slice_samples
from manyhands.parallel.partitions.common.inspection import find_batch_norms
from manyhands.research.literature.ampnet.message import Message
from manyhands.research.literature.ampnet.nodes import GraphNode, Loss, NodeStore, Source, Transform


class Port(NamedTuple):
    """A numbered input or output of a graph node; prints as ``node.1``, or as ``node`` for port 0."""

    node: str
    number: int

    def __str__(self) -> str:
        return self.node if self.number == 0 else f"{self.node}.{self.number}"


class Edge(NamedTuple):
    """An edge from an output port to an input port."""

    start: Port
    end: Port

    def __str__(self) -> str:
        return f"{self.start} -> {self.end}"


class Graph(nn.Module):
    """An AMPNet model: named nodes joined by edges such as ``"a -> b"``. Raises `BadInput` listing all errors.

    - Every port has one edge (a `Broadcast` fans out, a `Phi` or `Concat` joins).
    - There is one `Loss` and a `Source` or more.
    - A cycle leads through a node that changes the state.

    ``batched``: an instance may hold several samples along the first dim of its tensors; otherwise it is one sample,
    with a graph of its own.
    """

    def __init__(self, nodes: Mapping[str, GraphNode], edges: Sequence[str], *, batched: bool = False) -> None:
        super().__init__()
        self.nodes = dict(nodes)
        self.batched = batched
        for name, node in self.nodes.items():
            taken = isinstance(node, Transform) and (hasattr(self, name) or name in ("edges", "leaving", "coming"))
            if not name.isidentifier() or taken:
                raise BadInput(
                    f"A node is named {name!r}: a name must be a Python identifier and no attribute that a Graph "
                    "already has."
                )
            if isinstance(node, Transform):
                self.add_module(name, node.module)
        self.edges = [_parse_edge(text, self.nodes) for text in edges]
        #: By port, the number of the edge that leaves an out port, and of the edge that enters an in port.
        self.leaving = {e.start: i for i, e in enumerate(self.edges)}
        self.coming = {e.end: i for i, e in enumerate(self.edges)}
        errors = [*_find_port_errors(self), *_find_terminal_errors(self)]
        if not errors:
            errors = [*_find_cycle_errors(self), *_find_shared_parameters(self), *_find_width_errors(self)]
        if errors:
            raise BadInput("This graph is not valid: " + "; ".join(errors) + f".\n{self}")

    @property
    def sources(self) -> dict[str, Source]:
        """The `Source` nodes, where training instances enter the graph, by name."""
        return {name: node for name, node in self.nodes.items() if isinstance(node, Source)}

    @property
    def loss(self) -> str:
        """The name of the `Loss` node, where the model's outputs arrive."""
        return next(name for name, node in self.nodes.items() if isinstance(node, Loss))

    @property
    def trainable_nodes(self) -> list[str]:
        """The names of nodes with trainable parameters."""
        return [name for name, node in self.nodes.items() if isinstance(node, Transform) and node.is_trainable]

    def __repr__(self) -> str:
        lines = [f"  {name}: {node}" for name, node in self.nodes.items()] + [f"  {e}" for e in self.edges]
        return "\n".join(["Graph(", *lines, ")"])

    def forward(self, inputs: Any) -> Tensor:
        """Run the graph in this process; return all samples' differentiable outputs, concatenated along dim 0."""
        count = count_samples(inputs)
        if self.batched:
            return self._forward_instance(inputs)
        return torch.cat([self._forward_instance(slice_samples(inputs, i, i + 1)) for i in range(count)])

    def _forward_instance(self, inputs: Any) -> Tensor:
        (output,) = [
            get_output_tensor(message) for edge, message in self.iter_messages(inputs) if edge.end.node == self.loss
        ]
        return output

    def iter_messages(self, inputs: Any) -> Iterator[tuple[Edge, Message]]:
        """Run an instance forward, and yield each message with its edge before the receiving node processes it.

        Raises `BadInput` at the end unless the instance has reached the loss once and left nothing behind.
        """
        stores = {name: NodeStore(learning=False) for name in self.nodes}
        queue = deque(
            (self._get_out_edge(name, 0), source.make_message(0, inputs)) for name, source in self.sources.items()
        )
        outputs = 0
        while queue:
            edge, message = queue.popleft()
            yield edge, message
            name, port = edge.end
            node = self.nodes[name]
            if isinstance(node, Loss):
                get_output_tensor(message)
                outputs += 1
                continue
            queue.extend(
                (self._get_out_edge(name, out_port), sent)
                for out_port, sent in node.forward(port, message, stores[name])
            )
        stuck = [f"{name} {store.describe_pending()}" for name, store in stores.items() if not store.is_empty]
        if stuck or not outputs:
            raise BadInput(f"An instance does not reach the loss: {'; '.join(stuck) or 'no message arrives there'}.")
        if outputs > 1:
            raise BadInput(
                f"An instance reaches the loss {outputs} times: it must reach it once, with one output, which may "
                "have several rows."
            )

    def _get_out_edge(self, name: str, out_port: int) -> Edge:
        return self.edges[self.leaving[Port(name, out_port)]]


def get_node_modules(graph: Graph) -> dict[str, nn.Module]:
    """Return the module of each node that has one."""
    return {name: node.module for name, node in graph.nodes.items() if isinstance(node, Transform)}


def get_output_tensor(message: Message) -> Tensor:
    """Return the tensor that a message brings to the loss. Raises `BadInput` unless it is one tensor."""
    if len(message.payload) != 1 or message.payload[0] is None:
        raise BadInput(
            f"{message.state} brings {len(message.payload)} tensors to the loss, which takes one. Let the last module "
            "return one."
        )
    return message.payload[0]


def check_batch_norm_instances(graph: Graph, samples: int, batch_sizes: Iterable[int]) -> None:
    """Raise `BadInput` if the graph has BatchNorm and any batch size would produce an instance of one sample."""
    if not find_batch_norms(graph):
        return
    sizes = set(batch_sizes)

    def smallest_instance(samples: int) -> int:
        return min(min(n, n % samples or samples) for n in sizes)

    if smallest_instance(samples) >= 2:
        return
    working = next((s for s in range(max(2, samples), max(sizes) + 1) if smallest_instance(s) >= 2), None)
    raise BadInput(
        f"ampnet(samples={samples}) with BatchNorm, on batches of {' and '.join(map(str, sorted(sizes)))}: it "
        f"normalizes within an instance, and the smallest is of {smallest_instance(samples)} sample, which has no "
        "variance. "
        + (
            "Use another norm, or another batch size."
            if working is None or not graph.batched
            else f"Use samples={working}."
        )
    )


def check_instance_size(graph: Graph, samples: int) -> None:
    """Raise `BadInput` if several samples per instance are requested for a graph that takes one sample at a time."""
    if samples > 1 and not graph.batched:
        raise BadInput(
            f"ampnet(samples={samples}) for a graph that takes one sample at a time: each sample may take its own "
            "path through it. Use samples=1, or Graph(…, batched=True) if all samples take the same path."
        )


def count_samples(inputs: Any) -> int:
    """Return the number of samples in a pytree of tensors."""
    return len(list_tensors(inputs)[0])


def _parse_edge(text: str, nodes: Mapping[str, GraphNode]) -> Edge:
    start, arrow, end = text.partition("->")
    if not arrow:
        raise BadInput(f"edge {text!r}: the form is 'a -> b', with ports as in 'a.1 -> b.0'.")
    return Edge(_parse_port(start, nodes), _parse_port(end, nodes))


def _parse_port(text: str, nodes: Mapping[str, GraphNode]) -> Port:
    name, dot, number = text.strip().partition(".")
    if name not in nodes:
        raise UnknownName("node", name, nodes)
    if dot and not number.isdecimal():
        raise BadInput(f"port {text.strip()!r}: a port is a number from 0, as in {name}.1.")
    return Port(name, int(number) if dot else 0)


def _find_port_errors(graph: Graph) -> list[str]:
    """Describe ports that do not exist, have no edge, or several."""
    errors = []
    starts, ends = [e.start for e in graph.edges], [e.end for e in graph.edges]
    for name, node in graph.nodes.items():
        for ports, ways, what in ((starts, node.num_outputs, "out"), (ends, node.num_inputs, "in")):
            used = [p.number for p in ports if p.node == name]
            errors += [f"{name} has no {what} port {n}" for n in sorted(set(used)) if n >= ways]
            errors += [f"{what} port {n} of {name} has no edge" for n in range(ways) if n not in used]
            errors += [
                f"{what} port {n} of {name} has {used.count(n)} edges instead of one"
                for n in set(used)
                if used.count(n) > 1
            ]
    return errors


def _find_terminal_errors(graph: Graph) -> list[str]:
    errors = [] if graph.sources else ["it has no source"]
    losses = sum(isinstance(node, Loss) for node in graph.nodes.values())
    return errors if losses == 1 else [*errors, f"it has {losses} losses instead of one"]


def _find_cycle_errors(graph: Graph) -> list[str]:
    """Describe nodes that no source reaches, and cycles that do not change the state.

    Two iterations of such a cycle would be indistinguishable.
    """
    successors: dict[str, list[str]] = {name: [] for name in graph.nodes}
    for e in graph.edges:
        successors[e.start.node].append(e.end.node)
    try:
        graphlib.TopologicalSorter(
            {n: successors[n] for n, node in graph.nodes.items() if not node.changes_state}
        ).prepare()
    except graphlib.CycleError as error:
        on_cycle = [name for name in graph.nodes if name in error.args[1]]
        return [f"a cycle among {', '.join(on_cycle)} has no node that changes the state"]
    reached, pending = set(graph.sources), list(graph.sources)
    while pending:
        for other in successors[pending.pop()]:
            if other not in reached:
                reached.add(other)
                pending.append(other)
    return [f"no source leads to {name}" for name in graph.nodes if name not in reached]


def _find_shared_parameters(graph: Graph) -> list[str]:
    owner: dict[int, str] = {}
    errors = []
    for name, module in get_node_modules(graph).items():
        for p in module.parameters():
            if owner.setdefault(id(p), name) != name:
                errors.append(f"{owner[id(p)]} and {name} share a parameter (let a loop visit one node twice)")
    return list(dict.fromkeys(errors))


def _find_width_errors(graph: Graph) -> list[str]:
    """Describe edges whose two ends have different numbers of features, where both are known."""
    known: dict[Port, int | None] = {}
    errors: dict[str, None] = {}
    for _ in graph.nodes:  # each round passes the known widths on by one node
        for name, node in graph.nodes.items():
            incoming = [known.get(graph.edges[graph.coming[Port(name, i)]].start) for i in range(node.num_inputs)]
            try:
                for i, width in enumerate(node.infer_widths(incoming)):
                    known[Port(name, i)] = width
            except ValueError as e:
                errors[f"{name} {e}"] = None
    return list(errors)


def to_graph(model: nn.Module) -> Graph:
    """Return ``model`` if it is a graph; wrap the modules of an `nn.Sequential` in one.

    Raises `BadInput` for other models.
    """
    if isinstance(model, Graph):
        return model
    if not _is_sequential(model):
        raise BadInput(
            f"ampnet with a {type(model).__name__}: the model must be an ampnet Graph or a plain nn.Sequential, which "
            "say which part sends its outputs to which. Let the model's factory return either, or use mesh=pipeline=2 "
            "with strategy=synchronous, which traces models."
        )
    nodes: dict[str, GraphNode] = {"source": Source(pick_whole_input)}
    for i, parts in enumerate(_group_modules(model)):
        nodes[f"part{i}"] = Transform(parts[0] if len(parts) == 1 else nn.Sequential(*parts))
    nodes["loss"] = Loss()
    names = list(nodes)
    return Graph(nodes, [f"{a} -> {b}" for a, b in itertools.pairwise(names)], batched=True)


def pick_whole_input(inputs: Any) -> tuple[tuple[Tensor, ...], dict[str, int]]:
    """Return all of an instance's input as the payload of one message, without counters."""
    return ((inputs,) if isinstance(inputs, Tensor) else tuple(inputs)), {}


def _is_sequential(module: nn.Module) -> bool:
    return isinstance(module, nn.Sequential) and type(module).forward is nn.Sequential.forward


def _iter_leaf_modules(module: nn.Module) -> Iterator[nn.Module]:
    assert isinstance(module, nn.Sequential), "a chain is an nn.Sequential"
    for child in module:  # not children(), which leaves out repeated modules
        if _is_sequential(child):
            yield from _iter_leaf_modules(child)
        else:
            yield child


def _group_modules(model: nn.Module) -> list[list[nn.Module]]:
    """Group consecutive modules so that each group has one module with parameters; leading others join the first."""
    parts: list[list[nn.Module]] = [[]]
    has_seen_parameters = False
    for module in _iter_leaf_modules(model):
        has_parameters = any(True for _ in module.parameters())
        if has_parameters and has_seen_parameters:
            parts.append([])
        has_seen_parameters = has_seen_parameters or has_parameters
        parts[-1].append(module)
    return parts
