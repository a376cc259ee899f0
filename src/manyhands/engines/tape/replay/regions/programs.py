"""The programs of a region. What outlives one of them is allocated by torch for each run, and not in an arena."""

from __future__ import annotations

import collections
from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor

from manyhands.engines.tape.compile.arena import Arena
from manyhands.engines.tape.compile.executable import Executable
from manyhands.engines.tape.ir.instructions import (
    Instruction,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    View,
    get_buffers,
)
from manyhands.engines.tape.ir.memory import with_strides
from manyhands.engines.tape.ir.tables import compile_table
from manyhands.engines.tape.lower.rules.products import allow_addend
from manyhands.operators.bindings import walker as w
from manyhands.operators.bindings.walker import WalkerRow

#: The tensor at whose first element each buffer begins.
Memory = dict[ProgramBuffer, Tensor]


class ForwardProgram(Executable):
    """A forward pass that allocates its ``results``; those whose sizes vary, just before the part that needs them."""

    def __init__(
        self,
        code: Sequence[Instruction],
        arena: Arena,
        *,
        threads: int,
        results: Collection[ProgramBuffer],
        movable: Collection[ProgramBuffer],
    ) -> None:
        super().__init__(code, arena, threads=threads, movable=[*results, *movable])
        self.results = results
        groups = [[buffer for buffer in results if type(buffer.size_B) is int]]
        waiting = set(results).difference(groups[0])
        for instruction in code:
            groups[-1] += (new := waiting & (instruction.reads | instruction.writes))
            waiting -= new
            if isinstance(instruction, PauseInstruction):
                groups.append([])
        groups[-1] += waiting
        self._allocations = {
            part: (group, compile_table(b.size_B for b in group)) for part, group in enumerate(groups) if group
        }

    def run(self, part: int) -> None:
        """Run one part."""
        if part in self._allocations:
            buffers, measure = self._allocations[part]
            tensors = [torch.empty(size_B, dtype=torch.uint8, device="cpu") for size_B in measure(self.sizes)]
            self.move(zip(buffers, tensors, strict=True))
        super().run(part)

    def plan_run(self, part: int) -> WalkerRow:
        """Return the row that does what `run` does."""
        return w.call(self.run, part) if part in self._allocations else super().plan_run(part)


class BackwardProgram(Executable):
    """The backward pass of a segment, from ``seeds`` for its outputs to ``gradients`` for its inputs by slot.

    ``outside`` has the buffers of the forward pass, with its parameters and inputs.
    """

    def __init__(
        self,
        code: Sequence[Instruction],
        arena: Arena,
        *,
        threads: int,
        seeds: Sequence[View],
        gradients: Mapping[int, View],
        outside: set[ProgramBuffer],
    ) -> None:
        self.seeds = seeds
        self.gradients = gradients
        written = {buffer for x in code for buffer in x.writes}
        counts = collections.Counter(view.buffer for view in gradients.values())
        #: Those of ``outside`` that it uses.
        self.needs = outside & written.union(counts, *(x.reads for x in code))
        self._overwritten = outside & written
        # Autograd may adopt a gradient, so each gets memory of its own. These are computed there.
        self._direct = {
            number: view
            for number, view in gradients.items()
            if view.buffer in written
            and view.buffer not in outside
            and counts[view.buffer] == 1
            and view.buffer.size_B == view.size * view.dtype.itemsize
            and view.is_dense(view.order)
        }
        users = collections.Counter(buffer for x in code for buffer in x.reads | x.writes)
        writers = {buffer: x for x in code for buffer in x.writes}
        # Torch cannot take over from a program that has added a part of its gradients.
        may_fail = any(x.has_effect and isinstance(x, TorchCall) for x in code)
        #: For the gradients that can be added to a contiguous tensor in place, the buffer that stands for that.
        self.addends = {
            number: addend
            for number, view in self._direct.items()
            if not may_fail
            and users[view.buffer] == 1
            and view.is_dense()
            and (addend := allow_addend(writers[view.buffer], view.buffer))
        }
        self._null = torch.empty(0, device="cpu")
        self._seed_forms = compile_table((view.shape, view.stride) for view in seeds)
        self._direct_forms = compile_table((view.shape, view.stride) for view in self._direct.values())
        movable = self.needs | get_buffers([*seeds, *self._direct.values()]) | {*self.addends.values()}
        super().__init__(code, arena, threads=threads, kept=counts, movable=movable)

    def compute(
        self, sizes: list[int], memory: Memory, seeds: Sequence[Tensor | None], sums: Mapping[int, Tensor] | None = None
    ) -> dict[int, Tensor]:
        """Return the gradients by slot, given the memory that it `needs`. None stands for zeros. Those of some
        `addends` are added to their ``sums``.
        """
        memory = memory | {buffer: memory[buffer].clone() for buffer in self._overwritten}
        for view, x, (shape, stride) in zip(self.seeds, seeds, self._seed_forms(sizes), strict=True):
            x = torch.zeros(shape, dtype=view.dtype, device="cpu") if x is None else x
            memory[view.buffer] = with_strides(x, shape, stride, view.dtype)
        results = dict(sums or {})
        for number, buffer in self.addends.items():
            memory[buffer] = results.get(number, self._null)
        for (number, view), form in zip(self._direct.items(), self._direct_forms(sizes), strict=True):
            if number not in results:
                results[number] = torch.empty_strided(*form, dtype=view.dtype, device="cpu")
            memory[view.buffer] = results[number]
        with self.arena.hold():
            try:
                self.bind(sizes)
                self.move(memory.items())
                self.run(0)
                return {n: results[n] if n in results else self.to_tensor(x).clone() for n, x in self.gradients.items()}
            finally:
                self.release()
