"""AMPNet nodes that expand a message into a data-dependent number (`Ungroup`, `Flatmap`) or merge several (`Group`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch

from manyhands.errors import BadInput
from manyhands.research.literature.ampnet.message import (
    Message,
    Payload,
    State,
    add_gradients,
    concat_gradients,
    inherit_requires_grad,
    require_tensor,
)
from manyhands.research.literature.ampnet.nodes.node import GraphNode, NodeStore, PortMessages

#: Maps a message's state and payload to the states of the messages that it becomes.
StateExpander = Callable[[State, Payload], Sequence[State]]


@dataclass(frozen=True, eq=False)
class Ungroup(GraphNode):
    """A node that splits a message into one message per tensor row, each with a state from the ``to`` callback. Rows
    keep their first dim.
    """

    to: StateExpander
    changes_state: ClassVar[bool] = True

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        states = _validate_child_states(self.to(message.state, message.payload), message.state)
        tensors = [x for x in message.payload if x is not None]
        if len(tensors) != len(message.payload) or any(len(x) != len(states) for x in tensors):
            raise BadInput(
                f"{message.state} becomes {len(states)} states, but its tensors have {[len(x) for x in tensors]} "
                "rows: each row needs a state."
            )
        for i, state in enumerate(states):
            store.save(state, (message.state, i, states, tensors))
        return [
            (0, Message(tuple(inherit_requires_grad(x[i : i + 1], [x]) for x in tensors), state))
            for i, state in enumerate(states)
        ]

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        parent, i, states, tensors = store.held[message.state]
        returned = store.join(parent, i, message, len(states))
        if returned is None:
            return []
        for state in states:
            store.pop(state)
        gradients = [
            concat_gradients([m.payload[k] for m in returned], [x[:1]] * len(states), 0) for k, x in enumerate(tensors)
        ]
        return [(0, Message(tuple(gradients), parent))]


@dataclass(frozen=True, eq=False)
class Flatmap(GraphNode):
    """A node that sends a copy of a message for each state its ``to`` callback returns; gradients sum in that order."""

    to: StateExpander
    changes_state: ClassVar[bool] = True
    keeps_width: ClassVar[bool] = True

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        states = _validate_child_states(self.to(message.state, message.payload), message.state)
        for i, state in enumerate(states):
            store.save(state, (message.state, i, states))
        return [(0, Message(message.payload, state)) for state in states]

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        parent, i, states = store.held[message.state]
        gradients = store.join(parent, i, message, len(states))
        if gradients is None:
            return []
        for state in states:
            store.pop(state)
        return [(0, Message(add_gradients([m.payload for m in gradients]), parent))]


@dataclass(frozen=True, eq=False)
class Group(GraphNode):
    """A node that concatenates, along dim 0, the messages whose states its ``by`` callback maps to one common state,
    and sends the result with that state.

    They are in the order of ``place(state)``, which counts from 0; ``count`` of the common state is their number.
    """

    by: Callable[[State], State]
    place: Callable[[State], int]
    count: Callable[[State], int]
    changes_state: ClassVar[bool] = True

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        state = self.by(message.state)
        messages = store.join(state, self.place(message.state), message, self.count(state))
        if messages is None:
            return []
        columns = [[require_tensor(m.payload[k]) for m in messages] for k in range(len(message.payload))]
        store.save(state, ([m.state for m in messages], [len(x) for x in columns[0]]))
        return [(0, Message(tuple(inherit_requires_grad(torch.cat(column), column) for column in columns), state))]

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        states, sizes = store.pop(message.state)
        columns = [[None] * len(states) if g is None else g.split_with_sizes(sizes) for g in message.payload]
        return [(0, Message(tuple(column[i] for column in columns), state)) for i, state in enumerate(states)]


def _validate_child_states(states: Sequence[State], parent: State) -> list[State]:
    distinct = list(states)
    if not distinct or len(set(distinct)) < len(distinct) or any(s.key != parent.key for s in distinct):
        raise BadInput(
            f"{parent} becomes {len(distinct)} states: there must be at least one, all different and of the same "
            "instance."
        )
    return distinct
