"""How replicas agree: `Strategy` describes it, `Worker` is the live state of a strategy on one rank.

The file is long because it lists everything that plans, predictions and loops may ask of a strategy.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, ClassVar, Literal

from torch import Tensor

from manyhands._internal.grammar import format_description
from manyhands._internal.registry import Reference, name_of
from manyhands.communication.communicator import Communicator
from manyhands.errors import Problem
from manyhands.interfaces.replica import Batch, Replica

#: One flat tensor per piece of the replica, in the replica's order.
Parameters = tuple[Tensor, ...]


@dataclass(frozen=True)
class Traffic:
    """Payload bytes and messages that one rank sends when workers exchange, under the operations' reference algorithms.

    Workers exchange in the steps ``first``, ``first + every``, … (the first step is 1; ``first=0`` means ``every``: at
    the end of each period). ``also`` holds exchanges of other periods; traffics can be added.

        Traffic(100, 2, every=16).sent_B_in(steps=40) == 200
    """

    sent_B: int = 0
    messages: int = 0
    every: int = 1
    first: int = 0
    also: tuple[Traffic, ...] = ()

    def __add__(self, other: Traffic) -> Traffic:
        parts = [*self._parts(), *other._parts()]
        periods = dict.fromkeys((part.every, part._first) for part in parts if part.sent_B or part.messages)
        joined = [
            Traffic(sum(p.sent_B for p in parts_of_period), sum(p.messages for p in parts_of_period), every, first)
            for every, first in periods
            for parts_of_period in [[p for p in parts if (p.every, p._first) == (every, first)]]
        ]
        return replace(joined[0], also=tuple(joined[1:])) if joined else Traffic()

    @property
    def sent_B_per_step(self) -> float:
        """Bytes a step, as a mean over a long run."""
        return sum(part.sent_B / part.every for part in self._parts())

    def sent_B_in(self, steps: int, *, after: int = 0) -> int:
        """Bytes sent in ``steps`` steps, after the first ``after`` ones."""
        return sum(part.sent_B * part._exchanges(steps, after) for part in self._parts())

    def messages_in(self, steps: int, *, after: int = 0) -> int:
        """Messages sent in those steps."""
        return sum(part.messages * part._exchanges(steps, after) for part in self._parts())

    @property
    def _first(self) -> int:
        return self.first or self.every

    def _parts(self) -> tuple[Traffic, ...]:
        return (replace(self, also=()), *self.also)

    def _exchanges(self, steps: int, after: int) -> int:
        """How many of the steps ``after + 1 … after + steps`` are ``first + i · every``."""
        counts = [max(0, (last - self._first) // self.every + 1) for last in (after + steps, after)]
        return counts[0] - counts[1]


@dataclass(frozen=True)
class Setting:
    """What a strategy may know of the plan it is part of, to check itself before anything starts."""

    workers: int  # replicas of the model, each with batches of its own
    transport: str
    shares_memory: bool
    elementwise: bool  # the optimizer updates element by element, so that an update may be cut anywhere
    stateless: bool  # the optimizer keeps no state between steps (plain SGD)
    clip: bool = False  # gradients are clipped by their global norm
    served: bool = True  # a parameter server can apply the optimizer
    one_sided: bool = False  # workers can access each other's memory

    @property
    def servers_in_memory(self) -> bool:
        """Whether parameter servers are memory, shared or accessed one-sidedly, and need no ranks of their own."""
        return self.shares_memory or self.one_sided


class Partners(Enum):
    """With whom a worker exchanges."""

    ALL = "all workers, together"
    NEIGHBOURS = "its neighbours in a graph"
    SERVERS = "parameter servers, by itself"
    ROUND = "a server that combines the workers' contributions to a round"
    MEMORY = "nobody: all write into one memory"
    STAGES = "other stages of the model, within forward and backward"
    NODES = "other nodes of the model, by messages that are processed as they arrive"


@dataclass(frozen=True)
class Exchange:
    """With whom a strategy's workers exchange, and every how many steps; ``every=None``: once, when training ends."""

    partners: Partners = Partners.ALL
    every: int | None = 1


@dataclass(frozen=True)
class Strategy(ABC):
    """A strategy's description: comparable, hashable and printable (`str` parses back).

    A new strategy declares with whom its workers exchange and when (`exchange`), and whatever else is special about it.
    Other properties are derived from `exchange`; a strategy overrides those that are wrong for it.
    """

    name: ClassVar[str]
    paper: ClassVar[Reference]
    #: Promise 2: all workers hold bit-identical parameters after every step.
    identical: ClassVar[bool] = False
    #: Every worker computes on the whole global batch rather than on a share of it.
    whole_batch: ClassVar[bool] = False
    #: The class of the cut that makes this strategy's updates, as ``module:Name``; empty: the plan says how the model
    #: is divided.
    cut: ClassVar[str] = ""
    #: Why it cannot train on GPUs; completes "ampnet on cuda: …". Empty if it can.
    needs_cpu: ClassVar[str] = ""
    #: Servers only add what is pushed to them, which takes next to no time.
    servers_add: ClassVar[bool] = False
    #: What its workers send if not gradients, with a verb: "changes of parameters are".
    moves: ClassVar[str] = ""
    #: Why there is no option ``compress``; completes "compress=top_k with hogwild: …".
    uncompressed: ClassVar[str] = "what its workers send cannot be compressed."
    #: What to change if this strategy diverges where lock-step would not; completes "…, or with ssp, a smaller
    #: staleness=".
    steadier: ClassVar[str] = ""

    def __str__(self) -> str:
        return format_description(name_of(self), self)

    # -- declared by each strategy ---------------------------------------------------------------------------------

    @property
    def exchange(self) -> Exchange:
        """With whom workers exchange, and when."""
        return Exchange()

    @property
    def parameters(self) -> Literal["common", "own"]:
        """Whether workers share their parameters.

        - ``common``: workers hold equal parameters whenever they compute, and each element has one writer, so one copy
          in shared memory serves all.
        - ``own``: every worker has its own copy.
        """
        return "own"

    @property
    def plain_alone(self) -> bool:
        """Whether one worker does exactly what the user's optimizer does (promise 1).

        False where a second update rule comes on top.
        """
        return True

    @property
    def bears_cuts(self) -> bool:
        """Whether it works when the model is split among workers.

        A worker then holds some pieces alone and others together with other workers.
        """
        return False

    @property
    def sparse(self) -> bool:
        """Whether it supports pieces of which only some rows have a gradient (see `Piece`); else all are dense."""
        return False

    @property
    def averages_gradients(self) -> bool:
        """Whether all workers average their gradients in every step and update with the mean.

        Layers through which workers pass together (dense layers that are cut along the data axis) can then take part in
        the step.
        """
        return False

    @property
    def joins_gradients(self) -> bool:
        """Whether all workers update by one common gradient in every step, be it their mean or not."""
        return self.averages_gradients

    @property
    def weighs_shares(self) -> bool:
        """Whether a worker counts by its samples, so that workers may take unequal shares of a batch."""
        return self.averages_gradients

    @property
    def needs_the_loop(self) -> str:
        """Why it cannot work in a user's own loop (`manyhands.join`); empty if it can."""
        return "it updates parameters within forward and backward." if self.updates_within else ""

    @property
    def joinable(self) -> bool:
        """Whether `manyhands join` may add a worker to a run that is going; see `Worker.take_over`."""
        return False

    @property
    def sends_at_most(self) -> bool:
        """Whether `traffic` is an upper bound: what is sent depends on who is late or has something to send."""
        return False

    @property
    def servers_optimizer(self) -> str:
        """The optimizer that servers apply instead of the user's; empty if they apply the user's."""
        return ""

    @abstractmethod
    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Payload that a rank sends in a step for a piece of ``numel`` elements, among ``size`` workers; pure."""

    def traffic_of(self, shapes: Sequence[tuple[int, ...]], size: int, itemsize: int = 4) -> Traffic:
        """`traffic` for a piece of tensors of these ``shapes``, for strategies to which more than size matters."""
        return self.traffic(sum(map(math.prod, shapes)), size, itemsize)

    @abstractmethod
    def start(self, replica: Replica, comm: Communicator) -> Worker:
        """This rank's live worker. Collective over ``comm``."""

    def exact(self, setting: Setting) -> bool:
        """Whether N workers equal one worker on the joined batch, up to the order of summation (promise 1)."""
        return False

    def problems(self, setting: Setting) -> list[Problem]:
        """What cannot work in this setting; the plan is refused with these messages."""
        return []

    def server_ranks(self, *, in_memory: bool) -> int:
        """How many ranks it needs as servers, beside the workers; they are reached through ``comm.servers``.

        ``in_memory``: servers are memory here, see `Setting.servers_in_memory`.
        """
        return 0

    def resolve(self, setting: Setting) -> Strategy:
        """The same strategy with every ``auto`` decided."""
        return self

    def with_state_shared(self, shared: bool) -> Strategy | None:
        """The same strategy with optimizer state divided among the workers, or not; None if it offers no choice."""
        return None

    def after_warm_up(self) -> tuple[int, Strategy]:
        """How many first steps all end with an exchange, unlike later ones; and the strategy of the later ones."""
        return 0, self

    # -- derived from `exchange` -------------------------------------------------------------------------------------

    @property
    def lockstep(self) -> bool:
        """Whether all workers exchange in every step, so that an error stops all of them in the same step."""
        return self._partners_are(Partners.ALL, Partners.STAGES, Partners.NODES) and self.exchange.every == 1

    def period(self, workers: int, steps: int) -> int:
        """The steps after which the rarest exchange in a run of ``steps`` repeats; 1 if there is none."""
        every = self.exchange.every or 1
        return every if every <= steps else 1

    @property
    def deterministic(self) -> bool:
        """Whether task and plan decide the result: there are no races, and a resume is exact bit for bit."""
        return self._partners_are(Partners.ALL, Partners.NEIGHBOURS, Partners.STAGES)

    @property
    def survives(self) -> bool:
        """Whether the others go on when a worker on the same host is killed.

        This holds on shared and gloo, except for worker 0. Workers that wait for the killed one are told, and at the
        next `Worker.meet` the group shrinks. If a worker dies during that meeting, the run ends.
        """
        return self._partners_are(Partners.SERVERS, Partners.MEMORY)

    @property
    def bears_stages(self) -> bool:
        """Whether it works when the model is split into pipeline stages.

        Workers then exchange only with those of the same stage, whose group `start` gets.
        """
        return self._partners_are(Partners.SERVERS)

    @property
    def by_itself(self) -> bool:
        """Whether a worker's step depends on the others only by waiting, so that it can be measured alone."""
        return self._partners_are(Partners.SERVERS)

    @property
    def alike(self) -> bool:
        """Whether all ranks send and receive equally much, so that measuring one of them is enough."""
        return self._partners_are(Partners.NEIGHBOURS)

    @property
    def updates_within(self) -> bool:
        """Whether parameters are updated during forward and backward, as part of the cut.

        Nothing is then left to exchange or to update afterwards. See `partition.cut_strategies`.
        """
        return self._partners_are(Partners.STAGES, Partners.NODES)

    @property
    def scheduled(self) -> bool:
        """Whether a model that is cut follows a schedule.

        Otherwise messages are handled as they arrive: there are no micro-batches, and the order of a step's exchanges,
        and so its time, is known only afterwards.
        """
        return not self._partners_are(Partners.NODES)

    @property
    def servers_update(self) -> bool:
        """Whether servers apply the user's optimizer to what is pushed.

        They must then know the optimizer, and a push costs an update.
        """
        served = self._partners_are(Partners.SERVERS, Partners.ROUND)
        return served and not self.servers_add and not self.servers_optimizer

    @property
    def recipient(self) -> str:
        """Who receives a worker's payload: "a server", "a neighbour"; empty if all payloads are averaged."""
        if self._partners_are(Partners.SERVERS, Partners.ROUND):
            return "a server"
        return "a neighbour" if self._partners_are(Partners.NEIGHBOURS) else ""

    @property
    def compressed_by(self) -> str:
        """The compressor, from the option ``compress``; "none" if the strategy has no such option."""
        return str(vars(self).get("compress", "none"))

    def _partners_are(self, *among: Partners) -> bool:
        return self.exchange.partners in among


class Worker(ABC):
    """The live state of a strategy on one rank."""

    def __init__(self, replica: Replica, comm: Communicator) -> None:
        self.replica = replica
        self.comm = comm
        self.ranks = list(range(comm.size))  # of the workers that are left, as they were numbered at the start

    @abstractmethod
    def step(self, batch: Batch) -> Tensor:
        """Train for one step on this worker's share; returns the local loss (0-dim). May communicate.

        Calls ``replica.gradients`` exactly once. Workers that update alike then agree on which parameters it has
        reached. A loss that is not finite raises `NonFiniteLoss` on all workers: at once in lock-step strategies, in
        others when they next exchange or `meet`.
        """

    @property
    def stands_still(self) -> bool:
        """Whether this worker had a loss that is not finite and waits until the others know."""
        return False

    def meet(self) -> None:
        """Wait for the other workers; if an error has stopped one, raise it on all of them. Collective.

        The loop calls it before every evaluation and checkpoint and at the end. A worker that has to stop calls it,
        too, and meets the others there. Does nothing in strategies whose workers meet in every step.
        """
        return

    def leave_out_the_lost(self) -> None:
        """Go on without workers that were killed (see `Strategy.survives`); `meet` begins with it. Collective."""
        lost = self.comm.agree_on_lost()
        if lost:
            self.ranks = [rank for p, rank in enumerate(self.ranks) if p not in lost]
            self.regroup(self.comm.without(lost))

    def consensus(self) -> Parameters:
        """The parameters that `finish` would agree on now. Collective, counted apart.

        Evaluation, export and checkpoints use them.
        """
        return tuple(piece.flat for piece in self.replica.pieces)

    def finish(self) -> None:
        """Replace this worker's parameters by the consensus. Collective."""
        for piece, agreed in zip(self.replica.pieces, self.consensus(), strict=True):
            if piece.flat.data_ptr() != agreed.data_ptr():
                piece.flat.copy_(agreed)

    @property
    def staleness(self) -> Mapping[int, int]:
        """Counts of gradients by staleness: how many updates of other workers (under ssp: steps) they lacked."""
        return {}

    def regroup(self, comm: Communicator) -> None:
        """Go on with the workers in ``comm``, because others were killed. Their common state stays as it is.

        Called by `leave_out_the_lost` if `Strategy.survives`.
        """
        self.comm = comm

    def rebase(self) -> None:
        """Renew what is derived from the parameters, after these were replaced on all workers. Collective.

        That is a centre, for instance, or a server's copy. If the workers are the same as before, `load_state_dict`
        follows.
        """
        return

    def take_over(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Restore the parts of a `state_dict` that stay valid when a worker has joined; follows `rebase`. Collective.

        The parameters are the consensus. ``state`` is this rank's, or worker 0's if this worker ``is_new``.
        """
        return

    def state_dict(self) -> dict[str, Any]:
        """What this rank needs for an exact resume besides parameters and optimizer state: tensors and numbers."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a `state_dict` of the same rank."""
        if state:
            raise ValueError(f"{type(self).__name__} keeps no state, but was given {sorted(state)}")
