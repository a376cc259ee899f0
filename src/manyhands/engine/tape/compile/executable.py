"""A program of native kernels, between which torch computes the operators that have none.

Binding sizes evaluates a table of expressions, places the buffers in the arena, and rewrites the words of the
`encoding` that depend on either.
"""

import functools
import itertools
import operator
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.compile.arena import Arena, Placement
from manyhands.engine.tape.compile.encoding import KernelWords, NumberTable
from manyhands.engine.tape.compile.program import BackendProgram
from manyhands.engine.tape.compile.torch_calls import make_torch_call
from manyhands.engine.tape.ir import verifier
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    Kernel,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    View,
)
from manyhands.engine.tape.ir.sizes import Real, Size
from manyhands.engine.tape.ir.tables import compile_table, is_small_block, plan_block_copy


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
        self._table = NumberTable()
        self._size_indices = np.array([self._table.add(b.size_B) for b in self._placement.buffers], np.int64)
        varying = (b.size_B for b in self._numbers if isinstance(b.size_B, Size))
        self._varying_indices = np.array(list(map(self._table.add, varying)), np.int64)
        self._is_stale = True  # the words have old addresses
        self._getters: dict[Any, Callable[[Sequence[int]], Any]] = {}
        self._kernels = KernelWords(self._table, self._numbers, self._addresses)
        self.parts: list[list[Callable[[Executable], None]]] = [[]]
        self._stage_bounds = [0]  # in the last part
        stages = itertools.accumulate((x in stage_ends for x in code), initial=0)
        for (kind, _), group in itertools.groupby(code, lambda x: (type(x), next(stages))):
            instructions: list[Any] = list(group)
            if kind is PauseInstruction:
                self.parts += [[] for _ in instructions]
            elif kind is TorchCall:
                self.parts[-1] += (
                    make_torch_call(x, self.generator_state, Executable._bind_call) for x in instructions
                )
            else:
                self.parts[-1].append(self._add_kernels(instructions))
            self._stage_bounds += [len(self.parts[-1])] * (instructions[-1] in stage_ends)
        self._stage_bounds.append(len(self.parts[-1]))
        self._table.finish()
        self._kernels.finish()
        self._words_address = self._kernels.words.ctypes.data
        self._relocation_address = self._kernels.relocation.ctypes.data

    # -- binding ---------------------------------------------------------------------------------------------------

    def bind(self, sizes: Sequence[int]) -> None:
        """Set the values of the first symbols. What has been computed with fewer of them stays valid."""
        if self._storage is not None and self.sizes[: len(sizes)] == sizes:
            return
        old, self._storage = self._storage, None
        valid_B = self.arena_B
        values = self._table.evaluate(sizes, () if old is None else self.sizes)
        self._kernels.bind(values)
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

    # -- parts -----------------------------------------------------------------------------------------------------

    def _add_kernels(self, code: Sequence[Kernel]) -> Callable[[Executable], None]:
        start_B = self._kernels.add(code)
        # Threads beyond the tasks of the largest kernel would only wait. A smaller kernel has a power of two.
        most = max(self.threads if isinstance(x.threads, Size) else x.threads for x in code)
        threads = self.threads if most >= self.threads else 1 << max(most.bit_length() - 1, 0)
        program = w.argument(0)
        words = w.call(operator.add, w.fields(program, Executable)._words_address, start_B)
        run = w.run(words, threads, self.generator_state.data_ptr() if any(kernel.draws for kernel in code) else 0)
        return w.make_table("run_kernels", ["program"], w.count_time(w.any_of(run, w.call(_reject_index))))

    def _bind_call(self, call: TorchCall) -> Any:
        """Return the arguments, the keyword arguments and the results of a call, with tensors for its views."""
        if (bound := self._tensors.get(call)) is None:
            bound = self._tensors[call] = self._to_arguments([call.args, call.kwargs, call.results])
        return bound

    def _to_arguments(self, tree: Any) -> Any:
        if isinstance(tree, list):
            return [self._to_arguments(item) for item in tree]
        if isinstance(tree, dict):
            return {name: self._to_arguments(item) for name, item in tree.items()}
        if isinstance(tree, Size | Real):
            return self.evaluate(tree)
        return self.to_tensor(tree) if isinstance(tree, View) else tree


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
