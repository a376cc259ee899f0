"""Decides which numbers among a call's arguments are inputs, and plans the rows that match the arguments."""

import functools
from collections.abc import Container, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.call_watch import get_function_name
from manyhands._internal.torch_compat.contexts import is_any_autocast_enabled
from manyhands._internal.torch_compat.modes import without_modes
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.operators.half_precision import HALF_DTYPES
from manyhands.engine.tape.ir.calls import NestedArgument, SlotRole, Transcript, TranscriptCall
from manyhands.engine.tape.ir.switches import list_switches

#: The first arguments of a call's table. ``kwargs`` may be None.
CALL_ARGUMENTS = "tape", "func", "args", "kwargs"
TAPE, FUNC, ARGS, KWARGS = map(w.argument, range(len(CALL_ARGUMENTS)))
_HAS_GRAD = w.call(torch.is_grad_enabled)
_GRAD_MODES = {True: _HAS_GRAD, False: w.not_(_HAS_GRAD)}
_NO_KEYWORDS = w.not_(KWARGS)
NUMBERS = (int, float, np.float64)
#: On the CPU, the second argument of these always is one.
_ARITHMETIC = frozenset({"add", "sub", "mul", "div", "add_", "sub_", "mul_", "div_", "__rsub__", "__rdiv__"})
#: All numbers of these are, once one has changed. Constants make their kernels faster.
_CLAMPS = frozenset({"clamp", "clip", "clamp_min", "clamp_max"})
_TAKE_TENSORS = _CLAMPS | {"lt", "le", "gt", "ge", "masked_fill", "lerp"}


def plan_function(call: TranscriptCall) -> list[WalkerRow]:
    """Return the guards on the function, and on the settings under which it is called."""
    return [w.equal(FUNC, call.func), *plan_settings([call])]


def plan_settings(calls: Sequence[TranscriptCall]) -> list[WalkerRow]:
    """Return the guards on the settings of calls between which none is changed."""
    device = calls[0].device
    switches = {
        switch.get: value
        for call in calls
        for switch, value in zip(list_switches(call.func, device), call.switches, strict=False)
    }
    modes = _GRAD_MODES[calls[0].has_grad], _plan_autocast(calls[0].autocast, device.type)
    return [*modes, *(w.equal(w.call(get), value) for get, value in switches.items())]


@functools.cache
def _plan_autocast(dtype: torch.dtype | None, device_type: str) -> WalkerRow:
    is_on = w.all_of(w.call(is_any_autocast_enabled), w.call(torch.is_autocast_enabled, device_type))
    return (
        w.not_(is_on) if dtype is None else w.all_of(is_on, w.is_(w.call(torch.get_autocast_dtype, device_type), dtype))
    )


class ArgumentMatch:
    """The ``guards`` on a call's arguments, given the list of the slots' ``values``. A new input may be anything."""

    def __init__(self, transcript: Transcript, call: TranscriptCall, values: Any) -> None:
        self._slots = transcript.slots
        self._first_slot = call.first_slot
        self._values = values
        self.guards: list[WalkerRow] = []
        #: Where the new inputs and numbers are, by slot.
        self.inputs: dict[int, WalkerRow] = {}
        self.numbers: dict[int, WalkerRow] = {}
        split = len(call.arguments) - len(call.keywords)
        self._add(ARGS, dict(enumerate(call.arguments[:split])))
        self.guards.append(KWARGS if call.keywords else _NO_KEYWORDS)
        if call.keywords:
            self._add(KWARGS, dict(zip(call.keywords, call.arguments[split:], strict=True)))

    def _add(self, container: WalkerRow, patterns: Mapping[Any, int | NestedArgument]) -> None:
        known = {key: self._encode(pattern) for key, pattern in patterns.items()}
        self.guards.append(w.fits(container, self._values, known))
        for key, pattern in patterns.items():
            if known[key] is not None:
                continue
            x = w.item(container, key)
            if isinstance(pattern, NestedArgument):
                self.guards.append(w.is_(w.call(type, x), pattern.kind))
                self._add(x, dict(enumerate(pattern.items)))
            elif self._slots[pattern].role is SlotRole.NUMBER:
                self.guards.append(w.contains(NUMBERS, w.call(type, x)))
                self.numbers[pattern] = x
            elif self.inputs.setdefault(pattern, x) is not x:
                self.guards.append(w.is_(x, self.inputs[pattern]))

    def _encode(self, pattern: int | NestedArgument) -> int | None:
        if isinstance(pattern, NestedArgument):
            return None
        role = self._slots[pattern].role
        if role is SlotRole.CONSTANT:
            return ~pattern
        return pattern if role is SlotRole.PARAMETER or pattern < self._first_slot else None


def is_arithmetic(func: Any) -> bool:
    """Return whether a function's second argument can be an input if it is a number."""
    return get_function_name(func) in _ARITHMETIC


def takes_tensors(func: Any) -> bool:
    """Return whether a function gives the same results and gradients for tensors as for numbers."""
    name = get_function_name(func)
    return name in _TAKE_TENSORS and (name not in _CLAMPS or _clamps_alike())


def list_number_places(
    func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], changing: Container[Any], *, is_host: bool = True
) -> Sequence[int]:
    """Return the places of those numbers among all arguments. ``changing`` has functions whose numbers have changed.

    A GPU rounds otherwise with a tensor than with a number, and half precision far more. So there a number stays a
    constant until it changes.
    """
    if not args or not isinstance(args[0], Tensor):
        return ()
    if not is_host and (func not in changing or args[0].dtype is not torch.float32):
        return ()
    if args[0].dtype is not torch.float32:
        if not (args[0].dtype in HALF_DTYPES and args[0].dim()):  # or a tensor would change the result's dtype
            return ()
    elif func in changing and not is_arithmetic(func):
        return [place for place, x in enumerate((*args, *kwargs.values())) if type(x) in NUMBERS]
    is_number = not kwargs and len(args) == 2 and type(args[1]) in NUMBERS
    return [1] if is_number and is_arithmetic(func) else ()


@functools.cache
def _clamps_alike() -> bool:
    """Return whether a value that equals a bound has the same gradient either way, which is a choice of torch's."""
    with without_modes(), torch.enable_grad():
        x = torch.tensor([0.0, 1.0], dtype=torch.float32, device="cpu", requires_grad=True)
        low, high = x.detach()
        pairs: Any = ((0.0, 1.0), (low, high)), ((0.0, None), (low, None)), ((None, 1.0), (None, high))
        pairs += (((1.0, 1.0), (high, high)), ((1.0, 0.0), (high, low)))
        slopes = [[torch.autograd.grad(x.clamp(*bounds).sum(), x)[0] for bounds in pair] for pair in pairs]
        return all(torch.equal(*pair) for pair in slopes)
