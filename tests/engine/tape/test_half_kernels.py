"""Programs compute half precision in float32, and round each result as torch does."""

import pytest
import torch
from torch.nn import functional as F

from tests.engine.tape.programs import Recorded, needs_library

pytestmark = [needs_library, pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])]


def run(function, *tensors, threads=3):
    recorded = Recorded(function, tensors, threads=threads)
    assert not recorded.program.count_torch_calls()
    torch.manual_seed(0)
    return recorded(*tensors)[0]


def assert_equal(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0, equal_nan=True)


def list_numbers(dtype):
    return torch.arange(-(2**15), 2**15).short().view(dtype)


@pytest.mark.parametrize("step", [1, 3])
def test_every_number_is_widened_exactly(dtype, step):
    x = list_numbers(dtype)[1::step]
    assert_equal(run(torch.Tensor.float, x), x.float())


def test_ties_their_neighbors_and_overflows_round_as_in_torch(dtype):
    bits = torch.arange(-(2**19), 2**19, dtype=torch.int32)[:, None] * 2**12 + torch.tensor([0, 1, 4095]).int()
    x = bits.view(torch.float32).flatten()[:-3]
    assert_equal(run(lambda x: x.to(dtype), x), x.to(dtype))


EXACT = {
    "a chain": lambda x, y: (x * y + x) / y - y,
    "what a cast loses": lambda x, y: (z := x.float() * 1.01) - z.to(x.dtype).float(),
    "a number that is rounded": lambda x, y: (x == 0.1) | (x > 0.3),
    "ties": lambda x, y: (z := x * y) == z.amax(1, keepdim=True),
    "overflows": lambda x, y: (x * 3e4 * 16).isinf(),
    "broadcasts": lambda x, y: x * y[:, :1] + y[0] - y[0, 0],
    "a transposition": lambda x, y: x[:, :37] + y[:, :37].T,
    "a part in place": lambda x, y: (z := x.clone(), z[:, ::2].mul_(y[:, ::2]), z[1:].tril_())[0],
    "joining": lambda x, y: torch.cat([-x, y.float()], 1),
    "lookups": lambda x, y: F.embedding(y[:, :37].argmax(1), x),
    "dropout": lambda x, y: F.dropout(x, 0.3),
    "an expanded operand": lambda x, y: x[:1].expand(5, -1).amin(0),
}


@pytest.mark.parametrize("name", EXACT)
def test_correctly_rounded_operators_give_the_bits_of_torch(dtype, name):
    x, y = torch.randn(2, 37, 53).mul(10).round().div(10).to(dtype)
    torch.manual_seed(0)
    expected = EXACT[name](x, y)
    assert_equal(run(EXACT[name], x, y), expected)


@pytest.mark.covering
@pytest.mark.parametrize("threads", [1, 3, 16])
@pytest.mark.parametrize("layouts", ["nt", "nn", "tn", "tt", "gg"])
@pytest.mark.parametrize(
    "sizes", [(2, 7, 9, 33), (1, 1, 200, 130), (1, 30, 1, 5), (1, 5, 40, 1), (1, 550, 17, 20), (1, 65, 790, 775)]
)
def test_a_product_is_rounded_once(dtype, sizes, layouts, threads):
    def draw(layout, *shape):
        x = torch.randint(-20, 21, (*shape, 2)).to(dtype)[..., 0]  # whose sums are exact in float32
        return {"n": x.contiguous(), "t": x.mT.contiguous().mT, "g": x}[layout]

    batch, rows, depth, columns = sizes
    a, b, bias = draw(layouts[0], batch, rows, depth), draw(layouts[1], batch, depth, columns), draw("g", 1, columns)
    expected = torch.baddbmm(bias.double(), a.double(), b.double(), beta=3, alpha=0.5).to(dtype)
    assert_equal(run(lambda *xs: torch.baddbmm(*xs, beta=3, alpha=0.5), bias, a, b, threads=threads), expected)
