"""The programs of a region. What outlives one of them is allocated by torch for each run, and not in an arena."""

import collections
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands.engine.operators.bindings import walker as w
from manyhands.engine.operators.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.executable import Executable
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    View,
    get_buffers,
)
from manyhands.engine.tape.ir.tables import plan_empty, plan_with_strides
from manyhands.engine.tape.lower.rules.products import allow_addend

#: The tensor at whose first element each buffer begins.
Memory = dict[ProgramBuffer, Tensor]


class ForwardProgram(Executable):
    """A forward pass that allocates its ``results``; those whose sizes vary, just before the part that needs them.

    Those that one of the ``outputs`` fills are allocated as that tensor.
    """

    def __init__(
        self,
        code: Sequence[Instruction],
        arena: Arena,
        *,
        threads: int,
        results: Collection[ProgramBuffer],
        movable: Collection[ProgramBuffer],
        outputs: Collection[View] = (),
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
        #: The outputs that are their buffers' tensors.
        self.whole = {x.buffer: x for x in outputs if x.is_constant and x.size and x.fills_buffer}
        self._allocations = {part: self._plan_allocation(group) for part, group in enumerate(groups) if group}

    def _plan_allocation(self, buffers: Sequence[ProgramBuffer]) -> Table:
        program = w.argument(0)
        views = (self.whole.get(b) or View(b, 0, (b.size_B,), (1,), torch.uint8) for b in buffers)
        tensors = {view.buffer: plan_empty(view, w.fields(program, Executable).sizes) for view in views}
        return w.make_table("allocate", ["program"], self.plan_move(program, tensors))

    def run(self, part: int) -> None:
        """Run one part."""
        if part in self._allocations:
            self._allocations[part](self)
        super().run(part)

    def plan_run(self, part: int, program: Any = None) -> WalkerRow:
        """Return the row that does what `run` does."""
        run = super().plan_run(part, program)
        return w.do(w.call(self._allocations[part], program or self), run) if part in self._allocations else run


class BackwardProgram(Executable):
    """The backward pass of a segment, from ``seeds`` for its outputs to ``gradients`` for its inputs by slot.

    ``outside`` has the buffers of the forward pass, with its parameters and inputs. With ``may_add`` it gets `addends`,
    for which it changes the code, so no other program may share that.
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
        may_add: bool,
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
            if view.buffer in written and view.buffer not in outside and counts[view.buffer] == 1 and view.fills_buffer
        }
        users = collections.Counter(buffer for x in code for buffer in x.reads | x.writes)
        writers = {buffer: x for x in code for buffer in x.writes}
        # Torch cannot take over from a program that has added a part of its gradients.
        may_fail = any(x.has_effect and isinstance(x, TorchCall) for x in code)
        #: For the gradients that can be added to a contiguous tensor in place, the buffer that stands for that.
        self.addends = {
            number: addend
            for number, view in self._direct.items()
            if may_add
            and not may_fail
            and users[view.buffer] == 1
            and view.is_dense()
            and (addend := allow_addend(writers[view.buffer], view.buffer))
        }
        movable = self.needs | get_buffers([*seeds, *self._direct.values()]) | {*self.addends.values()}
        super().__init__(code, arena, threads=threads, kept=counts, movable=movable)
        self._compute = w.make_table("differentiate", ["program", "sizes", "memory", "seeds", "sums"], *self._plan())

    def _plan(self) -> Iterator[WalkerRow]:
        program, sizes, memory, seeds, sums = map(w.argument, range(5))
        tensors = {buffer: w.item(memory, buffer) for buffer in self.needs}
        tensors |= {buffer: w.call(Tensor.clone, tensors[buffer]) for buffer in self._overwritten}
        for index, view in enumerate(self.seeds):
            x, zeros = w.item(seeds, index), w.call(Tensor.zero_, plan_empty(view, sizes))
            tensors[view.buffer] = w.choose(w.is_(x, None), zeros, plan_with_strides(view, x, sizes))
        tensors |= {view.buffer: plan_empty(view, sizes) for view in self._direct.values()}
        null = torch.empty(0, device="cpu")
        for number, addend in self.addends.items():
            buffer = self._direct[number].buffer
            tensors[addend] = w.call(dict.get, sums, number, null)
            tensors[buffer] = w.choose(w.contains(sums, number), w.item(sums, number), tensors[buffer])
        yield from (self.plan_bind(program, sizes), self.plan_move(program, tensors), self.plan_run(0, program))
        yield w.dict_of(
            {
                number: self.plan_holder(view.buffer) if number in self._direct else self.plan_clone(program, view)
                for number, view in self.gradients.items()
            }
        )

    def compute(
        self, sizes: list[int], memory: Memory, seeds: Sequence[Tensor | None], sums: dict[int, Tensor] | None = None
    ) -> dict[int, Tensor]:
        """Return the gradients by slot, given the memory that it `needs`. None stands for zeros. Those of some
        `addends` are added to their ``sums``.
        """
        with self.arena:
            try:
                return self._compute(self, sizes, memory, seeds, sums or {})  # type: ignore[no-any-return]
            finally:
                self._tensors.clear()
                self._holders.clear()
