"""Spatial tiling: a tile and its neighbors' halo rows are all that a convolution needs."""

import copy

import pytest
import torch
from hypothesis import assume, given
from hypothesis import strategies as st
from torch import nn

from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.errors import BadInput, WorkerFailed
from manyhands.parallel.partitions.tensor.planner import plan_tensor_partition
from manyhands.research.literature.spatial import RowWindow, compute_tile_bounds, get_row_window
from manyhands.tasks.models.architectures.cnn import cnn
from tests.matrices import halved
from tests.parallel.partitions.schemes import (
    assert_matches_whole,
    assert_trains_like_one_worker,
    make_samples,
    measure_traffic,
)

windows = st.builds(
    lambda reach, stride, padding: RowWindow(reach, stride, min(padding, reach - 1)),
    st.integers(1, 5),
    st.integers(1, 3),
    st.integers(0, 2),
)


def halo_traffic_B(window: RowWindow, row: int, rank: int, size: int, itemsize: int) -> tuple[int, int]:
    """Return the bytes of halo rows that a rank sends forward, and of their gradients, for a non-first layer.

    ``row`` is the number of elements of one row of all images: width × channels × images.
    """
    upwards, downwards = rank > 0, rank < size - 1
    forward = window.below * upwards + window.above * downwards
    backward = window.above * upwards + window.below * downwards
    return forward * row * itemsize, backward * row * itemsize


@given(height=st.integers(4, 60), chain=st.lists(windows, min_size=1, max_size=4), size=st.integers(1, 4))
def test_tile_with_halo_covers_the_inputs_of_its_outputs(height, chain, size):
    try:
        bounds = compute_tile_bounds(height, chain, size)
    except ValueError:
        assume(False)
    for window, inputs, outputs in zip(chain, bounds, bounds[1:], strict=False):
        assert [lo for lo, _ in inputs] == [0, *(hi for _, hi in inputs[:-1])], "tiles lie side by side"
        h = inputs[-1][1]
        assert outputs[-1][1] == window.output_height(h)
        for rank, ((lo, hi), (first, last)) in enumerate(zip(inputs, outputs, strict=True)):
            top, bottom = rank == 0, rank == size - 1
            start = lo - (window.padding if top else window.above)
            stop = hi + (window.padding if bottom else window.below)
            assert start == first * window.stride - window.padding
            assert (stop - start - window.size) // window.stride + 1 == last - first
            assert (last - 1) * window.stride - window.padding + window.size <= stop
            if not bottom:
                assert inputs[rank + 1][1] - inputs[rank + 1][0] >= window.below


@given(halo=st.integers(0, 3), row=st.integers(1, 50), size=st.integers(1, 6))
def test_halo_traffic_is_equal_forward_and_backward(halo, row, size):
    window = RowWindow(2 * halo + 1, 1, halo)
    forward, backward = (
        sum(part) for part in zip(*(halo_traffic_B(window, row, r, size, 8) for r in range(size)), strict=True)
    )
    assert forward == backward == (size - 1) * 2 * halo * row * 8


def build_chain(*modules):
    torch.manual_seed(2)
    return nn.Sequential(*modules).double()


CHAINS = {
    "plain": (
        lambda: build_chain(
            nn.Conv2d(2, 3, 3, padding=1), nn.ReLU(inplace=True), nn.Conv2d(3, 4, 5, padding=2), nn.Tanh(),
            nn.Flatten(), nn.Linear(4 * 13 * 9, 3),
        ),
        (2, 13, 9),
    ),
    "strides, poolings and norms": (
        lambda: build_chain(
            nn.Conv2d(2, 3, 3, stride=2, padding=1), nn.BatchNorm2d(3), nn.Tanh(), nn.AvgPool2d(2), nn.Conv2d(3, 4, 3),
            nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(4 * 9 * 3, 3),
        ),
        (2, 45, 20),
    ),
    "dilated, overlapping, depthwise": (
        lambda: build_chain(
            nn.Conv2d(2, 3, 4, dilation=2, padding=2), nn.MaxPool2d(3, 2, 1), nn.BatchNorm2d(3, momentum=None),
            nn.Conv2d(3, 3, 1, stride=2, groups=3, bias=False), nn.BatchNorm2d(3, affine=False), nn.ReLU(),
            nn.Conv2d(3, 2, 3, padding="same"), nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(8, 3),
        ),
        (2, 45, 20),
    ),
}  # fmt: skip


@pytest.mark.parametrize(("size", "name"), halved([2, 3, 4], CHAINS))
def test_tiles_equal_the_whole_images(name, size):
    build, shape = CHAINS[name]
    whole, x = build(), make_samples(3, *shape)
    results = assert_matches_whole(whole, x, "spatial", size)
    assert not any(blocks for blocks, _ in results), "weights are whole"
    for _, local in results[1:]:
        for (key, a), b in zip(results[0][1].named_parameters(), local.parameters(), strict=True):
            assert torch.equal(a.grad, b.grad), f"{key}: all ranks sum to the same bits"
    first, *others = [local.state_dict() for _, local in results]  # with the statistics
    assert all(torch.equal(state[key], value) for state in others for key, value in first.items())


def test_built_in_cnn_is_tiled_with_its_memory_layout():
    results = assert_matches_whole(cnn((1, 28, 28), 10).double(), make_samples(2, 1, 28, 28), "spatial", 2)
    assert type(results[0][1].conv2).__name__ == "TiledConvolution"


@pytest.mark.parametrize("size", [2, 3])
def test_traffic_matches_the_closed_form(size):
    whole, n = build_chain(nn.Conv2d(2, 3, 3, padding=1), nn.Tanh(), nn.Conv2d(3, 4, 5, padding=2), nn.Flatten()), 2
    weights = sum(p.numel() for p in whole.parameters())
    for rank, (forward, backward) in enumerate(measure_traffic(whole, make_samples(n, 2, 12, 9), "spatial", size)):
        up, down = halo_traffic_B(RowWindow(5, 1, 2), 9 * 3 * n, rank, size, 8)
        assert forward == {"send": up, "all_gather": compute_reference_bytes("all_gather", n * 4 * 12 * 9 * 8, size)}
        assert backward["send"] == down
        # one all-reduce a tensor, each rounded down
        assert 0 <= compute_reference_bytes("all_reduce", weights * 8, size) - backward["all_reduce"] < 4
        assert backward["all_gather"] == 0


@pytest.mark.covering
@pytest.mark.parametrize(("data", "tensor"), [(1, 3), (2, 2)])
@pytest.mark.parametrize("clip", [None, 0.05])
def test_training_matches_one_worker(data, tensor, clip):
    whole = build_chain(
        nn.Conv2d(1, 3, 3, padding=1), nn.Tanh(), nn.MaxPool2d(2), nn.Conv2d(3, 2, 3, padding=1), nn.Flatten(),
        nn.Linear(2 * 6 * 3, 3),
    )  # fmt: skip
    assert_trains_like_one_worker(
        "spatial", whole, make_samples(6, 1, 12, 6), make_samples(6, 3), data=data, tensor=tensor, clip=clip
    )


def test_dropout_is_sharded_and_channel_dropout_ends_the_chain():
    model = build_chain(
        nn.Conv2d(1, 2, 3, padding=1), nn.Dropout(0.5), nn.Conv2d(2, 2, 3, padding=1), nn.Dropout2d(0.5)
    )
    assert plan_tensor_partition(model, "spatial", 2, make_samples(1, 1, 8, 8)).sharded_dropouts == ["1"]


@pytest.mark.parametrize(
    ("modules", "message"),
    [
        ([nn.Conv2d(1, 2, 3), nn.GroupNorm(1, 2), nn.Conv2d(2, 2, 3)], r"1 is a GroupNorm.* 2 \(a convolution\)"),
        ([nn.Conv2d(1, 2, 3), nn.Dropout2d(0.5), nn.Conv2d(2, 2, 3)], "1 is a Dropout2d"),
        ([nn.Conv2d(1, 2, 3, padding=1, padding_mode="circular")], "padding_mode='circular'"),
        ([nn.Conv2d(1, 2, 3, padding=3)], "pads 3 rows, at least as many as its window"),
        ([nn.MaxPool2d(2, ceil_mode=True), nn.Conv2d(1, 2, 3)], "ceil_mode"),
        ([nn.AvgPool2d(2, padding=1), nn.Conv2d(1, 2, 3)], "averages over padding"),
        ([nn.Conv2d(1, 2, 3), nn.MaxPool2d(7)], "only 1 of 15 rows are left"),
        ([nn.Tanh()], "no Conv2d"),
    ],
)
def test_untileable_model_is_rejected_with_module_and_reason(modules, message):
    with pytest.raises(BadInput, match=message):
        plan_tensor_partition(build_chain(*modules), "spatial", 2, make_samples(1, 1, 15, 15))


def test_non_image_samples_are_rejected():
    with pytest.raises(BadInput, match="samples must be images"):
        plan_tensor_partition(build_chain(nn.Conv2d(1, 2, 3, padding=1)), "spatial", 2, make_samples(1, 8, 8))


def test_image_of_another_height_is_rejected():
    model = build_chain(nn.Conv2d(1, 2, 3, padding=1), nn.Conv2d(2, 2, 3, padding=1))
    partition = plan_tensor_partition(model, "spatial", 2, make_samples(1, 1, 8, 8))

    def run(comm):
        local = copy.deepcopy(model)
        partition.apply(local, comm)
        local(make_samples(1, 1, 10, 8))

    with pytest.raises(WorkerFailed, match="an image has 10 rows, but the model was split for images of 8"):
        SimulatedWorld(2).run(run)


def test_string_padding_is_converted_to_rows():
    assert get_row_window(nn.Conv2d(1, 2, 5, padding="same", dilation=2)) == RowWindow(9, 1, 4)
    assert get_row_window(nn.Conv2d(1, 2, 5, padding="valid", stride=2)) == RowWindow(5, 2, 0)
    with pytest.raises(ValueError, match="more on one side"):
        get_row_window(nn.Conv2d(1, 2, 2, padding="same"))


def test_tile_thinner_than_its_neighbors_halo_is_rejected():
    with pytest.raises(ValueError, match="a tile has 5 of 15 rows, and a neighbor needs 6 of them"):
        compute_tile_bounds(15, [RowWindow(12, 1, 5)], 3)
