"""Lowers an assignment or reduction of a `Formula` to a fusable elementwise loop (`Map`), or to a strided copy.

Formulas are computed in float32; their functions are the table ``FORMULAS`` in ``kernels/map.cpp``. Operands may
have any of the `OPERAND_DTYPES`, and results may be bool or of half precision. A plain copy or fill takes any dtype,
and converts float32 and bool to int64. One sum, difference, product or comparison of int64 is exact.
"""

import functools
import itertools
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

import torch

from manyhands._internal.signal_errors import unless_signaled
from manyhands.engine.tape.ir.instructions import (
    Formula,
    Instruction,
    Kernel,
    Operand,
    ProgramBuffer,
    UnsupportedOperator,
    View,
    get_buffers,
)
from manyhands.engine.tape.ir.sizes import (
    Real,
    Size,
    can_broadcast,
    count_threads,
    get_hint,
    is_at_most,
    is_multiple,
    is_same_shape,
    is_symbolic,
)

#: Limits of the kernels: the dims that remain after merging, and a map's distinct operands and results.
MAX_DIMS = 6
MAX_SLOTS = 64
#: In the order of ``Type`` in ``kernels/map.cpp``.
OPERAND_DTYPES = (torch.float32, torch.bool, torch.uint8, torch.int64, torch.float64, torch.bfloat16, torch.float16)
_ROUNDINGS = {torch.bfloat16: "to_bfloat16", torch.float16: "to_float16"}
COMPARISONS = ("lt", "le", "eq", "ne")
#: In the order of ``Operation`` in ``kernels/copy.cpp``.
INTEGER_OPERATIONS = ("add", "sub", "mul", *COMPARISONS)
#: From this size on, an operand in another layout is transposed as a whole, which beats reading it number by number.
MIN_TRANSPOSED_ELEMENTS = 512
MIN_PARALLEL_COPY_ELEMENTS = 16_384

#: Where element ``i`` of an iteration lies: ``(start, stride)`` for each dim, the innermost first. A dim counts
#: multiples of its start, up to the next one's. Dims that continue each other in memory are merged.
Pattern = tuple[tuple[int, int], ...]
DENSE: Pattern = ((1, 1),)
BROADCAST: Pattern = ((1, 0),)
Sizes = tuple[int, ...]

#: A model has few distinct layouts. A guard that one call leaves stays with its symbols.
_cache = functools.lru_cache(maxsize=1024)


class Access(NamedTuple):
    """How an elementwise loop addresses one buffer: offset, stride pattern and dtype."""

    buffer: ProgramBuffer
    offset: int = 0
    pattern: Pattern = DENSE
    dtype: torch.dtype = torch.float32
    #: The value of true in a mask, or what a reduction's result is multiplied by.
    factor: float = 1.0


class Step(NamedTuple):
    """One operation of an elementwise loop, ``target = name(*operands)``. The `REDUCTIONS` reduce over the dims in
    which the target's stride is zero.
    """

    name: str
    target: Access
    #: None stands for an operand that is not used.
    operands: tuple[Access | float | None, ...]


REDUCTIONS = ("sum", "amax")


@dataclass(eq=False)
class Map(Instruction):
    """An elementwise loop: an instruction that applies a list of operations to each of ``size`` elements. All accesses
    to a buffer that it writes are equal or do not overlap.
    """

    size: int
    steps: list[Step]
    accesses: set[Access]
    #: The starts of all dims of its accesses.
    starts: set[int]

    @staticmethod
    def of(size: int, steps: list[Step]) -> Map:
        """Build an elementwise loop from its operations, deriving the buffers that it reads and writes."""
        targets: set[Access] = set()
        sources = set()
        for step in steps:
            sources.update([x for x in step.operands if isinstance(x, Access) and x not in targets])
            targets.add(step.target)
        accesses = sources | targets
        starts = {start for access in accesses for start, _ in access.pattern}
        return Map({x.buffer for x in sources}, {x.buffer for x in targets}, size, steps, accesses, starts)


@dataclass(eq=False)
class Copy(Instruction):
    """An instruction that copies one view to another, for transpositions and dtypes that `Map` does not support."""

    out: View
    source: View
    kernel: Kernel


def build_assignment(out: View, formula: Operand) -> list[Instruction]:
    """Return the instructions that write an elementwise formula to the view ``out``; see `Builder.assign`."""
    if not out.size or may_overlap_itself(out.shape, out.stride):
        raise UnsupportedOperator
    views = _find_views(formula)
    if any(x.buffer is out.buffer and x != out and _may_overlap(x, out) for x in views):
        result = View.new(out.shape, out.order, out.dtype)
        return build_assignment(result, formula) + build_assignment(out, result)
    is_mapped = out.dtype in (torch.float32, torch.bool)
    if isinstance(formula, View) and formula.dtype == out.dtype and (not is_mapped or _is_transposed(formula, out)):
        return [build_copy(out, formula)]
    code: list[Instruction] = []
    if isinstance(formula, Formula) and _is_integer_operation(formula, out):
        operands = [x if isinstance(x, View) else _make_scalar(x, torch.int64, code) for x in formula.operands]
        return [*code, _build_walk("integer_map", INTEGER_OPERATIONS.index(formula.name), [out, *operands], out.order)]
    if out.dtype == torch.int64 and isinstance(formula, View) and formula.dtype in (torch.float32, torch.bool):
        formula = Formula("trunc", formula)
    elif out.dtype in _ROUNDINGS:  # later steps of a fused loop read the register
        formula = Formula(_ROUNDINGS[out.dtype], formula)
    elif not is_mapped:
        if views:
            raise UnsupportedOperator
        scalar = _make_scalar(formula, out.dtype, code)
        return [*code, build_copy(out, scalar)]
    if out.dtype == torch.bool and not _is_truth(formula):
        formula = Formula("ne", formula, 0)
    builder = _MapBuilder(out)
    builder.add(formula, builder.access(out))
    return builder.finish()


def build_sum(out: View, formula: Operand, over: View, *, factor: float = 1.0, name: str = "sum") -> list[Instruction]:
    """Return the instructions that sum a formula into ``out`` and scale it by ``factor``; see `Builder.assign_sum`.
    With ``name="amax"`` they take the maximum instead.
    """
    if out.dtype != torch.float32 or not over.size or len(out.shape) > len(over.shape):
        raise UnsupportedOperator
    out = out.unsqueeze(*range(len(over.shape) - len(out.shape)))
    if out.shape == over.shape:
        return build_assignment(out, formula if factor == 1 else Formula("mul", formula, factor))
    builder = _MapBuilder(over)
    if not out.is_dense(builder.order) or out.buffer in get_buffers(_find_views(formula)):
        result = View.new(out.shape, builder.order)
        return build_sum(result, formula, over, factor=factor, name=name) + build_assignment(out, result)
    terms = builder.add(formula)
    if not can_be_reduced(terms):
        terms = builder.add(Formula("copy", formula))
    builder.steps.append(Step(name, builder.access(out)._replace(factor=factor), (terms,)))
    return builder.finish()


def can_be_reduced(terms: Access | float | None) -> bool:
    """Return whether a reduction can take this operand, which the kernel must hold as a whole tile, not a scalar."""
    return isinstance(terms, Access) and terms.pattern[0][1] != 0


def is_nested(starts: Collection[int]) -> bool:
    """Return whether loop dims, each given by its elements per index step, nest into one supported iteration space."""
    pairs = itertools.pairwise(sorted(starts, key=get_hint))
    return len(starts) <= MAX_DIMS and all(is_multiple(outer, inner) for inner, outer in pairs)


class _MapBuilder:
    """Collects the operations of an elementwise loop that iterates over the view ``space`` in memory order."""

    def __init__(self, space: View) -> None:
        self.space = space
        self.size = space.size
        self.order = _order_loop(space.stride)
        self.steps: list[Step] = []
        self._copies: list[Instruction] = []
        self._results: dict[Formula | View, Access] = {}

    def access(self, x: View) -> Access:
        if x.dtype not in OPERAND_DTYPES:
            raise UnsupportedOperator
        return Access(x.buffer, x.offset, _find_pattern(x.shape, x.stride, self.space.shape, self.order), x.dtype)

    def add(self, x: Any, target: Access | None = None) -> Access | float:
        """Add the operations that compute an expression, into ``target`` if given; return the result's operand."""
        if target is not None:
            return self._add_step(x if isinstance(x, Formula) else Formula("copy", x), target)
        if not isinstance(x, (Formula, View)):
            return _to_float(x)
        if x not in self._results:
            self._results[x] = self._add_view(x) if isinstance(x, View) else self._add_step(x, None)
        return self._results[x]

    def _add_view(self, x: View) -> Access:
        if x.dtype in (torch.float32, torch.bool) and _is_transposed(x, self.space):
            self._copies.append(build_copy(copy := View.new(x.shape, self.order, x.dtype), x))
            return self.access(copy)
        return self.access(x)

    def _add_step(self, formula: Formula, target: Access | None) -> Access:
        name = formula.name
        operands = formula.operands
        for product, other in (operands, operands[::-1]) if name == "add" else ():
            if isinstance(product, Formula) and product.name == "mul" and product not in self._results:
                name = "fma"
                operands = (*product.operands, other)
                break
        values = tuple([self.add(operand) for operand in operands])
        target = target or Access(ProgramBuffer(4 * self.size))
        self.steps.append(Step(name, target, values))
        return target

    def finish(self) -> list[Instruction]:
        instruction = Map.of(self.size, self.steps)
        if len(instruction.starts) > MAX_DIMS or count_slots(instruction.accesses, self.steps) > MAX_SLOTS:
            raise UnsupportedOperator
        return [*self._copies, instruction]


@_cache
def _order_loop(stride: Sizes) -> Sizes:
    # An expanded dim has no place in memory; outermost, it leaves the other operands their contiguous rows.
    return tuple(sorted(range(len(stride)), key=lambda dim: -(get_hint(stride[dim]) or math.inf)))


@_cache
def _find_pattern(shape: Sizes, stride: Sizes, space: Sizes, order: Sizes) -> Pattern:
    strides = _broadcast_strides(shape, stride, space)
    pattern: list[tuple[int, int]] = []
    start = 1
    for dim in reversed(order):
        if space[dim] > 1:
            if not pattern or strides[dim] * pattern[-1][0] != pattern[-1][1] * start:
                pattern.append((start, strides[dim]))
            start *= space[dim]
    return tuple(pattern) or DENSE


def list_strides(pattern: Mapping[int, int], starts: Sequence[int]) -> tuple[int, ...]:
    """Return a pattern's strides for the finer dims with these ``starts``, the outermost first."""
    strides = [pattern[1]]
    for inner, start in itertools.pairwise(starts):
        strides.append(pattern[start] if start in pattern else strides[-1] * (start // inner))
    return tuple(reversed(strides))


def count_slots(accesses: Collection[Access], steps: Iterable[Step]) -> int:
    """Count the operand slots that an elementwise loop needs in the kernel: one per buffer access and per constant."""
    return len(accesses) + sum([not isinstance(x, Access) for step in steps for x in step.operands])


def _to_float(number: object) -> float:
    if isinstance(number, Size | Real):
        return cast(float, number * 1.0)
    if not isinstance(number, int | float):
        raise UnsupportedOperator
    return float(number)


def _find_views(formula: Any) -> list[View]:
    if isinstance(formula, Formula):
        return [view for operand in formula.operands for view in _find_views(operand)]
    return [formula] if isinstance(formula, View) else []


def _is_truth(x: Operand) -> bool:
    return x.name in COMPARISONS if isinstance(x, Formula) else isinstance(x, View) and x.dtype == torch.bool


def _is_integer_operation(formula: Formula, out: View) -> bool:
    return (
        out.dtype == (torch.bool if formula.name in COMPARISONS else torch.int64)
        and formula.name in INTEGER_OPERATIONS
        and all(x.dtype == torch.int64 if isinstance(x, View) else isinstance(x, int | Size) for x in formula.operands)
    )


def build_table(integers: Sequence[Any], code: list[Instruction]) -> View:
    """Return an int64 vector with these values. If they depend on sizes, append the kernel that writes it."""
    if not is_symbolic(*integers):
        return View.of(torch.tensor(integers, dtype=torch.int64, device="cpu"))
    table = View.new([len(integers)], dtype=torch.int64)
    code.append(Kernel(set(), {table.buffer}, "write_integers", [table, len(integers), *integers]))
    return table


def _make_scalar(value: Any, dtype: torch.dtype, code: list[Instruction]) -> View:
    if isinstance(value, Size) and dtype == torch.int64:
        return View(build_table([value], code).buffer, 0, (), (), dtype)
    if not isinstance(value, int | float):
        raise UnsupportedOperator
    try:
        return View.of(torch.full((), value, dtype=dtype, device="cpu"))
    except unless_signaled(RuntimeError, OverflowError):
        raise UnsupportedOperator from None


def _broadcast_strides(shape: Sizes, stride: Sizes, to: Sizes) -> Sequence[int]:
    if shape == to:
        return stride
    if not can_broadcast(shape, to):
        raise UnsupportedOperator
    return [0] * (len(to) - len(shape)) + [step * (size > 1) for size, step in zip(shape, stride, strict=True)]


@_cache
def may_overlap_itself(shape: Sizes, strides: Sizes) -> bool:
    """Return whether two elements of a view may have the same address."""
    extent = 1
    for stride, size in sorted(zip(strides, shape, strict=True), key=lambda dim: get_hint(dim[0])):
        if stride != extent and size > 1 and not is_at_most(extent, stride):
            return True
        extent = stride * size if stride == extent else extent + stride * (size - 1)
    return False


def _may_overlap(a: View, b: View) -> bool:
    def find_end_B(x: View) -> int:
        return (x.offset + 1 + sum(s * (n - 1) for n, s in zip(x.shape, x.stride, strict=True))) * x.dtype.itemsize

    return not any(is_at_most(find_end_B(x), y.offset * y.dtype.itemsize) for x, y in ((a, b), (b, a)))


def _find_innermost(x: View) -> int | None:
    """Return the dim along which the elements are adjacent."""
    return next((dim for dim, stride in enumerate(x.stride) if stride == 1 and x.shape[dim] > 1), None)


def _is_transposed(x: View, space: View) -> bool:
    if x.stride == space.stride or len(x.shape) != len(space.shape):
        return False
    theirs = _find_innermost(space)
    if theirs is None or get_hint(x.stride[theirs]) <= 1 or _find_innermost(x) is None:
        return False
    return get_hint(x.size) >= MIN_TRANSPOSED_ELEMENTS and is_same_shape(x.shape, space.shape)


def build_copy(out: View, x: View) -> Copy:
    """Return an instruction that copies the view ``x`` to ``out``; they must have the same dtype and not overlap."""
    if out.dtype.itemsize > 8:
        raise UnsupportedOperator
    kernel = _build_walk("strided_copy", out.dtype.itemsize, [out, x], out.order)
    return Copy(kernel.reads, kernel.writes, out, x, kernel)


def _build_walk(name: str, option: int, views: Sequence[View], order: Sequence[int]) -> Kernel:
    """Return a call of a strided-loop kernel in ``kernels/copy.cpp``; the first view is its output."""
    out = views[0]
    all_strides = [_broadcast_strides(x.shape, x.stride, out.shape) for x in views]
    dims: list[tuple[int, list[int]]] = []  # size and strides, the innermost first
    for dim in reversed(order):
        strides = [own[dim] for own in all_strides]
        if dims and strides == [stride * dims[-1][0] for stride in dims[-1][1]]:
            dims[-1] = (dims[-1][0] * out.shape[dim], dims[-1][1])
        elif out.shape[dim] > 1:
            dims.append((out.shape[dim], strides))
    if len(dims) > MAX_DIMS:
        raise UnsupportedOperator
    dims[1:] = sorted(dims[1:], key=lambda dim: dim[1][1] != 1)  # the source's innermost dim becomes the rows
    dims += [(1, [0] * len(views))] * (MAX_DIMS - len(dims))
    words: list[Any] = [option, *(size for size, _ in reversed(dims))]
    for index, view in enumerate(views):
        words += [view, *(strides[index] for _, strides in reversed(dims))]
    return Kernel(
        get_buffers(views[1:]), {out.buffer}, name, words, count_threads(out.size, MIN_PARALLEL_COPY_ELEMENTS)
    )
