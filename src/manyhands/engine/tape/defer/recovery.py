"""Lets torch compute deferred calls as it would have when they were made, although their arguments have changed."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.torch_compat.modes import EagerDispatchMode, without_modes
from manyhands._internal.torch_compat.tensors import storage_id
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.engine.tape.ir.calls import copy_values_
from manyhands.engine.tape.ir.deferrable import is_view
from manyhands.engine.tape.ir.memory import view_storage


class Edit(NamedTuple):
    """A change of an input or a parameter that came after deferred calls had used it."""

    tensor: Tensor
    #: The values that those calls have to read instead, if any.
    earlier: Tensor | None
    #: Whether it incremented the tensor's version, so that autograd rejects what it had saved before.
    is_counted: bool


class EarlierValues(EagerDispatchMode):
    """Makes operators read the values from before some edits, without writing to the user's memory.

    This happens below autograd, so views and saved tensors refer to the real memory, as they do in plain torch.
    """

    def __init__(self, edits: Sequence[Edit]) -> None:
        super().__init__()
        self._storages: dict[int, torch.UntypedStorage] = {}
        for x, earlier, _ in edits:
            if storage_id(x) not in self._storages:  # only the pages that are written take memory
                self._storages[storage_id(x)] = torch.UntypedStorage(x.untyped_storage().nbytes(), device=x.device)  # type: ignore[no-untyped-call]
            copy_values_(self._substitute(x), x.detach() if earlier is None else earlier)

    def _substitute(self, x: Tensor) -> Tensor:
        storage = self._storages.get(storage_id(x))
        return x if storage is None else view_storage(storage, x, int(x.storage_offset()))

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        if not is_view(func):
            args, kwargs = tree_map_only(Tensor, self._substitute, (args, kwargs))
        return func(*args, **(kwargs or {}))


def read_earlier_values(edits: Sequence[Edit], others: Sequence[Tensor]) -> contextlib.AbstractContextManager[Any]:
    """Return the context for a call of whose arguments some have ``edits``. The ``others`` may share their storages."""
    edits = [edit for edit in edits if edit.earlier is not None]
    storages = {storage_id(edit.tensor) for edit in edits}
    if not storages:
        return contextlib.nullcontext()
    return EarlierValues([*(Edit(x, None, False) for x in others if storage_id(x) in storages), *edits])


@contextlib.contextmanager
def leave_surroundings() -> Iterator[None]:
    """Leave the contexts of torch that were entered after the calls were deferred."""
    dtype = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        with without_modes():
            yield
    finally:
        torch.set_default_dtype(dtype)
