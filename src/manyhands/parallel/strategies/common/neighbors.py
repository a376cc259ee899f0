"""Common parts of the strategies whose workers exchange only with their neighbors in a graph.

    every ``every`` steps: send to the neighbors, receive from the neighbors, mix

A worker waits only for those from which it receives in that exchange. All messages are sent before the first is
received, so no deadlock is possible.

Every message also carries a status header. When a worker's loss is not finite, the worker stops updating, and its
headers name the exchange by which every worker will know; the graph bounds that. After that exchange all workers
synchronize and stop. Until then the worker passes on its last parameters, which are finite. The header, which includes
a scalar weight, is not counted as payload.

A worker that is killed drops out of the graph (`Strategy.survives_worker_loss`): its neighbors notice that their edges
to it are broken. No other worker needs to know, and none waits for it. The subclass decides what happens to the share
that would have crossed the edge. A message that arrived only in part is dropped.

At the next synchronization the graph is rebuilt for the remaining workers. Until then its diameter may be larger than
before, or it may be disconnected, so the exchange by which a status reaches every worker is unknown. Once a worker is
known to be lost, a stop therefore waits for that synchronization too. Headers also state whether a worker is known to
be lost. Neighbors decide by what they have exchanged, not by what one of them has learned since, so they reach the same
decision. (If a worker dies during the exchanges that spread a stop, in a graph that is not complete, the stop may reach
only some of the others. These then wait for each other until the deadline.)
"""

import functools
import math
from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from manyhands.communication import graphs
from manyhands.communication.communicator import Communicator
from manyhands.communication.graphs import Graph, MixingRound
from manyhands.errors import DamagedPayload, PeerLost, Problem
from manyhands.parallel.interfaces import Batch, Exchange, Partners, PlanContext, Replica, Strategy, Traffic
from manyhands.parallel.strategies.common.independent import IndependentWorker
from manyhands.parallel.strategies.common.option_checks import check_choice, check_integer_option


@dataclass(frozen=True)
class GraphStrategy(Strategy):
    """A strategy whose workers exchange along the edges of a graph every ``every`` steps.

    ``degree`` and ``seed`` are for random graphs. Without a degree, `graphs.default_degree` is used.
    """

    #: The names in `graphs.GRAPHS` that the strategy can use.
    choices: ClassVar[tuple[str, ...]]

    graph: str
    every: int = 1
    degree: int | None = None
    seed: int = 0

    def __post_init__(self) -> None:
        check_choice("graph", self.graph, self.choices)
        check_integer_option("every", self.every, 1, "the steps from one exchange to the next")
        check_integer_option("seed", self.seed, 0, "the seed of a random graph")
        if self.degree is not None:
            check_integer_option("degree", self.degree, 1, "the number of neighbours")
            if self.graph not in graphs.GRAPHS_WITH_DEGREE:
                raise ValueError(
                    f"degree={self.degree} with graph={self.graph}, whose degree is fixed; leave degree out"
                )

    @property
    def survives_worker_loss(self) -> bool:
        """Whether training continues after a worker is lost; true if the graph exists for any number of workers."""
        return graphs.supports_any_size(self.graph, self.degree)

    @property
    def exchange(self) -> Exchange:
        """The communication pattern: workers exchange with their neighbors in the graph every ``every`` steps."""
        return Exchange(Partners.NEIGHBOURS, self.every)

    def period(self, workers: int, steps: int) -> int:
        """Return the number of steps after which the communication pattern repeats; for the ``one_peer`` graph that is
        a full cycle through its peers, whose links are increasingly slow.
        """
        rounds = max(1, (workers - 1).bit_length()) if self.graph == "one_peer" else 1
        return self.every * rounds if self.every <= steps else 1

    def rounds(self, size: int) -> Graph:
        """Return the communication graph for ``size`` ranks, as the cycle of mixing rounds that
        exchanges go through.
        """
        return _build_graph(self.graph, size, self.degree, self.seed)

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Return the traffic of sending the whole parameter vector to each neighbor in every exchange."""
        if size == 1:
            return Traffic()
        d = len(self.rounds(size)[0].receivers(0))
        return Traffic(d * numel * itemsize, d, every=self.every)

    def exact(self, setting: PlanContext) -> bool:
        return setting.workers == 1

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Check that the chosen communication graph exists for the plan's number of workers."""
        why = graphs.find_graph_problem(self.graph, setting.workers, self.degree)
        return [] if why is None else [Problem(f"{self} with workers={setting.workers}", *why)]


#: Cached, so that ranks in one process share a graph.
_build_graph = functools.lru_cache(maxsize=16)(graphs.build_graph)


class NeighborWorker(IndependentWorker):
    """A worker that trains locally and exchanges parameters with its graph neighbors; subclasses define the mixing."""

    def __init__(self, replica: Replica, comm: Communicator, strategy: GraphStrategy) -> None:
        super().__init__(replica, comm)
        self.every, self._strategy = strategy.every, strategy
        self.allocate_messages([piece.flat for piece in replica.pieces])
        self._renew_graphs()

    def allocate_messages(self, likes: Sequence[Tensor]) -> None:
        """Allocate the message buffers for exchanges with neighbors, one per flat buffer, sized for the
        given tensors.
        """
        self._outboxes = [_NeighborMessage(like) for like in likes]
        self._inboxes: list[list[_NeighborMessage]] = [[] for _ in likes]

    def _renew_graphs(self) -> None:
        """Create the graph for the remaining workers."""
        self.graphs = [self._strategy.rounds(group.size) for group in self.groups]
        #: For each flat buffer, the lost neighbors.
        self.broken: list[set[int]] = [set() for _ in self.groups]
        #: The exchange after which all synchronize, because one of them has stopped updating.
        self._stop_exchange = math.inf
        self._peer_lost = False  # a sender knew of a lost worker; then all wait for the next planned synchronization
        # If the model is split among workers, only `synchronize` spreads a stop between its parts.
        undivided = all(group.size == self.comm.size for group in self.groups)
        self._spread = graphs.compute_diameter(self.graphs[0]) if undivided else None

    def step(self, batch: Batch) -> Tensor:
        """Update this worker's parameters, and exchange them every ``every`` steps."""
        loss = self.local_step(batch)
        if self.comm.size > 1 and self.steps % self.every == 0:
            self._exchange(self.steps // self.every)
        return loss

    @abstractmethod
    def mix(self, i: int, mixing: MixingRound) -> None:
        """Exchange one flat buffer with the current neighbors through `swap`, and mix theirs into the parameters."""

    def _exchange(self, k: int) -> None:
        """Mix all flat buffers with the neighbors in the run's ``k``-th exchange (from 1); synchronize if a stop is
        due.
        """
        if self.halted_on_nonfinite and self._spread is not None:
            self._stop_exchange = min(self._stop_exchange, k + self._spread - 1)
        # Failed ranks are checked only if a synchronization is due.
        if any(self.broken) or (self._stop_exchange < math.inf and self.comm.get_failed_ranks()):
            self._peer_lost = True
        for i, graph in enumerate(self.graphs):
            self.mix(i, graph[(k - 1) % len(graph)])
        if k >= self._stop_exchange and not self._peer_lost:
            self.synchronize()

    def swap(self, i: int, mixing: MixingRound, vector: Tensor, weight: float = 1.0) -> dict[int, tuple[Tensor, float]]:
        """Send ``vector`` and ``weight`` to the neighbors; return what arrived, by rank, valid until the next swap.

        Nothing is sent to or received from ranks that are `broken`.
        """
        comm, group, out = self.comm, self.groups[i], self._outboxes[i]
        to = mixing.receivers(group.rank)
        senders = [p for p in mixing.get_incoming_weights(group.rank) if p != group.rank]
        inbox = self._inboxes[i]
        inbox += [_NeighborMessage(vector) for _ in range(len(senders) - len(inbox))]
        out.pack(vector, self._stop_exchange, self._peer_lost, weight)
        with comm.count_as("parcels"):
            works = {q: self._try_on_edge(i, q, functools.partial(group.send, out.whole, q)) for q in to}
            for p, parcel in zip(senders, inbox, strict=False):
                self._try_on_edge(i, p, functools.partial(group.recv, parcel.whole, p))
            for q, work in works.items():
                if work is not None:
                    self._try_on_edge(i, q, work.wait)
        self._count_sent(len(to) - len(self.broken[i].intersection(to)), vector)
        arrived = {}
        for p, parcel in zip(senders, inbox, strict=False):
            if p not in self.broken[i]:
                due, peer_lost, weight_of_p = parcel.read_header()
                self._stop_exchange, self._peer_lost = min(self._stop_exchange, due), self._peer_lost or bool(peer_lost)
                arrived[p] = parcel.body, weight_of_p
        return arrived

    def swap_payloads(self, i: int, mixing: MixingRound, payload: Tensor, most_B: int) -> dict[int, Tensor]:
        """Send bytes to the neighbors; return what arrived, by rank, at most ``most_B`` bytes each.

        Lengths may differ. Only for strategies that end when a worker is lost.
        """
        comm, group = self.comm, self.groups[i]
        to = mixing.receivers(group.rank)
        senders = [p for p in mixing.get_incoming_weights(group.rank) if p != group.rank]
        head = torch.tensor([self._stop_exchange, self._peer_lost, payload.numel()], dtype=torch.float64)
        arrived: dict[int, Tensor] = {}
        with comm.count_as("parcels"):
            works = [group.send(x, q) for q in to for x in (head, payload) if x.numel()]
            for p in senders:
                due, peer_lost, length = group.recv(torch.zeros_like(head), p).tensor.tolist()
                if not 0 <= length <= most_B:
                    raise DamagedPayload(f"rank {p} sent a payload of {length} bytes; it must have at most {most_B}")
                self._stop_exchange, self._peer_lost = min(self._stop_exchange, due), self._peer_lost or bool(peer_lost)
                like = payload.new_empty(int(length))
                arrived[p] = group.recv(like, p).tensor if length else like
            for work in works:
                work.wait()
        self._count_sent(len(to), payload)
        return arrived

    def _count_sent(self, sent: int, vector: Tensor) -> None:
        """Count the sent vectors as payload, without their headers."""
        tally = self.comm.counters.tallies[self.comm.context.purpose]["send"]
        tally.calls += sent
        tally.messages += sent
        tally.sent_B += sent * vector.nbytes

    def _try_on_edge[T](self, i: int, peer: int, do: Callable[[], T]) -> T | None:
        """Run a communication call with a neighbor and return its result; None if the neighbor is or becomes lost."""
        if peer in self.broken[i]:
            return None
        try:
            return do()
        except PeerLost:
            if not self.groups[i].continues_without(peer):
                raise
            self.broken[i].add(peer)
            return None

    def regroup(self, comm: Communicator) -> None:
        """Continue with the surviving workers, and rebuild the communication graph for them."""
        super().regroup(comm)
        self._renew_graphs()


class _NeighborMessage:
    """A message buffer for a neighbor: a status header of three numbers, followed by one vector."""

    def __init__(self, like: Tensor) -> None:
        head_B = 3 * torch.float64.itemsize
        self.whole = like.new_empty(head_B + like.nbytes, dtype=torch.uint8)
        self.head = self.whole[:head_B].view(torch.float64)
        self.body = self.whole[head_B:].view(like.dtype)

    def pack(self, vector: Tensor, due: float, peer_lost: bool, weight: float) -> None:
        """Write the status header and a copy of the vector into the message."""
        self.head.copy_(torch.tensor([due, peer_lost, weight], dtype=torch.float64))
        self.body.copy_(vector)

    def read_header(self) -> tuple[float, float, float]:
        """Return the exchange after which all workers stop, whether a peer is lost, and the sender's weight. Meta
        tensors give the defaults.
        """
        if self.whole.is_meta:
            return math.inf, 0.0, 1.0
        due, peer_lost, weight = self.head.tolist()
        return due, peer_lost, weight
