"""Fuses elementwise loops (`Map`) that share data, then pairs of their operations, to keep values in cache or
registers.
"""

import collections
import itertools
from collections.abc import Collection, Sequence

from manyhands.engine.tape.compile.map_encoding import load_step_codes
from manyhands.engine.tape.ir.instructions import Instruction, PauseInstruction, ProgramBuffer
from manyhands.engine.tape.ir.maps import MAX_SLOTS, REDUCTIONS, Map, Step, can_be_reduced, count_slots, is_nested
from manyhands.engine.tape.ir.sizes import get_hint

#: How many instructions may lie between two maps that are fused.
MAX_FUSION_DISTANCE = 12
#: Fusion must not split the iteration into tiles smaller than this, whose steps would mostly be overhead.
MIN_FUSED_TILE = 256


def fuse_maps(code: Sequence[Instruction]) -> list[Instruction]:
    """Fuse elementwise loops (`Map`) that use the same data, moving one next to the other where necessary."""
    fused: list[Instruction] = []
    for instruction in code:
        fused.append(instruction)
        position: int | None = len(fused) - 1
        while position is not None:
            position = _fuse_with_earlier(fused, position)
    return fused


def _fuse_with_earlier(code: list[Instruction], position: int) -> int | None:
    """Fuse the elementwise loop at ``position`` with an earlier one; return the fused loop's index, or None."""
    second = code[position]
    if not isinstance(second, Map):
        return None
    reads_between: set[ProgramBuffer] = set()
    writes_between: set[ProgramBuffer] = set()
    crosses_pause = False

    def can_pass(x: Instruction) -> bool:
        return x.writes.isdisjoint(reads_between) and writes_between.isdisjoint(x.reads | x.writes)

    for index in range(position - 1, max(position - MAX_FUSION_DISTANCE - 2, -1), -1):
        first = code[index]
        if isinstance(first, PauseInstruction):
            if first.ends_forward:
                break
            crosses_pause = True
        if isinstance(first, Map) and first.size == second.size and _can_join(first, second):
            if can_pass(second) and not crosses_pause:
                code[index] = _join(first, second)
                del code[position]
                return index
            if can_pass(first) and not (crosses_pause and first.is_observable):
                code[position] = _join(first, second)
                del code[index]
                return position - 1
        reads_between |= first.reads
        writes_between |= first.writes
    return None


def _can_join(first: Map, second: Map) -> bool:
    """Return whether two elementwise loops share data and can be fused tile by tile: each accesses what the other
    writes either with the same pattern or not at all.
    """
    if not (shared := first.accesses & second.accesses) or not any(x.pattern[0][1] for x in shared):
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
    """Return the number of elements in a loop's two innermost dims, which is the largest possible tile."""
    return int(next(itertools.islice(sorted(map(get_hint, starts)), 2, None), get_hint(size)))


def _join(first: Map, second: Map) -> Map:
    return Map(
        reads=first.reads | (second.reads - first.writes),
        writes=first.writes | second.writes,
        size=first.size,
        steps=first.steps + second.steps,
        accesses=first.accesses | second.accesses,
        starts=first.starts | second.starts,
    )


def merge_steps(instruction: Map, live: Collection[ProgramBuffer]) -> Map:
    """Merge each operation of an elementwise loop whose result is used once into its consumer, if it is a copy or the
    kernel has a fused operation for the pair.
    """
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
