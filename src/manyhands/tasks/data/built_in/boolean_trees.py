"""Generated Boolean expressions, as binary trees of different shapes; the task is to predict whether they are true.

    leaves: 0 false, 1 true      operators: 2 and, 3 or, 4 exclusive or, 5 not both

The number of leaves is drawn uniformly from 2 to ``leaves``, and of n leaves 1 to n − 1 are on the left, also
uniformly; so are operators and leaves. Positions (``place``) in the tree are numbered as in a heap: the root is 1, the
children of i are 2i and 2i + 1.
"""

import numpy as np
import torch

from manyhands._internal.number_checks import check_integer, check_memory
from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import Arrays, Splits

OPERATORS = (
    lambda a, b: a and b,
    lambda a, b: a or b,
    lambda a, b: a != b,
    lambda a, b: not (a and b),
)
_MAX_LEAVES = 62  # place numbers are 64-bit integers


def boolean_trees(*, samples: int = 10_000, test: int = 1000, leaves: int = 8, seed: int = 0) -> Splits:
    """Generate Boolean expressions, as int64 items ``({"token": (n,), "place": (n,)}, 0 or 1)`` with n = 2·leaves − 1.

    Positions ascend; 0 is padding. The same arguments give the same trees, drawn by NumPy's PCG64 from ``seed``.
    """
    check_integer("data boolean_trees: leaves", leaves, at_least=2)
    check_integer("data boolean_trees: seed", seed, at_least=0, at_most=None)
    if leaves > _MAX_LEAVES:
        raise BadInput(
            f"data boolean_trees: leaves={leaves}; positions in such a deep tree do not fit into 64 bits. Use at "
            "most 62."
        )
    count = check_integer("data boolean_trees: samples", samples) + check_integer("data boolean_trees: test", test)
    check_memory(f"data boolean_trees: {count:,} expressions", count * 32 * leaves, "Take fewer.")
    generator = np.random.default_rng(seed)
    train = _generate_samples(samples, leaves, generator)
    held_out = _generate_samples(test, leaves, generator)
    return Splits(
        train,
        held_out,
        inputs=None,
        classes=2,
        name="boolean_trees",
        source=f"boolean_trees: {samples:,} + {test:,} expressions of at most {leaves} leaves, seed {seed}",
    )


def evaluate_tree(tokens: dict[int, int], place: int = 1) -> bool:
    """Evaluate a Boolean expression tree from the node ``place`` down; ``tokens`` maps heap positions to tokens."""
    token = tokens[place]
    if token < 2:
        return bool(token)
    return bool(OPERATORS[token - 2](evaluate_tree(tokens, 2 * place), evaluate_tree(tokens, 2 * place + 1)))


def _generate_samples(n: int, leaves: int, generator: np.random.Generator) -> Arrays:
    token = np.zeros((n, 2 * leaves - 1), dtype=np.int64)
    place = np.zeros((n, 2 * leaves - 1), dtype=np.int64)
    target = np.zeros(n, dtype=np.int64)
    for i in range(n):
        tokens = _generate_tree(int(generator.integers(2, leaves + 1)), generator)
        places = sorted(tokens)
        place[i, : len(places)] = places
        token[i, : len(places)] = [tokens[p] for p in places]
        target[i] = evaluate_tree(tokens)
    return Arrays({"token": torch.from_numpy(token), "place": torch.from_numpy(place)}, torch.from_numpy(target))


def _generate_tree(leaves: int, generator: np.random.Generator) -> dict[int, int]:
    """Generate a random tree, as a map from positions to tokens."""
    tokens = {}
    pending = [(1, leaves)]
    while pending:
        place, n = pending.pop()
        if n == 1:
            tokens[place] = int(generator.integers(2))
            continue
        tokens[place] = 2 + int(generator.integers(len(OPERATORS)))
        n_left = int(generator.integers(1, n))
        pending += [(2 * place, n_left), (2 * place + 1, n - n_left)]
    return tokens
