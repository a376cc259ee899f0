"""The rules that take the place of several operators of backward."""

import pytest
import torch
from torch.nn import functional as F

from tests.engine.tape.programs import Recorded, assert_lowered, needs_library
from tests.engine.tape.test_elementwise import draw

pytestmark = needs_library

SLICES = {
    "all rows": lambda x: [x[0], x[1], x[2]],
    "some rows": lambda x: [x[0], x[-1]],
    "one row twice": lambda x: [x[0], x[1], x[0]],
    "interleaved": lambda x: [x[..., ::2], x[..., 1::2]],
    "overlapping": lambda x: [x[:, :20], x[:, 10:]],
    "different dims": lambda x: [x[0], x[:, 1]],
    "with the whole": lambda x: [x[0], x * 2, x[1]],
    "with nothing": lambda x: [x[:, 5:5].sum(), x[:, 5:]],
    "many": lambda x: [x[:, index] for index in range(9)],
}


@pytest.mark.parametrize("name", SLICES)
def test_gradients_of_slices_add_up(name):
    assert_lowered(SLICES[name], draw(3, 30, 40), threads=[1], by_torch=["sum"] * (name == "with nothing"))


def test_gradients_of_all_rows_are_written_once():
    x = draw(3, 30, 40)
    program = Recorded(SLICES["all rows"], [x]).program
    assert len(program.code) == 3
    assert program.arena_B < 4.1 * x.numel()


def test_slice_gradient_that_changes_afterwards():
    def add(g):
        g = g.clone()
        first, second = (torch.ops.aten.select_backward(g, [2, *g.shape], 0, index) for index in range(2))
        g.neg_()
        return first + second

    assert_lowered(add, draw(30, 40).detach())


DROPOUTS = {
    "plain": lambda x: F.dropout(x.relu(), 0.3),
    "channels": lambda x: F.dropout1d(x.relu(), 0.3),
    "changed afterwards": lambda x: F.dropout(x.relu(), 0.3).sub_(1),
    "used twice": lambda x: F.dropout(y := x.relu(), 0.3) + y,
    "other threshold": lambda x: F.dropout(F.threshold(x, 0.5, 1), 0.3),
    "zero threshold": lambda x: F.dropout(F.threshold(x, 0, 1), 0.3),
    "other noise": lambda x: x.relu() * torch.full_like(x, -1).div_(0.5),
}


@pytest.mark.parametrize("name", DROPOUTS)
def test_relu_with_dropout(name):
    torch_calls = set(Recorded(F.dropout, [torch.ones(3)]).program.count_torch_calls())  # with another generator
    assert_lowered(DROPOUTS[name], draw(4, 6, 10), threads=[1], by_torch=torch_calls if name != "other noise" else ())


def test_relu_with_dropout_keeps_only_its_result():
    x = draw(100_000)
    recorded = Recorded(lambda x: DROPOUTS["plain"](x).square().sum(), [x])
    assert recorded.program.count_torch_calls() or recorded.program.arena_B < 5.1 * x.numel()
