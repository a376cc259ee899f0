"""AMPNet nodes that join, split or copy messages without changing their state: `Concat`, `Split`, `Broadcast`."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch

from manyhands.errors import BadInput
from manyhands.research.literature.ampnet.message import (
    Message,
    Payload,
    add_gradients,
    concat_gradients,
    get_single_tensor,
    inherit_requires_grad,
)
from manyhands.research.literature.ampnet.nodes.node import GraphNode, NodeStore, PortMessages


@dataclass(frozen=True, eq=False)
class Concat(GraphNode):
    """A node that joins one message per input port, all with the same state, by concatenating their tensors along
    ``dim`` or, with ``dim=None``, by collecting them in a tuple.
    """

    ways: int = 2
    dim: int | None = None

    @property
    def num_inputs(self) -> int:
        return self.ways

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        messages = store.join(message.state, port, message, self.ways)
        if messages is None:
            return []
        if self.dim is None:
            store.save(message.state, [len(m.payload) for m in messages])
            return [(0, Message(tuple(x for m in messages for x in m.payload), message.state))]
        parts = [get_single_tensor(m) for m in messages]
        store.save(message.state, [x.shape[self.dim] for x in parts])
        return [(0, Message((inherit_requires_grad(torch.cat(parts, self.dim), parts),), message.state))]

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        sizes = store.pop(message.state)
        if self.dim is None:
            parts = _split_payload(message.payload, sizes)
        else:
            (g,) = message.payload
            parts = [(None,)] * self.ways if g is None else [(x,) for x in g.split_with_sizes(sizes, self.dim)]
        return [(i, Message(part, message.state)) for i, part in enumerate(parts)]

    def infer_widths(self, input_widths: Sequence[int | None]) -> list[int | None]:
        if self.dim != -1 or None in input_widths:
            return [None]
        return [sum(w for w in input_widths if w is not None)]


@dataclass(frozen=True, eq=False)
class Split(GraphNode):
    """A node that splits a message's tensor into ``sizes`` along ``dim``, and sends one part to each output port.

    ``dim=None``: ``sizes`` are the numbers of tensors that each port gets.
    """

    sizes: tuple[int, ...]
    dim: int | None = None

    @property
    def num_outputs(self) -> int:
        return len(self.sizes)

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        if self.dim is None:
            if len(message.payload) != sum(self.sizes):
                raise BadInput(
                    f"a split received {len(message.payload)} tensors; its sizes {self.sizes} need {sum(self.sizes)}."
                )
            parts = _split_payload(message.payload, self.sizes)
        else:
            x = get_single_tensor(message)
            parts = [(inherit_requires_grad(part, [x]),) for part in x.split_with_sizes(list(self.sizes), self.dim)]
        store.save(message.state, [None if self.dim is None else part[0] for part in parts])
        return [(i, Message(part, message.state)) for i, part in enumerate(parts)]

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        gradients = store.join(message.state, port, message, self.num_outputs)
        if gradients is None:
            return []
        likes = store.pop(message.state)
        if self.dim is None:
            return [(0, Message(tuple(g for m in gradients for g in m.payload), message.state))]
        return [(0, Message((concat_gradients([m.payload[0] for m in gradients], likes, self.dim),), message.state))]

    def infer_widths(self, input_widths: Sequence[int | None]) -> list[int | None]:
        if self.dim != -1:
            return [None] * self.num_outputs
        if input_widths[0] is not None and input_widths[0] != sum(self.sizes):
            raise ValueError(f"splits {sum(self.sizes)} features and is sent {input_widths[0]}")
        return list(self.sizes)


@dataclass(frozen=True, eq=False)
class Broadcast(GraphNode):
    """A node that sends each message to every output port, and sums the returning gradients in port order."""

    ways: int = 2
    keeps_width: ClassVar[bool] = True

    @property
    def num_outputs(self) -> int:
        return self.ways

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        store.save(message.state, None)
        return [(i, message) for i in range(self.ways)]

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        gradients = store.join(message.state, port, message, self.ways)
        if gradients is None:
            return []
        store.pop(message.state)
        return [(0, Message(add_gradients([m.payload for m in gradients]), message.state))]


def _split_payload(payload: Payload, sizes: Sequence[int]) -> list[Payload]:
    return [payload[lo:hi] for lo, hi in itertools.pairwise(itertools.accumulate(sizes, initial=0))]
