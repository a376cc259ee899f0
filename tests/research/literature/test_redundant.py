"""Redundant neurons (halo) and weights (dual): equivalence to the whole network, and traffic."""

import functools
from itertools import pairwise

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.topology import Mesh, split_evenly
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.errors import BadInput, UnknownName
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.tensor.planner import plan_tensor_partition
from manyhands.research.literature.redundant import get_halo_ranges
from tests.parallel.partitions.schemes import (
    assert_matches_whole,
    assert_trains_like_one_worker,
    build_perceptron,
    make_samples,
    measure_traffic,
    train_rank,
)

DUAL = "redundant(copies=dual)"


def halo_traffic_B(count: int, rank: int, size: int, rows: int, itemsize: int) -> tuple[int, int]:
    """Return the bytes that a rank sends forward and backward for a non-first layer with ``copies=halo``. ``count`` is
    the layer's number of inputs.

    With equal blocks each is (P−2)/P · rows · count elements. Forward is the mean over ranks of what a gather sends.
    """
    half = size // 2
    whole = rows * count * itemsize
    own = sum(hi - lo for lo, hi in get_halo_ranges(count, rank, size))
    return (half - 1) * whole // half, rows * (count - own) * itemsize


def dual_traffic_B(inputs: int, outputs: int, size: int, rows: int, itemsize: int) -> tuple[int, int]:
    """Return the bytes that a rank sends forward and backward for a non-first layer with ``copies=dual``."""
    sent = [(size - 1) * rows * count * itemsize // size for count in (inputs, outputs)]
    return sent[0], sent[1]


@given(half=st.integers(1, 5), count=st.integers(10, 40), parity=st.integers(0, 1))
def test_the_ranks_of_one_parity_have_every_neuron_once(half, count, parity):
    size = 2 * half
    neurons = [n for r in range(parity, size, 2) for lo, hi in get_halo_ranges(count, r, size) for n in range(lo, hi)]
    assert sorted(neurons) == list(range(count))


@given(half=st.integers(1, 5), width=st.integers(1, 4), rows=st.integers(1, 5))
def test_halo_traffic_matches_the_paper_and_is_zero_for_two_ranks(half, width, rows):
    size = 2 * half
    whole = rows * width * size * 8
    for rank in range(size):
        assert halo_traffic_B(width * size, rank, size, rows, 8) == ((size - 2) * whole // size,) * 2
    assert halo_traffic_B(7, 0, 2, rows, 8) == (0, 0)


@given(size=st.integers(1, 9), inputs=st.integers(1, 30), outputs=st.integers(1, 30))
def test_dual_copies_save_no_byte_against_a_reduce_scatter(size, inputs, outputs):
    forward, backward = dual_traffic_B(inputs, outputs, size, 4, 8)
    assert forward == compute_reference_bytes("reduce_scatter", 4 * inputs * 8, size)
    assert backward == compute_reference_bytes("all_gather", 4 * outputs * 8, size)


def test_block_copies_are_taken_but_not_put_back_or_owned():
    whole = torch.arange(12.0).view(3, 4)
    block = Block((3, 4), ((0, ((1, 2),)),), ((1, ((0, 1),)),))
    part = block.take(whole)
    assert part.tolist() == [4, 5, 6, 7, 0, 4, 8]
    assert (block.owned_numel, block.numel) == (4, 7)
    assert torch.equal(whole.view(-1)[block.compute_flat_indices()], part)
    rebuilt = torch.zeros(3, 4)
    block.put(part, rebuilt)
    assert rebuilt.tolist() == [[0, 0, 0, 0], [4, 5, 6, 7], [0, 0, 0, 0]]
    nothing_own = Block((3, 4), ((0, ()),), ((0, ((0, 2),)),))
    assert nothing_own.owned_numel == 0
    assert nothing_own.take(whole).shape == (2, 4)
    nothing_own.put(nothing_own.take(whole) + 1, rebuilt)
    assert rebuilt[0].tolist() == [0, 0, 0, 0]


@pytest.mark.parametrize("size", [2, 4, 6])
def test_a_halo_equals_the_whole_network_with_twice_the_weights(size):
    whole = build_perceptron(11, 13, 17, 9)
    results = assert_matches_whole(whole, make_samples(7, 11), "redundant", size)
    assert sum(b.numel for blocks, _ in results for b in blocks.values()) == 2 * sum(
        p.numel() for p in whole.parameters()
    )
    assert sum(b.owned_numel for blocks, _ in results for b in blocks.values()) == sum(
        p.numel() for p in whole.parameters()
    )


@pytest.mark.parametrize("size", [2, 3, 4, 9])
def test_dual_equals_the_whole_network_with_duplicated_weights(size):
    whole = build_perceptron(11, 13, 17, 9)
    results = assert_matches_whole(whole, make_samples(7, 11), DUAL, size)
    twice = sum(whole[i].weight.numel() for i in (3, 5))
    assert sum(b.numel for blocks, _ in results for b in blocks.values()) == twice + sum(
        p.numel() for p in whole.parameters()
    )


@pytest.mark.parametrize("size", [2, 4])
def test_halo_traffic_matches_the_closed_form(size):
    sizes, rows = (11, 12, 16, 9), 5
    for rank, (forward, backward) in enumerate(
        measure_traffic(build_perceptron(*sizes), make_samples(rows, 11), "redundant", size)
    ):
        layers = [halo_traffic_B(count, rank, size, rows, 8) for count in sizes[1:-1]]
        end = compute_reference_bytes("all_gather", rows * 9 * 8, size // 2)
        assert sum(forward.values()) == sum(f for f, _ in layers) + end
        assert sum(backward.values()) == sum(b for _, b in layers)
        if size == 2:
            assert not sum(forward.values()) + sum(backward.values())


@pytest.mark.parametrize("size", [2, 3])
def test_dual_traffic_matches_the_closed_form(size):
    sizes, rows = (11, 12, 18, 9), 6
    for forward, backward in measure_traffic(build_perceptron(*sizes), make_samples(rows, 11), DUAL, size):
        layers = [dual_traffic_B(n_in, n_out, size, rows, 8) for n_in, n_out in pairwise(sizes[1:])]
        assert sum(forward.values()) == sum(f for f, _ in layers) + compute_reference_bytes(
            "all_gather", rows * 9 * 8, size
        )
        assert sum(backward.values()) == sum(b for _, b in layers)


@pytest.mark.covering
@pytest.mark.parametrize(
    ("text", "data", "tensor"), [("redundant", 1, 4), ("redundant", 2, 2), (DUAL, 1, 3), (DUAL, 2, 2)]
)
@pytest.mark.parametrize("clip", [None, 0.05])
def test_training_matches_one_worker(text, data, tensor, clip):
    results = assert_trains_like_one_worker(
        text,
        build_perceptron(6, 7, 8, 5),
        make_samples(10, 6),
        make_samples(10, 5),
        data=data,
        tensor=tensor,
        clip=clip,
    )
    if text == DUAL:
        assert_copies_equal(results, tensor)


@pytest.mark.parametrize("strategy", ["synchronous(update='replicated')", "local(every=2)"])
def test_the_two_copies_of_a_weight_stay_bit_equal_under_other_strategies(strategy):
    x, y = make_samples(10, 6), make_samples(10, 5)
    run = functools.partial(train_rank, strategy=strategy, steps=20)
    results = SimulatedWorld(6).run(run, Mesh(data=2, tensor=3), DUAL, build_perceptron(6, 7, 8, 5), x, y)
    assert_copies_equal(results, 3)


def assert_copies_equal(results, tensor):
    for first in range(0, len(results), tensor):
        for name in ("3.weight", "5.weight"):
            whole = torch.full(results[0][1][name].shape, float("nan"), dtype=torch.float64)
            for parameters, blocks in results[first : first + tensor]:
                blocks[name].put(parameters[name], whole)
            for parameters, blocks in results[first : first + tensor]:
                assert torch.equal(parameters[name], blocks[name].take(whole)), "bit for bit"


@pytest.mark.parametrize(
    ("text", "size", "error", "message"),
    [
        ("redundant", 3, BadInput, "Use tensor=2, tensor=4"),
        ("redundant(copies=halos)", 2, UnknownName, "'halo'"),
        ("redundant(copy=halo)", 2, UnknownName, "copies"),
    ],
)
def test_invalid_options_are_rejected(text, size, error, message):
    with pytest.raises(error, match=message):
        plan_tensor_partition(build_perceptron(6, 8, 4), text, size, make_samples(1, 6))


def test_dropout_on_duplicated_neurons_is_rejected():
    model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.Linear(8, 4))
    with pytest.raises(BadInput, match="1 draws random numbers"):
        plan_tensor_partition(model, "redundant", 2, torch.ones(1, 4))
    assert plan_tensor_partition(model, DUAL, 2, torch.ones(1, 4)).sharded_dropouts == ["1"]
    model = nn.Sequential(nn.Dropout(0.5), nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4), nn.Dropout(0.5))
    assert plan_tensor_partition(model, "redundant", 2, torch.ones(1, 4)).sharded_dropouts == [], (
        "replicated dropouts share one stream"
    )


def test_halo_ranges_follow_uneven_shares():
    assert [get_halo_ranges(5, rank, 4) for rank in (0, 3)] == [((0, 2), (2, 3)), ((4, 5), (0, 2))]
    assert split_evenly(5, 4)[0] == (0, 2)
