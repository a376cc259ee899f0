"""Optimization passes over a native program: dead code elimination and loop fusion."""

import collections
from collections.abc import Callable, Collection, Sequence

from manyhands._internal.shortcuts import is_enabled
from manyhands.engine.tape.compile.fusion import fuse_maps, merge_steps
from manyhands.engine.tape.compile.map_encoding import encode
from manyhands.engine.tape.ir import verifier
from manyhands.engine.tape.ir.instructions import Instruction, Kernel, ProgramBuffer
from manyhands.engine.tape.ir.maps import REDUCTIONS, Access, Copy, Map


def optimize(code: Sequence[Instruction], kept: Collection[ProgramBuffer], threads: int) -> list[Instruction]:
    """Run all optimization passes; return kernel calls, torch calls and pauses that compute the same values in the
    ``kept`` buffers and in those with a storage.
    """
    code = verifier.after("lowering", code)
    code = run_pass("dead_code", remove_dead, code, kept)
    code = run_pass("fusion", fuse_maps, code)
    return verifier.after("encoding", encode_maps(code, kept, threads))


def run_pass(
    name: str, transform: Callable[..., Sequence[Instruction]], code: Sequence[Instruction], *args: object
) -> Sequence[Instruction]:
    """Run the pass that is the shortcut ``name``, unless that is turned off."""
    return verifier.after(name, transform(code, *args)) if is_enabled(name) else code


def remove_dead(code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> list[Instruction]:
    """Drop the instructions whose results nobody reads."""
    live = set(kept)
    needed = []
    for instruction in reversed(code):
        if not instruction.writes or instruction.is_observable or not live.isdisjoint(instruction.writes):
            live |= instruction.reads
            needed.append(instruction)
    return needed[::-1]


def encode_maps(code: Sequence[Instruction], kept: Collection[ProgramBuffer], threads: int) -> list[Instruction]:
    """Replace each elementwise loop by its kernel call. Results that nothing reads later stay in registers."""
    read_later = set(kept)
    encoded = []
    for instruction in reversed(code):
        if isinstance(instruction, Map):
            live = {buffer for buffer in instruction.writes if buffer in read_later or buffer.storage is not None}
            if is_enabled("fusion"):
                instruction = merge_steps(instruction, live)
            if is_enabled("operand_memory"):
                _offer_operands(instruction, live, instruction.reads - read_later)
            instruction = encode(instruction, live, threads)
        elif isinstance(instruction, Copy):
            instruction = instruction.kernel
        read_later |= instruction.reads
        if not isinstance(instruction, Kernel) or instruction.name != "map":  # it may add to what it writes
            read_later |= instruction.writes
        encoded.append(instruction)
    return encoded[::-1]


def _offer_operands(instruction: Map, results: Collection[ProgramBuffer], dying: Collection[ProgramBuffer]) -> None:
    """Let an elementwise loop's results reuse the memory of operands that it reads last, which is still in cache."""
    if not dying:
        return
    counts = collections.Counter([x.buffer for x in instruction.accesses])

    def is_whole(x: Access) -> bool:
        """Return whether only this access passes through a float32 buffer, and through all of it in order."""
        return counts[x.buffer] == 1 and x.buffer.size_B == 4 * instruction.size and x == Access(x.buffer)

    last_use = {x: time for time, step in enumerate(instruction.steps) for x in (*step.operands, step.target)}
    offers = [x for x in last_use if isinstance(x, Access) and x.buffer in dying and is_whole(x)]
    offers = [x for x in offers if x.buffer.storage is None]
    seen = set(instruction.reads)
    for time, (name, target, _) in enumerate(instruction.steps):
        if target.buffer in results and target.buffer not in seen and name not in REDUCTIONS and is_whole(target):
            seen.add(target.buffer)
            offer = next((x for x in offers if last_use[x] <= time), None)
            if offer is not None:
                offers.remove(offer)
                target.buffer.replaces = offer.buffer
