"""The identity, users and sharing of storages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_lookup import (
    LAZY_COPIES,
    find,
    find_name,
    needs,
)

#: Whether a tensor has memory of its own, which those inside `torch.vmap` lack.
has_storage: Callable[[Tensor], bool] = find("_C._has_storage")


#: Returns the number of users of the storage with this `storage_id`.
count_storage_users: Callable[[int], int] = find("_C._storage_Use_Count")


@needs("UntypedStorage._cdata")
def storage_id(tensor: Tensor) -> int:
    """Return a number that identifies the storage of ``tensor``; unlike ``data_ptr``, on the meta device too."""
    return int(tensor.untyped_storage()._cdata)


#: The attribute of a storage that has its `storage_id`.
STORAGE_ID = find_name("UntypedStorage._cdata")
#: The attributes of a tensor that tell it from others, and say nothing of its values.
IDENTITY_ATTRIBUTES = ("_cdata",) if hasattr(Tensor, "_cdata") else ()


_is_cow_tensor = find("_C._is_cow_tensor", LAZY_COPIES, fallback=None)
#: Clones a tensor without copying. Both share their memory until one is written, and the writer moves to new memory.
clone_lazily: Callable[[Tensor], Tensor] = (
    find("_lazy_clone", LAZY_COPIES, fallback=torch.clone) if _is_cow_tensor else torch.clone
)
#: Whether a tensor has taken part in `clone_lazily`, and has not been written since.
is_copy_on_write: Callable[[Tensor], bool] = _is_cow_tensor or (lambda _: False)
#: Exchanges the memory of two storages of the same size; None if torch cannot.
swap_storages: Callable[[Any, Any], None] | None = getattr(torch.UntypedStorage, "_swap_data_ptr_", None)


@needs("UntypedStorage._cdata")
def storage_use_count(storage: torch.UntypedStorage) -> int | None:
    """Return the number of tensors that use ``storage``, plus one for itself; None if torch does not report it."""
    count = getattr(torch._C, "_storage_Use_Count", None)
    return None if count is None else int(count(storage._cdata))


@needs("UntypedStorage._share_fd_cpu_", needed_by="sending large tensors to workers")
def share_storage(storage: torch.UntypedStorage) -> tuple[int, int]:
    """Move ``storage`` to shared memory; return its file descriptor (still owned by the storage) and size in bytes."""
    shared: tuple[int, int] = storage._share_fd_cpu_()
    return shared
