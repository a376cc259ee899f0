"""The replica for AMPNet: a batch's instances pass through a graph, and this worker's nodes update on the way.

Every parameter belongs to one node and every node to one rank of the pipeline axis, so nothing is replicated and
nothing averaged. A node updates by applying the user's optimizer to its own part of the flat buffers.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands.errors import NonFiniteLoss
from manyhands.interfaces import Batch, Ready
from manyhands.literature.ampnet.graph import Graph, modules_of, rows_in
from manyhands.literature.ampnet.runtime import Runtime
from manyhands.literature.ampnet.strategy import AMPNet
from manyhands.parallelism.pipeline.evaluation import Answering
from manyhands.parallelism.pipeline.replica import keep_stages
from manyhands.replica.data_replica import DataReplica


class _Part(NamedTuple):
    """Parameters of a node that are adjacent in a flat buffer, each with its view of the gradient buffer."""

    piece: int
    lo: int
    hi: int
    places: list[tuple[nn.Parameter, Tensor]]


class GraphReplica(DataReplica):
    """`DataReplica` of the parameters of this rank's nodes. Collective over the mesh's pipeline axis.

    ``graph`` holds ``model``'s modules (it may be the model); ``place`` is the rank of each node. Before the optimizer
    is created, `keep_nodes` removes the parameters of other ranks' nodes.
    """

    supports_collected_gradients = False

    def __init__(
        self, *arguments: Any, graph: Graph, place: Mapping[str, int], strategy: AMPNet, **options: Any
    ) -> None:
        super().__init__(*arguments, divided=frozenset({"pipeline"}), **options)
        group = self._comm.over(frozenset({"pipeline"}))
        self.watching = False  # a node that no instance has visited is not updated
        self.runtime = Runtime(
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
        self.answering = Answering(self.model, [graph], lambda inputs: self.runtime.answer(inputs, rows_in(inputs)))
        self._parts = {name: self._parts_of(graph.get_submodule(name)) for name in self.runtime.learning}

    def _parts_of(self, module: nn.Module) -> list[_Part]:
        """Return a node's slices of the flat buffers; there is one if its parameters share an optimizer group and a
        dtype.
        """
        own_parameters = {id(p) for p in module.parameters()}
        parts: list[_Part] = []
        for i, spans in enumerate(self.spans):
            for s in spans:
                if id(s.parameter) not in own_parameters:
                    continue
                assert s.parameter.grad is not None, "a replica has laid it out"
                entry = s.parameter, s.parameter.grad
                if parts and parts[-1].piece == i and parts[-1].hi == s.start:
                    parts[-1] = _Part(i, parts[-1].lo, s.stop, [*parts[-1].places, entry])
                else:
                    parts.append(_Part(i, s.start, s.stop, [entry]))
        return parts

    def _update_node(self, name: str, num_gradients: int) -> None:
        """Apply the user's optimizer to the mean of a node's gradients, and set them to zero."""
        t0 = time.perf_counter()
        for part in self._parts[name]:
            gradients = []
            for parameter, view in part.places:
                gradient = parameter.grad
                if gradient is None or gradient.is_sparse:  # no instance has needed it, or only some rows
                    gradient = view if gradient is None else view.add_(gradient)
                if num_gradients > 1:
                    gradient.div_(num_gradients)
                if self._l2:
                    gradient.add_(parameter.data, alpha=self._l2)
                gradients.append(gradient)
            self._updates.of(part.piece, part.lo, part.hi)(gradients)
            for (parameter, view), gradient in zip(part.places, gradients, strict=True):
                if gradient is view:
                    view.zero_()
                parameter.grad = None
        self.update_s += time.perf_counter() - t0

    @contextlib.contextmanager
    def _gathering(self) -> Iterator[None]:
        """Leave a first gradient where autograd creates it, and copy gradients to the flat buffers only on exit.

        This saves three passes over a node's parameters for each update: to set them to zero, to add and to read again.
        """
        for parameter in self._left_out:
            parameter.grad = None
        for name, parts in self._parts.items():
            for parameter, view in (view for part in parts for view in part.places):
                parameter.grad = view if self.runtime.learning[name].gathered else None
        yield
        for parts in self._parts.values():
            for parameter, view in (view for part in parts for view in part.places):
                if parameter.grad is not None and parameter.grad is not view:
                    view.copy_(parameter.grad.to_dense() if parameter.grad.is_sparse else parameter.grad)
                parameter.grad = view

    def gradients(self, batch: Batch, ready: Ready | None = None) -> tuple[Tensor, float]:
        """Run all instances of the batch forward and backward, while the nodes update. Collective.

        Unlike `Replica.gradients` it leaves in the flat buffers only the gradients accumulated for later updates.
        Raises `NonFiniteLoss` on all ranks if an instance's loss was not finite; that instance has changed nothing.
        """
        t0 = time.perf_counter()
        waited = self._comm.counters.wait_s
        updated = self.update_s
        self._whole.begin(batch)
        with self._whole, self._gathering():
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

    def update_state(self) -> dict[str, Any]:
        """Return the gradients and counts accumulated since each node's last update; nothing else outlives a step."""
        return {
            "gathered": {name: [x.updates, x.gathered, x.stalest] for name, x in self.runtime.learning.items()},
            "gradients": [piece.grad.clone() for piece in self.pieces],
        }

    def load_update_state(self, state: Mapping[str, Any]) -> None:
        for name, counts in state["gathered"].items():
            node = self.runtime.learning[name]
            node.updates, node.gathered, node.stalest = counts
        for piece, gradient in zip(self.pieces, state["gradients"], strict=True):
            piece.grad.copy_(gradient)


def keep_nodes(model: nn.Module, graph: Graph, place: Mapping[str, int], rank: int) -> None:
    """Remove from ``model`` the parameters and buffers of nodes on other ranks."""
    own_modules = [module for name, module in modules_of(graph).items() if place[name] == rank]
    keep_stages(model, {rank: nn.ModuleList(own_modules)})
