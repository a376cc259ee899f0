"""Messages along the edges of an AMPNet graph: a payload, and a state that identifies what it belongs to.

A state is a small hashable record: the instance's key, and counters such as a position in a list or a place in a tree.
Nodes route, join and store by states alone, so messages of many instances may be in flight at once.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from manyhands.errors import BadInput

#: Forward: tensors. Backward: their gradients, None where there is none.
Payload = tuple[Tensor | None, ...]


@dataclass(frozen=True, slots=True)
class State:
    """The routing tag of an AMPNet message: the key of its training instance, and counters sorted by name."""

    key: int
    counters: tuple[tuple[str, int], ...] = ()

    @classmethod
    def from_counters(cls, key: int, **counters: int) -> State:
        """Create a message state from a training instance's key and named counters."""
        return cls(key).with_counters(**counters)

    def __getitem__(self, name: str) -> int:
        for counter, value in self.counters:
            if counter == name:
                return value
        raise KeyError(f"state {self} has no counter {name!r}")

    def __contains__(self, name: object) -> bool:
        return any(counter == name for counter, _ in self.counters)

    def with_counters(self, **counters: int) -> State:
        """Return a copy with these counters added or replaced."""
        return State(self.key, tuple(sorted((dict(self.counters) | counters).items())))

    def without_counters(self, *names: str) -> State:
        """Return a copy without these counters."""
        return State(self.key, tuple((counter, value) for counter, value in self.counters if counter not in names))

    def __str__(self) -> str:
        return f"instance {self.key}" + (
            f" [{', '.join(f'{n}={v}' for n, v in self.counters)}]" if self.counters else ""
        )


@dataclass(frozen=True, slots=True, eq=False)
class Message:
    """The tensors (payload) and routing state sent along an edge of an AMPNet graph. In forward messages,
    ``requires_grad`` marks the tensors that need a gradient.
    """

    payload: Payload
    state: State


def require_tensor(x: Tensor | None) -> Tensor:
    """Return ``x`` after asserting that it is not None, as holds for every forward payload."""
    assert x is not None, "what flows forward are tensors"
    return x


def get_single_tensor(message: Message) -> Tensor:
    """Return the one tensor of a message; raises `BadInput` if there is none or several."""
    if len(message.payload) != 1:
        raise BadInput(
            f"{message.state} has {len(message.payload)} tensors: this node joins or splits messages with one tensor."
        )
    return require_tensor(message.payload[0])


def inherit_requires_grad(x: Tensor, sources: Sequence[Tensor]) -> Tensor:
    """Return ``x`` with ``requires_grad`` set if any tensor in ``sources`` has it.

    If autograd is enabled, it has set the flag already.
    """
    if not torch.is_grad_enabled() and any(y.requires_grad for y in sources):
        return x.detach().requires_grad_()
    return x


def concat_gradients(gradients: Sequence[Tensor | None], likes: Sequence[Tensor], dim: int) -> Tensor | None:
    """Concatenate gradients along ``dim``, with zeros for missing ones; return None if all are missing."""
    if all(g is None for g in gradients):
        return None
    return torch.cat(
        [torch.zeros_like(like) if g is None else g for g, like in zip(gradients, likes, strict=True)], dim
    )


def add_gradients(payloads: Sequence[Payload]) -> Payload:
    """Sum several gradient tuples of one message elementwise, in the given order, skipping None entries."""
    result = []
    for column in zip(*payloads, strict=True):
        total: Tensor | None = None
        for g in column:
            total = g if total is None else total if g is None else total + g
        result.append(total)
    return tuple(result)
