"""The operator calls that produced the contents of a storage, and their replay."""

import contextlib
import hashlib
import itertools
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from manyhands._internal.host.process_memory import unmap_freed_blocks
from manyhands._internal.torch_compat.modes import without_modes
from manyhands._internal.torch_compat.trees import tree_leaves, tree_unflatten

_SERIAL_NUMBERS = itertools.count()


@dataclass(frozen=True)
class StridedLayout:
    """How a tensor views its storage."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    @classmethod
    def from_tensor(cls, tensor: Tensor) -> StridedLayout:
        """Return the layout of ``tensor``."""
        return cls(tensor.dtype, tuple(tensor.shape), tensor.stride(), int(tensor.storage_offset()))

    def view(self, storage: UntypedStorage) -> Tensor:
        """Return the tensor with this layout in ``storage``."""
        return torch.empty(0, dtype=self.dtype, device=storage.device).set_(
            storage, self.offset, self.shape, self.strides
        )


@dataclass(frozen=True)
class StorageOperand:
    """An argument of a `RecordedCall` that views one of its input storages."""

    slot: int
    layout: StridedLayout


@dataclass(frozen=True)
class StorageVersion:
    """The contents of a storage at one time: one of the results of a call."""

    call: RecordedCall
    index: int


@dataclass(eq=False, kw_only=True)
class RecordedCall:
    """An operator call with all that its replay needs. Its results are the storages it wrote, then those it created."""

    operator: Any
    arguments: list[Any]  # the leaves of ``(args, kwargs)``: operands, real tensors and plain values
    structure: Any  # of ``(args, kwargs)``
    inputs: list[StorageVersion | int]  # by slot; a size in bytes if the call overwrites the whole storage
    written: list[int]  # slots
    created: list[int] = field(default_factory=list)  # positions among the leaves of the return value
    generator: tuple[torch.Generator, Tensor] | None = None  # of a random operator, with its state before the call
    default_dtype: torch.dtype = field(default_factory=torch.get_default_dtype)
    serial: int = field(default_factory=lambda: next(_SERIAL_NUMBERS))
    #: Equal in two processes if the call and its history are.
    digest: str = field(init=False)

    def __post_init__(self) -> None:
        inputs = [x if isinstance(x, int) else (x.call.digest, x.index) for x in self.inputs]
        arguments = [
            hash_values(x) if isinstance(x, Tensor) else x
            for x in [*self.arguments, *(self.generator or ())]
            if not isinstance(x, torch.Generator)
        ]
        self.digest = hashlib.sha256(f"{self.operator}{inputs}{arguments}{self.default_dtype}".encode()).hexdigest()

    def run(self, storages: list[UntypedStorage]) -> list[UntypedStorage]:
        """Repeat the call on the input ``storages``, and return its results. No generator advances."""
        leaves = [x.layout.view(storages[x.slot]) if isinstance(x, StorageOperand) else x for x in self.arguments]
        args, kwargs = tree_unflatten(leaves, self.structure)
        with self._restore_context():
            returned = tree_leaves(self.operator(*args, **kwargs))
        return [*(storages[slot] for slot in self.written), *(returned[i].untyped_storage() for i in self.created)]

    @contextlib.contextmanager
    def _restore_context(self) -> Iterator[None]:
        with contextlib.ExitStack() as undo:
            undo.callback(torch.set_default_dtype, torch.get_default_dtype())
            torch.set_default_dtype(self.default_dtype)
            if self.generator is not None:
                generator, state = self.generator
                undo.callback(generator.set_state, generator.get_state())
                generator.set_state(state)
            yield


def replay(wanted: StorageVersion) -> UntypedStorage:
    """Compute the contents of a storage into new memory. Intermediate results are freed after their last use."""
    calls, pending, uses = {wanted.call}, [wanted.call], Counter([wanted])
    while pending:
        for version in pending.pop().inputs:
            if isinstance(version, StorageVersion):
                uses[version] += 1
                if version.call not in calls:
                    calls.add(version.call)
                    pending.append(version.call)
    results: dict[StorageVersion, UntypedStorage] = {}

    def take(version: StorageVersion | int, is_written: bool) -> UntypedStorage:
        if isinstance(version, int):
            return allocate_storage(version)
        uses[version] -= 1
        if not uses[version]:
            return results.pop(version)
        return results[version].clone() if is_written else results[version]  # type: ignore[no-untyped-call]

    with without_modes(), torch.no_grad(), unmap_freed_blocks():
        for call in sorted(calls, key=lambda call: call.serial):
            # Written slots come first, so that one which shares its version with another slot gets a copy.
            slots = sorted(range(len(call.inputs)), key=lambda slot: slot not in call.written)
            taken = {slot: take(call.inputs[slot], slot in call.written) for slot in slots}
            for index, storage in enumerate(call.run([taken[slot] for slot in sorted(taken)])):
                if uses[StorageVersion(call, index)]:
                    results[StorageVersion(call, index)] = storage
    return results[wanted]


def allocate_storage(size_B: int) -> UntypedStorage:
    """Allocate uninitialized memory, which is not resident until it is written."""
    return torch.empty(size_B, dtype=torch.uint8, device="cpu").untyped_storage()


def hash_values(tensor: Tensor) -> str:
    """Return a hash of the values of a real tensor."""
    plain = tensor.detach().cpu().resolve_conj().resolve_neg().reshape(-1)
    plain = plain if plain.stride() == (1,) else plain.clone(memory_format=torch.contiguous_format)
    return hashlib.sha256(plain.view(torch.uint8).numpy().data).hexdigest()
