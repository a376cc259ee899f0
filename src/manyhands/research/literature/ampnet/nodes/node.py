"""The interface of an AMPNet node, what it stores for instances in flight, and a graph's ends: `Source` and `Loss`.

A node defines what it sends for a message that comes forward and for a gradient that comes back. All nodes keep one
invariant: each message that went along an edge forward comes back along it once, with the same state and the gradient
of its payload, or with None where no gradient is needed. A node stores what it needs for that under the state, and the
message that comes back frees it. So when an instance's messages are back where they came from, no node holds anything
of it.

A node is a description; what it holds in one run lies in a `NodeStore`. Structural nodes use only operations of torch,
so a graph may also be run with autograd through all nodes (`Graph.forward`).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from torch import Tensor

from manyhands._internal.renamed import keep_old_names
from manyhands.errors import BadInput
from manyhands.research.literature.ampnet.message import Message, State

#: Messages by the port they leave through (forward: an out port, backward: an in port).
PortMessages = list[tuple[int, Message]]


@keep_old_names(empty="is_empty", keep="save", left="describe_pending", take="pop")
@dataclass
class NodeStore:
    """An AMPNet node's working data: values saved for backward, and messages that wait to be joined with others."""

    learning: bool = True
    held: dict[Hashable, Any] = field(default_factory=dict)
    joining: dict[Hashable, dict[int, Message]] = field(default_factory=dict)

    def save(self, state: Hashable, what: Any) -> None:
        """Save a value until the gradient of the message with this state comes back; do nothing in evaluation."""
        if not self.learning:
            return
        if state in self.held:
            raise BadInput(
                f"two messages of {state} are on their way at once: a loop or a branch must change the state."
            )
        self.held[state] = what

    def pop(self, state: Hashable) -> Any:
        """Remove and return the value that was saved for the backward pass of the message with this state."""
        if state not in self.held:
            raise BadInput(f"a gradient of {state} came back, but the node holds nothing for it.")
        return self.held.pop(state)

    def join(self, state: Hashable, port: int, message: Message, ways: int) -> list[Message] | None:
        """Buffer a message; return all ``ways`` messages of its state, in port order, once complete, else None."""
        waiting = self.joining.setdefault(state, {})
        if port in waiting:
            raise BadInput(f"two messages of {state} arrived for the same place in a join.")
        waiting[port] = message
        if len(waiting) < ways:
            return None
        del self.joining[state]
        return [waiting[i] for i in range(ways)]

    @property
    def is_empty(self) -> bool:
        """Whether the node holds no saved values and no messages that wait to be joined."""
        return not self.held and not self.joining

    def describe_pending(self) -> str:
        """Describe the first thing that the node is waiting for, for error messages."""
        if self.joining:
            state, messages = next(iter(self.joining.items()))
            return f"has {len(messages)} messages of {state} and waits for the others"
        return f"waits for the gradient of {next(iter(self.held))}"


@keep_old_names(ways_in="num_inputs", ways_out="num_outputs", widths="infer_widths")
class GraphNode(ABC):
    """Base class of the nodes of an AMPNet graph. Ports are numbered from 0."""

    #: Whether messages leave with another state than they came with, so that a loop may lead through the node.
    changes_state: ClassVar[bool] = False
    #: Whether the last dim at every output port has the size that it has at the input port.
    keeps_width: ClassVar[bool] = False

    @property
    def num_inputs(self) -> int:
        """The number of ports by which messages enter."""
        return 1

    @property
    def num_outputs(self) -> int:
        """The number of ports by which messages leave."""
        return 1

    @abstractmethod
    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        """Process a ``message`` from input ``port``; return the messages to send, with their output ports."""

    @abstractmethod
    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        """Process a gradient ``message`` from output ``port``; return the gradients to send, with their input ports."""

    def infer_widths(self, input_widths: Sequence[int | None]) -> list[int | None]:
        """Return the size of the last dim at each output port, given that at each input port; None is unknown.

        Raises ValueError where they do not fit.
        """
        return [input_widths[0] if self.keeps_width else None] * self.num_outputs

    def __str__(self) -> str:
        return type(self).__name__


@keep_old_names(begin="make_message")
@dataclass(frozen=True, eq=False)
class Source(GraphNode):
    """The graph node where training instances enter; its ``pick`` callback turns an instance's inputs into the tensors
    and counters of the first message.

    Sends one message for each instance, with the counters in its state; when it is back, that part of the instance is
    over.
    """

    pick: Callable[[Any], tuple[tuple[Tensor, ...], dict[str, int]]]

    @property
    def num_inputs(self) -> int:
        return 0

    def make_message(self, key: int, inputs: Any) -> Message:
        """Create the message with which a training instance enters the graph at this source."""
        payload, counters = self.pick(inputs)
        return Message(tuple(payload), State.from_counters(key, **counters))

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        raise AssertionError("nothing leads to a source")

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        return []


@dataclass(frozen=True, eq=False)
class Loss(GraphNode):
    """The node where an instance's output arrives, once; the runtime computes the loss and sends back its gradient.

    The loss function is the task's.
    """

    @property
    def num_outputs(self) -> int:
        return 0

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        raise AssertionError("the runtime takes what comes to the loss")

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        raise AssertionError("gradients begin at the loss")
