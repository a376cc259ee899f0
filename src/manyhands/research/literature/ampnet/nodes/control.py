"""AMPNet's control-flow nodes, which use only a message's state: `Cond` branches, `Phi` merges, `Isu` changes it.

A loop is a branch that leads back to a join, with a change of state that counts its rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar

from manyhands.errors import BadInput
from manyhands.research.literature.ampnet.message import Message, State
from manyhands.research.literature.ampnet.nodes.node import GraphNode, NodeStore, PortMessages


@dataclass(frozen=True, eq=False)
class Cond(GraphNode):
    """A branch that sends each message to the output port ``choose(state)``; True is port 1."""

    choose: Callable[[State], int]
    ways: int = 2
    keeps_width: ClassVar[bool] = True

    @property
    def num_outputs(self) -> int:
        return self.ways

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        way = int(self.choose(message.state))
        if not 0 <= way < self.ways:
            raise BadInput(f"a branch chose way {way} for {message.state}; it has ways 0 to {self.ways - 1}.")
        return [(way, message)]

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        return [(0, message)]


@dataclass(frozen=True, eq=False)
class Phi(GraphNode):
    """Merges branches or the entries of a loop: forwards every message, and returns its gradient to the port it came
    from.
    """

    ways: int = 2

    @property
    def num_inputs(self) -> int:
        return self.ways

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        store.save(message.state, port)
        return [(0, message)]

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        return [(store.pop(message.state), message)]

    def infer_widths(self, input_widths: Sequence[int | None]) -> list[int | None]:
        known = {w for w in input_widths if w is not None}
        if len(known) > 1:
            raise ValueError(f"joins branches of {' and '.join(map(str, sorted(known)))} features")
        return [known.pop() if known else None]


@dataclass(frozen=True)
class Add:
    """An update of a message's state that adds a constant to a named counter."""

    name: str
    by: int = 1

    def __call__(self, state: State) -> State:
        return state.with_counters(**{self.name: state[self.name] + self.by})

    @property
    def inverse(self) -> Add:
        """The state update that undoes this one by subtracting the same amount."""
        return Add(self.name, -self.by)


@dataclass(frozen=True)
class Begin:
    """An update of a message's state that creates a named counter with an initial value."""

    name: str
    value: int = 0

    def __call__(self, state: State) -> State:
        if self.name in state:
            raise BadInput(f"Begin({self.name!r}) adds a counter that {state} already has.")
        return state.with_counters(**{self.name: self.value})

    @property
    def inverse(self) -> Drop:
        """The state update that undoes this one by removing the counter."""
        return Drop(self.name)


@dataclass(frozen=True)
class Drop:
    """An update of a message's state that removes counters. It has no inverse, so the old state must be stored."""

    names: tuple[str, ...]

    def __init__(self, *names: str) -> None:
        object.__setattr__(self, "names", names)

    def __call__(self, state: State) -> State:
        return state.without_counters(*self.names)


@dataclass(frozen=True, eq=False)
class Isu(GraphNode):
    """An invertible state update (ISU): applies ``change`` to a message's state, and undoes it for the gradient.

    ``inverse=None`` means that of ``change``; if that has none, the node stores the earlier states.
    """

    change: Callable[[State], State]
    inverse: Callable[[State], State] | None = None
    changes_state: ClassVar[bool] = True
    keeps_width: ClassVar[bool] = True

    @property
    def _inverse_change(self) -> Callable[[State], State] | None:
        return self.inverse or getattr(self.change, "inverse", None)

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        after = self.change(message.state)
        inverse = self._inverse_change
        if inverse is None:
            store.save(after, message.state)
        elif inverse(after) != message.state:
            raise BadInput(
                f"the inverse of a change of state must restore the state: it turns {after} into {inverse(after)}, not "
                f"{message.state}."
            )
        return [(0, Message(message.payload, after))]

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        before = store.pop(message.state) if self._inverse_change is None else self._inverse_change(message.state)
        return [(0, Message(message.payload, before))]

    def __str__(self) -> str:
        return f"Isu({self.change})"
