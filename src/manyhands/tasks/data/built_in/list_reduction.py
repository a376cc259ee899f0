"""Generated lists of digits with an operator in front, to be reduced to one digit: the synthetic task of the AMPNet
paper.

A. L. Gaunt and others (2017), AMPNet, arXiv 1705.09786. The paper reduces lists of at most 10 tokens by one of four
operators, modulo 10. The operators and the generator are our own:

    10  mean, rounded down     11  max − min     12  x_1 − x_2 + x_3 − … modulo 10     13  length modulo 10

The operator is drawn uniformly, then the number of digits from 1 to ``longest`` − 1, then the digits.
"""

import numpy as np
import torch

from manyhands._internal.number_checks import check_integer, check_memory
from manyhands._internal.registry import Reference
from manyhands.tasks.data.dataset import Arrays, Splits

NUM_OPERATORS = 4


def list_reduction(*, samples: int = 10_000, test: int = 1000, longest: int = 10, seed: int = 0) -> Splits:
    """Generate lists to reduce, as items ``({"token": (longest,), "length": ()}, digit)``, int64; padded with 0.

    The same arguments give the same lists, drawn by NumPy's PCG64 from ``seed``.
    """
    check_integer("data list_reduction: longest", longest, at_least=2)
    check_integer("data list_reduction: seed", seed, at_least=0, at_most=None)
    count = check_integer("data list_reduction: samples", samples) + check_integer("data list_reduction: test", test)
    check_memory(
        f"data list_reduction: {count:,} lists of {longest:,} tokens", count * 8 * (longest + 2), "Take fewer."
    )
    generator = np.random.default_rng(seed)
    train = _generate_samples(samples, longest, generator)
    held_out = _generate_samples(test, longest, generator)
    return Splits(
        train,
        held_out,
        inputs=None,
        classes=10,
        name="list_reduction",
        source=f"list_reduction: {samples:,} + {test:,} lists of at most {longest} tokens, seed {seed}",
    )


vars(list_reduction)["paper"] = Reference(
    "A. L. Gaunt, M. A. Johnson, M. Riechert, D. Tarlow, R. Tomioka, D. Vytiniotis, S. Webster",
    "AMPNet: asynchronous model-parallel training for dynamic neural networks",
    2017,
    "arXiv 1705.09786",
)


def reduce_digits(operator: int, digits: list[int]) -> int:
    """Reduce a list of digits to one by operator 0 to 3: floored mean, range, alternating sum or length (modulo 10)."""
    if operator == 0:
        return sum(digits) // len(digits)
    if operator == 1:
        return max(digits) - min(digits)
    if operator == 2:
        return (sum(digits[::2]) - sum(digits[1::2])) % 10
    return len(digits) % 10


def _generate_samples(n: int, longest: int, generator: np.random.Generator) -> Arrays:
    token = np.zeros((n, longest), dtype=np.int64)
    length = np.zeros(n, dtype=np.int64)
    target = np.zeros(n, dtype=np.int64)
    for i in range(n):
        operator = int(generator.integers(NUM_OPERATORS))
        digits = generator.integers(10, size=int(generator.integers(1, longest))).tolist()
        length[i] = 1 + len(digits)
        token[i, : length[i]] = [10 + operator, *digits]
        target[i] = reduce_digits(operator, digits)
    return Arrays({"token": torch.from_numpy(token), "length": torch.from_numpy(length)}, torch.from_numpy(target))
