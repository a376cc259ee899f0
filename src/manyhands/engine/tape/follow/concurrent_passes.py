"""Keeps a native backward pass apart from those that torch runs on other threads for the same parameters.

Torch adds to a ``.grad`` under a lock of its own, which a program cannot take. So a program does not begin during such
a pass, and such a pass waits for a program that has begun. Each side enters its table before it reads the other's.
"""

import functools
import os
import threading
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.modes import without_function_modes
from manyhands.engine.tape.compile.arena import MAX_WAIT_S
from manyhands.engine.tape.ir.calls import SlotRole, Transcript
from manyhands.engine.tape.ir.reasons import Reason
from manyhands.engine.tape.trace.graph import iter_nodes

SHARED_GRADIENTS = Reason("another thread adds to the same gradients")

#: By thread, the calls of the step whose pass it runs, and the lock that it holds meanwhile.
native_passes: dict[int, tuple[Transcript, threading.RLock]] = {}
#: The thread and the roots of each pass that torch is running.
torch_passes: dict[object, tuple[int, Sequence[Any]]] = {}


def is_disturbed(transcript: Transcript) -> bool:
    """Return whether torch is adding to the gradient of one of a step's parameters, on another thread."""
    own = threading.get_ident()
    return any(thread != own and _reaches(roots, transcript) for thread, roots in list(torch_passes.values()))


def wrap_engine(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the function through which all of torch's passes begin."""

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or not (args and kwargs.get("accumulate_grad", True)):
            return original(*args, **kwargs)
        key = object()
        try:
            torch_passes[key] = threading.get_ident(), args[0]
            if native_passes:
                _wait_for_programs(args[0])
            return original(*args, **kwargs)
        finally:
            torch_passes.pop(key, None)

    return wrapper


def _wait_for_programs(roots: Sequence[Any]) -> None:
    for thread, (transcript, lock) in native_passes.copy().items():
        if thread != threading.get_ident() and _reaches(roots, transcript):
            if not lock.acquire(True, MAX_WAIT_S):
                raise TimeoutError(f"Waited {MAX_WAIT_S:.0f} s for another thread's backward pass of the same model.")
            lock.release()


def _reaches(roots: Sequence[Any], transcript: Transcript) -> bool:
    if not all(isinstance(root, Tensor) for root in roots):  # an edge of the graph, which may lead anywhere
        return True
    parameters = {id(slot.value) for slot in transcript.slots if slot.role is SlotRole.PARAMETER}
    with without_function_modes():
        leaves = [*roots, *(getattr(node, "variable", None) for node in iter_nodes(roots))]
    return not parameters.isdisjoint(map(id, leaves))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=native_passes.clear)
    os.register_at_fork(after_in_child=torch_passes.clear)
