"""The programs of a region. What outlives one of them is allocated by torch for each run, and not in an arena."""

import collections
from collections.abc import Collection, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.tape.backends.backend import Backend, ProgramMemory
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.program import BackendProgram
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    ProgramBuffer,
    TorchCall,
    View,
    get_buffers,
)
from manyhands.engine.tape.ir.tables import plan_empty, plan_with_strides
from manyhands.engine.tape.lower.rules.products import allow_addend

#: The tensor at whose first element each buffer begins.
Memory = dict[ProgramBuffer, Tensor]


def make_forward_program(
    backend: Backend,
    code: Sequence[Instruction],
    arena: Arena,
    *,
    threads: int,
    results: Collection[ProgramBuffer],
    movable: Collection[ProgramBuffer],
    outputs: Collection[View] = (),
) -> BackendProgram:
    """Return a forward pass that allocates its ``results``; see `BackendProgram.allocate_results`."""
    memory = ProgramMemory(movable=[*results, *movable], passed_out=results)
    program = backend.make_program(code, arena, memory, threads=threads)
    program.allocate_results(results, outputs)
    return program


class BackwardProgram:
    """The backward pass of a segment, from ``seeds`` for its outputs to ``gradients`` for its inputs by slot.

    ``outside`` has the buffers of the forward pass, with its inputs and ``parameters``. With ``may_add`` it gets
    `addends`, for which it changes the code, so no other program may share that.
    """

    def __init__(
        self,
        backend: Backend,
        code: Sequence[Instruction],
        arena: Arena,
        *,
        threads: int,
        seeds: Sequence[View],
        gradients: Mapping[int, View],
        outside: set[ProgramBuffer],
        parameters: set[ProgramBuffer],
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
        passed_in = (self.needs - parameters) | get_buffers(seeds)
        memory = ProgramMemory(counts, movable, passed_in, get_buffers(self._direct.values()))
        self.program = backend.make_program(code, arena, memory, threads=threads)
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
        own = self.program
        yield from (own.plan_bind(program, sizes), own.plan_move(program, tensors), own.plan_run(0, program))
        yield w.dict_of(
            {
                number: own.plan_holder(view.buffer) if number in self._direct else own.plan_clone(program, view)
                for number, view in self.gradients.items()
            }
        )

    def compute(
        self, sizes: list[int], memory: Memory, seeds: Sequence[Tensor | None], sums: dict[int, Tensor] | None = None
    ) -> dict[int, Tensor]:
        """Return the gradients by slot, given the memory that it `needs`. None stands for zeros. Those of some
        `addends` are added to their ``sums``.
        """
        with self.program.arena:
            try:
                return self._compute(self.program, sizes, memory, seeds, sums or {})  # type: ignore[no-any-return]
            finally:
                self.program.release_all()
