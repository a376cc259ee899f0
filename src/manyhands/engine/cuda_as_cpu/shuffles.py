"""Keeps the host's shuffles independent of what is drawn for the GPU.

All operators share the global generator, on which the engine also replays dropout. So a second one follows it through
the host's draws alone, and has the state that the host's would have beside a GPU. It decides permutations, and the
seeds of loaders and samplers. Other values stay the global generator's, since its own would repeat the GPU's noise.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.draws import GENERATOR
from manyhands._internal.torch_compat.contexts import is_jit_tracing
from manyhands._internal.torch_compat.devices import embed_state, extract_state
from manyhands._internal.torch_compat.modes import (
    dispatch_mode_count,
    function_mode_count,
    without_dispatch_modes,
    without_function_modes,
)
from manyhands.engine.cuda_as_cpu.callers import count
from manyhands.engine.cuda_as_cpu.generators import may_be_repeated
from manyhands.engine.tape import interception

#: That second generator.
host = torch.Generator()
_ORDERS = "randperm", "random_", "multinomial"


def draw_on_host(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a random function for the host. After a draw for the GPU, that takes twice the time."""
    if torch.compiler.is_compiling() or kwargs.get("generator") is not None or may_be_repeated() or is_jit_tracing():
        return original(*args, **kwargs)
    with without_function_modes():
        if host.initial_seed() != GENERATOR.initial_seed():  # it has got a state or a random seed directly
            host.set_state(GENERATOR.get_state())
        is_computed = any(isinstance(x, Tensor) and interception.is_result(x) for x in (*args, *kwargs.values()))
    if is_computed:
        return original(*args, **kwargs)
    # Under a mode, the engine may have put a draw off.
    is_level = not (function_mode_count() or dispatch_mode_count()) and GENERATOR.get_state().equal(host.get_state())
    result = original(*args, **kwargs)
    if is_level:
        host.set_state(GENERATOR.get_state())
        return result
    name = original.__name__
    is_in_place = name.endswith("_")
    with without_function_modes(), without_dispatch_modes(), torch.no_grad():
        if type(result) not in (Tensor, torch.nn.Parameter) or not result.is_cpu:
            return result
        if is_in_place:
            args = torch.empty_like(args[0]), *args[1:]
        own = original(*args, **{key: x for key, x in kwargs.items() if key != "out"} | {"generator": host})
    if name not in _ORDERS:
        return result
    count("shuffles apart from the GPU's draws")
    return result.copy_(own) if is_in_place or "out" in kwargs else own


def set_seed(original: Callable[..., Any], generator: torch.Generator, /, seed: int) -> Any:
    """Do what `torch.Generator.manual_seed` does."""
    if generator is GENERATOR:
        original(host, seed)
    return original(generator, seed)


def get_state(original: Callable[[], Tensor], /) -> Tensor:
    """Do what `torch.get_rng_state` does. The result holds both generators, and is valid without the translation."""
    with without_function_modes(), without_dispatch_modes():
        state = original()
        return embed_state(state, host.get_state()) if host.initial_seed() == GENERATOR.initial_seed() else state


def set_state(original: Callable[[Tensor], None], /, new_state: Tensor) -> None:
    """Do what `torch.set_rng_state` does."""
    original(new_state)
    with without_function_modes(), without_dispatch_modes():
        host.set_state(extract_state(new_state))
