"""A program on a GPU: each segment of an `Interpreter` is captured once, and launched as one CUDA graph.

A graph freezes addresses. The results of operators lie in the pool, and inputs, numbers, parameters and gradients stay
where they are; if one of those moves, the program is captured again. What a region passes on to autograd lies
elsewhere in each run, so it is copied between the pool and its tensors.
"""

import collections
import functools
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.kernels import foreach_copy_
from manyhands._internal.torch_compat.modes import without_modes
from manyhands.engine.tape.backends.backend import ProgramMemory
from manyhands.engine.tape.backends.gpu import Gpu
from manyhands.engine.tape.backends.interpreted import CallSequence, Interpreter, make_tensor
from manyhands.engine.tape.backends.pool import GraphPool, Launch
from manyhands.engine.tape.ir.calls import copy_values_
from manyhands.engine.tape.ir.instructions import Instruction, PauseInstruction, ProgramBuffer, View
from manyhands.engine.tape.ir.memory import view_storage
from manyhands.engine.tape.ir.reasons import Cause, Reason, UnrecordableStep, match_step_errors

#: A program whose tensors have moved this often, and in one of this many runs, is dropped.
MAX_MOVES, RUNS_PER_MOVE = 4, 256
OUT_OF_MEMORY = Reason("the GPU has too little memory for a graph", Cause.DEVICE)


class GraphProgram(Interpreter):
    """Captures all of its segments before the first runs, and again whenever its pool has dropped them."""

    arena: GraphPool

    def __init__(
        self,
        gpu: Gpu,
        code: Sequence[Instruction],
        arena: GraphPool,
        memory: ProgramMemory,
        *,
        threads: int,
        stage_ends: Collection[Instruction] = (),
    ) -> None:
        super().__init__(code, arena, memory, threads=threads, stage_ends=stage_ends)
        self._gpu = gpu
        # A buffer of the host has a constant, such as a number that autograd has saved.
        self._passed_in = [buffer for buffer in memory.passed_in if buffer.device == gpu.device]
        self._passed_out = list(memory.passed_out)
        self._passed = {*self._passed_in, *self._passed_out}
        self._fixed = [b for b in memory.movable if b not in self._passed and b.device == gpu.device]
        self._addresses: list[int] = []
        self._has_moved = True
        self._runs = self._moves = 0
        #: The buffers that Python reads or writes, and where those of the pool lie.
        self._visible = self._passed.union(memory.kept, *(x.reads for x in code if isinstance(x, PauseInstruction)))
        self._borrowed: dict[ProgramBuffer, torch.UntypedStorage] = {}
        self._mirrors: dict[Any, list[tuple[list[Tensor], list[int]]]] = {}
        self._launches: list[Launch] = []
        self._draw: Any = None
        self._last_launch = max((number for number, x in enumerate(self.segments) if x.calls), default=0)
        self._is_passed_out = False
        self.arena_B = self._measure_peak_B()

    def _measure_peak_B(self) -> int:
        alive = set(self._passed_in)
        placed = set(self._fixed)
        size_B = peak_B = sum(buffer.size_B for buffer in alive)
        for segment in self.segments:
            for call, dead in [(None, segment.dead), *segment.calls]:
                new = [b for b in call.writes - alive - placed if b.storage is None] if call else []
                alive.update(new)
                peak_B = max(peak_B, size_B := size_B + sum(buffer.size_B for buffer in new))
                size_B -= sum(buffer.size_B for buffer in dead if buffer in alive)
        return peak_B

    # -- memory ----------------------------------------------------------------------------------------------------

    def move(self, tensors: Iterable[tuple[ProgramBuffer, Tensor]]) -> None:
        """Let each of these movable buffers begin at the first element of a tensor, until `release`."""
        self._holders.update(tensors)
        self._tensors.clear()
        self._has_moved = True

    def _is_placed(self, buffer: ProgramBuffer) -> bool:
        return buffer not in self._passed and super()._is_placed(buffer)

    def to_tensor(self, view: View) -> Tensor:
        """Return a tensor over the present memory of a view. One in the pool is valid until another program runs."""
        buffer = view.buffer
        if buffer not in self._borrowed or (self._is_passed_out and buffer in self._passed_out):
            x = self._holders.get(buffer)
            if x is None:
                return make_tensor(view, buffer.storage)
            return make_tensor(view, x.untyped_storage(), int(x.storage_offset()) * x.element_size())
        if (x := self._tensors.get(view)) is None:
            x = self._tensors[view] = make_tensor(view, self._borrowed[buffer])
        return x

    def _copy(self, buffers: Sequence[ProgramBuffer], *, into_pool: bool) -> None:
        """Copy between the holders of these buffers and the pool, in one launch for each dtype."""
        holders = [x.detach() if x.requires_grad else x for x in map(self._holders.__getitem__, buffers)]
        key = into_pool, *[(x.dtype, x.shape) for x in holders]
        if key not in self._mirrors:
            groups: dict[Any, tuple[list[Tensor], list[int]]] = collections.defaultdict(lambda: ([], []))
            for index, (buffer, x) in enumerate(zip(buffers, holders, strict=True)):
                mirrors, indices = groups[index if 0 in x.stride() else (x.dtype, x.is_cpu)]
                mirrors.append(view_storage(self._borrowed[buffer], x, 0))
                indices.append(index)
            self._mirrors[key] = list(groups.values())
        for mirrors, indices in self._mirrors[key]:
            own = list(map(holders.__getitem__, indices))
            targets, sources = (mirrors, own) if into_pool else (own, mirrors)
            foreach_copy_(targets, sources) if len(own) > 1 else copy_values_(targets[0], sources[0])

    # -- running ---------------------------------------------------------------------------------------------------

    def draw_from(self, state: Any) -> None:
        """Let the next part draw from this `GpuDraw`, if there is one."""
        self._draw = state

    def _run_segment(self, number: int) -> None:
        if not number:
            self._begin_run()
        if self._draw is not None:
            self._draw.apply_to(self.arena.generator)
            self._draw = None
        self._launches[number]()
        if number == self._last_launch:
            if self._passed_out:
                self._copy(self._passed_out, into_pool=False)
                self._is_passed_out = True
            self._gpu.meter.end()

    def _begin_run(self) -> None:
        self._runs += 1
        self._is_passed_out = False
        if self._has_moved:
            addresses = [self._holders[buffer].data_ptr() for buffer in self._fixed if buffer in self._holders]
            if addresses != self._addresses and self._launches:
                self._launches = []
                self._moves += 1
                if self._moves > MAX_MOVES + self._runs / RUNS_PER_MOVE:
                    self.flaw = Reason("a parameter keeps getting other memory")
            self._addresses = addresses
            self._has_moved = False
        if not (self._launches or self.flaw):
            self._capture()
        if self.flaw:
            raise UnrecordableStep(self.flaw)
        self._gpu.meter.begin()
        if self._passed_in:
            self._copy(self._passed_in, into_pool=True)

    def _capture(self) -> None:
        for cache in (self._borrowed, self._tensors, self._mirrors):
            cache.clear()
        parts = [
            functools.partial(self._capture_segment, x) if x.calls or not number else None
            for number, x in enumerate(self.segments)
        ]
        try:
            with without_modes(), torch.enable_grad():
                self._launches = self.arena.capture(self, parts, self.arena_B)
        except torch.OutOfMemoryError:
            self.flaw = OUT_OF_MEMORY
        except match_step_errors() as error:
            self.flaw = Reason(f"it cannot be captured ({str(error).partition(chr(10))[0]})", Cause.DEVICE)
        finally:
            self._storages.clear()

    def _capture_segment(self, segment: CallSequence) -> None:
        if segment is self.segments[0]:  # before any result can take their memory
            written = set().union(*(x.writes for x in self.code))
            for buffer in {*self._passed_in, *(self._visible - written)}:
                self._locate(buffer)
        if not any(x.size_B and x.device == self._gpu.device for call, _ in segment.calls for x in call.writes):
            torch.ones(1, device=self._gpu.device)  # torch warns of a graph without kernels
        self._interpret(segment)
        for buffer in (self._visible & self._storages.keys()) - self._borrowed.keys():
            self._borrowed[buffer] = self._gpu.borrow(self._storages[buffer])

    def _call(self, operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        return operator(*args, **kwargs)
