"""`Strategy` describes a strategy and the `Traffic` that it sends, and `Worker` runs it on one rank.

A new strategy sets `Strategy.name` and implements `Strategy.start`, `Strategy.traffic` and `Worker.step`. All else has
a default. The base classes in `traits` group these defaults by topic.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar

from torch import Tensor

from manyhands._internal.grammar import format_description
from manyhands._internal.registry import Reference, get_registry_name
from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces.replica import Batch, Replica
from manyhands.parallel.interfaces.traits import (
    Capabilities,
    Guarantees,
    MessageHints,
    PlanHooks,
    RecoveryHooks,
    ServerRequirements,
)

#: One flat tensor for each of `Replica.pieces`, in the same order.
Parameters = tuple[Tensor, ...]


@dataclass(frozen=True)
class Strategy(Capabilities, Guarantees, ServerRequirements, MessageHints, PlanHooks, ABC):
    """When and how replicas are synchronized. A subclass is a frozen dataclass whose fields are its options.

    It is comparable and hashable, and its `str` can be parsed back. Unless its workers all communicate in every step,
    it also declares `exchange`.
    """

    name: ClassVar[str]
    paper: ClassVar[Reference]

    def __str__(self) -> str:
        return format_description(get_registry_name(self), self)

    @abstractmethod
    def start(self, replica: Replica, comm: Communicator) -> Worker:
        """Create this rank's worker. Collective over ``comm``."""

    @abstractmethod
    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Compute what one of ``size`` ranks sends in a step for a flat buffer of ``numel`` elements."""

    def traffic_for_shapes(self, shapes: Sequence[tuple[int, ...]], size: int, itemsize: int = 4) -> Traffic:
        """Compute `traffic` for a flat buffer of tensors of these ``shapes``; override it if the shapes matter."""
        return self.traffic(sum(map(math.prod, shapes)), size, itemsize)


class Worker(RecoveryHooks, ABC):
    """The running instance of a strategy on one rank: it holds the strategy's state and takes the training steps."""

    def __init__(self, replica: Replica, comm: Communicator) -> None:
        self.replica = replica
        self.comm = comm
        self.ranks = list(range(comm.size))

    @abstractmethod
    def step(self, batch: Batch) -> Tensor:
        """Train for one step on this worker's share of a batch, and return the local loss (0-dim). May communicate.

        Calls ``replica.gradients`` exactly once. Workers that apply identical updates then synchronize which parameters
        received a gradient. A non-finite loss raises `NonFiniteLoss` on all workers: at once in lockstep strategies,
        otherwise at their next exchange or `synchronize`.
        """

    def consensus(self) -> Parameters:
        """Return the one set of parameters that represents all workers, such as their mean, which `finish` would adopt.
        By default these are this worker's own. Collective.

        Evaluation, export and checkpoints use them. This traffic is counted separately.
        """
        return tuple(piece.flat for piece in self.replica.pieces)

    def finish(self) -> None:
        """End training by setting this worker's parameters to the model that represents all workers. Collective."""
        for piece, consensus in zip(self.replica.pieces, self.consensus(), strict=True):
            if piece.flat.data_ptr() != consensus.data_ptr():
                piece.flat.copy_(consensus)

    @property
    def staleness(self) -> Mapping[int, int]:
        """A histogram of gradient staleness: how many updates of other workers (under ssp: steps) each one missed."""
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return the tensors and numbers that this rank needs to resume exactly, besides parameters and optimizer."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a `state_dict` of the same rank."""
        if state:
            raise ValueError(f"{type(self).__name__} keeps no state, but was given {sorted(state)}")


@dataclass(frozen=True)
class Traffic:
    """The payload bytes and messages that one rank sends per exchange, assuming each collective's reference algorithm.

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
        parts = [*self._split_by_period(), *other._split_by_period()]
        periods = dict.fromkeys((part.every, part._first_step) for part in parts if part.sent_B or part.messages)
        joined = [
            Traffic(sum(p.sent_B for p in parts_of_period), sum(p.messages for p in parts_of_period), every, first)
            for every, first in periods
            for parts_of_period in [[p for p in parts if (p.every, p._first_step) == (every, first)]]
        ]
        return replace(joined[0], also=tuple(joined[1:])) if joined else Traffic()

    @property
    def sent_B_per_step(self) -> float:
        """The mean number of bytes per step over a long run."""
        return sum(part.sent_B / part.every for part in self._split_by_period())

    def sent_B_in(self, steps: int, *, after: int = 0) -> int:
        """Return the bytes sent in the ``steps`` steps that follow the first ``after``."""
        return sum(part.sent_B * part._count_exchanges(steps, after) for part in self._split_by_period())

    def messages_in(self, steps: int, *, after: int = 0) -> int:
        """Return the messages sent in the ``steps`` steps that follow the first ``after``."""
        return sum(part.messages * part._count_exchanges(steps, after) for part in self._split_by_period())

    @property
    def _first_step(self) -> int:
        return self.first or self.every

    def _split_by_period(self) -> tuple[Traffic, ...]:
        return (replace(self, also=()), *self.also)

    def _count_exchanges(self, steps: int, after: int) -> int:
        """Return the number of exchanges in the ``steps`` training steps that follow step number ``after``."""
        counts = [max(0, (last - self._first_step) // self.every + 1) for last in (after + steps, after)]
        return counts[0] - counts[1]
