"""Lowering rules for matrix products, whose operands may have any strides."""

import enum
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch

from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.operators.half_precision import FORMATS
from manyhands.engine.tape.ir.instructions import Instruction, Kernel, ProgramBuffer, View, get_buffers
from manyhands.engine.tape.ir.sizes import decide_equal, get_hint, minimum
from manyhands.engine.tape.lower.builder import Builder, require

#: With this many rows for each thread, it costs little that every thread packs all of the right operand.
MIN_ROWS_PER_THREAD = 128
#: A right operand of up to this many elements stays in each core's cache.
MAX_CACHED_ELEMENTS = 65_536
#: Threads divide the depth only for a result of up to this many elements, since each needs a copy of it.
MAX_PARTIAL_ELEMENTS = 262_144
#: A shorter part of the depth does not pay for adding up its result.
MIN_PART_DEPTH = 32
#: This many columns or fewer leave most lanes idle. From this depth on, a copy of the result costs little.
MAX_NARROW_COLUMNS = 4
MIN_NARROW_DEPTH = 256
#: Positions among the arguments of ``matrix_product``.
_RESULT, _ADDEND = 14, 18


class ProductSplit(enum.IntEnum):
    """The dim of a matrix product that threads prefer to split, as in ``matmul/instructions.cpp``."""

    ROWS = 0
    COLUMNS = 1


def emit_product(builder: Builder, out: View, a: View, b: View, bias: View | None = None, *, scale: float = 1) -> None:
    """Emit a plain or batched matrix product, ``out[...] = scale * a @ b + bias``.

    ``bias`` is broadcast, and may be ``out`` itself. So is a matrix among batches.
    """
    operands = [x for x in (out, a, b, bias) if x is not None]
    require(all(x.dtype in FORMATS and x.size and len(x.shape) <= 3 for x in operands))
    if bias is not None and bias.dtype is not torch.float32:
        bias = builder.assign(View.new(bias.shape, bias.order), bias)
    batch, rows, columns = (1, *out.shape)[-3:]
    depth = a.shape[-1]
    out = _expand(out, (batch, rows, columns))
    a = _expand(a, (batch, rows, depth))
    b = _expand(b, (batch, depth, columns))
    bias = bias and _expand(bias, out.shape)

    if _is_narrow(a, b) or (out.stride[2] != 1 and out.stride[1] == 1 and rows != 1):
        out, a, b = (x.permute(0, 2, 1) for x in (out, b, a))
        bias = bias and bias.permute(0, 2, 1)
    is_aliased = out.buffer in (a.buffer, b.buffer) or (bias is not None and bias != out and bias.buffer is out.buffer)
    target = View.new(out.shape) if is_aliased or out.stride[2] != 1 else out
    if bias is not None and bias.stride[2] != 1:
        bias = builder.assign(target if target.dtype is bias.dtype else View.new(out.shape), bias)
    _emit_kernel(builder, target, a, b, bias=bias, scale=scale)
    if target is not out:
        builder.assign(out, target)


def _is_narrow(a: View, b: View) -> bool:
    """Return whether a long sum is faster transposed, since it has few columns, along which the vectors lie."""
    _, rows, depth, columns = map(get_hint, (*a.shape, b.shape[2]))
    return bool(a.stride[1] == 1 and 1 < columns <= min(rows // 4, MAX_NARROW_COLUMNS) and depth >= MIN_NARROW_DEPTH)


def _emit_kernel(builder: Builder, out: View, a: View, b: View, *, bias: View | None, scale: float) -> None:
    batch, rows, columns = out.shape
    depth = a.shape[2]
    flops = 2 * out.size * depth
    parts_size = (_count_depth_parts(a, b, builder.threads) - 1) * minimum(rows * columns, MAX_PARTIAL_ELEMENTS)
    parts_size = parts_size if out.dtype is torch.float32 else 0
    parts = View.new((parts_size,)) if get_hint(parts_size) else None
    matrices = [word for x in (a, b, out) for word in (x, FORMATS.index(x.dtype), *x.stride)]
    kernel = builder.kernel(
        "matrix_product",
        *(batch, rows, columns, depth, *matrices[:-1]),
        *((None, 0, 0) if bias is None else (bias, *bias.stride[:2])),
        *(float(scale), _choose_split(a, b, builder.threads), parts, parts_size, builder.live_rows),
        writes=[out, parts],
        flops=flops,
        moved=a.size + b.size + out.size,
    )
    kernel.reads.update(get_buffers([bias]))


def allow_addend(instruction: Instruction, result: ProgramBuffer) -> ProgramBuffer | None:
    """If an instruction is a product without a bias that fills ``result``, let it add a new buffer of the same layout,
    and return that. Its address may be null, or that of the result.
    """
    if not isinstance(instruction, Kernel) or instruction.name != "matrix_product":
        return None
    out, _, batch_stride, row_stride, bias = instruction.arguments[_RESULT : _ADDEND + 1]
    if bias is not None or out.buffer is not result or out.dtype is not torch.float32 or 4 * out.size != result.size_B:
        return None
    addend = ProgramBuffer(result.size_B)
    instruction.arguments[_ADDEND : _ADDEND + 3] = replace(out, buffer=addend), batch_stride, row_stride
    return addend


def _count_depth_parts(a: View, b: View, threads: int) -> int:
    """Choose how many equal groups of threads divide the depth. It pays soonest for a weight gradient, whose depth is
    the samples, since each core's cache holds its own.
    """
    _, rows, depth, columns = map(get_hint, (*a.shape, b.shape[2]))
    if a.shape[0] != 1 or rows * columns > MAX_PARTIAL_ELEMENTS:
        return 1
    is_weight_gradient = a.stride[1] == 1 and b.stride[2] == 1
    min_depth = max(MIN_PART_DEPTH, min(rows, columns) if is_weight_gradient else 4 * max(rows, columns))
    return max((n for n in range(2, threads + 1) if threads % n == 0 and n * min_depth <= depth), default=1)


def _choose_split(a: View, b: View, threads: int) -> ProductSplit:
    """Choose the dim of the result to split among threads. Prefer the rows, which are usually the samples."""
    batch, rows, depth, columns = map(get_hint, (*a.shape, b.shape[2]))
    if batch > 1:
        return ProductSplit.ROWS
    if rows < threads or (rows < min(columns, MIN_ROWS_PER_THREAD * threads) and depth * columns > MAX_CACHED_ELEMENTS):
        return ProductSplit.COLUMNS
    return ProductSplit.ROWS


def _expand(x: View, shape: tuple[int, ...]) -> View:
    """Broadcast ``x``. Dims of size 1 get the stride 1, which lets the kernel take its fastest paths."""
    x = x.unsqueeze(*range(len(shape) - len(x.shape)))
    require(all(own == 1 or decide_equal(own, size) for own, size in zip(x.shape, shape, strict=True)))
    strides = zip(x.shape, shape, x.stride, strict=True)
    return replace(x, shape=shape, stride=tuple(1 if n == 1 else 0 if own == 1 else step for own, n, step in strides))


def measure_peak_flops() -> float:
    """Measure one core's peak float32 operations per second with the native library. It takes about 20 ms."""
    run = kernels.load_kernel("mh_run_peak_flops", "l", "l")
    rates = []
    for _ in range(100):
        began = time.perf_counter()
        flops = run(100_000)
        rates.append(flops / (time.perf_counter() - began))
    return float(max(rates))


def _lower_addmm(
    builder: Builder, results: Sequence[View], bias: View | None, a: View, b: View, *, beta: float = 1, alpha: float = 1
) -> None:
    require(all(isinstance(factor, int | float) for factor in (alpha, beta)) and alpha != 0)
    if bias is None or beta == 0:  # torch then ignores NaN in the bias
        bias = None
    elif beta != 1:
        bias = builder.assign(View.new(bias.shape), bias * beta)
    emit_product(builder, results[0], a, b, bias, scale=alpha)


def _lower_mm(builder: Builder, results: Sequence[View], a: View, b: View) -> None:
    if all(x.dtype is torch.complex64 for x in (results[0], a, b)):
        return _emit_complex_product(builder, results[0], a, b)
    return emit_product(builder, results[0], a, b)


def _emit_complex_product(builder: Builder, out: View, a: View, b: View) -> None:
    """Emit four real products."""
    (a_real, a_imaginary), (b_real, b_imaginary) = ([builder.dense(y) for y in _split_complex(x)] for x in (a, b))
    terms = (b_real, b_imaginary, -1), (b_imaginary, b_real, 1)
    for part, (first, second, sign) in zip(_split_complex(out), terms, strict=True):
        with builder.dense_output(part) as total:
            emit_product(builder, total, a_real, first)
            emit_product(builder, total, a_imaginary, second, total, scale=sign)


def _split_complex(x: View) -> list[View]:
    """Return the views of the real and the imaginary part."""
    stride = tuple(2 * step for step in x.stride)
    return [View(x.buffer, 2 * x.offset + part, x.shape, stride) for part in range(2)]


def _lower_conjugate(builder: Builder, results: Sequence[View], x: View) -> None:
    require(x.dtype is torch.complex64 and x.buffer is not results[0].buffer)
    for out, part, sign in zip(_split_complex(results[0]), _split_complex(x), (1, -1), strict=True):
        builder.assign(out, part * sign)


def _lower_addmv(
    builder: Builder, results: Sequence[View], bias: View | None, a: View, x: View, *, beta: float = 1, alpha: float = 1
) -> None:
    column = bias and bias.unsqueeze(len(bias.shape))
    _lower_addmm(builder, [results[0].unsqueeze(1)], column, a, x.unsqueeze(1), beta=beta, alpha=alpha)


def _lower_mv(builder: Builder, results: Sequence[View], a: View, x: View) -> None:
    emit_product(builder, results[0].unsqueeze(1), a, x.unsqueeze(1))


def _lower_dot(builder: Builder, results: Sequence[View], x: View, y: View) -> None:
    emit_product(builder, results[0].unsqueeze(0, 1), x.unsqueeze(0), y.unsqueeze(1))


def _lower_grouped_mm(
    builder: Builder,
    results: Sequence[View],
    a: View,
    b: View,
    offs: View | None = None,
    bias: View | None = None,
    out_dtype: object = None,
) -> None:
    """Lower the products of a mixture of experts: of each one's tokens, or for the gradient of its weights."""
    (out,) = results
    require(all(x.dtype is torch.float32 for x in (out, a, b)) and len(a.shape) == 2 and bias is None)
    require(offs is not None and offs.dtype is torch.int32 and out.stride[-1] == 1)
    assert offs is not None
    divides_rows = len(b.shape) == 3
    b, target = (b, out.unsqueeze(0)) if divides_rows else (b.unsqueeze(0), out)
    builder.kernel(
        "grouped_product",
        *(offs.size, builder.dense(offs), int(divides_rows), a.shape[0], b.shape[2], a.shape[1]),
        *(a, *a.stride, b, *b.stride, target, *target.stride[:2]),
        writes=[target],
        flops=2 * a.size * b.shape[2],
    )


RULES: dict[str, Callable[..., object]] = {
    "addmm": _lower_addmm,
    "addmv": _lower_addmv,
    "baddbmm": _lower_addmm,
    "bmm": _lower_mm,
    "conj_physical": _lower_conjugate,
    "dot": _lower_dot,
    "grouped_mm": _lower_grouped_mm,
    "mm": _lower_mm,
    "mv": _lower_mv,
}
