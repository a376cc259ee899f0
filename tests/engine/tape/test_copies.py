"""The rules for fills, copies and joins."""

import pytest
import torch
from torch.nn import functional as F

from tests.engine.tape.programs import Recorded, assert_lowered, needs_library
from tests.engine.tape.test_elementwise import draw

pytestmark = needs_library

DTYPES = [torch.float32, torch.int64, torch.bool, torch.float64, torch.int16]


def assert_equal_to_torch(function, *tensors):
    for threads in (1, 3):
        recorded = Recorded(function, tensors, threads=threads)
        assert not recorded.program.count_torch_calls()
        torch.testing.assert_close(recorded(*tensors)[: -len(tensors)], list(function(*tensors)), rtol=0, atol=0)


def draw_integers(shape, dtype):
    x = torch.randint(2**62, shape, generator=torch.Generator().manual_seed(0))
    return x % 2 == 0 if dtype == torch.bool else x.to(dtype)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize(
    ("shape", "order"),
    [
        ((37, 53), (1, 0)),
        ((3, 33, 14, 15), (0, 2, 3, 1)),
        ((9, 30, 31, 3), (0, 3, 1, 2)),
        ((5, 40, 6, 17), (0, 2, 1, 3)),
        ((2, 3, 4, 5, 6, 7), (5, 3, 1, 4, 2, 0)),
        ((20_000,), (0,)),
    ],
)
def test_permuting_copy(shape, order, dtype):
    assert_equal_to_torch(
        lambda x: [x.clone(memory_format=torch.contiguous_format)], draw_integers(shape, dtype).permute(order)
    )


@pytest.mark.parametrize("dtype", DTYPES)
def test_fills(dtype):
    def fill(x):
        partly = x.clone()
        partly[1:, ::2] = 1
        partly[0].zero_()
        partly[2].fill_(x[0, 1])
        return [partly, torch.zeros_like(x), x.new_ones(3), x.new_full((2, 2), 7), torch.full((3,), 5, dtype=dtype)]

    assert_equal_to_torch(fill, draw_integers((5, 7), dtype))


@pytest.mark.parametrize("dtype", [torch.int64, torch.bool, torch.uint8, torch.float64])
def test_conversion_to_float32(dtype):
    assert_equal_to_torch(lambda x: [x.float(), x.t()[::2].float()], draw_integers((35, 70), dtype))


def test_conversion_to_bool():
    assert_equal_to_torch(lambda x: [x.bool()], torch.tensor([0, -0.0, 0.1, -2, torch.nan]))


def test_conversion_to_int64():
    assert_equal_to_torch(
        lambda x: [x.long(), x.long() * x, (x > 0).long(), (x > 0).sum()], torch.tensor([-1.7, 0.5, 2, 1e12])
    )


def test_joins():
    def join(a, b):
        return (
            torch.cat([a, b, torch.empty(0)], -1),
            torch.cat([a, a[:0], b]),
            torch.stack([a, b], -1),
            a.repeat(2, 1, 3),
        )

    assert_lowered(join, draw(5, 7), draw(7, 5, seed=1).detach().t().requires_grad_())


def test_gradients_of_slices():
    def take(x):
        return x[1:], x[:, -3::2], x[..., 2:100], x[-1], x[:, 2], x[..., -100:-1], x.unbind(1)[1], x.chunk(2, 2)[1]

    assert_lowered(take, draw(4, 5, 6))


@pytest.mark.parametrize("pad", [(1, 2), (0, 3, 2, 0), (-1, 2, 1, -2, 1, 1)])
def test_constant_padding(pad):
    assert_lowered(lambda x: F.pad(x, pad, value=1.5), draw(4, 5, 6))


@pytest.mark.parametrize("dtype", [torch.int64, torch.float32])
def test_ranges(dtype):
    def count(x):
        return [torch.arange(*bounds, dtype=dtype) for bounds in [x.shape, (-2, x.shape[0]), (50_000, 1, -3)]]

    assert_lowered(count, draw(7), tolerance=0)


@pytest.mark.parametrize("diagonal", [-9, -1, 0, 2])
def test_triangles(diagonal):
    def cut(x):
        return x.tril(diagonal), x.mT.triu(diagonal), (x > 0).triu_(diagonal), (x.detach() / 0).tril_(diagonal)

    assert_lowered(cut, draw(2, 5, 7))
