"""The nodes of an AMPNet graph, its intermediate representation.

A. L. Gaunt, M. A. Johnson, M. Riechert, D. Tarlow, R. Tomioka, D. Vytiniotis, S. Webster (2017), AMPNet: asynchronous
model-parallel training for dynamic neural networks, arXiv 1705.09786, section 4.

    node               what all nodes have in common, and what a node stores; Source, Loss
    transform          Transform: a module; parameterized if it is trainable (PPT)
    control            Cond, Phi; Isu: an invertible state update; Add, Begin, Drop
    concat             Concat, Split, Broadcast: messages of one state
    group              Ungroup, Flatmap, Group: messages of several states
"""

import functools
import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from manyhands.errors import BadInput
from manyhands.parallel.replica.backward import backward_from
from manyhands.research.literature.ampnet.message import (
    Message,
    Payload,
    State,
    add_gradients,
    concat_gradients,
    get_single_tensor,
    inherit_requires_grad,
    require_tensor,
)

#: Messages by the port they leave through (forward: an out port, backward: an in port).
PortMessages = list[tuple[int, Message]]
#: Maps a message's state and payload to the states of the messages that it becomes.
StateExpander = Callable[[State, Payload], Sequence[State]]


# -- node --------------------------------------------------------------------------------------------------------------
# The interface of an AMPNet node, what it stores for instances in flight, and a graph's ends: `Source` and `Loss`.
#
# A node defines what it sends for a message that comes forward and for a gradient that comes back. All nodes keep one
# invariant: each message that went along an edge forward comes back along it once, with the same state and the gradient
# of its payload, or with None where no gradient is needed. A node stores what it needs for that under the state, and
# the message that comes back frees it. So when an instance's messages are back where they came from, no node holds
# anything of it.
#
# A node is a description; what it holds in one run lies in a `NodeStore`. Structural nodes use only operations of
# torch, so a graph may also be run with autograd through all nodes (`Graph.forward`).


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


# -- transform ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, eq=False)
class Transform(GraphNode):
    """A node that calls a module on a message's tensors; the module must return a tensor or a tuple of tensors.

    With trainable parameters it is AMPNet's *parameterized payload transform*, which accumulates gradients and
    updates itself; without, its plain one. Inputs and autograd's graph are stored until the gradient comes back.
    """

    module: nn.Module

    @property
    def is_trainable(self) -> bool:
        """Whether the wrapped module has trainable parameters."""
        return any(p.requires_grad for p in self.module.parameters())

    def forward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        if not store.learning:
            return [
                (0, Message(_to_tensor_tuple(self.module(*self._clone_if_inplace(message.payload))), message.state))
            ]
        leaves = [x if x is None else x.detach().requires_grad_(x.requires_grad) for x in message.payload]
        with torch.enable_grad():
            outputs = _to_tensor_tuple(self.module(*self._clone_if_inplace(leaves)))
        store.save(message.state, (leaves, outputs))
        return [(0, Message(tuple(x.detach().requires_grad_(x.requires_grad) for x in outputs), message.state))]

    @functools.cached_property
    def _is_inplace(self) -> bool:
        return any(getattr(m, "inplace", False) for m in self.module.modules())

    def _clone_if_inplace(self, payload: Sequence[Tensor | None]) -> Sequence[Tensor | None]:
        """Return the payload, copied for a module that overwrites its input: the original may be stored elsewhere."""
        return [x if x is None else x.clone() for x in payload] if self._is_inplace else payload

    def backward(self, port: int, message: Message, store: NodeStore) -> PortMessages:
        leaves, outputs = store.pop(message.state)
        pairs = [(x, g) for x, g in zip(outputs, message.payload, strict=True) if g is not None and x.requires_grad]
        if pairs:
            backward_from(tuple(x for x, _ in pairs), tuple(g for _, g in pairs))
        return [(0, Message(tuple(None if x is None else x.grad for x in leaves), message.state))]

    def infer_widths(self, input_widths: Sequence[int | None]) -> list[int | None]:
        in_features, out_features = infer_module_widths(self.module)
        if in_features is not None and input_widths[0] is not None and in_features != input_widths[0]:
            raise ValueError(f"takes {in_features} features and is sent {input_widths[0]}")
        return [out_features]

    def __str__(self) -> str:
        n = sum(p.numel() for p in self.module.parameters())
        return f"Transform({type(self.module).__name__}, {n:,} parameters)"


def infer_module_widths(module: nn.Module) -> tuple[int | None, int | None]:
    """Return the sizes of the last dim of a module's input and output; None if unknown without running it."""
    if isinstance(module, nn.Linear):
        return module.in_features, module.out_features
    if isinstance(module, nn.Embedding):
        return None, module.embedding_dim
    if type(module) is nn.Sequential and len(module):
        in_features, out_features = infer_module_widths(module[0])
        for part in list(module)[1:]:
            elementwise = isinstance(part, nn.ReLU | nn.Tanh | nn.Sigmoid | nn.GELU | nn.Dropout | nn.LayerNorm)
            out_features = out_features if elementwise else infer_module_widths(part)[1]
        return in_features, out_features
    return None, None


def _to_tensor_tuple(outputs: Any) -> tuple[Tensor, ...]:
    outputs = (outputs,) if isinstance(outputs, Tensor) else outputs
    if not isinstance(outputs, tuple | list) or not all(isinstance(x, Tensor) for x in outputs):
        raise BadInput(
            f"its module returned a {type(outputs).__name__}; it must return a tensor or a tuple of tensors."
        )
    return tuple(outputs)


# -- control -----------------------------------------------------------------------------------------------------------
# AMPNet's control-flow nodes, which use only a message's state: `Cond` branches, `Phi` merges, `Isu` changes it.
#
# A loop is a branch that leads back to a join, with a change of state that counts its rounds.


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


# -- concat ------------------------------------------------------------------------------------------------------------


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


# -- group -------------------------------------------------------------------------------------------------------------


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
