"""AMPNet's runtime: nodes on ranks, messages between them, a controller that admits instances (Gaunt et al. 2017).

Each rank owns some nodes and processes the messages that have come for them. Gradients come first, because they free
memory and update parameters, while other messages need more memory. Messages between nodes of one rank go through a
queue, others are sent. Rank 0 is the controller: it owns the sources, and admits an instance while fewer than
``max_active_keys`` are in flight. An instance is over when all its messages are back. No node waits for another one's
update.

*Guarantee*: with one active key the instances go through one after the other, as in one process: bit for bit the same
parameters wherever nodes lie. *Approximation* with more: gradients are stale, within a bound. A race then decides
which messages see which parameters (on `simulated`, virtual time decides).

Payload per instance: activations forward and gradients backward along the edges between ranks; their size depends on
the data; counted as ``cut``. Memory: activations of at most ``max_active_keys`` instances, and until a batch is over
those messages that the transport did not take at once (gloo and mpi; on shared memory those that found no room).
"""

import contextlib
import math
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.communication.communicator import DONE, Communicator, Work
from manyhands.errors import BadInput, CommunicationError, Deadlock
from manyhands.parallel.interfaces import slice_samples
from manyhands.parallel.replica.backward import backward
from manyhands.research.literature.ampnet import wire
from manyhands.research.literature.ampnet.graph import (
    Graph,
    Port,
    check_instance_size,
    get_node_modules,
    get_output_tensor,
)
from manyhands.research.literature.ampnet.message import Message, State
from manyhands.research.literature.ampnet.nodes import NodeStore
from manyhands.research.literature.ampnet.wire import Parcel, ParcelKind

#: The number of updates that the log keeps; counts include all.
MAX_LOGGED_UPDATES = 10_000


class _Destination(NamedTuple):
    """The rank, node and port at one end of an edge."""

    rank: int
    node: str
    port: int


@dataclass
class _MessageRoutes:
    """The destination of each graph edge in one direction (forward or backward), and this rank's message queue."""

    kind: ParcelKind
    targets: list[_Destination]
    queue: deque[tuple[int, Message]] = field(default_factory=deque)


@dataclass
class _InstanceBatch:
    """The batch being processed, split into instances (groups of samples), with their progress and loss so far."""

    inputs: Any
    target: Any
    bounds: list[tuple[int, int]]
    learning: bool
    admitted: int = 0
    active: dict[int, int] = field(default_factory=dict)  # key → messages of it that are not back yet; on rank 0
    may_admit: bool = True  # whether another instance may fit in: one has ended since
    arrived: set[int] = field(default_factory=set)  # keys whose outputs have come; where the loss is
    outputs: dict[int, Tensor] = field(default_factory=dict)  # outputs by key; where the loss is
    loss: float = 0.0
    finite: bool = True


class GraphRuntime:
    """Runs this rank's nodes of an AMPNet graph. All ranks create one, with the same graph and node placement, and make
    the same calls.

    - ``place``: the rank of each node; sources lie on rank 0.
    - ``loss``: the task's loss, needed where the loss node is.
    - ``update(node, gathered)``: apply the mean of that many accumulated gradients and set them to zero.
    - ``samples``: the number of samples in an instance; the last one of a batch may have fewer. An instance's loss is a
      mean over them and counts as one gradient.
    - ``autocast``: entered around every forward of a module.
    """

    def __init__(
        self,
        graph: Graph,
        place: Mapping[str, int],
        comm: Communicator,
        *,
        loss: Callable[[Any, Any], Any] | None = None,
        update: Callable[[str, int], None],
        max_active_keys: int = 4,
        min_update_frequency: int = 1,
        samples: int = 1,
        autocast: Callable[[], AbstractContextManager[Any]] = contextlib.nullcontext,
    ) -> None:
        _validate_placement(graph, place, comm, samples)
        self.graph = graph
        self.place = dict(place)
        self.loss = loss
        self.max_active_keys = max_active_keys
        self.samples = samples
        self.update_trackers = {
            name: NodeUpdateTracker(name, max_active_keys, min_update_frequency)
            for name in graph.trainable_nodes
            if place[name] == comm.rank
        }
        #: The newest updates of this rank's nodes, and the number of all updates by staleness.
        self.updates: deque[NodeUpdate] = deque(maxlen=MAX_LOGGED_UPDATES)
        self.staleness: Counter[int] = Counter()
        #: The most instances that were in flight at once; on rank 0.
        self.peak_active = 0
        self._comm = comm
        self._update = update
        self._autocast = autocast
        self._loss_node = graph.loss
        self._loss_rank = place[graph.loss]
        self._sources = graph.sources
        self._modules = get_node_modules(graph)
        self._forward = _MessageRoutes(
            ParcelKind.FORWARD, [_Destination(place[e.end.node], *e.end) for e in graph.edges]
        )
        self._backward = _MessageRoutes(
            ParcelKind.BACKWARD, [_Destination(place[e.start.node], *e.start) for e in graph.edges]
        )
        # By node and port: the edge.
        self._out = {
            name: [graph.leaving[Port(name, i)] for i in range(n.num_outputs)] for name, n in graph.nodes.items()
        }
        self._in = {name: [graph.coming[Port(name, i)] for i in range(n.num_inputs)] for name, n in graph.nodes.items()}
        self._stores: dict[str, NodeStore] = {}
        self._sent: list[Work] = []
        self._ended = False
        self._batch = _InstanceBatch(None, None, [], learning=False)

    def train(self, inputs: Any, target: Any, count: int) -> tuple[float, bool]:
        """Train on a batch, split into instances that pass through the graph. Collective; all ranks get the result.

        Every rank passes the batch: rank 0 reads the inputs, and the rank of the loss reads the target. When this
        returns, no node holds anything of any instance. An instance whose loss is not finite sends no gradient back.
        Returns the instances' mean loss, weighted by their samples, and whether all were finite.
        """
        self._run(_InstanceBatch(inputs, target, self._split_instances(count, self.samples), learning=True))
        result = torch.tensor([self._batch.loss / (count or 1), float(self._batch.finite)], dtype=torch.float64)
        with self._comm.count_as("control"):
            self._comm.broadcast(result, self._loss_rank).wait()
        return float(result[0]), bool(result[1])

    def evaluate(self, inputs: Any, count: int) -> Tensor:
        """Run a batch forward only, and return its outputs, concatenated along dim 0, on every rank. Collective."""
        self._run(
            _InstanceBatch(
                inputs, None, self._split_instances(count, count if self.graph.batched else 1), learning=False
            )
        )
        comm = self._comm
        outputs = self._batch.outputs
        if comm.rank != self._loss_rank:
            with self._explain_communication_errors():
                (output,) = wire.receive(comm, self._loss_rank).message.payload
            assert output is not None
            return output
        output = torch.cat([outputs[key] for key in range(len(outputs))])
        parcel = Parcel(ParcelKind.OUTPUT, wire.NO_EDGE, Message((output,), State(0)))
        works = [work for p in range(comm.size) if p != comm.rank for work in wire.send(comm, p, parcel)]
        for work in works:
            work.wait()
        return output

    @staticmethod
    def _split_instances(count: int, samples: int) -> list[tuple[int, int]]:
        return [(lo, min(lo + samples, count)) for lo in range(0, count, samples or 1)]

    # -- the loop ------------------------------------------------------------------------------------------------------

    def _run(self, batch: _InstanceBatch) -> None:
        self._batch = batch
        self._ended = False
        self._stores = {
            name: NodeStore(learning=batch.learning) for name, owner in self.place.items() if owner == self._comm.rank
        }
        with self._explain_communication_errors(), torch.no_grad():  # modules and the loss turn autograd on
            while True:
                if batch.may_admit and self._comm.rank == 0:
                    self._admit()
                if self._ended:
                    break
                self._process_next()
            for work in self._sent:
                work.wait()
            self._comm.barrier()  # else the next batch's first message might overtake the end of this one
        self._sent.clear()
        leftovers = [f"{name} {store.describe_pending()}" for name, store in self._stores.items() if not store.is_empty]
        for edge, message in self._forward.queue:
            leftovers.append(f"{message.state} is still on its way to {self._forward.targets[edge].node}")
        if leftovers:
            self._forward.queue.clear()
            raise BadInput(
                f"All instances have ended, but {'; '.join(leftovers)}. All messages of an instance must be joined "
                "into the one that reaches the loss."
            )

    def _process_next(self) -> None:
        """Receive pending messages and process one, gradients first; if none is queued, wait for one."""
        received = False
        while self._comm.size > 1 and wire.has_message(self._comm):
            self._receive()
            received = True
        direction = self._backward if self._backward.queue else self._forward
        if not direction.queue:
            if self._comm.size == 1:
                raise Deadlock("no message is on its way")
            if not received:  # one that came may have signaled that an instance, or all, are over
                self._receive()
            return
        edge, message = direction.queue.popleft()
        _, name, port = direction.targets[edge]
        process = self._process_message if direction is self._forward else self._process_gradient
        try:
            process(name, port, message)
        except Exception as e:
            _annotate_error(e, name, message.state)
            raise

    def _admit(self) -> None:
        """Start new instances up to the in-flight limit; once all have ended, notify the other ranks. Rank 0 only."""
        batch = self._batch
        batch.may_admit = False
        while batch.admitted < len(batch.bounds) and len(batch.active) < self.max_active_keys:
            key = batch.admitted
            batch.admitted += 1
            batch.active[key] = len(self._sources) if batch.learning else 1
            self.peak_active = max(self.peak_active, len(batch.active))
            inputs = slice_samples(batch.inputs, *batch.bounds[key])
            for name, source in self._sources.items():
                try:
                    message = source.make_message(key, inputs)
                except Exception as e:
                    _annotate_error(e, name, State(key))
                    raise
                self._send(self._forward, self._out[name][0], message)
        if not batch.active:
            self._ended = True
            for p in range(1, self._comm.size):
                self._post(p, Parcel(ParcelKind.END, wire.NO_EDGE, Message((), State(0))))

    def _count_returned(self, key: int) -> None:
        """Count one of an instance's messages as finished, and retire the instance after its last. A message is
        finished when its gradient is back at the source or, in evaluation, when the output is computed.
        """
        active = self._batch.active
        active[key] -= 1
        if active[key] == 0:
            del active[key]
            self._batch.may_admit = True

    # -- messages ------------------------------------------------------------------------------------------------------

    def _process_message(self, name: str, port: int, message: Message) -> None:
        """Let one of this rank's nodes process a message."""
        if name == self._loss_node:
            self._process_output(self._in[name][port], message)
            return
        node = self.graph.nodes[name]
        store = self._stores[name]
        if name in self._modules:
            with self._autocast():
                sent = node.forward(port, message, store)
            if store.learning and name in self.update_trackers:
                self.update_trackers[name].count_forward(message.state)
        else:
            sent = node.forward(port, message, store)
        for next_port, outgoing in sent:
            self._send(self._forward, self._out[name][next_port], outgoing)

    def _process_gradient(self, name: str, port: int, message: Message) -> None:
        """Let one of this rank's nodes process a gradient."""
        if name in self._sources:
            self._count_returned(message.state.key)
            return
        gradients = self.graph.nodes[name].backward(port, message, self._stores[name])
        if name in self.update_trackers:
            self._record_backward(name, message)
        for next_port, gradient in gradients:
            self._send(self._backward, self._in[name][next_port], gradient)

    def _record_backward(self, name: str, message: Message) -> None:
        has_gradient = any(g is not None for g in message.payload)
        update = self.update_trackers[name].count_backward(message.state, gradient=has_gradient)
        if update is not None:
            self._update(name, update.gathered)
            self.updates.append(update)
            self.staleness[update.staleness] += 1

    def _process_output(self, edge: int, message: Message) -> None:
        """Compute an output's loss and send back its gradient; in evaluation, store the output."""
        batch = self._batch
        key = message.state.key
        output = get_output_tensor(message)
        if key in batch.arrived:
            raise BadInput(
                f"instance {key} reaches the loss again: it must reach it once, with one output, which may have "
                "several rows."
            )
        batch.arrived.add(key)
        if not batch.learning:
            batch.outputs[key] = output
            if self._comm.rank == 0:
                self._count_returned(key)
            else:
                self._post(0, Parcel(ParcelKind.ANSWERED, wire.NO_EDGE, Message((), State(key))))
            return
        lo, hi = batch.bounds[key]
        leaf = output.detach().requires_grad_(output.requires_grad)
        assert self.loss is not None, "checked when the runtime was made"
        with torch.enable_grad(), self._autocast():
            objective = _to_objective(self.loss(leaf, slice_samples(batch.target, lo, hi)))
        value = objective.item()
        batch.loss += value * (hi - lo)
        if not math.isfinite(value):
            batch.finite = False
        elif objective.requires_grad:
            backward(objective)
        self._send(self._backward, edge, Message((leaf.grad,), message.state))

    def _send(self, direction: _MessageRoutes, edge: int, message: Message) -> None:
        """Send a message along its edge, or a gradient back along it."""
        rank = direction.targets[edge].rank
        if rank == self._comm.rank:
            direction.queue.append((edge, message))
        else:
            self._post(rank, Parcel(direction.kind, edge, message))

    def _post(self, rank: int, parcel: Parcel) -> None:
        self._sent += [work for work in wire.send(self._comm, rank, parcel) if work is not DONE]

    def _receive(self) -> None:
        """Receive a message, waiting for it if none is here."""
        kind, edge, message = wire.receive(self._comm)
        if kind is ParcelKind.FORWARD:
            self._forward.queue.append((edge, message))
        elif kind is ParcelKind.BACKWARD:
            self._backward.queue.append((edge, message))
        elif kind is ParcelKind.ANSWERED:
            self._count_returned(message.state.key)
        else:
            assert kind is ParcelKind.END, "outputs are received by name"
            self._ended = True

    # -- errors --------------------------------------------------------------------------------------------------------

    def _describe_pending(self) -> str:
        for name, store in self._stores.items():
            if not store.is_empty:
                return f"node {name} {store.describe_pending()}"
        if self._batch.active:
            return f"instance {next(iter(self._batch.active))} has not ended"
        return "no node holds anything"

    @contextlib.contextmanager
    def _explain_communication_errors(self) -> Iterator[None]:
        """Add what this rank was waiting for to the message of a communication error."""
        try:
            yield
        except CommunicationError as e:
            e.args = (f"{e} (ampnet, rank {self._comm.rank}: {self._describe_pending()})",)
            raise


def _annotate_error(error: Exception, name: str, state: State) -> None:
    """Add the AMPNet node's name to a `BadInput`, or a note with node and instance to a non-communication error."""
    if isinstance(error, BadInput):
        error.args = (f"node {name}: {error}",)
    elif not isinstance(error, CommunicationError):
        error.add_note(f"in node {name} of an ampnet graph, {state}")


def _to_objective(result: Any) -> Tensor:
    """Convert a loss function's result to the scalar to differentiate: the mean, or the sum if it has no count."""
    if isinstance(result, Tensor):
        return result
    total, count = result
    objective: Tensor = total if count is None else total / (float(count) or 1.0)
    return objective


def _validate_placement(graph: Graph, place: Mapping[str, int], comm: Communicator, samples: int) -> None:
    if set(place) != set(graph.nodes) or not set(place.values()) <= set(range(comm.size)):
        raise BadInput(
            f"Nodes {', '.join(sorted(place))} are placed on ranks {sorted(set(place.values()))}: each of the nodes "
            f"{', '.join(graph.nodes)} needs one rank, from 0 to {comm.size - 1}."
        )
    misplaced = [name for name in graph.sources if place[name] != 0]
    if misplaced:
        raise BadInput(
            f"Sources {', '.join(misplaced)} are not on rank 0: rank 0 admits instances, so all sources must be there."
        )
    check_instance_size(graph, samples)


# -- update rule -------------------------------------------------------------------------------------------------------
# Decides when a trainable AMPNet node updates its parameters, without a barrier, and tracks gradient staleness.
#
#     accumulated ≥ min_update_frequency  ⇒  θ ← u(θ, mean of the accumulated gradients)
#
# In a loop an instance visits a node many times. Its gradient there is the sum over its visits, and counts when all of
# them are back. The same update includes visits of other instances that are back by then; each is applied once. The
# *staleness* of a visit is the number of updates between its forward and its backward. Old parameters are not kept, so
# the backward uses the current ones.
#
# *Guarantee*: no staleness exceeds ``max_active_keys``. In a graph that is the same for all instances, this follows
# from the number of instances in flight. Where some instances take many times as long as others, it does not. So an
# update waits if it would make a visit that is still in flight staler than that, and accumulates further gradients
# until the visit is back.


class NodeUpdate(NamedTuple):
    """A record of one parameter update of a graph node: its sequence number, gradient count and largest staleness."""

    node: str
    number: int
    gathered: int
    staleness: int


@dataclass
class NodeUpdateTracker:
    """Counts one trainable node's forward calls (visits), gradients and updates, and decides when an update is due."""

    name: str
    max_active_keys: int
    min_update_frequency: int
    updates: int = 0
    gathered: int = 0  # gradients since the last update
    max_staleness: int = 0  # the greatest staleness of their visits
    visits: dict[State, int] = field(default_factory=dict)  # in flight: how many updates there were before each
    visits_by_instance: Counter[int] = field(default_factory=Counter)  # visits in flight, by instance
    keys_with_gradient: set[int] = field(default_factory=set)  # instances for which a visit has brought a gradient

    def count_forward(self, state: State) -> None:
        """Record a message's forward pass through the node, with the node's update count at that time."""
        self.visits[state] = self.updates
        self.visits_by_instance[state.key] += 1

    def count_backward(self, state: State, *, gradient: bool) -> NodeUpdate | None:
        """Record a message's backward pass, with or without a gradient; return the update that is now due, if any."""
        staleness = self.updates - self.visits.pop(state)
        if gradient:
            self.max_staleness = max(self.max_staleness, staleness)
            self.keys_with_gradient.add(state.key)
        self.visits_by_instance[state.key] -= 1
        if self.visits_by_instance[state.key] == 0:
            del self.visits_by_instance[state.key]
            if state.key in self.keys_with_gradient:
                self.keys_with_gradient.remove(state.key)
                self.gathered += 1
        return self._take_due_update()

    def _take_due_update(self) -> NodeUpdate | None:
        if self.gathered < self.min_update_frequency:
            return None
        oldest = min(self.visits.values(), default=self.updates)
        if self.updates + 1 - oldest > self.max_active_keys:
            return None
        self.updates += 1
        update = NodeUpdate(self.name, self.updates, self.gathered, self.max_staleness)
        self.gathered = self.max_staleness = 0
        return update
