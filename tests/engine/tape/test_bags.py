"""Sums and means of `EmbeddingBag`, and their gradients, equal those of float64."""

import itertools

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from manyhands.engine.tape.lower import builder
from tests.engine.tape.programs import Recorded, assert_lowered, needs_library

pytestmark = needs_library


def draw_table(rows, width):
    return torch.randn(rows, width, generator=torch.Generator().manual_seed(width)).requires_grad_()


def test_bags_of_any_sizes_equal_float64(monkeypatch):
    monkeypatch.setattr(builder, "MIN_PARALLEL_ELEMENTS", 1)
    lists = st.lists(st.lists(st.integers(0, 10), max_size=6), min_size=1, max_size=9).filter(any)
    options = st.fixed_dictionaries(
        {
            "mode": st.sampled_from(["sum", "mean"]),
            "include_last_offset": st.booleans(),
            "padding_idx": st.sampled_from([None, 3]),
        }
    )

    @settings(max_examples=40, derandomize=True, deadline=None, database=None)
    @given(lists, st.integers(1, 40), st.sampled_from([torch.int32, torch.int64]), options)
    def check(bags, width, dtype, options):
        indices = torch.tensor([*itertools.chain(*bags)], dtype=dtype)
        offsets = torch.tensor([0, *itertools.accumulate(map(len, bags))], dtype=dtype)
        offsets = offsets if options["include_last_offset"] else offsets[:-1]
        tensors = indices, draw_table(11, width), offsets
        assert_lowered(
            lambda *tensors: F.embedding_bag(*tensors, **options), *tensors, threads=(1, 3, 16), has_offsets=True
        )

    check()


@pytest.mark.parametrize(
    ("options", "by_torch"),
    [
        ({"mode": "max"}, {"_embedding_bag", "_embedding_bag_backward"}),
        ({"mode": "mean", "scale_grad_by_freq": True}, {"_embedding_bag_backward"}),
    ],
)
def test_torch_computes_the_other_forms(options, by_torch):
    tensors = torch.tensor([1, 2, 2, 5, 0]), draw_table(7, 9), torch.tensor([0, 2, 2])
    assert_lowered(lambda *tensors: F.embedding_bag(*tensors, **options), *tensors, by_torch=by_torch)


def test_weighted_sums_equal_float64():
    def add(indices, table, offsets, factors):
        return F.embedding_bag(indices, table, offsets, mode="sum", per_sample_weights=factors)

    tensors = torch.tensor([1, 2, 2, 5, 0]), draw_table(7, 19), torch.tensor([0, 2, 2]), draw_table(1, 5)[0].detach()
    assert_lowered(add, *tensors)
    tensors[3].requires_grad_()
    assert_lowered(add, *tensors, by_torch={"_embedding_bag_per_sample_weights_backward"})


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize(
    ("indices", "offsets"),
    [([1, 7, 2], [0, 1, 2]), ([1, -1, 2], [0, 1, 2]), *(([1, 2, 3], x) for x in ([1, 1, 2], [0, 2, 1], [0, 1, 4]))],
)
def test_a_wrong_index_or_offset_stops_the_program(indices, offsets, threads, monkeypatch):
    monkeypatch.setattr(builder, "MIN_PARALLEL_ELEMENTS", 1)
    table = draw_table(7, 9)
    program = Recorded(F.embedding_bag, [torch.tensor([0, 1, 2]), table, torch.tensor([0, 1, 2])], threads=threads)
    with pytest.raises(IndexError):
        program(torch.tensor(indices), table, torch.tensor(offsets))
