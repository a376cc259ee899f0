"""Generated sparse problems, as HOGWILD! needs them; how rarely two samples conflict is known (see `sparsity`).

A sample has ``indices`` into one table of coordinates, and their values where these are not 1. All samples use equally
many coordinates, so a batch is plain tensors. ``inputs`` is the shape that a dense sample would have:
``(coordinates,)``.

The same arguments give the same numbers, drawn by NumPy's PCG64 from ``seed``, independently of torch's generators.
"""

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.number_checks import check_integer, check_memory
from manyhands._internal.registry import Reference
from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import Arrays, Splits

_HOGWILD_PAPER = Reference(
    "F. Niu, B. Recht, C. Ré, S. J. Wright",
    "HOGWILD!: a lock-free approach to parallelizing stochastic gradient descent",
    2011,
    "NeurIPS 24, arXiv:1106.5730; section 2 names these problems, the numbers are made up here",
    survey="VI-A",
)


def sparse_logistic(
    *,
    samples: int = 20_000,
    features: int = 2_000,
    support: int = 10,
    noise: float = 0.0,
    test: int | None = None,
    seed: int = 0,
) -> Splits:
    """Generate two classes separated by a hyperplane; each sample has ``support`` of ``features`` coordinates.

        target = [Σ_k w[index_k] · value_k > 0],   w and √support · value ~ N(0, 1)

    A fraction ``noise`` of the targets is random instead. A sample is ``((indices, values), target)``; ``test`` more
    samples (by default a quarter as many) are drawn in the same way.

    Features are dealt like cards: all are used before any is used again. One deal gives ⌊features / support⌋ samples,
    of which no two share a feature. So Ω = support and Δ = ⌈samples / ⌊features / support⌋⌉ / samples (an upper bound
    if support does not divide features), and within a single deal all supports are disjoint.
    """
    what = "data sparse_logistic"
    check_integer(f"{what}: samples", samples)
    check_integer(f"{what}: features", features)
    check_integer(f"{what}: seed", seed, at_least=0, at_most=None)
    test = check_integer(f"{what}: test", max(1, samples // 4) if test is None else test)
    if check_integer(f"{what}: support", support) > features:
        raise BadInput(f"{what}: support={support}; it must be at most features={features}.")
    _check_fraction(f"{what}: noise", noise)
    size_B = (samples + test) * (12 * support + 8) + 12 * features
    description = f"{what}: {samples:,} + {test:,} samples of support {support} in {features:,} features"
    check_memory(description, size_B, "Take fewer.")
    generator = np.random.default_rng(seed)
    weight = generator.standard_normal(features, dtype=np.float32)

    def draw(n: int) -> Arrays:
        indices = _draw_supports(generator, n, features, support)
        values = generator.standard_normal((n, support), dtype=np.float32) / np.float32(support**0.5)
        target = (weight[indices] * values).sum(axis=1) > 0
        is_noisy = generator.random(n) < noise
        target[is_noisy] = generator.random(int(is_noisy.sum())) < 0.5
        return Arrays((torch.from_numpy(indices), torch.from_numpy(values)), torch.from_numpy(target.astype(np.int64)))

    train, held_out = draw(samples), draw(test)
    sparsity = f"Ω = {support}, Δ = {compute_delta(train.inputs[0]):.2g}"
    return Splits(
        train,
        held_out,
        inputs=(features,),
        classes=2,
        name="sparse_logistic",
        source=f"sparse_logistic: {samples:,} + {test:,} samples in {features:,} features, {sparsity}, seed {seed}",
    )


def ratings(
    *,
    users: int = 300,
    items: int = 200,
    rank: int = 4,
    density: float = 0.2,
    noise: float = 0.1,
    test: int | None = None,
    seed: int = 0,
) -> Splits:
    """Generate some entries of a low-rank ``users`` × ``items`` matrix, to be completed by `factorisation`.

        target = Σ_k L[user, k] · R[item, k] + noise · z,   L and R ~ N(0, 1/√rank), so that targets vary by about 1

    A sample is ``((user, users + item), target)``: two rows of one table that has L above R. A fraction ``density`` of
    the entries is for training, and ``test`` others (by default a quarter as many) for testing; all are different.
    Ω = 2 rows, and Δ is the largest fraction of entries in one row or column.
    """
    what = "data ratings"
    check_integer(f"{what}: users", users)
    check_integer(f"{what}: items", items)
    check_integer(f"{what}: rank", rank)
    check_integer(f"{what}: seed", seed, at_least=0, at_most=None)
    _check_fraction(f"{what}: density", density)
    if type(noise) not in (int, float) or not 0 <= noise < float("inf"):
        raise BadInput(f"{what}: noise={noise!r}; it must be a finite number that is not negative.")
    entries = users * items
    samples = max(1, round(density * entries))
    test = check_integer(f"{what}: test", max(1, samples // 4) if test is None else test)
    if samples + test > entries:
        raise BadInput(
            f"{what}: {samples:,} entries to train and {test:,} to test are more than the matrix has: {entries:,}. Use "
            "a smaller density= or test=."
        )
    size_B = (samples + test) * (8 * rank + 20) + 4 * rank * (users + items)
    check_memory(f"{what}: {users:,} × {items:,} entries of rank {rank}", size_B, "Take fewer.")
    generator = np.random.default_rng(seed)
    size = np.float32(rank**-0.25)
    left = size * generator.standard_normal((users, rank), dtype=np.float32)
    right = size * generator.standard_normal((items, rank), dtype=np.float32)
    user, item = np.divmod(generator.choice(entries, samples + test, replace=False), items)
    target = (left[user] * right[item]).sum(axis=1)
    target += np.float32(noise) * generator.standard_normal(len(target), dtype=np.float32)
    rows, target = torch.from_numpy(np.stack([user, users + item], axis=1)), torch.from_numpy(target)
    train, held_out = Arrays(rows[:samples], target[:samples]), Arrays(rows[samples:], target[samples:])
    shape = f"{users:,} × {items:,} of rank {rank}"
    return Splits(
        train,
        held_out,
        inputs=(users + items,),
        classes=None,
        name="ratings",
        loss="squared_error",
        source=(
            f"ratings: {samples:,} + {test:,} entries of {shape}, Ω = 2, Δ = {compute_delta(train.inputs):.2g}, seed "
            f"{seed}"
        ),
    )


vars(sparse_logistic)["paper"] = _HOGWILD_PAPER
vars(ratings)["paper"] = _HOGWILD_PAPER


def _draw_supports(generator: np.random.Generator, n: int, features: int, support: int) -> np.ndarray:
    """Draw sorted int64 indices of ``support`` non-zero features for each of ``n`` samples, by repeatedly shuffling all
    features into rows.
    """
    rows_per_shuffle = features // support
    supports = np.empty((n, support), dtype=np.int64)
    for first in range(0, n, rows_per_shuffle):
        shuffled = generator.permutation(features)[: rows_per_shuffle * support].reshape(rows_per_shuffle, support)
        supports[first : first + rows_per_shuffle] = shuffled[: n - first]
    supports.sort(axis=1)
    return supports


def _check_fraction(what: str, value: object) -> None:
    if type(value) not in (int, float) or not 0 <= value <= 1:  # type: ignore[operator]
        raise BadInput(f"{what}={value!r}; it must be a number from 0 to 1.")


# -- sparsity ----------------------------------------------------------------------------------------------------------
# Measure how often sparse samples share coordinates (Niu, Recht, Ré & Wright 2011, HOGWILD!, section 3).
#
# E are the samples and V the coordinates. Sample e uses those in its support S(e), here a row of ``indices``
# ``(samples, width)``. Rows with smaller support are padded by repeating an index, which then counts once.
#
#     Ω = max_e |S(e)|                                   coordinates that one sample uses
#     Δ = max_v |{e : v ∈ S(e)}| / |E|                   fraction of samples that use one coordinate
#     ρ = max_e |{e' : S(e') ∩ S(e) ≠ ∅}| / |E|          fraction of samples that conflict with one, itself included
#
# If Ω, Δ and ρ are small, updates without locks rarely conflict. Always Δ ≤ ρ ≤ Ω·Δ.


def compute_delta(indices: Tensor) -> float:
    """Compute HOGWILD!'s Δ: the largest fraction of the sparse samples that use the same coordinate."""
    return int(_find_distinct_pairs(indices)[1].bincount().max()) / len(indices)


def _find_distinct_pairs(indices: Tensor) -> tuple[Tensor, Tensor]:
    """Return each (sample, coordinate) pair once, as two vectors."""
    ordered = indices.sort(dim=1).values
    firsts = _mask_first_occurrences(ordered)
    return firsts.nonzero()[:, 0], ordered[firsts]


def _mask_first_occurrences(ordered: Tensor) -> Tensor:
    """Return a mask of the first occurrence of each number in sorted rows."""
    firsts = torch.ones_like(ordered, dtype=torch.bool)
    firsts[:, 1:] = ordered[:, 1:] != ordered[:, :-1]
    return firsts
