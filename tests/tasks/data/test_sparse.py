"""The generated sparse problems: Ω, Δ and ρ match direct counts and follow from how samples are drawn."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from manyhands._internal.tensor_trees import list_tensors
from manyhands.errors import BadInput
from manyhands.tasks.data import load
from manyhands.tasks.data.built_in.sparse import _find_distinct_pairs, _mask_first_occurrences, compute_delta


def compute_omega(indices: Tensor) -> int:
    """Compute HOGWILD!'s Ω: the largest number of distinct coordinates that any one sparse sample uses."""
    return int(_mask_first_occurrences(indices.sort(dim=1).values).sum(dim=1).max())


def compute_rho(indices: Tensor) -> float:
    """Compute HOGWILD!'s ρ: the largest fraction of samples that share a coordinate with any one sample. This takes
    about 20 µs per sample, and more on denser data.
    """
    samples, coordinates = _find_distinct_pairs(indices)
    samples_by_coordinate = samples[coordinates.argsort(stable=True)].tensor_split(
        coordinates.bincount().cumsum(0)[:-1].cpu()
    )
    conflicts = (torch.unique(torch.cat([samples_by_coordinate[v] for v in row])).numel() for row in indices.tolist())
    return float(max(conflicts)) / len(indices)


def count_sparsity(indices: torch.Tensor) -> tuple[int, float, float]:
    """By the definitions, with sets."""
    supports = [set(row) for row in indices.tolist()]
    n = len(supports)
    touching = [sum(v in s for s in supports) for v in set.union(*supports)]
    meeting = [sum(bool(s & other) for other in supports) for s in supports]
    return max(map(len, supports)), max(touching) / n, max(meeting) / n


@given(st.data())
def test_omega_delta_and_rho_are_their_definitions(data: st.DataObject):
    n, width, features = data.draw(st.integers(1, 12)), data.draw(st.integers(1, 4)), data.draw(st.integers(1, 20))
    numbers = data.draw(st.lists(st.integers(0, features - 1), min_size=n * width, max_size=n * width))
    indices = torch.tensor(numbers).view(n, width)  # an index may come twice in a row: padding
    assert (compute_omega(indices), compute_delta(indices), compute_rho(indices)) == count_sparsity(indices)
    assert compute_delta(indices) <= compute_rho(indices) <= compute_omega(indices) * compute_delta(indices) + 1e-12


@pytest.mark.parametrize(
    "spec",
    [
        "sparse_logistic(samples=300, features=60, support=4)",
        "sparse_logistic(samples=301, features=61, support=4)",
        "sparse_logistic(samples=20, features=100, support=5)",
        "sparse_logistic(samples=10, features=5, support=5)",
        "ratings(users=20, items=30, density=0.2)",
        "ratings(users=1, items=9, density=0.7, test=1)",
    ],
)
def test_sparsity_measures_match_set_based_counts(spec: str):
    inputs = load(spec).train.inputs
    indices = inputs if isinstance(inputs, torch.Tensor) else inputs[0]
    assert (compute_omega(indices), compute_delta(indices), compute_rho(indices)) == count_sparsity(indices)


@given(st.integers(1, 200), st.integers(1, 40), st.integers(1, 6))
def test_generated_samples_have_the_promised_support_and_delta(samples: int, hands: int, support: int):
    features = hands * support
    (indices, _) = load(f"sparse_logistic(samples={samples}, features={features}, support={support})").train.inputs
    assert indices.shape == (samples, support)
    assert (indices.min() >= 0) & (indices.max() < features)
    assert (indices[:, 1:] > indices[:, :-1]).all()  # sorted, none twice
    assert compute_omega(indices) == support
    assert compute_delta(indices) == -(-samples // hands) / samples
    for deal in indices.split(hands):
        assert deal.unique().numel() == deal.numel()


def test_delta_formula_is_a_bound_if_support_does_not_divide_features():
    (indices, _) = load("sparse_logistic(samples=500, features=103, support=10)").train.inputs
    assert compute_delta(indices) <= 50 / 500
    assert indices.max() >= 100  # the cards left over differ from deal to deal


def test_samples_of_one_shuffle_have_disjoint_supports():
    (indices, _) = load("sparse_logistic(samples=200, features=2000, support=10)").train.inputs
    assert compute_rho(indices) == compute_delta(indices) == 1 / 200


@pytest.mark.wide
def test_the_defaults_are_sparse_enough_for_hogwild():
    """Whose guarantee is for small Δ and ρ; the issue asks for Δ ≤ 0.05."""
    (indices, _) = load("sparse_logistic").train.inputs
    assert (compute_omega(indices), compute_delta(indices)) == (10, 0.005)
    assert compute_rho(indices) <= 0.05
    assert compute_delta(load("ratings").train.inputs) <= 0.05


def test_targets_are_separable_and_balanced():
    splits = load("sparse_logistic(samples=4000, features=100, support=5)")
    (indices, values), target = splits.train.inputs, splits.train.target
    assert (indices.dtype, values.dtype, target.dtype) == (torch.int64, torch.float32, torch.int64)
    assert (splits.inputs, splits.classes, len(splits.test)) == ((100,), 2, 1000)
    assert 0.4 < target.double().mean() < 0.6
    assert values.square().sum(1).mean().item() == pytest.approx(1, abs=0.05)
    dense = torch.zeros(4000, 100).scatter_(1, indices, values)
    weight = torch.linalg.lstsq(dense, 2.0 * target[:, None] - 1).solution  # any direction near w will do
    assert ((dense @ weight)[:, 0] > 0).eq(target == 1).double().mean() > 0.9


def test_noise_randomizes_that_fraction_of_targets():
    clean = load("sparse_logistic(samples=4000)").train.target
    noisy, lots = (load(f"sparse_logistic(samples=4000, noise={x})").train.target for x in (0.2, 1))
    assert (clean != noisy).double().mean().item() == pytest.approx(0.1, abs=0.02)  # half the lots change nothing
    assert (clean != lots).double().mean().item() == pytest.approx(0.5, abs=0.03)


def test_ratings_are_different_entries_of_a_matrix_of_that_rank():
    splits = load("ratings(users=12, items=9, rank=2, density=0.75, noise=0.0, test=27)")
    assert (splits.inputs, splits.classes, len(splits.train), len(splits.test)) == ((21,), None, 81, 27)
    rows = torch.cat([splits.train.inputs, splits.test.inputs])
    assert ((rows[:, 0] < 12) & (rows[:, 1] >= 12) & (rows[:, 1] < 21)).all()
    matrix = torch.full((12, 9), torch.nan)
    matrix[rows[:, 0], rows[:, 1] - 12] = torch.cat([splits.train.target, splits.test.target])
    assert torch.linalg.matrix_rank(matrix, rtol=1e-4) == 2  # every entry is there once: no NaN is left


@pytest.mark.parametrize("name", ["sparse_logistic(samples=50, seed={})", "ratings(users=10, items=10, seed={})"])
def test_sparse_data_depends_only_on_its_seed(name: str):
    state = torch.random.get_rng_state()
    one, same, other = (load(name.format(s)).train for s in (1, 1, 2))
    assert torch.equal(torch.random.get_rng_state(), state)

    def numbers(train: object) -> list[torch.Tensor]:
        return [*list_tensors(train.inputs), *list_tensors(train.target)]

    assert all(torch.equal(a, b) for a, b in zip(numbers(one), numbers(same), strict=True))
    assert not all(torch.equal(a, b) for a, b in zip(numbers(one), numbers(other), strict=True))


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("sparse_logistic(samples=0)", "samples=0"),
        ("sparse_logistic(support=0)", "support=0"),
        ("sparse_logistic(features=5, support=6)", "at most features=5"),
        ("sparse_logistic(noise=1.5)", "noise=1.5"),
        ("sparse_logistic(noise=True)", "noise=True"),
        ("sparse_logistic(seed=-1)", "seed=-1"),
        ("sparse_logistic(samples=3000000000000)", "do not fit into memory"),
        ("ratings(users=0)", "users=0"),
        ("ratings(rank='four')", "rank='four'"),
        ("ratings(density=2)", "density=2"),
        ("ratings(density=0.9)", "smaller density="),
        ("ratings(noise=-1)", "noise=-1"),
        ("ratings(users=3000000, items=2000000)", "do not fit into memory"),
    ],
)
def test_invalid_options_are_rejected(spec: str, message: str):
    with pytest.raises(BadInput) as e:
        load(spec)
    assert message in str(e.value)
