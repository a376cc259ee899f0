"""Cannon's algorithm for a layer's three products: skews, results and traffic."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.errors import BadInput
from manyhands.parallel.partitions.tensor.planner import plan_tensor_partition
from manyhands.research.literature.cannon import CannonGrid, GridPosition, compute_left_skew, compute_right_skew
from tests.parallel.partitions.schemes import (
    EXACT,
    assert_matches_whole,
    assert_trains_like_one_worker,
    build_perceptron,
    make_samples,
    measure_traffic,
)

grids = st.integers(1, 5).flatmap(lambda q: st.tuples(st.just(q), st.integers(0, q - 1), st.integers(0, q - 1)))


def cannon_traffic_B(
    sizes: tuple[int, int, int], place: GridPosition, q: int, itemsize: int, *, left: bool = False, right: bool = False
) -> int:
    """Return the bytes that a rank sends to multiply an m × k by a k × n matrix with Cannon's algorithm. ``left`` and
    ``right`` mark transposed operands.
    """
    m, k, n = (-(-size // q) for size in sizes)
    shifts = (q - 1) * (m * k + k * n)
    skews = (compute_left_skew(*place, q, transposed=left).destination != place) * m * k
    skews += (compute_right_skew(*place, q, transposed=right).destination != place) * k * n
    return (shifts + skews) * itemsize


@given(grid=grids, transposed=st.booleans())
@pytest.mark.parametrize("skew", [compute_left_skew, compute_right_skew])
def test_skew_destinations_and_sources_are_consistent(skew, grid, transposed):
    q, i, j = grid
    to, frm = skew(i, j, q, transposed=transposed)
    assert skew(*to, q, transposed=transposed).source == (i, j)
    assert skew(*frm, q, transposed=transposed).destination == (i, j)


@given(grid=grids)
def test_skewed_blocks_share_their_inner_index(grid):
    q, i, j = grid
    inner = (i + j) % q
    assert compute_left_skew(i, j, q).source == (i, inner)
    assert compute_right_skew(i, j, q).source == (inner, j)
    assert compute_left_skew(i, j, q, transposed=True).source == (inner, i), (
        "L(i, inner) is stored where its transpose would be"
    )
    assert compute_right_skew(i, j, q, transposed=True).source == (j, inner)


@given(q=st.integers(1, 5), m=st.integers(1, 20), k=st.integers(1, 20), n=st.integers(1, 20))
def test_only_the_first_row_and_column_stay_in_a_skew(q, m, k, n):
    left, right = -(-m // q) * -(-k // q), -(-k // q) * -(-n // q)
    total = sum(cannon_traffic_B((m, k, n), divmod(rank, q), q, 8) for rank in range(q * q))
    assert total == (q * q * (q - 1) * (left + right) + q * (q - 1) * (left + right)) * 8
    assert cannon_traffic_B((m, k, n), (0, 0), 1, 8) == 0


@pytest.mark.covering
@pytest.mark.parametrize("sizes", [(6, 6, 6), (7, 5, 4), (3, 8, 2)])
@pytest.mark.parametrize("q", [2, 3])
@pytest.mark.parametrize("transposed", [(False, False), (True, False), (False, True), (True, True)])
def test_product_matches_dense_result_and_closed_form_traffic(sizes, q, transposed):
    m, k, n = sizes
    left, right = make_samples(m, k), make_samples(k, n)

    def run(comm):
        grid = CannonGrid(comm, q)

        def get_stored_block(whole, is_transposed):  # as the rank has it, padded, and then transposed
            whole = whole.t() if is_transposed else whole
            rows, columns = (-(-size // q) for size in whole.shape)
            i, j = grid.place
            part = whole[i * rows : (i + 1) * rows, j * columns : (j + 1) * columns]
            block = grid.pad(part, *whole.shape)
            return block.t().contiguous() if is_transposed else block

        product = grid.multiply(
            get_stored_block(left, transposed[0]), get_stored_block(right, transposed[1]), transposed=transposed
        )
        return grid.place, product, comm.counters.sent_B("cut")

    rows, columns = -(-m // q), -(-n // q)
    for (i, j), block, sent_B in SimulatedWorld(q * q).run(run):
        expected = (left @ right)[i * rows : (i + 1) * rows, j * columns : (j + 1) * columns]
        torch.testing.assert_close(block[: expected.shape[0], : expected.shape[1]], expected, **EXACT)
        assert sent_B == cannon_traffic_B(sizes, (i, j), q, 8, left=transposed[0], right=transposed[1])


@pytest.mark.covering
@pytest.mark.parametrize("size", [4, 9])
@pytest.mark.parametrize("rows", [2, 7])
def test_a_grid_equals_the_whole_network(size, rows):
    assert_matches_whole(build_perceptron(11, 13, 17, 9), make_samples(rows, 11), "cannon", size)


def test_each_rank_has_a_block_of_each_weight():
    results = assert_matches_whole(build_perceptron(6, 8, 4), make_samples(4, 6), "cannon", 4)
    assert [tuple(local[1].weight.shape) for _, local in results] == [(4, 3)] * 4
    assert all(blocks.keys() == {"1.weight", "3.weight"} for blocks, _ in results), "biases are whole"


@pytest.mark.parametrize("size", [4, 9])
def test_traffic_matches_the_closed_form(size):
    sizes, rows, q = (11, 13, 9), 7, {4: 2, 9: 3}[size]
    for rank, (forward, backward) in enumerate(
        measure_traffic(build_perceptron(*sizes), make_samples(rows, 11), "cannon", size)
    ):
        place = divmod(rank, q)
        z, delta_a, grad_w = 0, 0, 0
        for n_in, n_out in ((11, 13), (13, 9)):
            z += cannon_traffic_B((n_out, n_in, rows), place, q, 8)
            delta_a += cannon_traffic_B((n_in, n_out, rows), place, q, 8, left=True) if n_in != 11 else 0
            grad_w += cannon_traffic_B((n_out, rows, n_in), place, q, 8, right=True)
        assert forward["send"] == z
        assert backward["send"] == delta_a + grad_w
        assert backward["all_reduce"] == sum(compute_reference_bytes("all_reduce", n * 8, size) for n in sizes[1:]), (
            "of biases"
        )


@pytest.mark.covering
@pytest.mark.parametrize(("data", "tensor"), [(1, 4), (2, 4)])
@pytest.mark.parametrize("clip", [None, 0.05])
def test_training_matches_one_worker(data, tensor, clip):
    assert_trains_like_one_worker(
        "cannon",
        build_perceptron(6, 7, 8, 5),
        make_samples(10, 6),
        make_samples(10, 5),
        data=data,
        tensor=tensor,
        clip=clip,
    )


@pytest.mark.parametrize(("size", "fits"), [(2, "tensor=1 or tensor=4"), (6, "tensor=4 or tensor=9")])
def test_non_square_rank_count_is_rejected_with_alternatives(size, fits):
    with pytest.raises(BadInput, match=fits):
        plan_tensor_partition(build_perceptron(6, 8, 4), "cannon", size, make_samples(1, 6))


def test_layers_narrower_than_the_grid_are_rejected():
    with pytest.raises(BadInput, match="1 has 2 inputs"):
        plan_tensor_partition(build_perceptron(2, 8, 4), "cannon", 9, make_samples(1, 2))
