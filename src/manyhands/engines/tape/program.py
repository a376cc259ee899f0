"""Assembles instructions into an executable program, in which consecutive kernels are one native library call."""

from __future__ import annotations

import collections
import ctypes
import functools
import itertools
import struct
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch

from manyhands._internal.torch_compat import operator_name
from manyhands.engines.tape import verifier
from manyhands.engines.tape.arena import Arena
from manyhands.engines.tape.ir import (
    Instruction,
    Kernel,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    UnrecordableStep,
    View,
    flatten,
)
from manyhands.engines.tape.passes import optimize
from manyhands.engines.tape.printer import format_code
from manyhands.operators.bindings import kernels, library

#: The words of ``Head`` in ``program.cpp``.
HEAD_WORDS = 3

Runnable = Callable[[], None]


class NativeProgram:
    """An executable list of instructions, split into parts at each `PauseInstruction` and run on ``threads`` threads.
    `Arena.place` allocates its buffers.
    """

    def __init__(
        self,
        code: Sequence[Instruction],
        arena: Arena,
        *,
        kept: Collection[ProgramBuffer],
        threads: int,
    ) -> None:
        self.threads = threads
        self.code = optimize(code, kept, threads)
        with verifier.check_placement(self.code, kept):
            self.arena_B = arena.place(self.code, kept)
        self.parts: list[list[Runnable]] = [[]]
        for kind, group in itertools.groupby(self.code, type):
            instructions: list[Any] = list(group)
            if kind is PauseInstruction:
                self.parts += [[] for _ in instructions]
            elif kind is TorchCall:
                self.parts[-1] += map(_bind_torch_call, instructions)
            else:
                self.parts[-1].append(assemble(instructions, threads))

    def __str__(self) -> str:
        return format_code(self.code)

    def run(self, part: int) -> None:
        """Run one part of the program, up to its next pause. Raises `IndexError` for a tensor index out of range, and
        whatever torch's operators raise.
        """
        for runnable in self.parts[part]:
            runnable()

    def count_torch_calls(self) -> collections.Counter[str]:
        """Count the operators that torch computes, by name."""
        return collections.Counter(operator_name(x.operator) for x in self.code if isinstance(x, TorchCall))

    def profile(self, rounds: int = 5) -> list[tuple[Instruction, float]]:
        """Run all instructions one by one; return the shortest time of each, in seconds."""
        code = [x for x in self.code if isinstance(x, Kernel | TorchCall)]
        runnables = [assemble([x], self.threads) if isinstance(x, Kernel) else _bind_torch_call(x) for x in code]
        times = [float("inf")] * len(code)
        for _, (index, runnable) in itertools.product(range(rounds), enumerate(runnables)):
            began = time.perf_counter()
            runnable()
            times[index] = min(times[index], time.perf_counter() - began)
        return list(zip(code, times, strict=True))


def assemble(code: Sequence[Kernel], threads: int) -> Runnable:
    """Return a function that runs these kernels in one call. The caller keeps their buffers alive."""
    words = b"".join(map(_encode, code)) + bytes(8 * HEAD_WORDS)
    threads = threads if any(kernel.is_parallel for kernel in code) else 1
    run_program = kernels.load_kernel("mh_run_program", "pip", "i")

    def run(generator: int | None = None) -> None:
        if run_program(words, threads, generator):
            raise IndexError("an index or a target is out of range")

    def run_and_draw() -> None:
        state = torch.default_generator.get_state()
        run(state.data_ptr())
        torch.default_generator.set_state(state)

    return run_and_draw if any(kernel.draws for kernel in code) else run


def _encode(kernel: Kernel) -> bytes:
    address, letters = _find_kernel(kernel.name)
    values = [x.address if isinstance(x, View) else 0 if x is None else x for x in kernel.arguments]
    if letters is None:
        letters = "".join("d" if isinstance(value, float) else "q" for value in values)
    return struct.pack(f"qqq{letters}", address, HEAD_WORDS + len(values), kernel.is_parallel, *values)


@functools.cache
def _find_kernel(name: str) -> tuple[int, str | None]:
    """Return a native kernel's address and the `struct` format of its arguments (None if it decodes them itself)."""
    native = library.load()
    assert native is not None
    address = ctypes.cast(native[f"mh_op_{name}"], ctypes.c_void_p).value or 0
    describe = getattr(native, f"mh_letters_{name}", None)
    if describe is None:
        return address, None
    describe.restype = ctypes.c_char_p
    return address, describe().decode().translate(str.maketrans("pif", "qqd"))


def _bind_torch_call(call: TorchCall) -> Runnable:
    kwargs = {name: _to_tensors(value) for name, value in call.kwargs.items()}
    args = _to_tensors(call.args)
    targets = _to_tensors(call.results)
    # These two rely on their callers for strides, which `layout` may have changed.
    needs_contiguous = operator_name(call.operator).startswith(("native_group_norm", "native_layer_norm"))

    def run() -> None:
        operands = [x.contiguous() if isinstance(x, torch.Tensor) else x for x in args] if needs_contiguous else args
        for target, result in zip(targets, flatten(call.operator(*operands, **kwargs)), strict=True):
            if isinstance(target, torch.Tensor):
                if target.shape != result.shape:
                    raise UnrecordableStep(f"the shape of the result of {operator_name(call.operator)} changes")
                target.copy_(result)

    return run


def _to_tensors(tree: Any) -> Any:
    if isinstance(tree, list):
        return [_to_tensors(item) for item in tree]
    return tree.to_tensor() if isinstance(tree, View) else tree
