"""The GPU's random numbers. They are the host's, unless the script seeds the GPU by itself.

Such a seed must not change what the host draws, as when each rank splits its data alike. So it starts a second
generator, from which `torch.randn` and its kind draw for the GPU. Dropout and checkpoints stay with the first.
"""

import zlib
from typing import Any

import torch
from torch import Generator, Tensor

from manyhands._internal.call_stack import FRAMEWORKS
from manyhands._internal.torch_compat.contexts import is_in_backward, is_in_custom_function, saved_tensors_hooks
from manyhands.engine.cuda_as_cpu.callers import count, find_caller

#: That second generator, if there is one.
own: list[Generator] = []


def get_generator() -> Generator:
    """Return the GPU's generator."""
    return own[0] if own else torch.default_generator


def may_be_repeated() -> bool:
    """Return whether a checkpoint may repeat this call, or is doing so."""
    return bool(saved_tensors_hooks() or is_in_custom_function() or is_in_backward())


def add_own(options: dict[str, Any]) -> None:
    """Let a factory with these options draw from the second generator, unless a checkpoint may repeat the call."""
    if options.get("generator") is None and not may_be_repeated():
        options["generator"] = own[0]


def get_state() -> Tensor:
    """Do what `torch.cuda.get_rng_state` does. One more byte tells that it is the second generator's."""
    return torch.nn.functional.pad(get_generator().get_state(), (0, len(own)))


def set_seed(_: Any, seed: int) -> None:
    """Do what `torch.cuda.manual_seed` does. `torch.manual_seed` calls it, too."""
    own.clear()
    if find_caller() not in FRAMEWORKS:
        count("seeds")
        _adopt(Generator().manual_seed(int(seed)))


def separate() -> Generator:
    """Return the second generator, for a script that handles the GPU's as an object. It is started if there is none."""
    if not own:
        own.append(Generator().manual_seed(zlib.crc32(str(torch.initial_seed()).encode())))
    return own[0]


def set_state(_: Any, new_state: Tensor, device: Any = None) -> None:
    """Do what `torch.cuda.set_rng_state` does. The state of a real GPU, which is its seed and offset, gives a seed."""
    count("seeds")
    if (extra := len(new_state) - len(get_generator().get_state())) in (0, 1):
        own[:] = [Generator()] * extra
        get_generator().set_state(new_state[: len(new_state) - extra])
    else:
        _adopt(Generator().manual_seed(zlib.crc32(bytes(new_state.tolist()))))


def _adopt(generator: Generator) -> None:
    own[:] = [] if torch.equal(generator.get_state(), torch.default_generator.get_state()) else [generator]
    if own:
        count("a seed of the GPU alone (not for dropout)")
