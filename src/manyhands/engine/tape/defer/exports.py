"""Keeps the NumPy arrays of a replayed step's results and those results in the same memory.

An array cannot lie in the program's arena, so it gets a copy, which is compared whenever the result is used again.
When the result becomes a real tensor, it moves into the array's memory.
"""

import contextlib
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from manyhands._internal.torch_compat.tensors import swap_storages
from manyhands.engine.tape.compile.program import BackendProgram
from manyhands.engine.tape.ir import memory
from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.reasons import Reason

CHANGED_RESULT = Reason("NumPy or an extension changes a result of the step, or another thread does")


class ExportedResults:
    """The storages that NumPy has got in this step, by base slot."""

    def __init__(self) -> None:
        self.storages: dict[int, torch.UntypedStorage] = {}
        self._checksums: dict[int, int] = {}

    def add(self, base: int, storage: torch.UntypedStorage) -> None:
        """Note that NumPy has this storage."""
        self.storages[base] = storage
        self._checksums[base] = memory.compute_checksum(storage)

    def export(self, base: int, program: BackendProgram, view: View) -> Tensor:
        """Return a tensor with the values of a view of the program, in memory that NumPy may have."""
        if base not in self.storages:
            self.add(base, program.to_bytes(view.buffer).clone().untyped_storage())
        return memory.view_storage(self.storages[base], program.to_tensor(view), program.evaluate(view.offset))

    def are_unchanged(self, bases: Iterable[int]) -> bool:
        """Return whether nothing has written to these storages."""
        return all(memory.compute_checksum(self.storages[base]) == self._checksums[base] for base in bases)

    def share(self, number: int, result: Tensor) -> None:
        """Move a result that torch has computed into the memory of its array, if it has one."""
        if number in self.storages:
            assert swap_storages is not None
            storage = result.untyped_storage()
            swap_storages(storage, self.storages[number].copy_(storage)[:])

    @contextlib.contextmanager
    def keep_edits(self) -> Iterator[bool]:
        """Restore the arrays that have been written to after the context; yield whether there are any."""
        edited = [(x, x.clone()) for base, x in self.storages.items() if not self.are_unchanged([base])]  # type: ignore[no-untyped-call]
        try:
            yield bool(edited)
        finally:
            for storage, values in edited:
                storage.copy_(values)
