"""Keeps programs in step with the casts of weights that torch caches until the outermost block of autocast ends.

A program casts the present weights, and leaves that cache alone. So torch is made to cast the weights that a program
has read if the block goes on, and it computes the rest of the block once any such weight has changed.
"""

import functools
import threading
from collections.abc import Callable, Iterable

import torch
from torch import Tensor

from manyhands._internal.torch_compat.contexts import without_saved_tensors_hooks
from manyhands._internal.torch_compat.modes import without_function_modes
from manyhands._internal.torch_compat.tensors import count_storage_users, storage_id, tensor_version
from manyhands.engine.tape.defer.weights import CHANGED_PARAMETER
from manyhands.engine.tape.ir.calls import SlotRole, Transcript, iter_slots
from manyhands.engine.tape.ir.reasons import Reason
from manyhands.engine.tape.ir.switches import find_caching_block, use_autocast

#: A weight's storage is used by that weight and by its Python object.
OWN_USERS = 2
#: The `id` of each weight whose ``data`` the script has taken. One that is reused costs only a checksum.
aliased: set[int] = set()


class _HeldCasts(threading.local):
    def __init__(self) -> None:
        #: By `id`, the weights whose casts torch may hold, and their versions at that time.
        self.weights: dict[int, Tensor] = {}
        self.versions: list[int] = []
        #: Those that an array or an earlier ``data`` can change unseen, each with the sum of its bits.
        self.shared: list[tuple[Tensor, int]] = []
        #: Whether the script has taken or set the ``data`` of one, whose changes no version counts.
        self.is_touched = False
        #: Whether a module is being called, whose caller will note its weights.
        self.is_in_call = False


held = _HeldCasts()


def wrap_clearing(original: Callable[[], None]) -> Callable[[], None]:
    """Return a `torch.clear_autocast_cache` that also forgets the weights."""

    @functools.wraps(original)
    def clear() -> None:
        if not torch.compiler.is_compiling():
            held.weights, held.versions, held.shared, held.is_touched = {}, [], [], False
        original()

    return clear


def note_casts(weights: Iterable[Tensor]) -> None:
    """Note that torch may have cast these weights just now."""
    if find_caching_block():
        with without_function_modes():
            new = {id(x): x for x in weights if id(x) not in held.weights and x.requires_grad and not x.is_inference()}
            held.weights |= new
            held.versions += map(tensor_version, new.values())
            held.shared += [(x, _sum_bits(x)) for x in new.values() if _may_change_unseen(x)]


def _may_change_unseen(x: Tensor) -> bool:
    """A GPU's weights are left out, since reading them would wait."""
    if not x.is_cpu or x.dtype is not torch.float32 or x.layout is not torch.strided:
        return False
    is_exported = not x.untyped_storage().resizable()
    return is_exported or (id(x) in aliased and count_storage_users(storage_id(x)) > OWN_USERS)


def _sum_bits(x: Tensor) -> int:
    return int(x.detach().view(torch.int32).sum())


def note_reason(reason: Reason) -> None:
    """Note why a region has ended. A change of a parameter through another tensor counts no version."""
    if reason == CHANGED_PARAMETER and find_caching_block():
        held.is_touched = True


def note_unseen_casts() -> None:
    """Note that torch has computed calls unwatched, and may hold the casts of any weights if a block is open."""
    held.is_touched |= bool(find_caching_block())


def fill_cache(transcript: Transcript, values: list[Tensor]) -> None:
    """Let torch cast the weights that a program has just read under autocast, if their block is still open."""
    if not find_caching_block():
        return
    with without_function_modes(), without_saved_tensors_hooks():
        for call in transcript.calls:
            slots = iter_slots(call.arguments) if call.autocast and call.computes else ()
            for x in (values[n] for n in slots if transcript.slots[n].role is SlotRole.PARAMETER):
                if id(x) not in held.weights and x.requires_grad and x.ndim and x.dtype is torch.float32:
                    with use_autocast(call.autocast, x.device, may_cache=True), torch.set_grad_enabled(call.has_grad):
                        torch.matmul(x, x.new_empty(x.shape[-1], 0))  # which computes nothing but the cast
                    note_casts([x])


def has_stale_casts() -> bool:
    """Return whether torch would use the cast of a weight that has changed since."""
    if held.is_touched or not held.weights:
        return held.is_touched
    with without_function_modes():
        has_new_version = list(map(tensor_version, held.weights.values())) != held.versions
        return has_new_version or any(_sum_bits(x) != bits for x, bits in held.shared)
