"""The ring scheme: activations and partial sums rotate, and every rank keeps its rows of weights."""

import copy
from collections.abc import Sequence

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from manyhands.communication.topology import split_evenly
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.errors import BadInput
from manyhands.parallel.partitions.tensor.planner import plan_tensor_partition
from manyhands.research.literature.rotate import get_block_owner
from tests.parallel.partitions.schemes import (
    assert_matches_whole,
    assert_trains_like_one_worker,
    build_perceptron,
    make_samples,
    measure_traffic,
)


def rotation_traffic_B(widths: Sequence[int], rank: int, rows: int, itemsize: int) -> tuple[int, int, int]:
    """Return the bytes that a rank sends around the ring for a layer's output, input gradient and weight gradient.
    ``widths`` are the sizes of the ranks' input blocks.

    ``rows`` is the number of samples. With equal blocks each is (P−1)/P · rows · inputs elements.
    """
    size = len(widths)
    activations = sum(widths[get_block_owner(rank, shift, size)] for shift in range(size - 1))
    sums = sum(widths) - widths[rank]  # the rank's own sum ends here and is not sent
    return tuple(rows * itemsize * n for n in (activations, sums, activations))  # type: ignore[return-value]


@given(size=st.integers(1, 9), rank=st.integers(0, 8))
def test_every_rank_sees_every_block_in_one_rotation(size, rank):
    seen = [get_block_owner(rank % size, shift, size) for shift in range(size)]
    assert sorted(seen) == list(range(size))
    assert seen[0] == rank % size


@given(size=st.integers(1, 9), width=st.integers(1, 5), rows=st.integers(1, 9), extra=st.integers(0, 8))
def test_each_activation_crosses_all_links_but_one(size, width, rows, extra):
    widths = [hi - lo for lo, hi in split_evenly(size * width + extra, size)]
    totals = [
        sum(products) for products in zip(*(rotation_traffic_B(widths, r, rows, 8) for r in range(size)), strict=True)
    ]
    assert totals == [(size - 1) * sum(widths) * rows * 8] * 3


@pytest.mark.parametrize("size", [2, 3, 4, 9])
def test_a_ring_equals_the_whole_network(size):
    assert_matches_whole(build_perceptron(11, 13, 17, 9), make_samples(7, 11), "rotate", size)


def test_biases_may_be_missing_and_sequences_nested():
    torch.manual_seed(1)
    inner = nn.Sequential(nn.Linear(5, 6, bias=False), nn.ReLU(inplace=True), nn.Linear(6, 5, bias=False))
    whole = nn.Sequential(inner, nn.Sigmoid(), nn.Linear(5, 3)).double()
    assert_matches_whole(whole, make_samples(4, 2, 5), "rotate", 3)


@pytest.mark.parametrize("size", [2, 3, 4])
def test_traffic_matches_the_closed_form(size):
    sizes, rows = (11, 13, 17, 9), 7
    traffic = measure_traffic(build_perceptron(*sizes), make_samples(rows, 11), "rotate", size)
    for rank, (forward, backward) in enumerate(traffic):
        products = [
            rotation_traffic_B([hi - lo for lo, hi in split_evenly(count, size)], rank, rows, 8)
            for count in sizes[1:-1]
        ]  # of the layers but the first
        assert forward == {"send": sum(p[0] for p in products), "all_gather": (size - 1) * rows * 9 * 8 // size}
        assert backward == {"send": sum(p[1] + p[2] for p in products), "all_gather": 0}


def test_messages_go_only_to_the_right_neighbor():
    whole, x, size = build_perceptron(6, 8, 8, 8), make_samples(4, 6), 4
    partition, seen = plan_tensor_partition(whole, "rotate", size, x[:1]), set()

    def run(comm):
        local = copy.deepcopy(whole)
        partition.apply(local, comm)
        send = comm.send
        comm.send = lambda t, to, tag=0: (seen.add((to - comm.rank) % size), send(t, to, tag))[1]
        local(x).sum().backward()
        return comm.counters.tallies["cut"]["send"].calls

    layers, products = 2, 3
    assert SimulatedWorld(size).run(run) == [layers * products * (size - 1)] * size
    assert seen == {1}


@pytest.mark.covering
@pytest.mark.parametrize(("data", "tensor"), [(1, 3), (2, 2)])
@pytest.mark.parametrize("clip", [None, 0.05])
def test_training_matches_one_worker(data, tensor, clip):
    assert_trains_like_one_worker(
        "rotate",
        build_perceptron(6, 7, 8, 5),
        make_samples(10, 6),
        make_samples(10, 5),
        data=data,
        tensor=tensor,
        clip=clip,
    )


def test_sharded_dropout_gets_its_own_random_stream():
    whole = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.Linear(8, 8), nn.Linear(8, 3))
    assert plan_tensor_partition(whole, "rotate", 2, torch.ones(1, 4)).sharded_dropouts == ["1"]


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (nn.Sequential(nn.Conv1d(1, 2, 3), nn.Flatten(0), nn.Linear(4, 4)), "0 is a Conv1d"),
        (nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4), nn.Linear(4, 4)), "1 is a LayerNorm"),
        (nn.Sequential(nn.Linear(4, 4), nn.Softmax(-1)), "1 is a Softmax"),
        (nn.Sequential(nn.Linear(4, 4), nn.Dropout1d(0.5)), "1 is a Dropout1d"),
        (nn.Sequential(nn.Linear(4, 2), nn.Linear(2, 4)), "0 has 2 outputs, too few for 3 parts"),
        (nn.Sequential(nn.Tanh()), "no Linear layer"),
        (nn.Linear(4, 4), "Linear is not an nn.Sequential"),
    ],
)
def test_non_perceptron_is_rejected_with_the_module(model, message):
    with pytest.raises(BadInput, match=message):
        plan_tensor_partition(model, "rotate", 3, torch.ones(1, 4))


def test_tied_weights_are_rejected():
    model = build_perceptron(4, 4, 4)
    model[3].weight = model[1].weight
    with pytest.raises(BadInput, match=r"shares a parameter with 3.weight"):
        plan_tensor_partition(model, "rotate", 2, make_samples(1, 4))


@pytest.mark.parametrize("text", ["rotates", "rotate(speed=2)", "nowhere:scheme"])
def test_unknown_scheme_or_option_is_rejected(text):
    with pytest.raises(BadInput, match=r"rotate|nowhere"):
        plan_tensor_partition(build_perceptron(4, 4), text, 2, make_samples(1, 4))
