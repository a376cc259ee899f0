"""Recognizes the calls at which a region may begin or has to end, other than those on parameters."""

import sys
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from manyhands._internal.call_stack import FRAMEWORKS, get_owner
from manyhands._internal.torch_compat.tensors import has_storage
from manyhands.engine.tape.ir.calls import SlotRole
from manyhands.engine.tape.match.arguments import is_arithmetic
from manyhands.engine.tape.match.tape import Tape

#: From this many elements on, arithmetic on a model's input gains more in a program than its input costs there.
MIN_FEATURE_ELEMENTS = 2**13
_ARITHMETIC = "add sub mul div pow neg lt le gt ge abs square sqrt exp log log1p lgamma sin cos tanh sigmoid relu clamp"
_ELEMENTWISE = frozenset({
    *(getattr(owner, name) for owner in (torch, Tensor) for name in _ARITHMETIC.split()),
    *(Tensor.__rsub__, Tensor.__pow__, Tensor.__eq__, Tensor.remainder, F.relu, F.silu, F.gelu),
})  # fmt: skip
#: This many frames tell the callers of a model apart.
CALLER_FRAMES = 3
#: These fill a new tensor, given little but its size.
FACTORIES = frozenset({torch.zeros, torch.ones, torch.empty, Tensor.repeat})


def find_site(depth: int = 1) -> tuple[int, ...]:
    """Return numbers for the place in the user's code that has made the present call, with ``depth`` of its frames."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and get_owner(frame) in FRAMEWORKS:
        frame = frame.f_back
    site: tuple[int, ...] = ()
    while frame is not None and len(site) < 2 * depth:
        site += id(frame.f_code), frame.f_lasti
        frame = frame.f_back
    return site


def is_large_batch(x: Any) -> bool:
    """Return whether arithmetic on this input of a model should be a part of its program."""
    return type(x) is Tensor and x.dtype is torch.float32 and x.numel() >= MIN_FEATURE_ELEMENTS and has_storage(x)


def find_large_batch(x: Any) -> Tensor | None:
    """Return a model's input if it `is_large_batch`, or the first such value if it is a dict."""
    if type(x) is dict:
        return next(filter(is_large_batch, x.values()), None)
    return x if is_large_batch(x) else None


def expands_batch(batch: torch.UntypedStorage | None, func: Any, args: Sequence[Any]) -> bool:
    """Return whether a call computes features from a large part of a batch, element by element."""
    return func in _ELEMENTWISE and any(is_large_batch(x) and x.untyped_storage() is batch for x in args)


def expands_input(is_input: Callable[[Tensor], bool], func: Any, args: Sequence[Any]) -> bool:
    """Return the same for a large tensor of which the program has a copy anyway, such as the counts in a likelihood."""
    return func in _ELEMENTWISE and any(is_large_batch(x) and is_input(x) for x in args)


def has_other_float(tape: Tape, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether a call is the one that a tape expects, but with another value for a constant float."""
    call, given = tape.transcript.calls[tape.position], (*args, *kwargs.values())
    if call.func != func or len(given) != len(call.arguments) or tuple(kwargs) != call.keywords:
        return False
    slots = ((tape.transcript.slots[n], x) for n, x in zip(call.arguments, given, strict=True) if type(n) is int)
    # On a GPU, the numbers of arithmetic are constants until they change, and so may integers be.
    kinds = (float, int) if not tape.backend.is_host and is_arithmetic(func) else float
    return any(
        slot.role is SlotRole.CONSTANT and isinstance(x, kinds) and isinstance(slot.value, kinds) and x != slot.value
        for slot, x in slots
    )
