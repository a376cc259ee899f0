"""Reorders a forward pass so that each instruction follows the flags of its rows, which may come from the labels."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Collection, Sequence

from manyhands.engine.tape.ir.instructions import Instruction, PauseInstruction, ProgramBuffer, list_forward
from manyhands.engine.tape.ir.reasons import UnrecordableStep


def wait_for_flags(code: Sequence[Instruction], flags: Collection[ProgramBuffer]) -> list[Instruction]:
    """Put each lowered instruction off until an observable one or a pause needs it. Those keep their order.

    Whatever reads one of the ``flags`` gets its final values, wherever those are written.
    """
    forward = list_forward(code)
    while isinstance(forward[-1], PauseInstruction):
        forward.pop()
    sources, order = _find_sources(forward, flags), dict[int, None]()
    parts = list(itertools.accumulate((isinstance(x, PauseInstruction) for x in forward), initial=0))

    def add_in_order(targets: Collection[int], part: int, waiting: Collection[int] = ()) -> None:
        missing, unvisited = set[int](), list(targets)
        while unvisited:
            if (n := unvisited.pop()) not in missing and n not in order:
                missing.add(n)
                unvisited += sources[n]
        for n in sorted(missing):
            if parts[n] > part or n in waiting:
                raise UnrecordableStep("a layer is needed before the mask of its rows")
            if n not in order:
                add_in_order(sources[n], part, {*waiting, n})
                order[n] = None

    for position, x in enumerate(forward):
        if x.is_observable or not x.writes:
            add_in_order([position], parts[position])
    add_in_order(range(len(forward)), parts[-1])
    return [*(forward[n] for n in order), *code[len(forward) :]]


def _find_sources(code: Sequence[Instruction], flags: Collection[ProgramBuffer]) -> list[list[int]]:
    """Return for each instruction the positions of those that have to run before it."""
    final = {buffer: position for position, x in enumerate(code) for buffer in x.writes if buffer in flags}
    writers: dict[ProgramBuffer, int] = {}
    readers: dict[ProgramBuffer, list[int]] = collections.defaultdict(list)
    sources, fixed = [], list[int]()
    for position, x in enumerate(code):
        own = [writers[buffer] for buffer in x.reads | x.writes if buffer in writers]
        for buffer in x.reads - x.writes:
            if buffer in final:
                own.append(final[buffer])
            else:
                readers[buffer].append(position)
        for buffer in x.writes:
            own += readers.pop(buffer, ())
            writers[buffer] = position
        if x.is_observable or not x.writes:
            own, fixed = own + fixed, [position]
        sources.append(own)
    return sources
