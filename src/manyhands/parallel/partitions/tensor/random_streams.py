"""Random numbers along the tensor axis: the same on all ranks for whole tensors, and each rank's own for shards.

If ranks drew for shards from the stream that they share, they would drop the same neurons of their shards, and with
shards of different sizes their streams would drift apart.
"""

import threading
import zlib
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.contexts import is_in_backward
from manyhands._internal.torch_compat.modes import (
    EagerDispatchMode,
    list_dispatch_modes,
    push_dispatch_mode,
    remove_dispatch_mode,
)
from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import RANK_RNG_BUFFER
from manyhands.parallel.partitions.tensor.trace import LAYER, ForwardTrace, TraceError

#: The paths of two layers; a module's own stream is active from the end of the first to the start of the second.
LayerSpan = tuple[str, str]

#: How many forward calls of one module can wait to be recomputed in a backward pass.
MAX_PENDING_CALLS = 64

_GENERATOR_LOCK = threading.Lock()  # for ranks that are threads of one process


def find_sharded_draws(whole: ForwardTrace, local: ForwardTrace) -> dict[str, list[LayerSpan]]:
    """Return the modules that draw random numbers for shards: those whose draws have other shapes than in ``whole``.

    A module that also draws for whole tensors gets the spans in which it works on shards. Raises `TraceError` if its
    draws cannot be told apart in this way.
    """
    shapes: dict[str, list[tuple[int, ...]]] = {}
    for call in reversed(whole.calls):
        if call.is_random:
            shapes.setdefault(call.module, []).append(call.outputs[0].shape)
    events = [call for call in local.calls if call.is_random or call.name == LAYER]
    draws = {
        i: call.outputs[0].shape != (shapes[call.module].pop() if shapes.get(call.module) else None)
        for i, call in enumerate(events)
        if call.is_random and call.module in shapes
    }
    mixed = {path for i, is_sharded in draws.items() if not is_sharded for path in events[i].modules}
    result: dict[str, list[LayerSpan]] = {}
    for i in filter(draws.__getitem__, draws):
        path = events[i].module
        spans = result.setdefault(path, [])
        if path not in mixed:
            continue
        start = next((k for k in range(i, -1, -1) if not draws.get(k)), i)
        stop = next((k for k in range(i, len(events)) if not draws.get(k)), i)
        if not all(events[k].name == LAYER and path in events[k].modules for k in (start, stop)):
            raise TraceError(path, ValueError("it draws random numbers for split and for whole tensors in a row"))
        if (span := (events[start].module, events[stop].module)) not in spans:
            spans.append(span)
    return result


def use_rank_local_rng(
    module: nn.Module, rank: int, spans: Sequence[tuple[nn.Module, nn.Module]] = (), name: str = ""
) -> None:
    """Let ``module`` draw from this rank's own random stream, without changing the stream that all ranks share.

    With ``spans``, it does so only between those pairs of layers. Modules of different ``name`` get different streams.
    """
    seed = torch.initial_seed() * 2_654_435_761 + rank + 1 + (zlib.crc32(name.encode()) << 20)
    module.register_buffer(RANK_RNG_BUFFER, torch.Generator().manual_seed(seed % 2**63).get_state(), persistent=False)
    stream = _RankStream(module)
    if not spans:
        module.register_forward_pre_hook(stream.swap_in)
    for first, second in spans:
        first.register_forward_hook(stream.swap_in)
        second.register_forward_pre_hook(stream.swap_out)
    module.register_forward_hook(stream.swap_out, always_call=True)


class _RankStream:
    """Swaps the generator's state with the one in a module's buffer."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._shared: Tensor | None = None
        self._shared_on_gpu: Tensor | None = None
        # Activation checkpointing restores only the shared stream, so that state identifies the call that it repeats.
        self._starts: dict[int, Tensor] = {}
        self._is_repeating = False

    def swap_in(self, *_: Any) -> None:
        """Switch to the rank's own stream."""
        if not self._module.training or self._shared is not None:
            return
        own = getattr(self._module, RANK_RNG_BUFFER)
        self._shared = _swap_state(None)
        key = hash(self._shared.numpy().tobytes()) if type(self._shared) is Tensor else 0  # not if it is fake
        self._is_repeating = is_in_backward() and key in self._starts
        if not self._is_repeating:
            self._starts[key] = own.to("cpu", copy=True)
            if len(self._starts) > MAX_PENDING_CALLS:
                del self._starts[next(iter(self._starts))]
        _swap_state(self._starts[key])
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            self._shared_on_gpu = torch.cuda.get_rng_state()
            torch.cuda.manual_seed(int(torch.randint(2**62, (), device="cpu")))

    def swap_out(self, *_: Any) -> None:
        """Switch back to the shared stream."""
        if self._shared is None:
            return
        own = _swap_state(self._shared)
        if not self._is_repeating:
            getattr(self._module, RANK_RNG_BUFFER).copy_(own)
        if self._shared_on_gpu is not None:
            torch.cuda.set_rng_state(self._shared_on_gpu)
        self._shared = self._shared_on_gpu = None


def _swap_state(new: Tensor | None) -> Tensor:
    """Return the state of the generator from which this rank draws, and set it to ``new`` if given."""
    mode = next((mode for mode in list_dispatch_modes() if isinstance(mode, _ThreadGenerator)), None)
    old = torch.get_rng_state() if mode is None else mode.state
    if new is not None and mode is not None:
        mode.state = new
    elif new is not None:
        torch.set_rng_state(new)
    return old


def use_thread_generator(modules: Iterable[nn.Module], group: Communicator) -> None:
    """Let ``modules`` draw the same numbers on all ranks, although these are threads with one generator. Collective."""
    seed = torch.randint(2**62, (1,), device="cpu")
    with group.count_as("control"):
        group.broadcast(seed).wait()
    mode = _ThreadGenerator(torch.Generator().manual_seed(int(seed)).get_state())
    for module in modules:
        module.register_forward_pre_hook(mode.enter, prepend=True)
        module.register_forward_hook(mode.leave, always_call=True)


class _ThreadGenerator(EagerDispatchMode):
    """Runs each random operator with one thread's own state of the process's generator."""

    def __init__(self, state: Tensor) -> None:
        super().__init__()
        self.state = state
        self._depth = 0

    def enter(self, *_: Any) -> None:
        """Start intercepting, unless an enclosing module has."""
        self._depth += 1
        if self._depth == 1:
            push_dispatch_mode(self)

    def leave(self, *_: Any) -> None:
        """Stop intercepting at the end of the outermost module."""
        self._depth -= 1
        if self._depth == 0:
            remove_dispatch_mode(self)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.Tag.nondeterministic_seeded not in func.tags:
            return func(*args, **kwargs or {})
        with _GENERATOR_LOCK:
            outer = torch.get_rng_state()
            torch.set_rng_state(self.state)
            try:
                return func(*args, **kwargs or {})
            finally:
                self.state = torch.get_rng_state()
                torch.set_rng_state(outer)
