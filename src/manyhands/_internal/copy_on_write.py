"""Copy tensors without copying their memory until they are written.

Memory from torch's allocators is cloned lazily by torch. Weights that are mapped from a file, as those of published
models are, are mapped once more. Both work below the dispatcher, so they also cover writes through ``.data``, NumPy or
native code. Other memory, such as NumPy's or shared memory, is copied.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from manyhands._internal.host.process_memory import FileMapping, list_file_mappings
from manyhands._internal.torch_compat.storages import clone_lazily, is_copy_on_write

#: Smaller storages are faster to copy than to share.
MIN_SHARED_B = 2**16


class StorageCopier:
    """Copies tensors so that views of one storage stay views of one. If ``is_lazy``, it must be closed."""

    def __init__(self, *, is_lazy: bool) -> None:
        self.is_lazy = is_lazy
        self._copies: dict[UntypedStorage, UntypedStorage] = {}
        self._files: dict[str, Any] = {}
        self._lent: list[UntypedStorage] = []  # originals that no outer probe shares
        self._borrowed: weakref.WeakKeyDictionary[UntypedStorage, UntypedStorage] = weakref.WeakKeyDictionary()
        self._twins: list[Tensor] = []

    def copy(self, x: Tensor) -> Tensor:
        """Return a plain tensor with the values and layout of the dense tensor ``x``."""
        storage = x.untyped_storage()
        if storage not in self._copies:
            shared = self._share(storage) if self.is_lazy and storage.nbytes() >= MIN_SHARED_B else None
            self._copies[storage] = _view(storage).clone().untyped_storage() if shared is None else shared
        empty = torch.empty(0, dtype=x.dtype, device=x.device)
        twin = empty.set_(self._copies[storage], x.storage_offset(), x.shape, x.stride())
        if self._copies[storage] in self._borrowed:
            self._twins.append(twin)
        return twin

    def close(self) -> None:
        """Make the originals the only owners of their memory again; copies that were not written become their views.

        Otherwise an original would move at its next write, away from native programs that have its address.
        """
        self._copies.clear()
        for x in self._twins:
            if is_copy_on_write(x) and (original := self._borrowed.get(x.untyped_storage())) is not None:
                x.data = x.new_empty(0).set_(original, x.storage_offset(), x.shape, x.stride())
        # Asking for the address counts as a write: surviving views get a copy, and the last owner keeps the memory.
        for storage in (*self._borrowed, *self._lent):
            storage.data_ptr()

    def _share(self, storage: UntypedStorage) -> UntypedStorage | None:
        whole = _view(storage)
        was_shared = is_copy_on_write(whole)
        with contextlib.suppress(RuntimeError, OSError):
            try:
                clone = clone_lazily(whole).untyped_storage()
            except RuntimeError:  # torch did not allocate it
                return self._map_again(storage)
            self._borrowed[clone] = storage
            if not was_shared:
                self._lent.append(storage)
            return clone
        return None

    def _map_again(self, storage: UntypedStorage) -> UntypedStorage | None:
        """Return a new private mapping of the file behind ``storage``, if there is one with the same contents."""
        for addresses, offset, path, is_private in self._mappings:
            if is_private and storage.data_ptr() in addresses and Path(path).is_file():
                if path not in self._files:
                    self._files[path] = UntypedStorage.from_file(path, False, Path(path).stat().st_size)
                start = offset + storage.data_ptr() - addresses.start
                mapped: UntypedStorage = self._files[path][start : start + storage.nbytes()]
                word = torch.uint8 if storage.nbytes() % 8 else torch.int64
                return mapped if torch.equal(_view(mapped).view(word), _view(storage).view(word)) else None
        return None

    @functools.cached_property
    def _mappings(self) -> list[FileMapping]:
        return list_file_mappings()


def _view(storage: UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
