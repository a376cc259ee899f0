"""Gives the host and the GPU a generator each, so that the draws of one never move the other.

Operators such as dropout draw from the global generator, as the engine's programs do. So that one stands for the GPU.
The host gets a new one, which becomes `torch.default_generator`, and which each of its draws is given. It draws what
it would beside a real GPU. The GPU's starts from a scrambled seed, or its noise would repeat the host's numbers.
"""

import contextlib
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Generator, Tensor

from manyhands._internal.draws import GENERATOR, get_generator
from manyhands._internal.torch_compat.contexts import (
    is_in_backward,
    is_in_custom_function,
    is_jit_tracing,
    saved_tensors_hooks,
)
from manyhands._internal.torch_compat.devices import embed_state, extract_state
from manyhands._internal.torch_compat.modes import without_dispatch_modes, without_function_modes
from manyhands.scripts.cuda_as_cpu.callers import count, is_script

GPU = GENERATOR
HOST = Generator()
#: The twister uses only the lower 32 bits of a seed.
_SCRAMBLE = 0x9E3779B9


class GpuGenerator(Generator):
    """A script's own generator for the GPU. Its seeds are scrambled in the same way."""

    def manual_seed(self, seed: int) -> Generator:
        """Start from a seed."""
        return super().manual_seed(_scramble(seed))

    def initial_seed(self) -> int:
        """Return the seed as it was given."""
        return super().initial_seed() ^ _SCRAMBLE


def _scramble(seed: int) -> int:
    return Generator().manual_seed(seed).initial_seed() ^ _SCRAMBLE  # torch checks it, and makes it unsigned


@contextlib.contextmanager
def separate() -> Iterator[None]:
    """Let the host's generator go on from the global one, and hand its state back at the end."""
    seed = HOST.set_state(state := GPU.get_state()).initial_seed()
    is_fresh = torch.equal(state, Generator().manual_seed(seed).get_state())
    GPU.manual_seed((seed if is_fresh else zlib.crc32(bytes(state.tolist()))) ^ _SCRAMBLE)
    try:
        yield
    finally:
        GPU.set_state(HOST.get_state())


def draw_on_host(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a random function for the host. What a checkpoint or the engine may repeat needs the global generator."""
    if torch.compiler.is_compiling() or is_jit_tracing() or kwargs.get("generator") not in (None, GPU):
        return original(*args, **kwargs)
    if saved_tensors_hooks() or is_in_custom_function() or is_in_backward() or get_generator() is not GPU:
        return original(*args, **kwargs)
    return original(*args, **kwargs | {"generator": HOST})


def set_seed(original: Callable[..., Any], generator: Generator, /, seed: int) -> Any:
    """Do what `torch.Generator.manual_seed` does. Code that knows of no GPU means to seed all of its draws."""
    if generator is GPU or (generator is HOST and not is_script()):
        original(GPU, _scramble(seed))
    return generator if generator is GPU else original(generator, seed)


def set_gpu_seed(_: Any, seed: int) -> None:
    """Do what `torch.cuda.manual_seed` does."""
    if is_script():
        count("seeds")
    GPU.manual_seed(int(seed))


def get_gpu_seed() -> int:
    """Do what `torch.cuda.initial_seed` does."""
    return GPU.initial_seed() ^ _SCRAMBLE


def set_gpu_state(_: Any, new_state: Tensor, device: Any = None) -> None:
    """Do what `torch.cuda.set_rng_state` does. The state of a real GPU, which is its seed and offset, gives a seed."""
    count("seeds")
    if len(new_state) == len(GPU.get_state()):
        GPU.set_state(new_state)
    else:
        GPU.manual_seed(zlib.crc32(bytes(new_state.tolist())))


def get_state(original: Callable[[], Tensor], /) -> Tensor:
    """Do what `torch.get_rng_state` does. It includes the GPU's state, since checkpoints see no GPU."""
    with without_function_modes(), without_dispatch_modes():
        return embed_state(original(), GPU.get_state())


def set_state(original: Callable[[Tensor], None], /, new_state: Tensor) -> None:
    """Do what `torch.set_rng_state` does."""
    original(new_state)
    with without_function_modes(), without_dispatch_modes():
        if (second := extract_state(new_state)) is not None:
            GPU.set_state(second)
