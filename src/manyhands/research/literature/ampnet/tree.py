"""A recursive network over binary trees, as an AMPNet graph: each sample's graph is the sample's own tree.

    h_leaf = e(token),   h_inner = tanh(W [o(operator), h_left, h_right] + b),   outputs = V h_root + c

R. Socher, C. Lin, A. Ng, C. Manning (2011), Parsing natural scenes and natural language with recursive neural networks,
ICML. A state contains its place in the tree, numbered as in a heap: the root is 1, the children of i are 2i and 2i + 1.
So the state alone determines a node's parent, and siblings are joined in a `Group`.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.number_checks import check_integer
from manyhands._internal.registry import Reference
from manyhands.research.literature.ampnet import Concat, Cond, Drop, Group, Isu, Loss, Phi, Source, Transform, Ungroup
from manyhands.research.literature.ampnet.graph import Graph
from manyhands.research.literature.ampnet.message import Payload, State


class TokenEmbedding(nn.Module):
    """An embedding of the tokens numbered from ``first``; it ignores the tree position that comes with a token."""

    def __init__(self, tokens: int, hidden: int, first: int) -> None:
        super().__init__()
        self.table = nn.Embedding(tokens, hidden)
        self._first = first

    def forward(self, token: Tensor, place: Tensor) -> Tensor:
        """Embed one token: ``(1,) → (1, hidden)``."""
        embedded: Tensor = self.table(token - self._first)
        return embedded


class TreeCell(nn.Module):
    """Combines an operator's embedding ``(1, h)`` and its children's states ``(2, h)`` into one state ``(1, h)``."""

    def __init__(self, hidden: int) -> None:
        super().__init__()
        self.linear = nn.Linear(3 * hidden, hidden)

    def forward(self, operator: Tensor, children: Tensor) -> Tensor:
        """Compute a tree node's hidden state from its operator's embedding and its two children's hidden states."""
        return torch.tanh(self.linear(torch.cat([operator, children.reshape(1, -1)], -1)))


def tree_rnn(classes: int, *, hidden: int = 32, leaves: int = 2, operators: int = 4) -> Graph:
    """Build a recursive network over binary trees, for ``strategy=ampnet`` and the data ``boolean_trees``.

    Maps ``{"token": (1, most), "place": (1, most)} → (1, classes)``. ``place`` is 0 where there is no token. Tokens are
    the ``leaves`` kinds of leaf, then the ``operators``.
    """
    hidden = check_integer("model tree_rnn: hidden", hidden)
    kinds = check_integer("model tree_rnn: leaves", leaves)
    nodes = {
        "tree": Source(_pick_tree_nodes),
        "unroll": Ungroup(_make_node_states),
        "kind": Cond(_is_inner),
        "leaf": Transform(TokenEmbedding(kinds, hidden, 0)),
        "operator": Transform(TokenEmbedding(check_integer("model tree_rnn: operators", operators), hidden, kinds)),
        "up": Phi(2),
        "root": Cond(_is_root),
        "siblings": Group(_get_parent_state, _get_sibling_index, _count_siblings),
        "meet": Concat(2),
        "cell": Transform(TreeCell(hidden)),
        "over": Isu(Drop("at", "inner")),
        "head": Transform(nn.Linear(hidden, classes)),
        "loss": Loss(),
    }
    edges = [
        *("tree -> unroll", "unroll -> kind", "kind.0 -> leaf", "kind.1 -> operator"),
        *("leaf -> up.0", "up -> root", "root.0 -> siblings", "operator -> meet.0", "siblings -> meet.1"),
        *("meet -> cell", "cell -> up.1", "root.1 -> over", "over -> head", "head -> loss"),
    ]
    return Graph(nodes, edges)


vars(tree_rnn)["data"] = "boolean_trees(samples=200, test=20)"  # the samples that it takes
vars(tree_rnn)["paper"] = Reference(
    "R. Socher, C. C.-Y. Lin, A. Y. Ng, C. D. Manning",
    "Parsing natural scenes and natural language with recursive neural networks",
    2011,
    "ICML",
)


def _pick_tree_nodes(inputs: Any) -> tuple[tuple[Tensor, ...], dict[str, int]]:
    exists = inputs["place"][0] > 0
    return (inputs["token"][0][exists], inputs["place"][0][exists]), {}


def _make_node_states(state: State, payload: Payload) -> Sequence[State]:
    places = payload[1]
    assert places is not None
    numbers = places.tolist()
    existing = set(numbers)
    return [state.with_counters(at=at, inner=int(2 * at in existing)) for at in numbers]


def _is_inner(state: State) -> int:
    return state["inner"]


def _is_root(state: State) -> int:
    return state["at"] == 1


def _get_parent_state(state: State) -> State:
    return state.with_counters(at=state["at"] // 2, inner=1)


def _get_sibling_index(state: State) -> int:
    return state["at"] % 2


def _count_siblings(_: State) -> int:
    return 2
