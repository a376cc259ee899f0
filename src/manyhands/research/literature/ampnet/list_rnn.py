"""A recurrent network over a list, as an AMPNet graph whose loop runs once for each element (2017, section 6).

    h_0 = h₀,   h_{t+1} = tanh(W [e(x_t), h_t] + b),   outputs = V h_n + c

The loop is in the graph: a `Phi` joins its entry and its return, a change of state counts rounds, and a branch tests
whether the list is over.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.number_checks import check_integer
from manyhands.research.literature.ampnet.graph import Graph
from manyhands.research.literature.ampnet.message import Payload, State
from manyhands.research.literature.ampnet.nodes import (
    Add,
    Begin,
    Broadcast,
    Concat,
    Cond,
    Drop,
    Isu,
    Loss,
    Phi,
    Source,
    Transform,
    Ungroup,
)
from manyhands.research.literature.ampnet.strategy import AMPNet


class InitialHiddenState(nn.Module):
    """The learned initial hidden state of the recurrent network, of shape ``(1, hidden)``, for any input."""

    def __init__(self, hidden: int) -> None:
        super().__init__()
        self.state = nn.Parameter(torch.zeros(1, hidden))

    def forward(self, _: Tensor) -> Tensor:
        """Return the initial state, ignoring the input."""
        return self.state + 0  # not the parameter itself, which must not be sent on


def list_rnn(classes: int, *, hidden: int = 64, embedding: int = 16, tokens: int = 14) -> Graph:
    """Build a recurrent network over lists, for ``strategy=ampnet`` and the data ``list_reduction``.

    Maps ``{"token": (1, longest), "length": (1,)} → (1, classes)``.
    Parameters: tokens·e + h + (e + h)·h + h + h·classes + classes.
    """
    hidden = check_integer("model list_rnn: hidden", hidden)
    embedding = check_integer("model list_rnn: embedding", embedding)
    nodes = {
        "list": Source(_pick_tokens),
        "both": Broadcast(2),
        "unroll": Ungroup(_make_position_states),
        "embed": Transform(nn.Embedding(check_integer("model list_rnn: tokens", tokens), embedding)),
        "start": Transform(InitialHiddenState(hidden)),
        "first": Isu(Begin("t")),
        "loop": Phi(2),
        "meet": Concat(2, dim=-1),
        "cell": Transform(nn.Sequential(nn.Linear(embedding + hidden, hidden), nn.Tanh())),
        "next": Isu(Add("t")),
        "more": Cond(_has_more_tokens),
        "over": Isu(Drop("t")),
        "head": Transform(nn.Linear(hidden, classes)),
        "loss": Loss(),
    }
    edges = [
        *("list -> both", "both.0 -> unroll", "unroll -> embed", "embed -> meet.0"),
        *("both.1 -> start", "start -> first", "first -> loop.0", "loop -> meet.1"),
        *("meet -> cell", "cell -> next", "next -> more", "more.1 -> loop.1"),
        *("more.0 -> over", "over -> head", "head -> loss"),
    ]
    return Graph(nodes, edges)


vars(list_rnn)["data"] = "list_reduction(samples=200, test=20)"  # the samples that it takes
vars(list_rnn)["paper"] = AMPNet.paper


def _pick_tokens(inputs: Any) -> tuple[tuple[Tensor, ...], dict[str, int]]:
    n = int(inputs["length"][0])
    return (inputs["token"][0, :n],), {"n": n}


def _make_position_states(state: State, _: Payload) -> Sequence[State]:
    return [state.with_counters(t=t) for t in range(state["n"])]


def _has_more_tokens(state: State) -> int:
    return state["t"] < state["n"]
