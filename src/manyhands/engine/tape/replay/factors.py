"""Finds the few kernels that compute a large gradient from small buffers, so that another rank can run them too.

Those are the program's own kernels, whatever the layer is. On an equal processor they give the same bits.
"""

import functools
import hashlib
import itertools
import sys
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.host import system
from manyhands.engine.kernels.bindings import library
from manyhands.engine.tape.compile.arena import CACHE_LINE_B, Arena
from manyhands.engine.tape.compile.executable import Executable
from manyhands.engine.tape.compile.program import BackendProgram
from manyhands.engine.tape.ir.instructions import Instruction, Kernel, PauseInstruction, ProgramBuffer, View
from manyhands.engine.tape.ir.sizes import Real, Size, get_hint

#: A smaller gradient travels in a few milliseconds.
MIN_FACTORED_B = 2**19


class GradientSlice(NamedTuple):
    """Kernels that write nothing but a ``gradient`` and their own temporaries, and read only those and ``inputs``."""

    kernels: list[Any]
    inputs: list[ProgramBuffer]
    gradient: ProgramBuffer


def find_gradient_slice(
    code: Sequence[Instruction], gradient: ProgramBuffer, *, movable: Collection[ProgramBuffer]
) -> GradientSlice | None:
    """Return the slice of the backward pass that has the smallest inputs; None unless those are less than the gradient.

    It grows by the kernels that write its inputs, as long as those serve nothing else.
    """
    if get_hint(gradient.size_B) < MIN_FACTORED_B or sys.platform == "darwin":  # Accelerate promises no equal bits
        return None
    start = max(index for index, x in enumerate(code) if isinstance(x, PauseInstruction)) + 1
    written = {buffer for x in code for buffer in x.writes}
    own: set[ProgramBuffer] = set()
    best, added = None, {gradient}
    while added:
        own |= added
        places = [index for index, x in enumerate(code) if x.writes & own]
        kernels = [code[index] for index in places]
        if not places or places[0] < start or not all(type(x) is Kernel and not x.has_effect for x in kernels):
            break
        # What nothing writes is a kernel's workspace, unless it comes from outside.
        used = {buffer for x in kernels for buffer in x.reads | x.writes} - own
        inputs = sorted(
            (b for b in used if b in written or b in movable or b.storage is not None), key=lambda b: b.serial
        )
        is_pure = not any(x.writes.intersection(inputs) for x in code[places[0] :])
        if is_pure and (best is None or _count_B(inputs) < _count_B(best.inputs)):
            best = GradientSlice(kernels, inputs, gradient)
        others = [x for index, x in enumerate(code) if index not in places]
        shared = {b for x in others for b in x.reads - x.writes} | {b for x in code[:start] for b in x.writes}
        shared |= {b for x in others if len(x.writes) > 1 for b in x.writes}
        added = {buffer for buffer in inputs if buffer in written and buffer not in shared and buffer not in movable}
    return best if best and _count_B(best.inputs) < get_hint(gradient.size_B) else None


def _count_B(buffers: Sequence[ProgramBuffer]) -> int:
    return sum(get_hint(buffer.size_B) for buffer in buffers)


@functools.cache
def _identify_machine() -> str:
    """Return what decides a kernel's bits besides its arguments."""
    found = library.search()
    build = hashlib.sha256((library.FOLDER / system.get_library_name(found.name)).read_bytes()).hexdigest()
    return f"{system.read_processor_name()} {found.has_matrix_unit} {build}"


class GradientFactors:
    """The inputs of a slice in a ``program`` that keeps them, for `communication.gradients.factors`."""

    def __init__(self, found: GradientSlice, program: BackendProgram, arena: Arena) -> None:
        self._slice = found
        self._program = program
        self._arena = arena
        self._executable: Executable | None = None
        self._described: list[int] | None = None
        self.payload = torch.empty(0, dtype=torch.uint8, device="cpu")

    def update(self) -> None:
        """Describe the factors at the program's present sizes."""
        program, found = self._program, self._slice
        if self._described == program.sizes:
            return
        numbers: dict[ProgramBuffer, int] = {buffer: number for number, buffer in enumerate(found.inputs)}

        def describe(x: Any) -> Any:
            if isinstance(x, View):
                return numbers.setdefault(x.buffer, len(numbers)), describe(x.offset), x.dtype
            return program.evaluate(x) if isinstance(x, Size | Real) else x

        lengths_B = [-(-describe(buffer.size_B) // CACHE_LINE_B) * CACHE_LINE_B for buffer in found.inputs]
        self._starts_B = [0, *itertools.accumulate(lengths_B)]
        calls = [(x.name, *map(describe, (x.threads, *x.arguments))) for x in found.kernels]
        self.signature = f"{_identify_machine()} {program.threads} {lengths_B} {calls}"
        flops = sum(describe(x.flops) for x in found.kernels) / program.threads
        self.sizes = self._starts_B[-1], describe(found.gradient.size_B), flops
        self._described = list(program.sizes)

    def pack(self) -> None:
        """Copy the inputs into `payload`, once the gradient is final."""
        if len(self.payload) != self._starts_B[-1]:
            self.payload = torch.zeros(self._starts_B[-1], dtype=torch.uint8, device="cpu")
        for buffer, start_B in zip(self._slice.inputs, self._starts_B, strict=False):
            content = self._program.to_bytes(buffer)
            self.payload[start_B : start_B + len(content)] = content

    def rebuild(self, payload: Tensor, gradient: Tensor) -> None:
        """Compute a flat gradient from the payload of a rank with the same signature."""
        found = self._slice
        if self._executable is None:
            movable = [*found.inputs, found.gradient]
            self._executable = Executable(found.kernels, self._arena, threads=self._program.threads, movable=movable)
        self._executable.bind(self._described or [])
        inputs = ((buffer, payload[start_B:]) for buffer, start_B in zip(found.inputs, self._starts_B, strict=False))
        self._executable.move([*inputs, (found.gradient, gradient)])
        self._executable.run(0)
        self._executable.release()
