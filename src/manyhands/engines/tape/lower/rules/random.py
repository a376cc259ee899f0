"""Rules for dropout's masks, which are bit for bit those that torch would draw."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch

from manyhands._internal.draws import advance_generator
from manyhands.engines.tape.ir.instructions import View
from manyhands.engines.tape.lower.builder import Builder, require
from manyhands.operators.bindings.kernels import load_kernel

#: The size of `torch.get_rng_state()` with the layout that ``kernels/random.cpp`` knows.
GENERATOR_STATE_B = 5056


def draw_mask(builder: Builder, like: View, p: Any) -> View:
    """Emit the draws of ``like.bernoulli_(p)``; return them as a dense bool view with the dims in the same order."""
    require(isinstance(p, int | float) and 0 <= p <= 1 and matches_torch())
    mask = View.new(like.shape, like.order, torch.bool)
    builder.kernel("draw_mask", mask.size, float(p), mask, writes=[mask], draws=True)
    return mask


def draw_mask_now(shape: Sequence[int], p: float, generator: torch.Generator) -> torch.Tensor:
    """Return the draws of ``bernoulli_(p)`` for a contiguous tensor as bools, if the kernel `matches_torch`."""
    mask, before = torch.empty(shape, dtype=torch.bool, device="cpu"), generator.get_state()
    after = before.clone()
    load_kernel("mh_draw_mask", "pldp")(after.data_ptr(), mask.numel(), p, mask.data_ptr())
    return mask if advance_generator(generator, before, after) else mask.bernoulli_(p, generator=generator)


@functools.cache
def matches_torch() -> bool:
    """Return whether the native dropout kernel draws the same masks as this torch build; some builds use MKL."""
    theirs, ours = (torch.Generator(device="cpu").manual_seed(0) for _ in range(2))
    if ours.get_state().numel() != GENERATOR_STATE_B:
        return False
    for size in (5, 70_000):  # the second is beyond the size from which torch would use threads
        expected = torch.empty(size, dtype=torch.float32, device="cpu").bernoulli_(0.3, generator=theirs)
        mask = draw_mask_now([size], 0.3, ours)
        if not (torch.equal(mask, expected.bool()) and torch.equal(ours.get_state(), theirs.get_state())):
            return False
    return True


def _lower_bernoulli(
    builder: Builder, results: Sequence[View], x: View, p: float | None = None, *, generator: object = None
) -> None:
    # Without p, the form that is not in place takes its probabilities from x.
    require(generator is None and results[0] is x and x.dtype in (torch.float32, torch.bool))
    builder.assign(x, draw_mask(builder, x, 0.5 if p is None else p))


RULES: dict[str, Callable[..., object]] = {"bernoulli": _lower_bernoulli}
