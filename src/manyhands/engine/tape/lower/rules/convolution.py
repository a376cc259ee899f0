"""Lowering rules for 1-D and 2-D convolutions, using the kernels of `manyhands.engine.operators.convolution`.

A sequence is an image of one row. A transposed convolution is the gradient of a plain one's inputs.
"""

import contextlib
import enum
import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch

from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.operators.convolution import scheduling
from manyhands.engine.operators.convolution.native import ConvSchedule, PassShape, encode_plan
from manyhands.engine.operators.convolution.problem import ConvAxis, ConvPass, ConvProblem, PixelBox
from manyhands.engine.tape.ir.instructions import TorchCall, UnsupportedOperator, View, get_channels_last_order
from manyhands.engine.tape.ir.sizes import divide_evenly, divide_up, get_hint, is_at_most, is_symbolic, maximum, minimum
from manyhands.engine.tape.lower.builder import MIN_PARALLEL_FLOPS, Builder, require
from manyhands.engine.tape.lower.rules import patches
from manyhands.engine.tape.lower.rules.patches import get_strides, to_matrix
from manyhands.engine.tape.lower.rules.pooled import Pooled, find_pooled_gradient
from manyhands.engine.tape.lower.rules.products import emit_product

CHANNELS_LAST = get_channels_last_order(4)
#: Inputs with fewer channels are read as planes where they lie, as the first layer's are.
MIN_INTERLEAVED_CHANNELS = 8
#: A changing batch size is often first seen in a short last batch. Kernels are chosen for at least this many images.
MIN_PLANNED_BATCH = 8


class ConvOptions(NamedTuple):
    """The arguments that ``aten.convolution`` and its backward operator have after their tensors."""

    stride: Sequence[int]
    padding: Sequence[int]
    dilation: Sequence[int]
    transposed: bool
    output_padding: Sequence[int]
    groups: int


class _Guard(enum.IntEnum):
    """What a pass has to keep exact, as ``conv/guard.cpp`` takes it."""

    ZEROS = 0
    TIES = 1


@dataclass(frozen=True)
class _ConvGeometry:
    """The shape of a non-transposed convolution, with its filter cropped to the taps that ever reach the input."""

    problem: ConvProblem
    first_taps: tuple[int, int]
    flops: int
    #: In a backward pass, the outputs' gradient before it was unpooled.
    pooled: Pooled | None = None

    @classmethod
    def of(cls, x: View, weight: View, y: View, *, settings: Sequence[Sequence[int]], groups: int) -> _ConvGeometry:
        """Build the geometry from 4-D input, weight and output views, and the strides, paddings and dilations."""
        axes = [
            ConvAxis(x.shape[dim], y.shape[dim], int(weight.shape[dim]), *(int(values[dim - 2]) for values in settings))
            for dim in (2, 3)
        ]
        (top, vertical), (left, horizontal) = map(_crop_axis, axes)
        groups = int(groups)
        inputs, outputs = int(weight.shape[1]), int(weight.shape[0]) // groups
        problem = ConvProblem(x.shape[0], groups, inputs, outputs, vertical, horizontal, True, False, threads=1)
        return cls(problem, (top, left), flops=2 * y.size * weight.size // weight.shape[0])

    def crop(self, weight: View) -> View:
        """Return the weight without the filter taps that only ever meet padding."""
        top, left = self.first_taps
        return weight.narrow(2, top, self.problem.y.kernel).narrow(3, left, self.problem.x.kernel)

    @property
    def is_product(self) -> bool:
        """Whether this is a pointwise convolution that can be computed as one matrix product."""
        axes = self.problem.y, self.problem.x
        is_pointwise = all(a.kernel == 1 and a.padding == 0 and a.input == a.output for a in axes)
        return is_pointwise and self.problem.groups == 1


def _crop_axis(axis: ConvAxis) -> tuple[int, ConvAxis]:
    """Drop an axis's filter taps that only meet padding; return the first remaining tap and the cropped axis."""
    if is_symbolic(*axis):
        return 0, axis
    first = max(0, (axis.padding - (axis.output - 1) * axis.stride + axis.dilation - 1) // axis.dilation)
    last = min(axis.kernel - 1, (axis.padding + axis.input - 1) // axis.dilation)
    if first > last or first * axis.dilation > axis.padding:
        return 0, axis
    kernel = last - first + 1
    padding = axis.padding - first * axis.dilation
    return first, axis._replace(kernel=kernel, padding=padding, dilation=axis.dilation if kernel > 1 else 1)


def _to_images(views: Sequence[View | None]) -> list[View]:
    present = [view for view in views if view is not None]
    require(all(view.dtype is torch.float32 and view.size and len(view.shape) in (3, 4) for view in present))
    return [view.unsqueeze(2) if len(view.shape) == 3 else view for view in present]


def _to_pairs(ndim: int, options: ConvOptions) -> list[tuple[int, int]]:
    settings = (options.stride, 1), (options.padding, 0), (options.dilation, 1)
    return [(neutral if ndim == 3 else values[0], values[-1]) for values, neutral in settings]


def _has_channels_last(x: View) -> bool:
    return x.shape[1] == 1 or x.stride[1] == 1


@contextlib.contextmanager
def _open_target(builder: Builder, layer: _ConvGeometry, out: View) -> Iterator[View]:
    """Yield an output view that the convolution kernels can write: ``out``, or a temporary that is copied to it."""
    if _has_channels_last(out) and not layer.is_product:
        yield out
    else:
        with builder.dense_output(out, CHANNELS_LAST) as dense:
            yield dense


def _prepare_source(builder: Builder, layer: _ConvGeometry, x: View, *, may_be_planar: bool = False) -> View:
    is_planar = may_be_planar and x.shape[1] < MIN_INTERLEAVED_CHANNELS and layer.problem.groups == 1
    is_usable = (_has_channels_last(x) or is_planar) and not layer.is_product
    return x if is_usable else builder.dense(x, CHANNELS_LAST)


def _get_planned(problem: ConvProblem) -> ConvProblem:
    y, x = (ConvAxis(*map(get_hint, axis)) for axis in (problem.y, problem.x))
    batch = max(get_hint(problem.batch), MIN_PLANNED_BATCH) if is_symbolic(problem.batch) else problem.batch
    return problem._replace(batch=batch, y=y, x=x)


def _choose_for_all_sizes(problem: ConvProblem, which: ConvPass) -> scheduling.KernelChoice:
    """Return the best kernel for the recorded sizes among those that can compute the others, too."""
    axes, planned = (problem.y, problem.x), _get_planned(problem)
    choice = scheduling.choose_kernel(planned, which)
    # Scattered tiles have to cover the input. With less padding, they do so only at every second size.
    if not choice.schedule.scatters or all(
        a.padding >= a.stride - 1 and is_at_most(a.input + a.padding, a.input_extent(a.output))
        for a in axes
        if is_symbolic(*a)
    ):
        return choice
    return min(choice for choice in scheduling.list_choices(planned, which) if not choice.schedule.scatters)


@functools.lru_cache(maxsize=64)
def _fit_schedule(problem: ConvProblem, which: ConvPass, name: str, schedule: ConvSchedule) -> ConvSchedule:
    """Return a schedule whose boxes follow the sizes as in `PixelBox.split_evenly`, with at most as many pixels."""
    pixels = problem.output_pixels if schedule.scatters else PassShape.from_problem(problem, which).pixels
    unit = PixelBox(1, 1, 1)
    if "winograd" in name:  # its boxes consist of whole tiles
        tile = int(name.split("_")[-2])
        unit = PixelBox(1, 1 if problem.y.kernel == 1 else tile, tile * problem.x.dilation)
    limit = schedule.blocks.box.count_tiles(unit)
    images, height, width = map(divide_up, pixels, unit)
    box = PixelBox(
        divide_evenly(divide_up(images, schedule.parts), maximum(1, limit // (height * width))),
        divide_evenly(height, maximum(1, limit // width)) * unit.height,
        divide_evenly(width, limit) * unit.width,
    )
    if which is ConvPass.WEIGHT_GRADIENT:  # a part without a box would leave its sums unwritten
        schedule = schedule._replace(parts=minimum(schedule.parts, PixelBox(*map(divide_up, pixels, box)).size))
    return schedule._replace(blocks=schedule.blocks._replace(box=box))


def _emit_pass(
    builder: Builder,
    layer: _ConvGeometry,
    which: ConvPass,
    operands: Sequence[View],
    *,
    bias: View | None = None,
    guard: _Guard | None = None,
) -> None:
    x, weight, y = operands
    if patches.pays(layer.problem, which):
        patches.emit_pass(builder, layer.problem, which, x, weight, y, bias)
        return
    written = {ConvPass.FORWARD: y, ConvPass.INPUT_GRADIENT: x, ConvPass.WEIGHT_GRADIENT: weight}[which]
    sizes_change = is_symbolic(*x.shape, *y.shape)
    problem = layer.problem._replace(
        channels_last=_has_channels_last(x),
        weight_channels_last=not weight.is_dense(),
        threads=builder.threads if sizes_change or layer.flops >= MIN_PARALLEL_FLOPS else 1,
    )
    # Where the script sees the inputs' gradient, an infinite term must not spread to its neighbors.
    if layer.pooled and guard is None and layer.pooled.pays(_get_planned(problem), which):
        layer.pooled.emit_pass(builder, problem, which, (x, weight))
        return

    def add_plan(choice: scheduling.KernelChoice) -> View:
        fitted = _fit_schedule(problem, which, choice.name, choice.schedule) if sizes_change else choice.schedule
        return builder.table(encode_plan(problem, which, fitted, get_strides(x) + get_strides(y)))

    choice = (_choose_for_all_sizes if sizes_change else scheduling.choose_kernel)(problem, which)
    if "winograd" in choice.name and not is_enabled("winograd"):
        choice = scheduling.choose_plain_kernel(_get_planned(problem), which)
    _, name, schedule = choice
    has_parts = which is ConvPass.WEIGHT_GRADIENT and schedule.parts > 1
    floats = (schedule.parts - 1) * weight.size if has_parts else schedule.shared_floats
    scratch = View.new((floats,)) if has_parts or floats else None
    arguments: list[object] = [add_plan(choice), x, weight, y, bias, scratch]
    answers = None
    if guard is not None and "winograd" in name:
        name += "_guarded"
        answers = View.new((builder.threads,), dtype=torch.int64)
        arguments += add_plan(scheduling.choose_plain_kernel(_get_planned(problem), which)), int(guard), answers
    builder.kernel(name, *arguments, writes=[written, scratch, answers], flops=layer.flops)


def _get_weight_order(weight: View) -> list[int] | None:
    return CHANNELS_LAST if weight.is_dense(CHANNELS_LAST) and not weight.is_dense() else None


def _emit_images(
    builder: Builder,
    layer: _ConvGeometry,
    which: ConvPass,
    *,
    source: View,
    weight: View,
    out: View,
    guard: _Guard | None,
    bias: View | None = None,
) -> None:
    """Emit the instructions for a convolution's forward pass or for its input gradient."""
    is_forward = which is ConvPass.FORWARD
    weight = layer.crop(weight)
    weight = builder.dense(weight, _get_weight_order(weight))
    bias = bias and builder.dense(bias)
    source = _prepare_source(builder, layer, source, may_be_planar=is_forward)
    with _open_target(builder, layer, out) as target:
        if layer.is_product:
            matrix = to_matrix(weight).permute(1, 0) if is_forward else to_matrix(weight)
            emit_product(builder, to_matrix(target), to_matrix(source), matrix, bias)
        else:
            operands = (source, weight, target) if is_forward else (target, weight, source)
            _emit_pass(builder, layer, which, operands, bias=bias, guard=guard)


def _emit_weight_gradient(builder: Builder, layer: _ConvGeometry, *, x: View, gradient: View, out: View) -> None:
    used = layer.crop(out)
    if used.shape != out.shape:
        builder.assign(out, 0.0)
    x = _prepare_source(builder, layer, x, may_be_planar=True)
    gradient = _prepare_source(builder, layer, gradient)
    with builder.dense_output(used, _get_weight_order(used)) as target:
        if layer.is_product:
            emit_product(builder, to_matrix(target), to_matrix(gradient).permute(1, 0), to_matrix(x))
        else:
            _emit_pass(builder, layer, ConvPass.WEIGHT_GRADIENT, (x, target, gradient))


def lower_convolution(
    builder: Builder, results: Sequence[View], x: View, weight: View, bias: View | None, *args: Any
) -> None:
    """Lower ``aten.convolution``."""
    require(bias is None or (bias.dtype is torch.float32 and len(bias.shape) == 1))
    options = ConvOptions(*args)
    settings = _to_pairs(len(x.shape), options)
    x, weight, y = _to_images([x, weight, results[0]])
    inputs, outputs = (y, x) if options.transposed else (x, y)
    layer = _ConvGeometry.of(inputs, weight, outputs, settings=settings, groups=options.groups)
    which = ConvPass.INPUT_GRADIENT if options.transposed else ConvPass.FORWARD
    visible, normalized = builder.exactness
    guard = _Guard.TIES if y.buffer in visible else None if y.buffer in normalized else _Guard.ZEROS
    _emit_images(builder, layer, which, source=x, weight=weight, out=y, guard=guard, bias=bias)


def _lower_clone(builder: Builder, results: Sequence[View], x: View, *, memory_format: object = None) -> None:
    """Lower the clone of a causal convolution's truncated output by computing only the outputs that remain."""
    call = builder.flow.find_writer(x) if len(x.shape) == 3 else None
    if not isinstance(call, TorchCall) or operator_name(call.operator) != "convolution":
        raise UnsupportedOperator
    transposed = ConvOptions(*call.args[3:]).transposed
    whole = call.results[0]
    require(not transposed and len(whole.shape) == 3 and is_at_most(x.shape[2] + 1, whole.shape[2]))
    require(x == whole.narrow(2, 0, x.shape[2]) and builder.flow.are_unchanged(call.args[:3], after=call))
    lower_convolution(builder, results, *call.args)


def _drop_trailing_zeros(builder: Builder, gradient: View) -> View:
    """Return a convolution's output gradient without the trailing zeros of outputs that were sliced off. The kernels
    accept fewer outputs than the layer has.
    """
    call = None
    while call := builder.flow.find_call(gradient, "slice_backward", before=call):
        part, _, _, start, _, step = call.args
        is_prefix = start == 0 and step == 1 and part.size and part.shape[:2] == gradient.shape[:2]
        if not is_prefix or not builder.flow.are_unchanged([part], after=call):
            break
        gradient = part
    return gradient


def read_backward_arguments(
    results: Sequence[View | None], args: Sequence[Any]
) -> tuple[ConvOptions, list[View | None]]:
    """Return the options of ``aten.convolution_backward``, and its results without those that were not asked for."""
    _bias_sizes, *options, output_mask = args
    wanted = [out if is_wanted else None for out, is_wanted in zip(results, output_mask, strict=True)]
    return ConvOptions(*options), wanted


def lower_convolution_backward(
    builder: Builder, results: Sequence[View | None], gradient: View, x: View, weight: View, *args: Any
) -> None:
    """Lower ``aten.convolution_backward``."""
    options, (of_x, of_weight, of_bias) = read_backward_arguments(results, args)
    settings = _to_pairs(len(x.shape), options)
    if not options.transposed:
        gradient = _drop_trailing_zeros(builder, gradient)
    gradient, x, weight = _to_images([gradient, x, weight])
    if not _has_channels_last(gradient):
        gradient = builder.dense(gradient, CHANNELS_LAST)
    inputs, outputs = (gradient, x) if options.transposed else (x, gradient)
    layer = _ConvGeometry.of(inputs, weight, outputs, settings=settings, groups=options.groups)
    if not options.transposed:
        layer = replace(layer, pooled=find_pooled_gradient(builder, gradient))
    if of_bias is not None:
        terms = layer.pooled.values if layer.pooled else gradient
        builder.assign_sum(of_bias.unsqueeze(0, 2, 3), terms, over=terms)
    # The inputs' gradient comes last, since the next instruction reads it.
    for out in _to_images([of_weight]):
        _emit_weight_gradient(builder, layer, x=inputs, gradient=outputs, out=out)
    for out in _to_images([of_x]):
        which = ConvPass.FORWARD if options.transposed else ConvPass.INPUT_GRADIENT
        guard = _Guard.ZEROS if out.buffer in builder.exactness.visible else None
        _emit_images(builder, layer, which, source=gradient, weight=weight, out=out, guard=guard)


RULES: dict[str, Callable[..., object]] = {
    "clone": _lower_clone,
    "convolution": lower_convolution,
    "convolution_backward": lower_convolution_backward,
}
