"""The replica for AMPNet: a batch's instances pass through a graph, and this worker's nodes update on the way.

Every parameter belongs to one node and every node to one rank of the pipeline axis, so nothing is replicated and
nothing averaged. A node updates by applying the user's optimizer to its own part of the flat buffers.
"""

import contextlib
import time
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands.errors import NonFiniteLoss
from manyhands.parallel.interfaces import Batch, GradientReadyHook
from manyhands.parallel.partitions.pipeline.replica import PipelineEvalModule, keep_stages
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.research.literature.ampnet.graph import Graph, count_samples, get_node_modules
from manyhands.research.literature.ampnet.runtime import GraphRuntime
from manyhands.research.literature.ampnet.strategy import AMPNet


class _NodeSlice(NamedTuple):
    """Parameters of a node that are adjacent in a flat buffer, each with its view of the gradient buffer."""

    piece: int
    lo: int
    hi: int
    gradient_views: list[tuple[nn.Parameter, Tensor]]


class GraphReplica(DataReplica):
    """A `DataReplica` that holds only this rank's AMPNet nodes. Collective over the mesh's pipeline axis.

    ``graph`` holds ``model``'s modules (it may be the model); ``place`` is the rank of each node. Before the optimizer
    is created, `keep_nodes` removes the parameters of other ranks' nodes.
    """

    def __init__(
        self, *arguments: Any, graph: Graph, place: Mapping[str, int], strategy: AMPNet, **options: Any
    ) -> None:
        super().__init__(*arguments, divided=frozenset({"pipeline"}), **options)
        group = self._comm.get_axis_group(frozenset({"pipeline"}))
        self.watching = False  # a node that no instance has visited is not updated
        self.runtime = GraphRuntime(
            graph,
            place,
            group,
            loss=self.loss,
            update=self._update_node,
            max_active_keys=strategy.max_active_keys,
            min_update_frequency=strategy.min_update_frequency,
            samples=strategy.samples,
            autocast=self._autocast,
        )
        self.staleness = self.runtime.staleness
        self.inference_model = PipelineEvalModule(
            self.model, [graph], lambda inputs: self.runtime.evaluate(inputs, count_samples(inputs))
        )
        self._node_slices = {
            name: self._find_slices(graph.get_submodule(name)) for name in self.runtime.update_trackers
        }

    def _find_slices(self, module: nn.Module) -> list[_NodeSlice]:
        """Return a node's slices of the flat buffers; there is one if its parameters share an optimizer group and a
        dtype.
        """
        own_parameters = {id(p) for p in module.parameters()}
        parts: list[_NodeSlice] = []
        for i, spans in enumerate(self.spans):
            for s in spans:
                if id(s.parameter) not in own_parameters:
                    continue
                assert s.parameter.grad is not None, "a replica has laid it out"
                entry = s.parameter, s.parameter.grad
                if parts and parts[-1].piece == i and parts[-1].hi == s.start:
                    parts[-1] = _NodeSlice(i, parts[-1].lo, s.stop, [*parts[-1].gradient_views, entry])
                else:
                    parts.append(_NodeSlice(i, s.start, s.stop, [entry]))
        return parts

    def _update_node(self, name: str, num_gradients: int) -> None:
        """Apply the user's optimizer to the mean of a node's gradients, and set them to zero."""
        t0 = time.perf_counter()
        for part in self._node_slices[name]:
            gradients = []
            for parameter, view in part.gradient_views:
                gradient = parameter.grad
                if gradient is None or gradient.is_sparse:  # no instance has needed it, or only some rows
                    gradient = view if gradient is None else view.add_(gradient)
                if num_gradients > 1:
                    gradient.div_(num_gradients)
                if self._l2:
                    gradient.add_(parameter.data, alpha=self._l2)
                gradients.append(gradient)
            self._updates.get_slice(part.piece, part.lo, part.hi)(gradients)
            for (parameter, view), gradient in zip(part.gradient_views, gradients, strict=True):
                if gradient is view:
                    view.zero_()
                parameter.grad = None
        self.update_s += time.perf_counter() - t0

    @contextlib.contextmanager
    def _defer_gradient_copies(self) -> Iterator[None]:
        """Let autograd allocate each parameter's gradient, and copy gradients into the flat buffers only on exit.

        This saves three passes over a node's parameters for each update: to set them to zero, to add and to read again.
        """
        for parameter in self._unoptimized:
            parameter.grad = None
        for name, parts in self._node_slices.items():
            for parameter, view in (view for part in parts for view in part.gradient_views):
                parameter.grad = view if self.runtime.update_trackers[name].gathered else None
        yield
        for parts in self._node_slices.values():
            for parameter, view in (view for part in parts for view in part.gradient_views):
                if parameter.grad is not None and parameter.grad is not view:
                    view.copy_(parameter.grad.to_dense() if parameter.grad.is_sparse else parameter.grad)
                parameter.grad = view

    def gradients(self, batch: Batch, ready: GradientReadyHook | None = None) -> tuple[Tensor, float]:
        """Run all instances of the batch forward and backward, while the nodes update. Collective.

        Unlike `Replica.gradients` it leaves in the flat buffers only the gradients accumulated for later updates.
        Raises `NonFiniteLoss` on all ranks if an instance's loss was not finite; that instance has changed nothing.
        """
        t0 = time.perf_counter()
        waited = self._comm.counters.wait_s
        updated = self.update_s
        self._whole_batch.begin(batch)
        with self._whole_batch, self._defer_gradient_copies():
            loss, finite = self.runtime.train(batch.inputs, batch.target, batch.count)
        waited = self._comm.counters.wait_s - waited
        updated = self.update_s - updated
        self.compute_s += time.perf_counter() - t0 - waited - updated
        if self.observe is not None:
            self.observe("compute", t0)
        if not finite:
            raise NonFiniteLoss(self._comm.step)
        self.count = float(batch.count)
        return torch.tensor(loss, dtype=torch.float64), self.count

    def get_update_state(self) -> dict[str, Any]:
        """Return the gradients and counts accumulated since each node's last update; nothing else outlives a step."""
        return {
            "gathered": {
                name: [x.updates, x.gathered, x.max_staleness] for name, x in self.runtime.update_trackers.items()
            },
            "gradients": [piece.grad.clone() for piece in self.pieces],
        }

    def load_update_state(self, state: Mapping[str, Any]) -> None:
        for name, counts in state["gathered"].items():
            node = self.runtime.update_trackers[name]
            node.updates, node.gathered, node.max_staleness = counts
        for piece, gradient in zip(self.pieces, state["gradients"], strict=True):
            piece.grad.copy_(gradient)


def keep_nodes(model: nn.Module, graph: Graph, place: Mapping[str, int], rank: int) -> None:
    """Remove from ``model`` the parameters and buffers of nodes on other ranks."""
    own_modules = [module for name, module in get_node_modules(graph).items() if place[name] == rank]
    keep_stages(model, {rank: nn.ModuleList(own_modules)})
