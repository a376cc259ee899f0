"""Divides a program's backward pass into stages, so that the gradients of one can travel while the next is computed."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence

import torch

from manyhands.engine.tape.ir.instructions import Instruction, PauseInstruction, ProgramBuffer, TorchCall
from manyhands.engine.tape.ir.sizes import get_hint

#: A stage costs about 0.1 ms of Python, and a gigabit link takes 2 ms for the fewest bytes that it finishes.
MIN_STAGE_B, MAX_STAGES = 2**18, 48
#: A long program with few gradients, as of a frozen model's adapters, has a stage for this many instructions.
STAGE_INSTRUCTIONS = 32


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


def plan_stages(code: Sequence[Instruction], gradients: Mapping[int, ProgramBuffer]) -> dict[Instruction, list[int]]:
    """Return the last instruction of each stage but the final one, with the slots of the gradients that it finishes.

    Once a gradient has left, torch cannot take the pass over. So no stage ends before a call whose shape may change.
    """
    last_use = {buffer: index for index, x in enumerate(code) for buffer in x.reads | x.writes}
    first = max(index + isinstance(x, PauseInstruction) for index, x in enumerate(code) if _is_obstacle(x))
    sizes_B = {slot: get_hint(buffer.size_B) for slot, buffer in gradients.items()}
    few_B = min(MIN_STAGE_B, sum(sizes_B.values()) * STAGE_INSTRUCTIONS // max(len(code) - first, 1))
    least_B = max(
        few_B if len(code) - first > 4 * STAGE_INSTRUCTIONS else MIN_STAGE_B,
        sum(x for x in sizes_B.values() if x < sum(sizes_B.values()) / 4) // MAX_STAGES,
    )
    ends = {slot: max(last_use.get(buffer, first), first) for slot, buffer in gradients.items()}
    stages: dict[Instruction, list[int]] = {}
    waiting: list[int] = []
    for slot, following in itertools.pairwise(sorted(ends, key=ends.__getitem__)):
        waiting.append(slot)
        # A bucket with a weight also waits for its bias.
        is_close = ends[following] == ends[slot] or (
            ends[following] == ends[slot] + 1 and sizes_B[following] < MIN_STAGE_B
        )
        if sum(map(sizes_B.__getitem__, waiting)) >= least_B and not is_close:
            stages[code[ends[slot]]] = waiting
            waiting = []
    return stages


def _is_obstacle(instruction: Instruction) -> bool:
    tags = getattr(instruction.operator, "tags", ()) if isinstance(instruction, TorchCall) else ()
    return isinstance(instruction, PauseInstruction) or torch.Tag.dynamic_output_shape in tags
