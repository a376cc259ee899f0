"""Improves a list of instructions without changing what it computes."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Collection, Sequence
from dataclasses import replace

import numpy as np
import torch

from manyhands.engines.tape.ir import Buffer, Instruction, Kernel, Pause, TorchCall, View
from manyhands.engines.tape.map_encoding import encode, load_step_codes
from manyhands.engines.tape.maps import (
    DENSE,
    MAX_SLOTS,
    REDUCTIONS,
    Access,
    Copy,
    Map,
    Step,
    build_copy,
    can_be_reduced,
    count_slots,
    is_nested,
)

#: How many instructions may lie between two maps that are fused.
MAX_FUSION_DISTANCE = 12
#: Fusion must not split the iteration into tiles smaller than this, whose steps would mostly be overhead.
MIN_FUSED_TILE = 256


#: Operators with these tags run even if nobody reads their result: they draw, or have to confirm a recorded shape.
EFFECTS = frozenset({torch.Tag.nondeterministic_seeded, torch.Tag.dynamic_output_shape})


def optimize(code: Sequence[Instruction], kept: Collection[Buffer], threads: int) -> list[Instruction]:
    """Return kernels, torch's calls and pauses that give ``kept`` buffers and those with a storage the same values."""
    code = remove_dead(inline_fills_and_masks(code, kept), kept)
    return encode_maps(fuse_maps(code), kept, threads)


def remove_dead(code: Sequence[Instruction], kept: Collection[Buffer]) -> list[Instruction]:
    """Drop the instructions whose results nobody reads."""
    live = set(kept)
    needed = []
    for instruction in reversed(code):
        if any(b in live or b.storage is not None for b in instruction.writes) or _has_effect(instruction):
            live |= instruction.reads
            needed.append(instruction)
    return needed[::-1]


def _has_effect(instruction: Instruction) -> bool:
    if isinstance(instruction, TorchCall) and not EFFECTS.isdisjoint(instruction.operator.tags):
        return True
    return not instruction.writes or (isinstance(instruction, Kernel) and instruction.draws)


def inline_fills_and_masks(code: Sequence[Instruction], kept: Collection[Buffer]) -> list[Instruction]:
    """Let maps read a number instead of a buffer that is full of it, and a bool mask instead of its float32 multiple.

    Thus dropout's noise never exists in memory, and backward keeps one byte for each element.
    """
    known: dict[Buffer, Access | float] = {}
    copies_of: dict[Buffer, list[Buffer]] = collections.defaultdict(list)
    result = []
    for instruction in code:
        if isinstance(instruction, Copy) and isinstance(mask := known.get(instruction.source.buffer), Access):
            *copies, instruction = _copy_mask(instruction, mask)
            result += copies
        if isinstance(instruction, Map) and not instruction.reads.isdisjoint(known):
            inlined = Map.of(instruction.size, [_inline(step, known) for step in instruction.steps])
            if inlined.writes.isdisjoint(copies_of) and count_slots(inlined.accesses, inlined.steps) <= MAX_SLOTS:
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
    """Transpose a mask instead of its multiple."""
    out = copy.out
    if out.dtype != torch.float32 or not out.is_dense(out.order):
        return [copy]
    source = replace(copy.source, buffer=mask.buffer, offset=mask.offset + copy.source.offset, dtype=torch.bool)
    moved = View.new(out.shape, out.order, torch.bool)
    step = Step("copy", Access(out.buffer, out.offset), (mask._replace(buffer=moved.buffer, offset=0),))
    return [build_copy(moved, source), Map.of(out.size, [step])]


def _inline(step: Step, known: dict[Buffer, Access | float]) -> Step:
    operands = list(step.operands)
    for index, x in enumerate(operands):
        if isinstance(x, Access) and x.buffer in known and x.dtype == torch.float32:
            value = known[x.buffer]
            if isinstance(value, Access):
                operands[index] = value._replace(offset=value.offset + x.offset, pattern=x.pattern)
            elif step.name not in REDUCTIONS:
                operands[index] = value
    return step._replace(operands=tuple(operands))


def _find_known_value(instruction: Map) -> Access | float | None:
    """Return the number or the scaled mask that a map fills a whole buffer with."""
    name, target, operands = instruction.steps[0]
    if len(instruction.steps) > 1 or name not in ("copy", "mul", "div"):
        return None
    if target != Access(target.buffer) or 4 * instruction.size != target.buffer.size_B:
        return None
    x = operands[0]
    other = operands[1] if name != "copy" else 1.0
    is_mask = isinstance(x, Access) and x.dtype == torch.bool and x.pattern == DENSE and x.buffer is not target.buffer
    if isinstance(other, Access) or (isinstance(x, Access) and not is_mask):
        return None
    with np.errstate(all="ignore"):
        left = np.float32(x.factor if isinstance(x, Access) else x)
        right = np.float32(other)
        value = float(left / right if name == "div" else left * right)
    if not isinstance(x, Access):
        return value
    return x._replace(factor=value) if 0 < right < np.inf else None  # false has to stay +0


def fuse_maps(code: Sequence[Instruction]) -> list[Instruction]:
    """Join maps that use the same data, by moving one of them next to the other."""
    fused: list[Instruction] = []
    for instruction in code:
        fused.append(instruction)
        position: int | None = len(fused) - 1
        while position is not None:
            position = _fuse_with_earlier(fused, position)
    return fused


def _fuse_with_earlier(code: list[Instruction], position: int) -> int | None:
    """Join the map at ``position`` with an earlier one, if there is one to join; return where the result is."""
    second = code[position]
    if not isinstance(second, Map):
        return None
    reads_between: set[Buffer] = set()
    writes_between: set[Buffer] = set()

    def can_pass(x: Instruction) -> bool:
        return x.writes.isdisjoint(reads_between) and writes_between.isdisjoint(x.reads | x.writes)

    for index in range(position - 1, max(position - MAX_FUSION_DISTANCE - 2, -1), -1):
        first = code[index]
        if isinstance(first, Pause):
            break
        if isinstance(first, Map) and first.size == second.size and _can_join(first, second):
            if can_pass(second):
                code[index] = _join(first, second)
                del code[position]
                return index
            if can_pass(first):
                code[position] = _join(first, second)
                del code[index]
                return position - 1
        reads_between |= first.reads
        writes_between |= first.writes
    return None


def _can_join(first: Map, second: Map) -> bool:
    """Whether both share data and can run tile by tile: what one writes, the other touches in the same way or not."""
    if not any(x.pattern[0][1] for x in first.accesses & second.accesses):
        return False
    accesses = first.accesses | second.accesses
    steps = first.steps + second.steps
    contested = (first.writes & (second.reads | second.writes)) | (first.reads & second.writes)
    if sum([x.buffer in contested for x in accesses]) > len(contested):
        return False
    if any(step.name in REDUCTIONS and step.target.buffer in contested for step in steps):
        return False
    starts = first.starts | second.starts
    smallest = min(MIN_FUSED_TILE, *(_measure_tile(x.starts, x.size) for x in (first, second)))
    return (
        is_nested(starts)
        and _measure_tile(starts, first.size) >= smallest
        and count_slots(accesses, steps) <= MAX_SLOTS
    )


def _measure_tile(starts: Collection[int], size: int) -> int:
    """Return the size of the two innermost dims, which bounds a tile."""
    return next(itertools.islice(sorted(starts), 2, None), size)


def _join(first: Map, second: Map) -> Map:
    return Map(
        reads=first.reads | (second.reads - first.writes),
        writes=first.writes | second.writes,
        size=first.size,
        steps=first.steps + second.steps,
        accesses=first.accesses | second.accesses,
        starts=first.starts | second.starts,
    )


def encode_maps(code: Sequence[Instruction], kept: Collection[Buffer], threads: int) -> list[Instruction]:
    """Replace each map by its kernel. What no later instruction reads stays in the kernel's registers."""
    read_later = set(kept)
    encoded = []
    for instruction in reversed(code):
        if isinstance(instruction, Map):
            live = {buffer for buffer in instruction.writes if buffer in read_later or buffer.storage is not None}
            instruction = _merge_steps(instruction, live)
            _offer_operands(instruction, live, instruction.reads - read_later)
            instruction = encode(instruction, live, threads)
        elif isinstance(instruction, Copy):
            instruction = instruction.kernel
        read_later |= instruction.reads
        if not isinstance(instruction, Kernel) or instruction.name != "map":  # it may add to what it writes
            read_later |= instruction.writes
        encoded.append(instruction)
    return encoded[::-1]


def _merge_steps(instruction: Map, live: Collection[Buffer]) -> Map:
    """Move each step whose result is used once into its user, if it is a copy or the kernel has a step for the pair."""
    if len(instruction.steps) == 1:
        return instruction
    steps = dict(enumerate(instruction.steps))
    writer: dict[object, int] = {}
    users: dict[int, list[int]] = collections.defaultdict(list)
    for time, step in steps.items():
        for x in step.operands:
            if x in writer:
                users[writer[x]].append(time)
        writer[step.target] = time
    for time, (user, *others) in sorted(users.items()):
        first = steps[time]
        is_stored = writer[first.target] == time and first.target.buffer in live
        if others or is_stored or (merged := _merge_pair(first, steps[user])) is None:
            continue
        if not any(step.target in first.operands for step in instruction.steps[time + 1 : user]):
            steps[user] = merged
            del steps[time]
    return Map.of(instruction.size, list(steps.values())) if len(steps) < len(instruction.steps) else instruction


def _merge_pair(first: Step, second: Step) -> Step | None:
    position = second.operands.index(first.target)
    before = second.operands[:position]
    after = second.operands[position + 1 :]
    if first.name == "copy":
        is_allowed = second.name not in REDUCTIONS or can_be_reduced(first.operands[0])
        return second._replace(operands=(*before, *first.operands, *after)) if is_allowed else None
    name = f"{first.name}+{second.name}"
    if name not in load_step_codes() or (position and second.name not in ("add", "mul")):
        return None
    return Step(name, second.target, (*(*first.operands, None, None)[:3], *before, *after))


def _offer_operands(instruction: Map, results: Collection[Buffer], dying: Collection[Buffer]) -> None:
    """Let a map's results take the memory of operands that it has read for the last time, and which are in cache."""
    if not dying:
        return
    counts = collections.Counter([x.buffer for x in instruction.accesses])

    def is_whole(x: Access) -> bool:
        return x == Access(x.buffer) and counts[x.buffer] == 1 and x.buffer.size_B == 4 * instruction.size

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
