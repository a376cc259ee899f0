"""Passes many dense float32 tensors to one native call, with a cheap check that their layout has not changed."""

import struct
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.tensor_trees import is_plain_type
from manyhands._internal.torch_compat.contexts import FORWARD_AD_LEVEL, is_in_transform, is_jit_tracing
from manyhands._internal.torch_compat.modes import dispatch_mode_count, function_mode_count
from manyhands._internal.torch_compat.tensors import has_storage, is_zero_tensor, make_layout_check
from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.kernels import is_torch_tracing, load_kernel
from manyhands.engine.kernels.bindings.updates import TORCH_GRAIN_SIZE
from manyhands.engine.kernels.bindings.walker import WalkerRow

MIN_PARALLEL_ELEMENTS, MIN_TASK_ELEMENTS = 2 * TORCH_GRAIN_SIZE, 8192


def is_intercepted() -> bool:
    """Return whether a torch function mode or tracer is active, which native calls would bypass."""
    return function_mode_count() > 0 or is_torch_tracing()


def plan_has_duals() -> WalkerRow:
    """Return `is_in_forward_ad` as a row."""
    return w.not_(w.equal(w.get(torch.autograd.forward_ad, FORWARD_AD_LEVEL), -1))


def plan_intercepted() -> WalkerRow:
    """Return `is_intercepted` as a row, for a caller that has asked `torch.compiler.is_compiling` itself."""
    watchers = map(w.call, (function_mode_count, dispatch_mode_count, is_jit_tracing, is_in_transform))
    return w.any_of(*watchers, w.fields(kernels.deferral).is_active, plan_has_duals())


def is_dense(tensor: Any) -> bool:
    """Return whether ``tensor`` `is_dense_anywhere` and lies on the CPU."""
    return is_dense_anywhere(tensor) and bool(tensor.is_cpu)


def is_dense_anywhere(tensor: Any) -> bool:
    """Return whether ``tensor`` is an ordinary float32 tensor whose elements fill one block of memory, in any order."""
    if not is_plain_type(type(tensor)) or tensor.dtype != torch.float32:
        return False
    if tensor.layout != torch.strided or tensor.is_nested or not has_storage(tensor):
        return False
    if tensor.is_neg() or tensor.is_inference() or is_zero_tensor(tensor):
        return False
    if tensor.is_contiguous():
        return True
    order = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    return bool(tensor.detach().permute(order).is_contiguous())


def count_threads(elements: int) -> int:
    """Return the number of threads to use for an element-wise operation of the given size."""
    return 1 if elements < MIN_PARALLEL_ELEMENTS else min(kernels.count_threads(), elements // MIN_TASK_ELEMENTS)


def plan_threads(elements: int) -> Any:
    """Return `count_threads` as an operand."""
    return 1 if elements < MIN_PARALLEL_ELEMENTS else w.call(count_threads, elements)


class TensorList:
    """The sizes and addresses of tensors that satisfy `is_dense`, as C arrays. It keeps no tensor alive."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        sizes = [tensor.numel() for tensor in tensors]
        self.count = len(sizes)
        self.elements = sum(sizes)
        self._pack = struct.Struct(f"{self.count}q").pack
        self.sizes = self._pack(*sizes)
        self.addresses = b""
        self._pointers: list[int] | None = None
        owner, given, pointers = w.argument(0), w.argument(1), w.local("pointers")
        fits = w.all_of(
            w.equal(w.call(len, given), self.count),
            w.apply(make_layout_check(tensors), w.call(tuple, given)),
            w.let(pointers, w.each(Tensor.data_ptr, given)),
            w.any_of(
                w.equal(pointers, w.fields(owner, TensorList)._pointers), w.call(TensorList._move, owner, pointers)
            ),
        )
        #: `bind` as a table.
        self.binder = w.make_table("bind", ["owner", "tensors"], fits)

    def bind(self, tensors: list[Any]) -> bool:
        """Record the tensors' addresses. Return False if they overlap, or their layout differs from that at
        construction.
        """
        return bool(self.binder(self, tensors))

    def _move(self, pointers: list[int]) -> bool:
        addresses = self._pack(*pointers)
        if not load_kernel("mh_are_disjoint", "ppl", "i")(addresses, self.sizes, self.count):
            return False
        self.addresses, self._pointers = addresses, pointers
        return True
