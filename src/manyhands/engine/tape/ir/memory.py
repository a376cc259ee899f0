"""Compares and checksums the bytes of tensors. Version counters miss writes through NumPy, ``.data`` or C."""

import struct
from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands.engine.kernels.bindings.kernels import count_threads, load_kernel, point_to
from manyhands.engine.tape.ir.calls import CPU, TensorMetadata, copy_values_

#: All threads copy and compare a larger tensor.
MAX_SERIAL_COPY_B = 2**18
#: Encodes a block of memory: its address, that of its copy, and its size. A table is some blocks and `END_OF_TABLE`.
encode_block = struct.Struct("qqq").pack
END_OF_TABLE = encode_block(0, 0, 0)


def count_spanned_elements(shape: Sequence[int], stride: Sequence[int]) -> int:
    """Return the number of elements from a tensor's first to its last."""
    return 0 if 0 in shape else 1 + sum((size - 1) * step for size, step in zip(shape, stride, strict=True))


def measure_span_B(x: Tensor) -> int:
    """Return the same in bytes."""
    return count_spanned_elements(x.shape, x.stride()) * x.element_size()


def measure_block_B(x: Tensor) -> int | None:
    """Return the bytes that ``x`` occupies, or None if there are gaps between its elements."""
    if x.is_contiguous():
        return x.nbytes
    length = 1
    for step, size in sorted(zip(x.stride(), x.shape, strict=True)):
        if size > 1 and step > length:
            return None
        length += (size - 1) * step
    return length * x.element_size() if x.numel() else 0


def view_storage(storage: torch.UntypedStorage, like: Tensor, offset: int) -> Tensor:
    """Return a tensor over ``storage`` with the dtype, shape and strides of ``like``."""
    return torch.empty(0, dtype=like.dtype, device=storage.device).set_(storage, offset, like.shape, like.stride())


def make_untracked_alias(x: Tensor) -> Tensor:
    """Return a tensor with the memory of ``x`` that does not count as a user of its storage."""
    return x.new_empty(0).set_(x.untyped_storage()[:], x.storage_offset(), x.shape, x.stride())


def make_separate_alias(x: Tensor) -> Tensor:
    """Return a tensor with the memory of ``x`` in a storage that has nothing else, unlike a flat buffer."""
    start_B = int(x.storage_offset()) * x.element_size()
    return view_storage(x.untyped_storage()[start_B : start_B + measure_span_B(x)], x, 0)


def copy_with_strides(x: Tensor) -> Tensor:
    """Return a copy without history that has the strides of ``x``, even if those leave gaps or overlap."""
    return copy_values_(TensorMetadata.of(x).allocate(), x.detach())


def with_strides(
    x: Tensor, shape: tuple[int, ...], stride: tuple[int, ...], dtype: torch.dtype, device: torch.device = CPU
) -> Tensor:
    """Return ``x`` if it has these strides, or else a copy that does. Raises `RuntimeError` unless it fits the rest."""
    if (
        x.shape != shape
        or x.dtype is not dtype
        or x.device != device
        or not (x.untyped_storage().nbytes() or 0 in shape)
    ):
        raise RuntimeError(
            f"The backward pass needs a {dtype} tensor of shape {list(shape)} that was freed or replaced."
        )
    if x.stride() == stride:
        return x
    return copy_values_(torch.empty_strided(shape, stride, dtype=dtype, device=device), x)


def copy_bytes(target: Tensor, source: Tensor, size_B: int) -> None:
    """Copy on the threads that programs use. Torch's own copy would wait for each thread, also beside a busy core."""
    load_kernel("mh_copy_in_tasks", "ppli")(point_to(target), point_to(source), size_B, count_threads())


def are_bytes_equal(first: Tensor, second: Tensor | torch.UntypedStorage, size_B: int) -> bool:
    """Return whether both begin with the same bytes."""
    tasks = count_threads() if size_B > MAX_SERIAL_COPY_B else 1
    return not load_kernel("mh_compare_in_tasks", "ppli", "i")(point_to(first), point_to(second), size_B, tasks)


def compute_checksum(x: Tensor | torch.UntypedStorage) -> int:
    """Return a checksum of the bytes of a tensor or a storage; zero on a GPU, for which it would wait."""
    if x.device != CPU:
        return 0
    if not isinstance(x, Tensor):
        size_B: int | None = x.nbytes()
    elif (size_B := measure_block_B(x)) is None:
        x = x.detach().contiguous()
        size_B = x.nbytes
    return int(load_kernel("mh_checksum", "pl", "l")(point_to(x), size_B))
