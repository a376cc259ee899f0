"""Fusion, inlining and the reuse of memory keep every result, and do save instructions and memory."""

import random

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.ir.instructions import PauseInstruction, View
from manyhands.engine.tape.lower.builder import Builder
from tests.engine.tape.other_sizes import assert_right_at_other_sizes
from tests.engine.tape.programs import Recorded, assert_lowered, compile_code, copy_of, needs_library
from tests.engine.tape.test_elementwise import draw

pytestmark = needs_library

SIZES = [1, 2, 3, 6, 16, 17, 40, 130, 600, 1100]
MAX_ELEMENTS = 40_000


def draw_strided(rng, shape):
    """Small integers, whose sums are exact, in a permuted, stepped or expanded view."""
    order = rng.sample(range(len(shape)), len(shape)) if rng.random() < 0.5 else list(range(len(shape)))
    steps = [rng.choice([1, 1, 1, 1, 2, 0]) for _ in shape]
    generator = torch.Generator().manual_seed(rng.randrange(100))
    base = torch.randint(-3, 4, [shape[d] * steps[d] or 1 for d in order], generator=generator).float()
    x = base.permute([order.index(d) for d in range(len(shape))])
    return x[tuple(slice(None, None, step or 1) for step in steps)].expand(shape)


def run_random_operators(seed, *inputs, cut=None):
    """Apply operators whose results are exact, with views, broadcasts and changes in place.

    Slices lack ``cut`` indices, or any number of them.
    """
    rng = random.Random(seed)
    shape = inputs[0].shape
    values = [*inputs, inputs[0] + 0]
    own = values[-1:]
    for _ in range(rng.randrange(1, 14)):
        a, b = rng.choices(values[-5:], k=2)
        target = rng.choice(own)
        dims = rng.sample(range(len(shape)), rng.randint(1, len(shape)))
        length = shape[dims[0]] - cut if cut else rng.randint(1, shape[dims[0]])

        def part(x, dim=dims[0], length=length):
            return x.expand(shape).narrow(dim, rng.randint(0, cut or shape[dim] - length), length)

        match rng.randrange(15):
            case 0:
                y = a + b
            case 1:
                y = (a * b).clamp(-5, 5)
            case 2:
                y = a.sum(dims, keepdim=True).clamp(-7, 7)
            case 3:
                y = a.amax(dims, keepdim=True)
            case 4:
                y = torch.where(a > b, a, 2 - b)
            case 5:
                mask = a > 0
                y = mask.float().div_(0.5)
                if rng.random() < 0.3:
                    mask.logical_not_()
            case 6:
                y = torch.full_like(a, rng.randrange(3)) * 2
            case 7:
                y = a.clone(memory_format=torch.contiguous_format)
            case 8:
                y = target.sub_(a.clone())
            case 9:
                y = target
                part(y).add_(part(a).clone())
            case 10:
                y = target
                part(y).fill_(1)
            case 11:
                y = target.mul_(a.clamp(-1, 1)).add_(b.clamp(-2, 2)).relu_()
            case 12:
                y = torch.ops.aten.threshold_backward(a + b, target, 0)
            case 13:
                y = target.copy_(a.clone())
            case _:
                y = torch.cat([part(a), b.expand(shape)], dims[0]).narrow(dims[0], 1, shape[dims[0]])
        values.append(y)
        if y.shape == shape:
            own.append(y)
    return [values[-1], rng.choice(values)]


def check_random_program(seed):
    rng = random.Random(seed)
    shape = []
    for _ in range(rng.randint(1, 5)):
        shape.append(rng.choice([n for n in SIZES if n * torch.Size(shape).numel() <= MAX_ELEMENTS]))
    rng.shuffle(shape)
    inputs = [draw_strided(rng, shape), *(draw_strided(rng, [rng.choice([1, n, n]) for n in shape]) for _ in range(2))]
    recorded = Recorded(lambda *xs: run_random_operators(seed, *xs), inputs, threads=rng.choice([1, 2, 5]))
    assert not recorded.program.count_torch_calls()
    expected = run_random_operators(seed, *(copy_of(x, torch.float64) for x in inputs))
    for actual, exact in zip(recorded(*inputs), expected, strict=False):
        assert torch.equal(actual.double(), exact.double())


@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.integers(0, 2**32))
def test_random_programs_equal_torchs(seed):
    check_random_program(seed)


@pytest.mark.extra
@pytest.mark.slow
def test_many_random_programs_equal_torchs():
    for seed in range(3000):
        check_random_program(seed)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("count", [30, pytest.param(300, marks=pytest.mark.extra)])
def test_random_programs_equal_torchs_at_other_sizes(count):
    compared = 0
    for seed in range(count):
        rng = random.Random(seed)
        shape = [rng.choice([3, 17, 600]), *rng.choices([3, 4, 6], k=rng.randint(0, 2))]
        rng.shuffle(shape)
        inputs = [draw_strided(rng, [rng.choice([1, n, n]) if i else n for n in shape]) for i in range(3)]

        def run(*inputs, seed=seed):
            torch.broadcast_tensors(*inputs)
            return run_random_operators(seed, *inputs, cut=1)

        compared += assert_right_at_other_sizes(run, *inputs, tolerance=0)
    assert compared > 4 * count


def test_chain_is_one_instruction_without_intermediate_memory():
    x = draw(100, 100).detach()
    program = Recorded(lambda x: ((x * 2 + x[0]).tanh() * x).sum(0), [x]).program
    assert len(program.code) == 1
    assert program.arena_B < 1000


def test_chain_longer_than_the_kernels_table_of_operands():
    def iterate(x):
        for step in range(100):
            x = (x * 0.9 + step / 100).sin()
        return x

    assert_lowered(iterate, draw(50).detach())


def test_result_takes_the_memory_of_its_operand():
    x = draw(100, 100).detach()

    def center(x):
        y = x.exp()
        return y - y.mean()

    assert Recorded(center, [x]).program.arena_B < 4.1 * x.numel()
    assert_lowered(center, x)


def test_operand_that_overlaps_the_result_is_read_first():
    x = torch.arange(3000.0)
    builder = Builder(1)
    view = View.of(x)
    builder.assign(view.narrow(0, 1, 2999), view.narrow(0, 0, 2999) * 2)
    compile_code(builder.code, Arena(), kept=[], threads=1).run(0)
    assert torch.equal(x[1:], torch.arange(2999.0) * 2)


def test_nothing_moves_across_a_pause():
    x = torch.ones(8)
    builder = Builder(1)
    early = builder.assign(View.new((8,)), View.of(x) + 1)
    filled = builder.assign(View.new((8,)), 5)
    builder.code.append(PauseInstruction({early.buffer, filled.buffer}, set()))
    builder.assign(early, early * filled)
    program = compile_code(builder.code, Arena(), kept=[early.buffer], threads=1)
    program.run(0)
    assert (program.to_tensor(early).tolist(), program.to_tensor(filled).tolist()) == ([2] * 8, [5] * 8)
    program.run(1)
    assert program.to_tensor(early).tolist() == [10] * 8
