"""Encodes kernels as words, so that consecutive ones are one call of the native library.

Sizes and addresses are run-time values, so the words that depend on either are noted, and rewritten later.
"""

import collections
import ctypes
import functools
import struct
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch

from manyhands.engine.kernels.bindings import kernels, library
from manyhands.engine.tape.ir.instructions import (
    Kernel,
    ProgramBuffer,
    View,
)
from manyhands.engine.tape.ir.sizes import Real, Size, find_last_symbol
from manyhands.engine.tape.ir.tables import compile_table

#: The words of ``Head`` in ``runtime/program.cpp``.
HEAD_WORDS = 3


class NumberTable:
    """The distinct numbers that a program computes from its symbols. Floats hold all sizes exactly."""

    def __init__(self) -> None:
        self._indices: dict[Any, int] = {}

    def add(self, x: Any) -> int:
        """Return the index of a number or an expression."""
        return self._indices.setdefault(x, len(self._indices))

    def finish(self) -> None:
        """Compile the expressions, after the last `add`."""
        groups = collections.defaultdict(list)
        for x in self._indices:
            groups[find_last_symbol(x)].append(x)
        groups.pop(-1, None)
        self._values = np.array([0 if isinstance(x, Size | Real) else x for x in self._indices], np.float64)
        self._groups = [
            (last, np.array([self._indices[x] for x in group]), compile_table(group)) for last, group in groups.items()
        ]

    def evaluate(self, sizes: Sequence[int], earlier: Sequence[int]) -> Any:
        """Return all numbers, given the sizes of the last call; zero for those that depend on further symbols."""
        values = self._values
        for last, indices, compute in self._groups:
            if last >= len(sizes):
                values[indices] = 0.0
            elif sizes[: last + 1] != earlier[: last + 1]:
                values.put(indices, compute(sizes))
        return values


class KernelWords:
    """The words of a program's kernels. ``numbers`` has the index in ``addresses`` of each buffer that can move."""

    def __init__(self, table: NumberTable, numbers: Mapping[ProgramBuffer, int], addresses: Any) -> None:
        self._table = table
        self._numbers = numbers
        self._addresses = addresses
        self._encoded = bytearray()
        # The position of each word that changes and its index in the table; for a pointer, also its buffer.
        self._patches: dict[str, list[int]] = {"q": [], "d": [], "p": []}

    def add(self, code: Sequence[Kernel]) -> int:
        """Encode kernels that run in one call; return the offset of their first word in bytes."""
        start_B = len(self._encoded)
        for kernel in code:
            self._encode(kernel)
        self._encoded += bytes(8 * HEAD_WORDS)
        return start_B

    def _encode(self, kernel: Kernel) -> None:
        address, letters = find_kernel(kernel.name)
        if letters is None:
            letters = "".join(["d" if isinstance(x, (float, Real)) else "q" for x in kernel.arguments])
        letters = "q" * HEAD_WORDS + letters.replace("P", "q")
        words: list[Any] = [address, len(letters), kernel.threads, *kernel.arguments]
        first = len(self._encoded) // 8
        for index, x in enumerate(words):
            if (kind := type(x)) is int:
                continue
            if kind is View and x.buffer in self._numbers:
                offset = self._table.add(x.offset * x.dtype.itemsize)
                self._patches["p"] += first + index, offset, self._numbers[x.buffer]
                x = None
            elif kind is View:
                x = x.buffer.storage.data_ptr() + x.offset * x.dtype.itemsize
            if isinstance(x, (Size, Real)):
                self._patches[letters[index]] += first + index, self._table.add(x)
                x = None
            words[index] = 0 if x is None else x
        self._encoded += struct.pack(letters, *words)

    def finish(self) -> None:
        """Fix the memory of the ``words`` after the last `add`, and encode the ``relocation``: a program that writes
        the present addresses into them.
        """
        self.words = np.frombuffer(self._encoded, np.int64)
        integers, floats, pointers = (
            np.array(patches, np.int64).reshape(-1, 2 + (letter == "p")).T.copy()
            for letter, patches in self._patches.items()
        )
        self._patches.clear()
        self._relocations = pointers.T.copy()  # with each offset itself, once the sizes are bound
        offsets = self._relocations[:, 1], slice(None), pointers[1]
        #: The arrays that `bind` writes, each with its places and their indices in the table.
        self._targets: list[tuple[Any, ...]] = [
            x for x in ((self.words, *integers), (self.words.view(np.float64), *floats), offsets) if len(x[2])
        ]
        words, relocations, addresses = map(torch.from_numpy, (self.words, self._relocations, self._addresses))
        arguments = words, relocations, len(self._relocations), addresses
        self.relocation = np.frombuffer(_encode_alone("relocate", arguments, 1), np.int64)

    def bind(self, values: Any) -> None:
        """Write the values of the table into the words and offsets that depend on them."""
        for target, places, indices in self._targets:
            target[places] = values[indices]


def run_kernel(name: str, arguments: Sequence[Any], threads: int) -> None:
    """Run one kernel that neither draws nor fails, on numbers and tensors."""
    kernels.load_timed_kernel("mh_run_program", "pip", "i")(_encode_alone(name, arguments, threads), threads, None)


def _encode_alone(name: str, arguments: Sequence[Any], threads: int) -> bytes:
    address, letters = find_kernel(name)
    head = address, HEAD_WORDS + len(arguments), threads
    return kernels.pack(f"qqq{letters}qqq", (*head, *arguments, 0, 0, 0))  # an empty head ends the program


@functools.cache
def find_kernel(name: str) -> tuple[int, str | None]:
    """Return a native kernel's address and the `struct` format of its arguments (None if it decodes them itself)."""
    native = library.load()
    assert native is not None
    address = ctypes.cast(native[f"mh_op_{name}"], ctypes.c_void_p).value or 0
    describe = getattr(native, f"mh_letters_{name}", None)
    if describe is None:
        return address, None
    describe.restype = ctypes.c_char_p
    return address, describe().decode().translate(str.maketrans("pif", "Pqd"))
