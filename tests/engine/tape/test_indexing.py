"""Lookups, scatters and extremes along a dim give torch's results in float64."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from tests.engine.tape.programs import Recorded, assert_lowered, needs_library

pytestmark = needs_library

#: Each takes a table [6, 7, 19] and indices [4, 5] below 6.
LOOKUPS = {
    "embedding": lambda x, i: F.embedding(i, x[:, 0]),
    "embedding with padding": lambda x, i: F.embedding(i.T, x[:, :, 0], padding_idx=2),
    "embedding of one index": lambda x, i: F.embedding(i[1, 1], x[:, 0]),
    "embedding of equal indices": lambda x, i: F.embedding(i[0].expand(3, 5), x[:, 0]),
    "index_select": lambda x, i: x.index_select(-2, i[:, 1]),
    "index_select of one index": lambda x, i: x.index_select(2, i[0, 1]),
    "index_add": lambda x, i: x.index_add(1, i[0], x[:, 2:]),
    "index": lambda x, i: x[i],
    "index of neighbouring dims": lambda x, i: x[:, i, i[0]],
    "index of separate dims": lambda x, i: x[i[:, :1], :, i[0]],
    "index of all dims": lambda x, i: x[i, i[1], i[:, 2:3]],
    "index_put that adds": lambda x, i: x.index_put((i[0], i[1]), x[0, 0], accumulate=True),
    "index_put by a mask": lambda x, i: x.index_put((x[..., 0] > 0,), x.new_ones(())),
    "gather": lambda x, i: x[:, :, 0].gather(-1, i),
    "gather of rows": lambda x, i: x.gather(0, i[:, :, None].expand(4, 5, 19)),
    "scatter_add": lambda x, i: x[0].scatter_add(0, i, x[1, :4, :5]),
    "scatter_add of rows": lambda x, i: x[0].scatter_add(0, i[0, :, None].expand(5, 19), x[1, :5]),
    "scatter": lambda x, i: x[0].scatter(1, i[:, :1], x[1, :4, :1]),
    "scatter of a number": lambda x, i: x[0].clone().scatter_(1, i, 2.5),
}


@pytest.mark.parametrize("dtype", [torch.int64, torch.int32])
@pytest.mark.parametrize("name", LOOKUPS)
def test_lookup_and_its_gradient_match_torch(name, dtype):
    torch.manual_seed(0)
    index = torch.randint(6, (4, 5), dtype=torch.int64 if name.startswith(("gather", "scatter")) else dtype)
    assert_lowered(LOOKUPS[name], torch.randn(6, 7, 19, requires_grad=True), index, threads=[1])


@pytest.mark.parametrize("include_self", [False, True])
@pytest.mark.parametrize("reduce", ["sum", "mean", "amax", "amin"])
def test_scatter_reduce_matches_torch(reduce, include_self):
    def compute(x, index, source):
        indices = index, index[:, :1].expand_as(index)
        return [x.scatter_reduce(0, i, source, reduce, include_self=include_self) for i in indices]

    torch.manual_seed(0)
    x, source = torch.randn(900, 19).round(), torch.randn(1000, 19).round()  # with ties
    x[3] = source[5] = torch.nan
    assert_lowered(compute, x.requires_grad_(), torch.randint(900, source.shape), source.requires_grad_())


def test_threads_share_a_large_embedding():
    torch.manual_seed(0)
    assert_lowered(F.embedding, torch.randint(50, (30, 20)), torch.randn(50, 37, requires_grad=True), threads=[1, 3, 7])


def test_negative_indices_count_from_the_end():
    x = torch.randn(5, 3, requires_grad=True)
    assert_lowered(lambda x, i: x[i], x, torch.tensor([-5, -1, 4, 0]))


@pytest.mark.parametrize("dtype", [torch.int64, torch.int32, torch.bool])
def test_tables_of_other_types_are_read(dtype):
    assert_lowered(lambda x, i: (x[i], x[i, i]), torch.arange(12).view(4, 3).to(dtype), torch.tensor([2, 0, 2]))


def test_assignment_to_a_slice_and_scaled_addition_match_torch():
    def compute(x, index, values):
        y = x.clone()
        y[:, index] = values
        return y.index_add_(1, index, x[:, :2], alpha=-0.5)

    tensors = torch.randn(3, 5, requires_grad=True), torch.tensor([4, 1]), torch.randn(3, 2, requires_grad=True)
    assert_lowered(compute, *tensors)


@settings(max_examples=40, derandomize=True, deadline=None)
@given(st.lists(st.integers(1, 4), min_size=1, max_size=4), st.data())
def test_any_strides_and_indexed_dims_match_torch(shape, data):
    torch.manual_seed(0)
    x = torch.randn(shape).permute(data.draw(st.permutations(range(len(shape))))).requires_grad_()
    dims = data.draw(st.lists(st.integers(0, x.dim() - 1), min_size=1, max_size=3, unique=True))
    indices = [torch.randint(x.shape[d], data.draw(st.sampled_from([(1,), (3,), (2, 1), (2, 3)]))) for d in dims]
    elements = torch.randint(x.shape[dims[0]], x.shape)

    def compute(x, elements, *indices):
        key = tuple(indices[dims.index(d)] if d in dims else slice(None) for d in range(x.dim()))
        return x[key], x.gather(dims[0], elements), *x.max(dims[0]), x.argmin(dims[-1], keepdim=True)

    assert_lowered(compute, x, elements, *indices, threads=[1])


@pytest.mark.parametrize("dim", [0, 1, -1])
@pytest.mark.parametrize("function", [torch.max, torch.min])
def test_first_extreme_or_first_nan_wins(function, dim):
    torch.manual_seed(0)
    x = torch.randint(4, (21, 23, 37)).float()
    x[torch.rand(x.shape) < 0.02] = torch.nan
    x[3] = -torch.inf
    x[:, 4] = torch.inf
    assert_lowered(lambda x: tuple(function(x, dim)), x.requires_grad_())


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("wrong", [-1, 50, -(2**63)])
def test_index_out_of_range_raises(wrong, threads):
    index = torch.zeros(600, dtype=torch.int64)
    table = torch.randn(50, 37, requires_grad=True)
    recorded = Recorded(F.embedding, [index, table], threads=threads)
    index[-1] = wrong
    with pytest.raises(IndexError):
        recorded(index, table)


@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.parametrize("columns", [1, 2])
def test_a_repeated_index_has_the_values_from_when_it_was_repeated(columns, is_changed):
    def add_rows(x, index):
        index = index.clone()
        repeated = index.repeat(1, 6 // columns)
        if is_changed:
            index.zero_()
        return x.new_zeros(4, 6).scatter_add(0, repeated, x)

    x = torch.arange(54.0).view(9, 6).sin().requires_grad_()
    index = (torch.arange(9 * columns) * 7 % 4).view(9, columns)
    torch.testing.assert_close(Recorded(add_rows, [x, index])(x, index)[0], add_rows(x, index))
