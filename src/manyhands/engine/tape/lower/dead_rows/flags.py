"""Sets of a buffer's elements, as small arrays that a program computes. None stands for all elements.

Any operation may return a larger set than the exact one, and raises `UnsupportedOperator` if it cannot describe any.
"""

import collections
import itertools
from collections.abc import Collection, Iterable, Sequence
from typing import Any, NamedTuple

from manyhands.engine.tape.ir import maps
from manyhands.engine.tape.ir.instructions import (
    Formula,
    Instruction,
    PauseInstruction,
    ProgramBuffer,
    View,
    list_forward,
)
from manyhands.engine.tape.ir.reasons import UnrecordableStep
from manyhands.engine.tape.ir.sizes import get_hint, is_at_most, is_multiple
from manyhands.engine.tape.lower.builder import Builder, require
from manyhands.engine.tape.lower.dataflow import compact


class RowFlags(NamedTuple):
    """A float32 array that is positive for the elements in a set. The pattern leads from an element to its flag."""

    array: ProgramBuffer
    pattern: maps.Pattern


class _Cut(NamedTuple):
    """One dim of a buffer, the indices that a view has of it, and the stride of their flags."""

    stride: int
    extent: int
    start: int
    size: int
    step: int


class FlagBuilder:
    """Collects the instructions that compute flags."""

    def __init__(self) -> None:
        self.builder = Builder(1)
        #: The instructions that go before each position of the recorded code.
        self.code: dict[int, list[Instruction]] = collections.defaultdict(list)
        #: The position before which each array is complete.
        self.ready: dict[ProgramBuffer, int] = {}
        self._results: dict[Any, Any] = {}
        self._subsets: dict[ProgramBuffer, set[ProgramBuffer]] = collections.defaultdict(set)

    def place(self, position: int) -> list[tuple[int, Instruction]]:
        """Put the new instructions before a position, or as soon after it as their operands allow; return where."""
        placed = []
        for x in self.builder.code:
            time = max([position, *(self.ready.get(buffer, 0) for buffer in x.reads | x.writes)])
            self.ready |= dict.fromkeys(x.writes, time)
            self.code[time].append(x)
            placed.append((time, x))
        self.builder.code = []
        return placed

    def combine(self, name: str, a: RowFlags, b: RowFlags, size: int) -> RowFlags:
        """Return the union ("max") or the intersection ("min") of two sets of a buffer with ``size`` elements."""
        if a == b:
            return a
        for small, large in ((a, b), (b, a)) if name == "max" and a.pattern == b.pattern else ():
            if small.array in self._subsets[large.array]:
                return large
        starts = _sort_starts(start for start, _ in a.pattern + b.pattern)
        first, second = (compact(_divide(x, starts, size)) for x in (a, b))
        out = View.new([max(pair, key=get_hint) for pair in zip(first.shape, second.shape, strict=True)])
        self.builder.assign(out, Formula(name, first, second))
        result = _make_flags(out, starts[::-1])
        for x in a, b:
            if name == "max" and x.pattern == result.pattern:
                self._subsets[out.buffer] |= {x.array, *self._subsets[x.array]}
        return result

    def transfer(self, flags: RowFlags | None, out: View, x: View, row: int) -> RowFlags | None:
        """Return the elements of ``x`` at whose indices ``out`` has one of a set. Both have one shape, and ``out``
        fills its buffer, apart from being expanded. Parts of a row of ``row`` elements are not worth telling apart.
        """
        size = count_elements(x)
        if flags is None:
            return None if x.fills_buffer else self.scatter(None, x, row)
        if x.stride == out.stride and size == count_elements(out):
            return flags
        if (key := (flags, out.shape, out.stride, x.offset, x.stride, size, row)) not in self._results:
            dims = [dim for dim in zip(out.shape, out.stride, x.stride, strict=True) if dim[0] != 1]
            strides = {own: theirs for _, own, theirs in dims if own}
            starts = _sort_starts([*strides, *(start for start, _ in flags.pattern)])
            values = _divide(flags, starts, count_elements(out))
            places = maps.list_strides({1: 0} | strides, starts)
            shape = (*values.shape, *(n for n, own, _ in dims if not own))
            values = values.restride(shape, (*values.stride, *[0] * (len(shape) - len(starts))))
            x = x.restride(shape, (*places, *(theirs for _, own, theirs in dims if not own)))
            self._results[key] = self.scatter(values, x, row)
        return self._results[key]  # type: ignore[no-any-return]

    def scatter(self, values: View | None, x: View, row: int = 1) -> RowFlags | None:
        """Return the elements of ``x`` at whose indices any of the ``values`` is positive; None has only ones."""
        steps = [0] * len(x.shape) if values is None else values.stride
        dims = [dim for dim in zip(x.shape, x.stride, steps, strict=True) if dim[0] != 1]
        merged = [(size, step) for size, stride, step in dims if step and not stride]
        cuts = []
        for cut in _find_cuts(x, [dim for dim in dims if dim[1]]):
            if cut.size == cut.extent:
                cuts.append(cut)
            elif whole_rows := _round_to_rows(cut, row):
                cuts += whole_rows
            else:
                merged += [(cut.size, cut.step)] if cut.step else []
                cuts.append(_Cut(cut.stride, cut.extent, 0, cut.extent, 0))
        if values is not None:
            dims_of_values = [*((cut.size, cut.step) for cut in cuts), *merged]
            values = compact(values.restride(*zip(*dims_of_values, strict=True)))
            if merged:
                any_of = View.new([*values.shape[: len(cuts)], *[1] * len(merged)])
                self.builder.assign_sum(any_of, values, over=values, name="amax")
                values = any_of.restride(any_of.shape[: len(cuts)], any_of.stride[: len(cuts)])
        if any(cut.size != cut.extent for cut in cuts):
            part = whole = View.new([cut.extent if cut.step or cut.size != cut.extent else 1 for cut in cuts])
            for dim, cut in enumerate(cuts):
                part = part if cut.size == cut.extent else part.narrow(dim, cut.start, cut.size)
            self.builder.assign(whole, 0)
            self.builder.assign(part, values or 1)
            values = whole
        return None if values is None else _make_flags(values, [cut.stride for cut in cuts])

    def list_rows(self, flags: RowFlags | None, out: View, dims: Sequence[int]) -> View | None:
        """Return contiguous flags for some dims of ``out``, which say whether a set has any element there."""
        rows = View.new([out.shape[dim] for dim in dims])
        strides = dict(zip(dims, rows.stride, strict=True))
        spread = rows.restride(out.shape, [strides.get(dim, 0) for dim in range(len(out.shape))])
        if flags is None or (flags := self.transfer(flags, out, spread, 1)) is None or flags.pattern == maps.BROADCAST:
            return None
        if (key := (flags, rows.size)) not in self._results:
            self._results[key] = self.builder.dense(_divide(flags, [start for start, _ in flags.pattern], rows.size))
        return View(self._results[key].buffer, 0, rows.shape, rows.stride)


def count_elements(x: View) -> int:
    """Return the number of elements in a view's whole buffer."""
    return x.buffer.size_B // x.dtype.itemsize


def _sort_starts(starts: Iterable[int]) -> list[int]:
    ordered = sorted({1, *starts}, key=get_hint)
    require(all(is_multiple(outer, inner) for inner, outer in itertools.pairwise(ordered)))
    return ordered


def _divide(flags: RowFlags, starts: Sequence[int], size: int) -> View:
    """Return the flag of each element of a buffer, whose dims have these strides."""
    require(is_multiple(size, starts[-1]))
    shape = [outer // inner for inner, outer in itertools.pairwise([*starts, size])]
    return View(flags.array, 0, tuple(reversed(shape)), maps.list_strides(dict(flags.pattern), starts))


def _make_flags(values: View, strides: Sequence[int]) -> RowFlags:
    """Return the set whose flags are broadcast over a buffer with these strides, the outermost first."""
    pattern: list[tuple[int, int]] = []
    for size, step, start in reversed(list(zip(values.shape, values.stride, strides, strict=True))):
        step = 0 if size == 1 else step
        if not pattern or step * pattern[-1][0] != pattern[-1][1] * start:
            pattern.append((start, step))
    return RowFlags(values.buffer, tuple(pattern))


def _find_cuts(x: View, dims: Sequence[tuple[int, int, int]]) -> list[_Cut]:
    """Describe a view as a box in its buffer, the outermost dim first. ``dims`` have size, stride and step."""
    ordered = sorted(dims, key=lambda dim: -get_hint(dim[1]))
    if not ordered or ordered[-1][1] != 1:
        ordered.append((1, 1, 0))
    cuts, outer, offset = [], count_elements(x), x.offset
    for size, stride, step in ordered:
        require(is_multiple(outer, stride))
        start, offset = (0, offset) if stride != 1 and get_hint(offset) < get_hint(stride) else divmod(offset, stride)
        require(is_at_most(0, start) and is_at_most(start + size, outer // stride))
        cuts.append(_Cut(stride, outer // stride, start, size, step))
        outer = stride
    return cuts


def _round_to_rows(cut: _Cut, row: int) -> list[_Cut]:
    """Return a partial dim in whole rows, followed by the rest of a row; nothing if it has a part of a row."""
    if get_hint(cut.stride) >= get_hint(row):
        return [cut]
    if cut.step or not all(is_multiple(n * cut.stride, row) for n in cut[1:4]) or not is_multiple(row, cut.stride):
        return []
    unit = row // cut.stride
    return [_Cut(row, cut.extent // unit, cut.start // unit, cut.size // unit, 0), _Cut(cut.stride, unit, 0, unit, 0)]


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
