"""Traces a model's forward with `torch.fx` and groups the operations into parts, the smallest units of a pipeline
stage. The operations must be the same in training and evaluation.

Only operations are traced, and the rest of a forward is lost: ``torch.no_grad()``, a buffer that counts, Python's own
state. Modules that cannot be traced, or do something else in training, are left whole. Torch's own transformers are
opened (see `traceable_transformers`).

A part begins with a module's first operation. A stage hands over everything that later stages still need, so residual
and longer skip connections may cross stages: what is needed further on passes through. Parameters, buffers and numbers
that depend on shapes alone are not handed over; each stage gets them anew.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import inspect
import itertools
import operator
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from torch import fx, nn

from manyhands._internal.probe import probe
from manyhands._internal.torch_compat import FX_CONSTANT_PREFIX
from manyhands.errors import BadInput
from manyhands.operators.operator import Operator
from manyhands.parallelism.common.inspection import PARTITIONED_LAYER_PACKAGES, collect_tensors, get_path_prefixes
from manyhands.parallelism.pipeline.splitting.model_parts import ModelParts, match_training_mode
from manyhands.parallelism.pipeline.splitting.traceable_transformers import TRACEABLE_FORWARDS

TRACING_HINT = (
    "A model that can be traced is an nn.Sequential, or has a forward of one argument without branches that depend on "
    "its values."
)


def trace_forward(model: nn.Module, into: Sequence[str] | None) -> tuple[fx.Graph, dict[str, str]]:
    """Trace a model with `torch.fx`; return its graph and a map from each untraceable module's name to the reason."""
    name = type(model).__name__
    defaults = {}
    parameters = list(inspect.signature(model.forward).parameters.values())
    for p in parameters[1:]:
        if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD):
            raise BadInput(f"{name} cannot be split: its forward takes {p.name} beside the inputs. {TRACING_HINT}")
        if p.default is not p.empty:
            defaults[p.name] = p.default
    leaves: dict[str, str] = {}  # modules left whole, and why
    while True:
        graphs = []
        try:
            for mode in (False, True):
                tracer = _StageTracer(leaves, into)
                graphs.append(_trace_probe(model, tracer, defaults, training=mode))
        except Exception as e:
            reason = str(e).partition("\n")[0]
            if tracer.failed:
                leaves[tracer.failed] = reason
                continue
            raise BadInput(
                f"{name} cannot be split: torch.fx cannot trace its forward ({reason}). {TRACING_HINT}"
            ) from e
        differing = _find_first_difference(*graphs)
        if differing is None:
            return graphs[1], leaves
        if not differing[1]:
            raise BadInput(
                f"{name} cannot be split: its forward does something else in training than in evaluation, outside of "
                f"its modules ({differing[0]}). Use a module for it, such as nn.Dropout for functional.dropout."
            )
        leaves[differing[1]] = f"it does something else in training than in evaluation: {differing[0]}"


def _trace_probe(model: nn.Module, tracer: fx.Tracer, defaults: dict[str, Any], *, training: bool) -> fx.Graph:
    """Trace a probe of the model. Tensors that torch.fx stores in it as constants go into their nodes' ``meta``."""
    held = collect_tensors([vars(module) for module in model.modules()])
    with probe((model, held)) as (twin, copies), _record_len_calls():
        twin.train(training)
        graph = tracer.trace(twin, concrete_args=defaults or None)
        originals = dict(zip(map(id, copies), held, strict=True))
        for node in graph.nodes:
            if node.op == "get_attr" and node.target.startswith(FX_CONSTANT_PREFIX):
                constant = getattr(twin, node.target)
                node.meta["constant"] = originals.get(id(constant), constant)
    return _remove_fixed_arguments(graph)


class _StageTracer(fx.Tracer):
    """A tracer that treats given modules as leaves and records the module in which tracing failed."""

    def __init__(self, leaves: Collection[str], into: Sequence[str] | None) -> None:
        super().__init__()
        self._leaf_modules = leaves
        self._split_points = into
        self.failed = ""

    def is_leaf_module(self, m: nn.Module, module_qualified_name: str) -> bool:
        """Return whether a module is kept whole rather than traced into: torch's and manyhands' own layers, modules
        known to be untraceable, and modules that contain no split point.
        """
        if self._split_points is not None and not any(
            name.startswith(f"{module_qualified_name}.") for name in self._split_points
        ):
            return True
        if module_qualified_name in self._leaf_modules or type(m) in TRACEABLE_FORWARDS:
            return module_qualified_name in self._leaf_modules
        is_library_layer = isinstance(m, Operator) or type(m).__module__.startswith(PARTITIONED_LAYER_PACKAGES)
        return is_library_layer or super().is_leaf_module(m, module_qualified_name)

    def call_module(self, m: nn.Module, forward: Any, args: Any, kwargs: Any) -> Any:
        """Trace a call, substituting traceable transformer forwards, and record the innermost module that fails."""
        if type(m) in TRACEABLE_FORWARDS:
            forward = functools.partial(TRACEABLE_FORWARDS[type(m)], m)
        is_given_empty = any(isinstance(x, list | dict) and not x for x in (*args, *kwargs.values()))
        if is_given_empty and self.is_leaf_module(m, self.path_of_module(m)):
            raise ValueError("it passes an empty container, which a trace would take to stay empty")
        try:
            return super().call_module(m, forward, args, kwargs)
        except Exception:
            self.failed = self.failed or self.path_of_module(m)
            raise


@contextlib.contextmanager
def _record_len_calls() -> Iterator[None]:
    """Record ``len`` of a traced value as an operation.

    Python accepts only an integer from ``len``, which torch.fx does not have.
    """
    builtin_len = builtins.len

    def recorded_len(x: Any) -> Any:
        return (
            x.tracer.create_proxy("call_function", builtin_len, (x,), {}) if isinstance(x, fx.Proxy) else builtin_len(x)
        )

    builtins.len = recorded_len
    try:
        yield
    finally:
        builtins.len = builtin_len


def _find_first_difference(evaluating: fx.Graph, training: fx.Graph) -> tuple[str, str] | None:
    """Return the first difference between two graphs of one model: the operation, and the module that contains it.

    The module is "" for the model's own forward.
    """
    pairs = itertools.zip_longest(evaluating.nodes, training.nodes)
    for a, b in pairs:
        if a is None or b is None or _describe_node(a) != _describe_node(b):
            node = b if b is not None else a
            inside = list(node.meta.get("nn_module_stack", {}))
            return _get_target_name(node.target), inside[-1] if inside else ""
    return None


def _describe_node(node: fx.Node) -> tuple[str, str, str, str, int]:
    # A constant that each trace computes anew may depend on a buffer or on random numbers, so identity counts.
    return node.op, _get_target_name(node.target), str(node.args), str(node.kwargs), id(node.meta.get("constant"))


def _get_target_name(target: Any) -> str:
    return str(getattr(target, "__name__", target))


def _remove_fixed_arguments(graph: fx.Graph) -> fx.Graph:
    """Remove from a traced graph all arguments but the first, with the checks that they equal their defaults."""

    def erase(node: fx.Node) -> None:
        for user in list(node.users):
            erase(user)
        graph.erase_node(node)

    for argument in [n for n in graph.nodes if n.op == "placeholder"][1:]:
        erase(argument)
    return graph


class TracedParts(ModelParts):
    """A model traced by `torch.fx`, as consecutive groups of operations (parts) between which stages may begin. Each
    part begins with a module's first operation.
    """

    def __init__(self, model: nn.Module, into: Sequence[str] | None = None) -> None:
        """Trace ``model``.

        ``into`` names the modules to split before; modules that contain none of them stay leaves. None traces all.
        """
        self.model = model
        graph, self.untraceable = trace_forward(model, into)
        self._nodes = [n for n in graph.nodes if n.op not in ("placeholder", "output")]
        self._input = next(n for n in graph.nodes if n.op == "placeholder")
        self._output = next(n for n in graph.nodes if n.op == "output")
        self.names = []
        self.starts = {}
        self._first_nodes: list[int] = []  # the node with which each part begins
        for at, node in enumerate(self._nodes):
            self._maybe_start_part(at, node)
        if not self.names:
            raise BadInput(f"{type(model).__name__} cannot be split: its forward uses no module or parameter.")
        self._first_nodes[0] = 0  # what comes before the first module belongs to it
        self._node_index = {n: at for at, n in enumerate(self._nodes)} | {
            self._input: -1,
            self._output: len(self._nodes),
        }

    def _maybe_start_part(self, at: int, node: fx.Node) -> None:
        """Start a new part of the traced model if this graph node is the first operation of a module."""
        if node.op not in ("call_module", "get_attr"):
            return
        paths = get_path_prefixes(str(node.target))
        new = [p for p in (paths[:-1] if node.op == "get_attr" else paths) if p not in self.starts]
        if new:
            self.starts |= dict.fromkeys(new, len(self.names))
            lists = (nn.ModuleList, nn.ModuleDict)
            self.names.append(next(n for n in new if not isinstance(self.model.get_submodule(n), lists)))
            self._first_nodes.append(at)

    def build_module(self, lo: int, hi: int) -> nn.Module:
        """Build an `fx.GraphModule` that runs the model's parts ``[lo, hi)`` with the model's own submodules."""
        start = self._first_nodes[lo]
        stop = self._first_nodes[hi] if hi < len(self) else len(self._nodes)
        graph = fx.Graph()
        copies: dict[fx.Node, fx.Node] = {}
        received = self._find_live_nodes(start)
        value = graph.placeholder("value")
        for k, node in enumerate(received):
            copies[node] = value if len(received) == 1 else graph.call_function(operator.getitem, (value, k))

        def copy_node(node: fx.Node) -> fx.Node:
            if node not in copies:  # fetched or computed again rather than handed over
                assert _is_derived(node) or self._node_index[node] >= start
                copies[node] = graph.node_copy(node, copy_node)
            return copies[node]

        for node in self._nodes[start:stop]:
            if not _is_derived(node):  # derived nodes are added when another needs them
                copy_node(node)
        if stop == len(self._nodes):
            graph.output(fx.map_arg(self._output.args[0], copy_node))
        else:
            outputs = [copy_node(node) for node in self._find_live_nodes(stop)]
            graph.output(outputs[0] if len(outputs) == 1 else tuple(outputs))
        root = nn.Module()
        vars(root).update(
            vars(self.model), **{n.target: n.meta["constant"] for n in graph.nodes if "constant" in n.meta}
        )
        return match_training_mode(fx.GraphModule(root, graph, type(self.model).__name__), self.model)

    def _find_live_nodes(self, at: int) -> list[fx.Node]:
        """Return, in order, the graph nodes whose values cross a stage boundary placed before node index ``at``."""
        if at == 0:
            return [self._input]
        needed: set[fx.Node] = set()
        seen: set[fx.Node] = set()
        stack = [n for user in (*self._nodes[at:], self._output) for n in user.all_input_nodes]
        while stack:
            node = stack.pop()
            if node not in seen:
                seen.add(node)
                if _is_derived(node):
                    stack += node.all_input_nodes
                elif self._node_index[node] < at:
                    needed.add(node)
        return sorted(needed, key=self._node_index.__getitem__)


def _is_derived(node: fx.Node) -> bool:
    """Return whether a stage obtains a graph node's value itself instead of receiving it from the previous stage: a
    parameter, a buffer, or a function of shapes alone.
    """
    if node.op == "get_attr" or (node.op == "call_method" and node.target in ("size", "dim")):
        return True
    if node.op != "call_function":
        return False
    if node.target is getattr:
        return node.args[1] in ("shape", "device", "dtype")
    if node.target is len:
        return True
    arithmetic = getattr(node.target, "__module__", "") == "_operator"
    return (
        arithmetic
        and bool(node.all_input_nodes)
        and all(_is_derived(n) and n.op != "get_attr" for n in node.all_input_nodes)
    )
