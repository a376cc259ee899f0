"""Optimization passes over a native program: inlining, dead code elimination, postponing and loop fusion."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Collection, Sequence
from dataclasses import replace

import numpy as np
import torch

from manyhands.engines.tape.compile.fusion import fuse_maps, merge_steps
from manyhands.engines.tape.compile.map_encoding import encode
from manyhands.engines.tape.ir import verifier
from manyhands.engines.tape.ir.instructions import Instruction, Kernel, PauseInstruction, ProgramBuffer, View
from manyhands.engines.tape.ir.maps import (
    DENSE,
    MAX_SLOTS,
    REDUCTIONS,
    Access,
    Copy,
    Map,
    Step,
    build_copy,
    count_slots,
)
from manyhands.engines.tape.ir.shapes import is_symbolic

#: Each draw searches the postponed instructions, so they run once there are more than this.
MAX_POSTPONED = 256
#: Kernels that compute a new buffer from the sizes alone.
TABLE_KERNELS = ("write_integers", "list_taps")


def optimize(code: Sequence[Instruction], kept: Collection[ProgramBuffer], threads: int) -> list[Instruction]:
    """Run all optimization passes; return kernel calls, torch calls and pauses that compute the same values in the
    ``kept`` buffers and in those with a storage.
    """
    code = verifier.after("lowering", code)
    code = verifier.after("inlining", inline_fills_and_masks(code, kept))
    code = verifier.after("dead code elimination", remove_dead(code, kept))
    code = verifier.after("postponing", postpone_past_draws(code))
    code = verifier.after("hoisting", hoist_tables(code))
    code = verifier.after("fusion", fuse_maps(code))
    return verifier.after("encoding", encode_maps(code, kept, threads))


def remove_dead(code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> list[Instruction]:
    """Drop the instructions whose results nobody reads."""
    live = set(kept)
    needed = []
    for instruction in reversed(code):
        if not instruction.writes or instruction.is_observable or not live.isdisjoint(instruction.writes):
            live |= instruction.reads
            needed.append(instruction)
    return needed[::-1]


def postpone_past_draws(code: Sequence[Instruction]) -> list[Instruction]:
    """Move what a draw does not need behind its pause. Kernels and Python would otherwise evict each other's caches."""
    done: list[Instruction] = []
    pending: list[Instruction] = []
    for instruction in code:
        if not isinstance(instruction, PauseInstruction):
            pending.append(instruction)
            continue
        needed, postponed = [], []
        reads: set[ProgramBuffer] = set()
        writes: set[ProgramBuffer] = set()
        may_wait = instruction.follows_draw and len(pending) <= MAX_POSTPONED
        for x in reversed(pending):
            if (
                may_wait
                and not x.is_observable
                and reads.isdisjoint(x.writes)
                and writes.isdisjoint(x.reads | x.writes)
            ):
                postponed.append(x)
            else:
                needed.append(x)
                reads |= x.reads
                writes |= x.writes
        done += [*reversed(needed), instruction]
        pending = postponed[::-1]
    return done + pending


def hoist_tables(code: Sequence[Instruction]) -> list[Instruction]:
    """Write tables right after the pause before them, where they cost no barriers and keep no loops apart."""
    parts = itertools.groupby(code, lambda x: isinstance(x, PauseInstruction))
    return [x for _, part in parts for x in sorted(part, key=lambda x: getattr(x, "name", "") not in TABLE_KERNELS)]


def inline_fills_and_masks(code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> list[Instruction]:
    """Make elementwise loops read a scalar instead of a constant buffer, and a bool mask instead of its scaled copy.

    Thus dropout's noise never exists in memory, and backward keeps one byte for each element.
    """
    known: dict[ProgramBuffer, Access | float] = {}
    copies_of: dict[ProgramBuffer, list[ProgramBuffer]] = collections.defaultdict(list)
    result = []
    for instruction in code:
        if isinstance(instruction, Copy) and isinstance(mask := known.get(instruction.source.buffer), Access):
            *copies, instruction = _copy_mask(instruction, mask)
            result += copies
        if isinstance(instruction, Map) and not known.keys().isdisjoint(instruction.reads):
            inlined = Map.of(instruction.size, [_inline(step, known) for step in instruction.steps])
            if (
                copies_of.keys().isdisjoint(inlined.writes)
                and count_slots(inlined.accesses, inlined.steps) <= MAX_SLOTS
            ):
                instruction = inlined
        result.append(instruction)
        for written in instruction.writes:
            for stale in (written, *copies_of.pop(written, ())):
                known.pop(stale, None)
        if not isinstance(instruction, Map) or (value := _find_known_value(instruction)) is None:
            continue
        # Python may change the other buffers at a pause.
        if all(b.storage is None and b not in kept for b in instruction.reads | instruction.writes):
            target = instruction.steps[0].target.buffer
            known[target] = value
            if isinstance(value, Access):
                copies_of[value.buffer].append(target)
    return result


def _copy_mask(copy: Copy, mask: Access) -> list[Instruction]:
    """Rewrite a transposing copy of a scaled float32 mask so that it transposes the bool mask, then scales it."""
    out = copy.out
    if out.dtype != torch.float32 or not out.is_dense(out.order):
        return [copy]
    source = replace(copy.source, buffer=mask.buffer, offset=mask.offset + copy.source.offset, dtype=torch.bool)
    moved = View.new(out.shape, out.order, torch.bool)
    step = Step("copy", Access(out.buffer, out.offset), (mask._replace(buffer=moved.buffer, offset=0),))
    return [build_copy(moved, source), Map.of(out.size, [step])]


def _inline(step: Step, known: dict[ProgramBuffer, Access | float]) -> Step:
    operands = list(step.operands)
    for index, x in enumerate(operands):
        if isinstance(x, Access) and x.buffer in known and x.dtype == torch.float32:
            value = known[x.buffer]
            if isinstance(value, Access):
                operands[index] = value._replace(offset=value.offset + x.offset, pattern=x.pattern)
            elif step.name not in REDUCTIONS:
                operands[index] = value
    return step._replace(operands=tuple(operands))


def _is_whole(x: Access, size: int) -> bool:
    """Return whether a loop of ``size`` elements passes through all of a float32 buffer, in order."""
    return x.buffer.size_B == 4 * size and x == Access(x.buffer)


def _find_known_value(instruction: Map) -> Access | float | None:
    """Return the scalar or scaled mask with which an elementwise loop fills a whole buffer; otherwise None."""
    name, target, operands = instruction.steps[0]
    if len(instruction.steps) > 1 or name not in ("copy", "mul", "div"):
        return None
    if not _is_whole(target, instruction.size):
        return None
    x = operands[0]
    other = operands[1] if name != "copy" else 1.0
    is_mask = isinstance(x, Access) and x.dtype == torch.bool and x.pattern == DENSE and x.buffer is not target.buffer
    if isinstance(other, Access) or (isinstance(x, Access) and not is_mask):
        return None
    if is_symbolic(x, other):
        return x if name == "copy" else None
    with np.errstate(all="ignore"):
        left = np.float32(x.factor if isinstance(x, Access) else x)
        right = np.float32(other)
        value = float(left / right if name == "div" else left * right)
    if not isinstance(x, Access):
        return value
    return x._replace(factor=value) if 0 < right < np.inf else None  # false has to stay +0


def encode_maps(code: Sequence[Instruction], kept: Collection[ProgramBuffer], threads: int) -> list[Instruction]:
    """Replace each elementwise loop by its kernel call. Results that nothing reads later stay in registers."""
    read_later = set(kept)
    encoded = []
    for instruction in reversed(code):
        if isinstance(instruction, Map):
            live = {buffer for buffer in instruction.writes if buffer in read_later or buffer.storage is not None}
            instruction = merge_steps(instruction, live)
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
        return counts[x.buffer] == 1 and _is_whole(x, instruction.size)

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
