"""Decides when a trainable AMPNet node updates its parameters, without a barrier, and tracks gradient staleness.

    accumulated ≥ min_update_frequency  ⇒  θ ← u(θ, mean of the accumulated gradients)

In a loop an instance visits a node many times. Its gradient there is the sum over its visits, and counts when all of
them are back. The same update includes visits of other instances that are back by then; each is applied once. The
*staleness* of a visit is the number of updates between its forward and its backward. Old parameters are not kept, so
the backward uses the current ones.

*Guarantee*: no staleness exceeds ``max_active_keys``. In a graph that is the same for all instances, this follows from
the number of instances in flight. Where some instances take many times as long as others, it does not. So an update
waits if it would make a visit that is still in flight staler than that, and accumulates further gradients until the
visit is back.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from manyhands.research.literature.ampnet.message import State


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
