"""Improves a list of instructions without changing what it computes."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import torch

from manyhands.engines.tape.ir import Buffer, Instruction, Kernel, Pause, TorchCall
from manyhands.engines.tape.map_encoding import encode
from manyhands.engines.tape.maps import Map


def optimize(code: Sequence[Instruction], kept: Collection[Buffer], threads: int) -> list[Instruction]:
    """Return kernels, torch's calls and pauses that give ``kept`` buffers and those with a storage the same values."""
    return encode_maps(remove_dead(code, kept), kept, threads)


def encode_maps(code: Sequence[Instruction], kept: Collection[Buffer], threads: int) -> list[Instruction]:
    """Replace each map by its kernel. What no later instruction uses stays in the kernel's registers."""
    used = set(kept)
    encoded = []
    for instruction in reversed(code):
        if isinstance(instruction, Map):
            live = {buffer for buffer in instruction.writes if buffer in used or buffer.storage is not None}
            instruction = encode(instruction, live, threads)
        used |= instruction.reads | instruction.writes
        encoded.append(instruction)
    return encoded[::-1]


def remove_dead(code: Sequence[Instruction], kept: Collection[Buffer]) -> list[Instruction]:
    """Drop the instructions whose results nobody reads."""
    live = set(kept)
    needed = []
    for instruction in reversed(code):
        if _has_effect(instruction) or any(b in live or b.storage is not None for b in instruction.writes):
            live |= instruction.reads
            needed.append(instruction)
    return needed[::-1]


def _has_effect(instruction: Instruction) -> bool:
    if isinstance(instruction, TorchCall):
        return not instruction.writes or torch.Tag.nondeterministic_seeded in instruction.operator.tags
    return isinstance(instruction, Pause) or (
        isinstance(instruction, Kernel) and (instruction.draws or not instruction.writes)
    )
