"""The backend of the CPU, which lowers a step to the kernels of the native library."""

from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor

from manyhands.engine.kernels.bindings.kernels import count_threads
from manyhands.engine.operators import half_precision
from manyhands.engine.tape.backends.backend import Backend, ProgramMemory
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.executable import Executable, NativeProgram
from manyhands.engine.tape.compile.passes import optimize, remove_dead, run_pass
from manyhands.engine.tape.compile.program import BackendProgram
from manyhands.engine.tape.ir.instructions import (
    AttentionCall,
    Instruction,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    UnsupportedOperator,
    View,
    get_buffers,
    list_forward,
)
from manyhands.engine.tape.ir.memory import make_separate_alias
from manyhands.engine.tape.ir.reasons import UnrecordableStep
from manyhands.engine.tape.ir.sizes import get_hint
from manyhands.engine.tape.lower import rules
from manyhands.engine.tape.lower.attention_fusion import fuse_attention
from manyhands.engine.tape.lower.builder import Builder
from manyhands.engine.tape.lower.dead_rows.flags import wait_for_flags
from manyhands.engine.tape.lower.dead_rows.needs import mark_live_rows
from manyhands.engine.tape.lower.exactness import find_exactness
from manyhands.engine.tape.lower.layout import arrange_feature_maps
from manyhands.engine.tape.lower.reuse import accumulate_in_place, reuse_products
from manyhands.engine.tape.lower.widening import widen_operators

#: Beside widened ones, only these have kernels. Torch computes the calls on complex numbers inside a program.
TRAINED_DTYPES = torch.float32, torch.complex64
#: A program copies each result of torch's operators. It gains nothing if those exceed both this and its kernels'.
MAX_TORCH_RESULTS_B = 2**20


class NativeBackend(Backend):
    """Programs of precompiled kernels, in which torch computes the operators that have none."""

    is_native = True

    def trains(self, dtype: torch.dtype) -> bool:
        """Return whether a type has kernels."""
        return dtype in TRAINED_DTYPES or half_precision.is_widened(dtype)

    def lower(
        self, code: Sequence[Instruction], kept: Collection[ProgramBuffer], leaves: set[ProgramBuffer] | None
    ) -> Builder:
        """Run the passes over operators, and then their rules."""
        forward_buffers = {buffer for x in list_forward(code) for buffer in x.writes}
        code = run_pass("widening", widen_operators, code, kept)
        code = run_pass("reuse", reuse_products, code, kept)
        code = run_pass("accumulation", accumulate_in_place, code, kept)
        builder = Builder(count_threads(), find_exactness(code, kept))
        code = run_pass("layout", arrange_feature_maps, code, kept)
        code = run_pass("dead_code", remove_dead, code, kept)
        code = run_pass("attention", fuse_attention, code, kept, builder.threads)
        code = run_pass("dead_code", remove_dead, code, kept)
        if leaves is not None:
            code = run_pass("dead_rows", mark_live_rows, code, kept, leaves)
        rules.lower(code, builder)
        if flags := get_buffers(x.live_rows for x in code if isinstance(x, TorchCall | AttentionCall)):
            builder.code, builder.is_reordered = wait_for_flags(builder.code, flags), True
        torch_B = _measure_results_B([x for x in builder.code if isinstance(x, TorchCall)])
        if torch_B > max(MAX_TORCH_RESULTS_B, _measure_results_B(builder.code) - torch_B):
            raise UnrecordableStep("most of its work has no native kernel")
        builder.forward_buffers = forward_buffers
        return builder

    def write_gradients(
        self, builder: Builder, gradients: Mapping[int, tuple[View, Tensor]], *, is_awaited: bool
    ) -> dict[int, ProgramBuffer]:
        """Let the kernels compute each gradient in its tensor, or else copy it there."""
        length = len(builder.code)
        buffers = {
            n: _write_gradient(builder, view, target, may_move=view.buffer not in builder.forward_buffers)
            for n, (view, target) in gradients.items()
        }
        if is_awaited:
            hoist_copies(builder.code, length)
        return buffers

    def optimize(self, builder: Builder, kept: Collection[ProgramBuffer]) -> Sequence[Instruction]:
        """Fuse and encode the loops over elements."""
        return optimize(builder.code, kept, builder.threads)

    def make_program(
        self,
        code: Sequence[Instruction],
        arena: Arena,
        memory: ProgramMemory,
        *,
        threads: int,
        sizes: Sequence[int] | None = None,
        stage_ends: Collection[Instruction] = (),
    ) -> BackendProgram:
        """Encode the instructions."""
        kept, movable = memory.kept, memory.movable
        if sizes is None:
            return Executable(code, arena, threads=threads, kept=kept, movable=movable, stage_ends=stage_ends)
        return NativeProgram(
            code, arena, kept=kept, threads=threads, sizes=sizes, movable=movable, stage_ends=stage_ends
        )


def _measure_results_B(code: Sequence[Instruction]) -> int:
    return sum(get_hint(buffer.size_B) for x in code for buffer in x.writes)


def _write_gradient(builder: Builder, gradient: View, target: Tensor, *, may_move: bool) -> ProgramBuffer:
    """Make the program compute a gradient directly in ``target`` if the layouts match, and otherwise copy it there.
    Return the buffer that stands for ``target``.
    """
    buffer, out = gradient.buffer, View.of(make_separate_alias(target))
    fits = buffer.size_B == out.size * out.dtype.itemsize and gradient.is_dense(out.order) and out.is_dense(out.order)
    if may_move and buffer.storage is None and fits:
        buffer.storage = out.buffer.storage
        return buffer
    if out.size:
        try:
            builder.assign(out, gradient)
        except UnsupportedOperator:
            copy = torch.ops.aten.copy_.default
            builder.code.append(TorchCall({buffer}, {out.buffer}, copy, [out, gradient], {}, [None]))
    return out.buffer


def hoist_copies(code: list[Instruction], first: int) -> None:
    """Move each instruction from ``first`` on up to where its operands are final, but not out of the backward pass."""
    for index in range(first, len(code)):
        moved, place = code.pop(index), index
        while place and not (
            isinstance(other := code[place - 1], PauseInstruction)
            or other.writes & (moved.reads | moved.writes)
            or other.reads & moved.writes
        ):
            place -= 1
        code.insert(place, moved)
