"""Puts small buffers side by side in one, which torch then allocates, and a program finds, in a single call."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from manyhands.engines.tape.compile.arena import CACHE_LINE_B
from manyhands.engines.tape.ir.instructions import Instruction, Kernel, ProgramBuffer, TorchCall, View

#: Beside the work on a larger buffer, its allocation does not count.
MAX_MERGED_B = 2**16


def merge_buffers(code: Sequence[Instruction], groups: Iterable[Sequence[ProgramBuffer]]) -> list[Instruction]:
    """Return encoded instructions in which one buffer stands for the small ones of constant size in each group."""
    places: dict[ProgramBuffer, tuple[ProgramBuffer, int]] = {}
    for group in groups:
        block = ProgramBuffer(0)
        for buffer in group:
            if type(buffer.size_B) is int and buffer.size_B <= MAX_MERGED_B:
                places[buffer] = block, block.size_B
                block.size_B += -(-buffer.size_B // CACHE_LINE_B) * CACHE_LINE_B

    def move(x: Any) -> Any:
        if type(x) is list:
            return list(map(move, x))
        if type(x) is not View or x.buffer not in places:
            return x
        block, start_B = places[x.buffer]
        return replace(x, buffer=block, offset=x.offset + start_B // x.dtype.itemsize)

    def rewrite(x: Instruction) -> Instruction:
        reads, writes = ({places.get(buffer, [buffer])[0] for buffer in used} for used in (x.reads, x.writes))
        if isinstance(x, TorchCall):
            kwargs = {name: move(value) for name, value in x.kwargs.items()}
            return replace(x, reads=reads, writes=writes, args=move(x.args), kwargs=kwargs, results=move(x.results))
        assert isinstance(x, Kernel)
        return replace(x, reads=reads, writes=writes, arguments=move(x.arguments))

    return [x if places.keys().isdisjoint(x.reads | x.writes) else rewrite(x) for x in code]
