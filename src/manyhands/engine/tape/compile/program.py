"""A program of optimized instructions, which can be run, printed and profiled."""

from __future__ import annotations

import collections
import itertools
import time
from collections.abc import Collection, Sequence
from dataclasses import replace

from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.executable import Executable
from manyhands.engine.tape.ir import verifier
from manyhands.engine.tape.ir.instructions import Instruction, Kernel, PauseInstruction, ProgramBuffer, TorchCall
from manyhands.engine.tape.ir.printer import format_code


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

    def __str__(self) -> str:
        return format_code(self.code)

    def count_torch_calls(self) -> collections.Counter[str]:
        """Count the operators that torch computes, by name."""
        return count_torch_calls(self.code)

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


def count_torch_calls(code: Sequence[Instruction]) -> collections.Counter[str]:
    """Count the operators that torch computes, by name."""
    return collections.Counter(operator_name(x.operator) for x in code if isinstance(x, TorchCall))
