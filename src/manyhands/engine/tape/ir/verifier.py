"""Verifies that a program reads no unwritten buffer, stays within its buffers, and that live buffers do not overlap.

The tests verify every program after every pass. Otherwise only the recorded operators are checked, for reads of memory
that torch has filled without an operator. Sizes count with their recorded values, so that verifying leaves no guards.
"""

import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence

from manyhands.engine.tape.ir.instructions import Instruction, Kernel, ProgramBuffer, TorchCall, View, flatten
from manyhands.engine.tape.ir.maps import Copy, Map
from manyhands.engine.tape.ir.memory import count_spanned_elements
from manyhands.engine.tape.ir.printer import format_code
from manyhands.engine.tape.ir.sizes import get_hint

#: Whether `after` and `check_placement` do anything.
is_enabled = False


class InvalidProgram(AssertionError):
    """Raised for a fault of a pass; the message lists the program."""


def after(stage: str, code: Sequence[Instruction]) -> list[Instruction]:
    """Return the result of a pass, after verifying its reads and bounds."""
    if is_enabled:
        _require(find_unwritten_read(code), "reads a buffer that nothing has written", stage, code)
        _require(find_out_of_bounds(code), "accesses memory outside its buffer", stage, code)
    return list(code)


def check_placement(
    code: Sequence[Instruction], placed: Mapping[ProgramBuffer, range], kept: Collection[ProgramBuffer], arena_B: int
) -> None:
    """Verify the bytes of an arena that each buffer has got."""
    if any(span.stop > arena_B for span in placed.values() if span):
        raise InvalidProgram(f"After placement, a buffer exceeds the arena:\n{format_code(code)}")
    _require(find_overlap(code, placed, kept), "uses a buffer that overlaps a live one", "placement", code)


def _require(index: int | None, problem: str, stage: str, code: Sequence[Instruction]) -> None:
    if index is not None:
        raise InvalidProgram(f"After {stage}, instruction {index} {problem}:\n{format_code(code)}")


def find_unwritten_read(code: Sequence[Instruction]) -> int | None:
    """Return the index of the first instruction that reads a buffer of the arena before anything has written to it."""
    written: set[ProgramBuffer] = set()
    for index, instruction in enumerate(code):
        if isinstance(instruction, TorchCall):  # schemas do not say whether an operator reads what it overwrites
            written |= instruction.writes
        if any(buffer.storage is None and get_hint(buffer.size_B) for buffer in instruction.reads - written):
            return index
        written |= instruction.writes
    return None


def find_out_of_bounds(code: Sequence[Instruction]) -> int | None:
    """Return the index of the first instruction with a view that exceeds its buffer, or a buffer its storage."""
    return next((index for index, x in enumerate(code) if not all(map(_is_in_bounds, _iter_views(x)))), None)


def _iter_views(x: Instruction) -> Iterator[View]:
    if isinstance(x, Map):
        for access in x.accesses:
            starts, strides = zip(*access.pattern, strict=True)
            shape = tuple(outer // inner for inner, outer in itertools.pairwise(map(get_hint, (*starts, x.size))))
            yield View(access.buffer, access.offset, shape, strides, access.dtype)
    elif isinstance(x, Copy):
        yield from (x.out, x.source)
    elif isinstance(x, Kernel | TorchCall):
        arguments = x.arguments if isinstance(x, Kernel) else flatten([x.args, *x.kwargs.values(), x.results])
        yield from (view for view in arguments if isinstance(view, View))


def _is_in_bounds(view: View) -> bool:
    view = view.at_hints()
    buffer = view.buffer
    if buffer.storage is not None and get_hint(buffer.size_B) > buffer.storage.nbytes():
        return False
    first = view.offset + sum((size - 1) * min(step, 0) for size, step in zip(view.shape, view.stride, strict=True))
    stop = first + count_spanned_elements(view.shape, list(map(abs, view.stride)))
    return not view.size or (first >= 0 and stop * view.dtype.itemsize <= get_hint(buffer.size_B))


def find_overlap(
    code: Sequence[Instruction], placed: Mapping[ProgramBuffer, range], kept: Collection[ProgramBuffer]
) -> int | None:
    """Return the index of the first instruction that starts using a buffer in the memory of a live one."""
    uses = [{buffer for buffer in x.reads | x.writes if buffer in placed} for x in code]
    last_use = {buffer: index for index, used in enumerate([*uses, kept]) for buffer in used}
    live: set[ProgramBuffer] = set()
    for index, used in enumerate(uses):
        for new in used - live:
            for old in live:
                a, b = placed[new], placed[old]
                is_replaced = new.replaces is old and last_use[old] == index and a.start == b.start
                if not is_replaced and a.start < b.stop and b.start < a.stop:
                    return index
            live.add(new)
        live -= {buffer for buffer in used if last_use[buffer] == index}
    return None
