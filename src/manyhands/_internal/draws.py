"""Draws and repeats random numbers on a copy of the global generator's state.

All threads share that generator, so winding it back, even for a moment, would give another thread the same numbers
twice. It only moves forward here, and only if nothing else has moved it meanwhile.
"""

import contextlib
import ctypes
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from manyhands._internal.torch_compat.modes import (
    EagerDispatchMode,
    insert_dispatch_mode,
    list_dispatch_modes,
    remove_dispatch_mode,
    without_function_modes,
)
from manyhands._internal.torch_compat.operators import argument_defaults, call_composite, is_composite, operator_packet

GENERATOR = torch.default_generator


class DeviceState(Protocol):
    """A state of another device's generator."""

    def repeat(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which operators draw from this state."""


def fork_generator(state: Tensor) -> torch.Generator:
    """Return a new generator with this state."""
    return torch.Generator(device="cpu").set_state(state)


@functools.cache
def find_seeded_overload(operator: Any) -> Any:
    """Return the overload of an ATen operator that takes a generator; None if it draws nothing by itself."""
    if torch.Tag.nondeterministic_seeded not in operator.tags:
        return None
    if "generator" in (names := list(argument_defaults(operator))):
        return operator
    packet = operator_packet(operator)
    overloads = (getattr(packet, name) for name in packet.overloads())
    fitting = [x for x in overloads if argument_defaults(x).keys() == {*names, "generator"}]
    # Two overloads of ``randint_like`` differ only in the type of their limit.
    return next((x for x in fitting if ("Tensor" in x.name()) == ("Tensor" in operator.name())), None)


def call_operator(operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any], generator: torch.Generator) -> Any:
    """Call an ATen operator with ``generator`` in the place of the global one."""
    seeded = find_seeded_overload(operator)
    if seeded is None or any(isinstance(x, torch.Generator) for x in (*args, *kwargs.values())):
        return operator(*args, **kwargs)
    return seeded(*args, **{**kwargs, "generator": generator})


def advance_generator(generator: torch.Generator, before: Tensor, after: Tensor) -> bool:
    """Move a generator from one state to a later one; return False if another thread has drawn from it first."""
    # Unlike an operator, a comparison of bytes keeps the GIL.
    is_unchanged = _read_bytes(before) == _read_bytes(generator.get_state())
    if is_unchanged:
        generator.set_state(after)
    return is_unchanged


def _read_bytes(state: Tensor) -> bytes:
    with without_function_modes():
        return ctypes.string_at(state.data_ptr(), state.numel())


def get_generator() -> torch.Generator:
    """Return the generator from which this thread's operators draw."""
    return next((mode.generator for mode in list_dispatch_modes() if isinstance(mode, _RepeatedDraws)), GENERATOR)


@contextlib.contextmanager
def repeat_draws(state: Tensor | DeviceState | None) -> Iterator[None]:
    """Let this thread's operators draw from an earlier ``state`` inside the context, if there is one."""
    if not isinstance(state, Tensor):
        with contextlib.nullcontext() if state is None else state.repeat():
            yield
        return
    mode = _RepeatedDraws(fork_generator(state))
    try:
        insert_dispatch_mode(mode)
        yield
        remove_dispatch_mode(mode)  # in here, since a signal may interrupt this too
    except BaseException:
        remove_dispatch_mode(mode)
        raise


class _RepeatedDraws(EagerDispatchMode):
    def __init__(self, generator: torch.Generator) -> None:
        super().__init__()
        self.generator = generator

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        with without_function_modes():
            if torch.is_inference_mode_enabled() and is_composite(func):
                with self:  # inference mode skips the layer that takes such operators apart
                    return call_composite(func, args, kwargs or {})
            return call_operator(func, args, kwargs or {}, self.generator)
