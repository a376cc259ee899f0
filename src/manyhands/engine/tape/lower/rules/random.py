"""Rules for dropout's masks and exponential noise, which are bit for bit those that torch would draw."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch

from manyhands._internal.draws import advance_generator
from manyhands.engine.kernels.bindings.kernels import load_kernel, point_to
from manyhands.engine.operators.half_precision import FORMATS
from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.sizes import minimum
from manyhands.engine.tape.lower.builder import Builder, require

#: The size of `torch.get_rng_state()` with the layout that ``kernels/random.cpp`` knows.
GENERATOR_STATE_B = 5056
#: Tasks that run at once all generate the sequence up to their share, which is half of the work.
MAX_MASK_TASKS = 4
#: For each kernel, the method that it stands for, and what it writes.
_DISTRIBUTIONS: dict[str, tuple[Callable[..., torch.Tensor], torch.dtype]] = {
    "draw_mask": (torch.Tensor.bernoulli_, torch.bool),
    "draw_exponential": (torch.Tensor.exponential_, torch.float32),
}


def draw_mask(builder: Builder, like: View, p: Any) -> View:
    """Emit the draws of ``like.bernoulli_(p)``; return them as a dense bool view with the dims in the same order."""
    require(isinstance(p, int | float) and 0 <= p <= 1 and matches_torch())
    is_usable = like.dtype is torch.bool and like.fills_buffer
    mask = like if is_usable else View.new(like.shape, like.order, torch.bool)
    kernel = builder.kernel("draw_mask", mask.size, float(p), mask, writes=[mask], draws=True)
    kernel.threads = minimum(kernel.threads, MAX_MASK_TASKS)
    return mask


def draw_mask_now(shape: Sequence[int], p: float, generator: torch.Generator) -> torch.Tensor:
    """Return the draws of ``bernoulli_(p)`` for a contiguous tensor as bools, if the kernel `matches_torch`."""
    mask, before = torch.empty(shape, dtype=torch.bool, device="cpu"), generator.get_state()
    after = before.clone()
    load_kernel("mh_draw_mask", "pldp")(point_to(after), mask.numel(), p, point_to(mask))
    return mask if advance_generator(generator, before, after) else mask.bernoulli_(p, generator=generator)


@functools.cache
def matches_torch(kernel: str = "draw_mask") -> bool:
    """Return whether a native kernel draws the same numbers as this torch build; some builds use MKL."""
    theirs, (method, dtype) = torch.Generator(device="cpu").manual_seed(0), _DISTRIBUTIONS[kernel]
    if (state := theirs.get_state()).numel() != GENERATOR_STATE_B:
        return False
    for size in (5, 70_000):  # the second is beyond the size from which torch would use threads
        expected = method(torch.empty(size, dtype=torch.float32, device="cpu"), 0.3, generator=theirs).to(dtype)
        actual = torch.empty_like(expected)
        load_kernel(f"mh_{kernel}", "pldp")(point_to(state), size, 0.3, point_to(actual))
        if not (torch.equal(actual, expected) and torch.equal(state, theirs.get_state())):
            return False
    return True


def _lower_bernoulli(
    builder: Builder, results: Sequence[View], x: View, p: float | None = None, *, generator: object = None
) -> None:
    # Without p, the form that is not in place takes its probabilities from x.
    require(generator is None and results[0] is x and x.dtype in (*FORMATS, torch.bool))
    if (mask := draw_mask(builder, x, 0.5 if p is None else p)) is not x:
        builder.assign(x, mask)


def _lower_exponential(
    builder: Builder, results: Sequence[View], x: View, lambd: float = 1, *, generator: object = None
) -> None:
    require(generator is None and results[0] is x and x.dtype is torch.float32 and isinstance(lambd, int | float))
    require(matches_torch("draw_exponential"))
    with builder.dense_output(x, x.order) as out:
        builder.kernel("draw_exponential", out.size, float(lambd), out, writes=[out], draws=True)


RULES: dict[str, Callable[..., object]] = {"bernoulli": _lower_bernoulli, "exponential": _lower_exponential}
