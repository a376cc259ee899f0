"""Encodes an elementwise loop (`Map`) for the kernel in ``kernels/map.cpp``, choosing tiles and registers."""

import ctypes
import enum
import functools
import itertools
from collections.abc import Container, Sequence
from typing import Any, NamedTuple

import torch

from manyhands.engine.kernels.bindings import library
from manyhands.engine.tape.ir.instructions import Kernel, ProgramBuffer, View
from manyhands.engine.tape.ir.maps import (
    MAX_DIMS,
    OPERAND_DTYPES,
    REDUCTIONS,
    Access,
    Map,
    Pattern,
    list_strides,
    may_overlap_itself,
)
from manyhands.engine.tape.ir.sizes import (
    count_threads,
    divide_evenly,
    divide_up,
    get_hint,
    is_symbolic,
    maximum,
    round_up,
)

MAX_TILE = 1024
MAX_OPERANDS = 5
STEP_WORDS = 2 + MAX_OPERANDS
#: Registers are a vector apart, to use different sets of the cache. A scalar is as long as a step takes at a time.
VECTOR_FLOATS = 16
SCALAR_FLOATS = 4 * VECTOR_FLOATS
#: The size of ``PartialSum``.
PARTIAL_B = 48
#: Threads share a map from this many elements times steps on; a step of `SLOW_STEPS` counts several times.
MIN_PARALLEL_WORK = 24_576
SLOW_STEP_WORK = 6
SLOW_STEPS = frozenset(
    {"exp", "expm1", "log", "log1p", "pow", "sin", "cos", "erf", "lgamma", "digamma", "sigmoid", "tanh"}
    | {"silu", "gelu", "gelu_tanh", "silu_backward", "gelu_backward", "gelu_tanh_backward"}
)

NO_STRIDES = (0,) * MAX_DIMS


class MapSlotKind(enum.IntEnum):
    """How the elementwise kernel stores an operand or result; see ``kernels/map.cpp``."""

    REGISTER = 0
    DIRECT = 1
    REPEATED = 2
    SCALAR = 3
    CONSTANT = 4
    SUM = 5
    MAXIMUM = 6


def encode(instruction: Map, live: Container[ProgramBuffer], threads: int) -> Kernel:
    """Encode an elementwise loop as a kernel call. Of its results, only the ``live`` buffers are written to memory."""
    return _Encoder(instruction, live).build_kernel(threads)


class _Tiling(NamedTuple):
    """The iteration space of a loop, and its tiles. A tile of several rows has all columns."""

    shape: tuple[int, ...]
    rows: int
    columns: int
    #: Whether a tile has one row at all sizes.
    is_row: bool
    register_floats: int


@functools.lru_cache(maxsize=256)
def _choose_tiling(starts: tuple[int, ...], size: int) -> _Tiling:
    sizes = [outer // inner for inner, outer in itertools.pairwise([*starts, size])]
    shape = (*[1] * (MAX_DIMS - len(sizes)), *reversed(sizes))
    is_row = len(sizes) == 1 or 2 * get_hint(shape[-1]) > MAX_TILE
    rows = 1 if is_row else divide_evenly(shape[-2], maximum(1, MAX_TILE // shape[-1]))
    columns = divide_evenly(shape[-1], MAX_TILE, VECTOR_FLOATS)
    floats = MAX_TILE if is_symbolic(rows, columns) else round_up(rows * columns, VECTOR_FLOATS)
    return _Tiling(shape, rows, columns, is_row, floats + VECTOR_FLOATS)


class _Encoder:
    def __init__(self, instruction: Map, live: Container[ProgramBuffer]) -> None:
        self._map = instruction
        self._live = live
        self._starts = tuple(sorted(instruction.starts, key=get_hint))
        self._tiling = _choose_tiling(self._starts, instruction.size)
        self._last_use = {x: time for time, step in enumerate(instruction.steps) for x in (*step.operands, step.target)}
        self._targets = {step.target for step in instruction.steps}
        self._slots: list[list[Any]] = []
        self._numbers: dict[Access, int] = {}
        self._steps: list[int] = []
        self._register_floats = 0
        self._free_registers: list[int] = []
        self._registers: dict[object, int] = {}
        self._reads: set[ProgramBuffer] = set()
        self._writes: set[ProgramBuffer] = set()

    def build_kernel(self, threads: int) -> Kernel:
        reductions = self._add_steps()
        work = sum([SLOW_STEP_WORK if step.name in SLOW_STEPS else 1 + ("+" in step.name) for step in self._map.steps])
        min_size = max(2 * MAX_TILE, divide_up(MIN_PARALLEL_WORK, work + 1))
        useful = count_threads(self._map.size, min_size) if threads > 1 else 1
        partials = None
        if reductions and (is_symbolic(useful) or useful > 1):
            partials = View.new((threads * reductions * PARTIAL_B,), dtype=torch.uint8)
            self._writes.add(partials.buffer)
        words: list[Any] = [*self._tiling.shape, self._tiling.rows, self._tiling.columns, len(self._slots), reductions]
        words += [
            len(self._steps) // STEP_WORDS,
            self._register_floats,
            partials,
            *itertools.chain(*self._slots),
            *self._steps,
        ]
        return Kernel(self._reads, self._writes, "map", words, useful)

    def _add_steps(self) -> int:
        """Encode all operations of the loop and their operands; return the number of reductions."""
        codes = load_step_codes()
        last_write = {step.target: time for time, step in enumerate(self._map.steps)}
        reductions = []
        for time, (name, target, operands) in enumerate(self._map.steps):
            if name == "copy" and self._add_move(target, operands[0], time):
                continue
            numbers = [self._find_operand(x) for x in operands]
            numbers += numbers[:1] * (MAX_OPERANDS - len(numbers))
            for x in operands:  # a step may overwrite its own operand
                if x != target:
                    self._release(x, time)
            if name in REDUCTIONS:
                reductions.append((len(self._steps) + 1, name, target))
                self._steps += [codes["reduce"], 0, *numbers]
                continue
            number = self._find_target(target)
            self._steps += [codes[name], number, *numbers]
            if last_write[target] == time and target in self._registers and target.buffer in self._live:
                self._steps += [codes["store"], number, *[number] * MAX_OPERANDS]
            self._release(target, time)
        for position, name, target in reductions:
            strides = _compute_strides(target.pattern, self._starts)
            size = 1 + sum([stride * (n - 1) for stride, n in zip(strides, self._tiling.shape, strict=True)])
            self._steps[position] = self._add_slot(
                target, MapSlotKind.SUM if name == "sum" else MapSlotKind.MAXIMUM, size
            )
            self._writes.add(target.buffer)
        return len(reductions)

    def _add_move(self, target: Access, x: Access | float | None, time: int) -> bool:
        """Encode a copy between strided and contiguous memory without a register; return False for any other copy."""
        if not isinstance(x, Access) or x in self._targets or target.buffer not in self._live:
            return False
        if self._is_direct(target) and x not in self._numbers and self._last_use[x] == time:
            if self._is_direct(x) or self._is_repeated(x):
                return False
            self._reads.add(x.buffer)
            name, strided, tile = "load", self._add_slot(x, MapSlotKind.REGISTER, 0), self._find_target(target)
        elif self._is_direct(x) and not self._is_direct(target) and self._last_use[target] == time:
            if target in self._numbers:
                return False
            self._writes.add(target.buffer)
            name, strided, tile = "store", self._add_slot(target, MapSlotKind.REGISTER, 0), self._find_operand(x)
        else:
            return False
        self._steps += [load_step_codes()[name], strided, *[tile] * MAX_OPERANDS]
        return True

    def _find_operand(self, x: Access | float | None) -> int:
        if x is None:
            return 0
        if not isinstance(x, Access):  # not shared, since 0.0 equals -0.0
            self._slots.append([MapSlotKind.CONSTANT, 0, None, self._reserve(SCALAR_FLOATS), x, *NO_STRIDES])
            return len(self._slots) - 1
        if x in self._numbers:
            return self._numbers[x]
        self._reads.add(x.buffer)
        if self._is_direct(x):
            return self._add_slot(x, MapSlotKind.DIRECT, 0)
        if self._is_repeated(x) and x.pattern[0][1] == 0:
            return self._add_slot(x, MapSlotKind.SCALAR, self._reserve(SCALAR_FLOATS))
        if self._is_repeated(x):
            return self._add_slot(x, MapSlotKind.REPEATED, self._reserve(self._tiling.register_floats))
        number = self._add_slot(x, MapSlotKind.REGISTER, self._allocate(x))
        self._steps += [load_step_codes()["load"], number, *[number] * MAX_OPERANDS]
        return number

    def _find_target(self, x: Access) -> int:
        is_live = x.buffer in self._live
        if is_live or (x in self._numbers and x not in self._registers):
            self._writes.add(x.buffer)
        if x in self._numbers:
            return self._numbers[x]
        if is_live and self._is_direct(x):
            return self._add_slot(x, MapSlotKind.DIRECT, 0)
        if is_live:
            return self._add_slot(x, MapSlotKind.REGISTER, self._allocate(x))
        self._numbers[x] = len(self._slots)
        self._slots.append([MapSlotKind.REGISTER, 0, None, self._allocate(x), 1.0, *NO_STRIDES])
        return self._numbers[x]

    def _is_direct(self, x: Access) -> bool:
        row_stride, column_stride = _compute_strides(x.pattern, self._starts)[-2:]
        is_contiguous = column_stride == 1 and (self._tiling.is_row or row_stride == self._tiling.shape[-1])
        return is_contiguous and x.dtype == torch.float32

    def _is_repeated(self, x: Access) -> bool:
        """Return whether an operand is an input with one value for a whole tile, or with equal rows."""
        strides = _compute_strides(x.pattern, self._starts)
        if x in self._targets or strides[-1 if self._tiling.is_row else -2] != 0:
            return False
        # The kernel knows a tile by its address, which the short last tile of a row must not share with another.
        return not is_symbolic(self._tiling.columns) or not may_overlap_itself(
            tuple(size if stride else 1 for size, stride in zip(self._tiling.shape, strides, strict=True)), strides
        )

    def _add_slot(self, x: Access, kind: MapSlotKind, place: int) -> int:
        memory = View(x.buffer, x.offset, (), (), x.dtype)
        strides = _compute_strides(x.pattern, self._starts)
        self._numbers[x] = len(self._slots)
        self._slots.append([kind, OPERAND_DTYPES.index(x.dtype), memory, place, x.factor * 1.0, *strides])
        return self._numbers[x]

    def _reserve(self, floats: int) -> int:
        self._register_floats += floats
        return self._register_floats - floats

    def _allocate(self, x: Access) -> int:
        self._registers[x] = (
            self._free_registers.pop() if self._free_registers else self._reserve(self._tiling.register_floats)
        )
        return self._registers[x]

    def _release(self, x: Access | float | None, time: int) -> None:
        if self._last_use[x] == time and x in self._registers:
            self._free_registers.append(self._registers.pop(x))


@functools.lru_cache(maxsize=1024)
def _compute_strides(pattern: Pattern, starts: Sequence[int]) -> tuple[int, ...]:
    """Return an access pattern's stride for each dim of a loop's iteration space, the outermost first."""
    return (*[0] * (MAX_DIMS - len(starts)), *list_strides(dict(pattern), starts))


@functools.cache
def load_step_codes() -> dict[str, int]:
    """Return the elementwise kernel's opcode for each operation name. A fused pair is named "first+second"."""
    native = library.load()
    assert native is not None
    native.mh_map_step_names.restype = ctypes.c_char_p
    return {name: code for code, name in enumerate(native.mh_map_step_names().decode().split())}
