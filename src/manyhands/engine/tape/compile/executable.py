"""Encodes optimized instructions, so that consecutive kernels are one call of the native library.

Sizes and addresses are run-time values. Binding sizes evaluates a table of expressions, places the buffers in the
arena, and rewrites the words that depend on either.
"""

import collections
import ctypes
import functools
import itertools
import operator
import struct
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from time import perf_counter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.draws import call_operator, find_seeded_overload, fork_generator
from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.kernels.bindings import kernels, library
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.compile.arena import Arena, Placement
from manyhands.engine.tape.compile.program import BackendProgram, ShapeDependsOnValues
from manyhands.engine.tape.ir import verifier
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    Kernel,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    View,
    flatten,
)
from manyhands.engine.tape.ir.reasons import Cause
from manyhands.engine.tape.ir.sizes import Real, Size, find_last_symbol
from manyhands.engine.tape.ir.switches import use_autocast
from manyhands.engine.tape.ir.tables import compile_table, is_small_block, plan_block_copy

#: The words of ``Head`` in ``runtime/program.cpp``.
HEAD_WORDS = 3


class _Table:
    """The distinct numbers that a program computes from its symbols. Floats hold all sizes exactly."""

    def __init__(self) -> None:
        self._indices: dict[Any, int] = {}

    def add(self, x: Any) -> int:
        return self._indices.setdefault(x, len(self._indices))

    def finish(self) -> None:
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


class Executable(BackendProgram):
    """Native kernels that run on ``threads`` threads. Call `bind` first. Each stage of the last part but the final one
    ends with one of the instructions ``stage_ends``.
    """

    def __init__(
        self,
        code: Sequence[Instruction],
        arena: Arena,
        *,
        threads: int,
        kept: Collection[ProgramBuffer] = (),
        movable: Collection[ProgramBuffer] = (),
        stage_ends: Collection[Instruction] = (),
    ) -> None:
        super().__init__(code, arena, threads)
        self._storage: Any = None  # of the arena
        self._placement = Placement(code, kept, excluded=set(movable))
        self._numbers = {buffer: number for number, buffer in enumerate([*self._placement.buffers, *movable])}
        self._addresses = np.zeros(len(self._numbers), np.int64)
        self._set_address = self._addresses.data.__setitem__
        self._table = _Table()
        self._size_indices = np.array([self._table.add(b.size_B) for b in self._placement.buffers], np.int64)
        varying = (b.size_B for b in self._numbers if isinstance(b.size_B, Size))
        self._varying_indices = np.array(list(map(self._table.add, varying)), np.int64)
        self._is_stale = True  # the words have old addresses
        self._getters: dict[Any, Callable[[Sequence[int]], Any]] = {}
        self._encoded = bytearray()
        # The position of each word that changes and its index in the table; for a pointer, also its buffer.
        self._patches: dict[str, list[int]] = {"q": [], "d": [], "p": []}
        self.parts: list[list[Callable[[Executable], None]]] = [[]]
        self._stage_bounds = [0]  # in the last part
        stages = itertools.accumulate((x in stage_ends for x in code), initial=0)
        for (kind, _), group in itertools.groupby(code, lambda x: (type(x), next(stages))):
            instructions: list[Any] = list(group)
            if kind is PauseInstruction:
                self.parts += [[] for _ in instructions]
            elif kind is TorchCall:
                self.parts[-1] += map(self._add_torch_call, instructions)
            else:
                self.parts[-1].append(self._add_kernels(instructions))
            self._stage_bounds += [len(self.parts[-1])] * (instructions[-1] in stage_ends)
        self._stage_bounds.append(len(self.parts[-1]))
        self._table.finish()
        self._words = np.frombuffer(self._encoded, np.int64)
        self._words_address = self._words.ctypes.data
        integers, floats, pointers = (
            np.array(patches, np.int64).reshape(-1, 2 + (letter == "p")).T.copy()
            for letter, patches in self._patches.items()
        )
        self._patches.clear()
        self._relocations = pointers.T.copy()  # with each offset itself, once the sizes are bound
        offsets = self._relocations[:, 1], slice(None), pointers[1]
        #: The arrays that `bind` writes, each with its places and their indices in the table.
        self._targets: list[tuple[Any, ...]] = [
            x for x in ((self._words, *integers), (self._words.view(np.float64), *floats), offsets) if len(x[2])
        ]
        words, relocations, addresses = map(torch.from_numpy, (self._words, self._relocations, self._addresses))
        arguments = words, relocations, len(self._relocations), addresses
        self._relocation = np.frombuffer(_encode_alone("relocate", arguments, 1), np.int64)
        self._relocation_address = self._relocation.ctypes.data

    # -- binding ---------------------------------------------------------------------------------------------------

    def bind(self, sizes: Sequence[int]) -> None:
        """Set the values of the first symbols. What has been computed with fewer of them stays valid."""
        if self._storage is not None and self.sizes[: len(sizes)] == sizes:
            return
        old, self._storage = self._storage, None
        valid_B = self.arena_B
        values = self._table.evaluate(sizes, () if old is None else self.sizes)
        for target, places, indices in self._targets:
            target[places] = values[indices]
        self.arena_B = self._placement.place(values[self._size_indices].astype(np.int64))
        self.varying_B = float(values[self._varying_indices].sum())
        storage = self.arena.reserve(self.arena_B, old, valid_B)
        self._addresses[: len(self._size_indices)] = self._placement.starts_B + storage.data_ptr()
        self._is_stale = True
        self._tensors.clear()
        self.sizes = list(sizes)
        self._storage = storage

    def move(self, tensors: Iterable[tuple[ProgramBuffer, Tensor]]) -> None:
        """Let each of these movable buffers begin at the first element of a tensor, until `release`."""
        moved = dict(tensors)
        _load_move()(self, list(moved), list(map(self._numbers.__getitem__, moved)), list(moved.values()))

    def plan_move(self, program: Any, tensors: Mapping[ProgramBuffer, Any]) -> WalkerRow:
        """Return the row that does what `move` does. ``program`` is this object."""
        numbers = list(map(self._numbers.__getitem__, tensors))
        return w.call(_load_move(), program, list(tensors), numbers, w.list_of(*tensors.values()))

    def plan_bind(self, program: Any, sizes: Any) -> WalkerRow:
        """Return the same for `bind`."""
        own = w.fields(program, Executable)
        is_bound = w.all_of(w.equal(own.sizes, sizes), w.not_(w.is_(own._storage, None)))
        return w.any_of(is_bound, w.call(Executable.bind, program, sizes))

    def evaluate(self, x: Any) -> Any:
        """Return the present value of a size, or of nested tuples of sizes."""
        if not self.sizes:
            return x
        if (getter := self._getters.get(x)) is None:
            getter = self._getters[x] = compile_table([x])
        return getter(self.sizes)[0]

    def to_tensor(self, view: View) -> Tensor:
        """Return a tensor over the present memory of a view."""
        if (x := self._tensors.get(view)) is None:
            storage, start_B = self._locate(view.buffer)
            offset, shape, stride = self.evaluate((view.offset, view.shape, view.stride))
            x = self._tensors[view] = torch.empty(0, dtype=view.dtype, device="cpu")
            x.set_(storage, start_B // view.dtype.itemsize + offset, shape, stride)
        return x

    def plan_tensor(self, view: View) -> Any:
        """Return `to_tensor` as an operand of another object's table."""
        is_movable = self._numbers.get(view.buffer, -1) >= len(self._size_indices)
        return w.call(self.to_tensor, view) if self.sizes or is_movable else self.to_tensor(view)

    def plan_clone(self, program: Any, view: View) -> WalkerRow:
        """Return the row that gives a new tensor with the values of a view. ``program`` is this object."""
        if not is_small_block(view):
            return super().plan_clone(program, view)
        return plan_block_copy(view, self.plan_address(view))

    def plan_address(self, view: View) -> Any:
        """Return the present address of a view with a constant offset, as an operand."""
        if view.buffer not in self._numbers:
            return view.address
        start = w.item(self._addresses.data, self._numbers[view.buffer])
        return w.call(operator.add, start, view.offset * view.dtype.itemsize) if view.offset else start

    def _locate(self, buffer: ProgramBuffer) -> tuple[Any, int]:
        if (number := self._numbers.get(buffer)) is None:
            return buffer.storage, 0
        if number < len(self._size_indices):
            return self._storage, int(self._placement.starts_B[number])
        x = self._holders[buffer]
        return x.untyped_storage(), int(x.storage_offset()) * x.element_size()

    def _run_part(self, part: int) -> None:
        if self._is_stale:
            _load_relocation()(self)
        for runnable in self.parts[part]:
            runnable(self)

    def run_stage(self, stage: int) -> None:
        """Run one stage of the last part, after those before it. It raises as `run` does."""
        if self._is_stale:
            _load_relocation()(self)
        for runnable in self.parts[-1][self._stage_bounds[stage] : self._stage_bounds[stage + 1]]:
            runnable(self)

    def _plan_part(self, part: int, program: Any) -> WalkerRow:
        runs = [w.call(runnable, program) for runnable in self.parts[part]]
        relocate = w.when(w.fields(program, Executable)._is_stale, w.call(_load_relocation(), program))
        return w.do(relocate, *runs) if runs else w.do()

    # -- encoding --------------------------------------------------------------------------------------------------

    def _add_kernels(self, code: Sequence[Kernel]) -> Callable[[Executable], None]:
        start_B = len(self._encoded)
        for kernel in code:
            self._encode(kernel)
        self._encoded += bytes(8 * HEAD_WORDS)
        # Threads beyond the tasks of the largest kernel would only wait. A smaller kernel has a power of two.
        most = max(self.threads if isinstance(x.threads, Size) else x.threads for x in code)
        threads = self.threads if most >= self.threads else 1 << max(most.bit_length() - 1, 0)
        program = w.argument(0)
        words = w.call(operator.add, w.fields(program, Executable)._words_address, start_B)
        run = w.run(words, threads, self.generator_state.data_ptr() if any(kernel.draws for kernel in code) else 0)
        return w.make_table("run_kernels", ["program"], w.count_time(w.any_of(run, w.call(_reject_index))))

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

    def _add_torch_call(self, call: TorchCall) -> Callable[[Executable], None]:
        name, clock = operator_name(call.operator), kernels.kernel_clock
        # These two rely on their callers for strides, which `layout` may have changed.
        needs_contiguous = name.startswith(("native_group_norm", "native_layer_norm"))
        generator = find_seeded_overload(call.operator) and fork_generator(self.generator_state)

        def run(executable: Executable) -> None:
            began_s = perf_counter()
            if (bound := executable._tensors.get(call)) is None:
                bound = executable._tensors[call] = executable._to_arguments([call.args, call.kwargs, call.results])
            args, kwargs, targets = bound
            if needs_contiguous:
                args = [x.contiguous() if isinstance(x, Tensor) else x for x in args]
            if generator is None:
                results = call.operator(*args, **kwargs)
            else:
                results = call_operator(call.operator, args, kwargs, generator.set_state(executable.generator_state))
                executable.draw_from(generator.get_state())
            for target, result in zip(targets, flatten(results), strict=True):
                if isinstance(target, Tensor):
                    if target.shape != result.shape:
                        raise ShapeDependsOnValues(f"the shape of the result of {name} changes", Cause.VARYING_SHAPE)
                    target.copy_(result)
            time_s = perf_counter() - began_s
            clock.total_s += time_s
            clock.operators_s[name] += time_s

        return functools.partial(_run_without_autocast, run)

    def _to_arguments(self, tree: Any) -> Any:
        if isinstance(tree, list):
            return [self._to_arguments(item) for item in tree]
        if isinstance(tree, dict):
            return {name: self._to_arguments(item) for name, item in tree.items()}
        if isinstance(tree, Size | Real):
            return self.evaluate(tree)
        return self.to_tensor(tree) if isinstance(tree, View) else tree


def _run_without_autocast(run: Callable[[Executable], None], executable: Executable) -> None:
    with use_autocast(None):
        run(executable)


@functools.cache
def _load_move() -> Table:
    program, buffers, numbers, tensors = map(w.argument, range(4))
    return w.make_table(
        "move",
        ["program", "buffers", "numbers", "tensors"],
        w.set_(w.fields(program, Executable)._is_stale, True),
        w.call(dict.clear, w.fields(program, Executable)._tensors),
        w.each(w.fields(w.fields(program, Executable)._holders).__setitem__, buffers, tensors),
        w.each(w.fields(program, Executable)._set_address, numbers, w.each(Tensor.data_ptr, tensors)),
    )


@functools.cache
def _load_relocation() -> Table:
    own = w.fields(w.argument(0), Executable)
    return w.make_table("relocate", ["program"], w.run(own._relocation_address, 1, 0), w.set_(own._is_stale, False))


def _reject_index() -> None:
    raise IndexError("an index or a target is out of range")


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


class NativeProgram(Executable):
    """An `Executable` that is at first bound to these ``sizes``."""

    def __init__(
        self,
        code: Sequence[Instruction],
        arena: Arena,
        *,
        kept: Collection[ProgramBuffer],
        threads: int,
        sizes: Sequence[int] = (),
        movable: Collection[ProgramBuffer] = (),
        stage_ends: Collection[Instruction] = (),
    ) -> None:
        super().__init__(code, arena, threads=threads, kept=kept, movable=movable, stage_ends=stage_ends)
        self.bind(list(sizes))
        if verifier.is_enabled:
            sizes_B = self._table.evaluate(self.sizes, self.sizes)[self._size_indices]
            spans = map(range, self._placement.starts_B, self._placement.starts_B + sizes_B.astype(int))
            verifier.check_placement(code, dict(zip(self._placement.buffers, spans, strict=True)), kept, self.arena_B)

    def profile(self, rounds: int = 5) -> list[tuple[Instruction, float]]:
        """Run all instructions one by one; return the shortest time of each, in seconds."""
        code = [x for x in self.code if not isinstance(x, PauseInstruction)]
        paused = [y for x in code for y in (x, PauseInstruction(set(), set()))]
        single = Executable(paused, Arena(), threads=self.threads, movable=self._numbers)
        single.bind(self.sizes)
        single.move((buffer, self.to_bytes(buffer)) for buffer in self._numbers)
        times = [float("inf")] * len(code)
        for _, index in itertools.product(range(rounds), range(len(code))):
            began = time.perf_counter()
            single.run(index)
            times[index] = min(times[index], time.perf_counter() - began)
        code = [replace(x, flops=self.evaluate(x.flops)) if isinstance(x, Kernel) else x for x in code]
        return list(zip(code, times, strict=True))
