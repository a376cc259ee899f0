"""Chooses the kernel and the blocks of one pass in a recorded program, where channels are last and calls cost nothing.

Every candidate gets an estimate in cycles of a core with two vector multiply-adds a cycle, and the lowest is taken. The
choice depends on sizes alone, so that results repeat. The constants were fitted on Zen 5, with AVX-512 and AVX2.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import NamedTuple

from manyhands.operators.convolution.native import Blocks, Schedule, Sides, lanes
from manyhands.operators.convolution.problem import Axis, Box, Pass, Problem, ceil_div

#: Cycles for one vector: of a point in Winograd's transforms, and of weights or pixels that are moved.
TRANSFORM_CYCLES = 3.0
MOVE_CYCLES = 4.0
#: The share of the peak that a product reaches, by the vectors in its panel.
EFFICIENCY = {1: 0.8, 2: 0.9, 3: 0.92, 4: 0.92}
#: Numbers in the transformed tiles of a box, and in the filters that a job keeps: they share the second cache.
TILE_FLOATS = 65_536
MAX_KEPT_FLOATS = 700_000
#: Tiles in a box: enough to pay for reading kept filters, or else for transforming them anew.
MIN_TILES = 32
MAX_TILES = 128
#: Numbers in the piece of a panel that stays in the first cache.
PIECE_FLOATS = 4096
#: For the implicit product: numbers in the sources and targets of a box, and the limits of its pixels.
BOX_FLOATS = 32_768
MIN_PIXELS = 256
MAX_PIXELS = 1024
#: The outputs of a tile, by the size of the kernel: for images, and for sequences.
IMAGE_TILES = {3: (2, 4), 5: (2,)}
SEQUENCE_TILES = {2: (5,), 3: (4,), 4: (3,), 5: (2,)}
#: The widths and strides that ``native/conv2d_channelwise.cpp`` is compiled for.
CHANNELWISE = frozenset({(3, 1), (3, 2), (5, 1), (5, 2), (7, 1)})


class Choice(NamedTuple):
    """An instruction of the native library, and how it divides its work."""

    cycles: float
    name: str
    schedule: Schedule


class _Share(NamedTuple):
    """What one of ``parts × slices`` jobs computes."""

    parts: int
    slices: int
    pixels: Box
    sources: int
    panels: int
    panel_width: int

    @property
    def vectors(self) -> int:
        return self.panels * self.panel_width // _vector_width()

    def estimate_products(self, terms: float) -> float:
        """Return the cycles for so many multiply-adds for each pair of channels."""
        return terms * self.sources * self.vectors / 2 / EFFICIENCY[self.panel_width // _vector_width()]


@functools.lru_cache(maxsize=4096)
def choose(problem: Problem, which: Pass) -> Choice:
    """Return the fastest way to compute a pass, by estimate."""
    if problem.groups > 1 and problem.inputs == problem.outputs == 1:
        return _choose_depthwise(problem, which)
    return min(list_choices(problem, which), key=lambda choice: choice.cycles)


def list_choices(problem: Problem, which: Pass) -> Iterator[Choice]:
    """Yield all ways to compute a pass that is not depthwise."""
    pixels = Sides.of(problem, which).pixels
    for share in _list_shares(problem, which):
        choices = [_plan_implicit(problem, which, share)]
        choices += [_plan_winograd(problem, which, share, tile) for tile in _list_tiles(problem)]
        for cycles, name, schedule in choices:
            parts = min(schedule.parts, pixels.pieces(schedule.blocks.box))
            adding = (parts - 1) * problem.weight_size / _vector_width() if which is Pass.WEIGHT_GRADIENT else 0
            yield Choice(cycles + MOVE_CYCLES * adding, name, schedule._replace(parts=parts))


def _vector_width() -> int:
    return lanes() // 2


def _list_shares(problem: Problem, which: Pass) -> Iterator[_Share]:
    sources, targets, pixels = Sides.of(problem, which)
    width = _vector_width()
    for vectors in range(1, min(4 if width == 16 else 3, ceil_div(targets, width)) + 1):
        panels = problem.groups * ceil_div(targets, vectors * width)
        for slices in range(1, min(problem.threads, panels) + 1):
            parts = problem.threads // slices
            if problem.threads // parts == slices or slices == panels:
                part = pixels.cut(ceil_div(pixels.size, parts))
                yield _Share(parts, slices, part, sources, ceil_div(panels, slices), vectors * width)


def _list_tiles(problem: Problem) -> tuple[int, ...]:
    y, x = problem.y, problem.x
    if y.stride * x.stride > 1:
        return ()
    if y.kernel == 1:
        return SEQUENCE_TILES.get(x.kernel, ())
    return IMAGE_TILES.get(x.kernel, ()) if y.kernel == x.kernel and y.dilation == x.dilation == 1 else ()


def _count_boxes(problem: Problem, which: Pass, share: _Share, box: Box) -> int:
    """Return the boxes of the longest job."""
    return ceil_div(Sides.of(problem, which).pixels.pieces(box), share.parts)


def _count_products(axis: Axis) -> int:
    """Return the pairs of an output and a tap that is not in the padding, for stride 1."""
    shifts = (tap * axis.dilation - axis.padding for tap in range(axis.kernel))
    return sum(max(0, min(axis.output, axis.input - shift) - max(0, -shift)) for shift in shifts)


def _plan_implicit(problem: Problem, which: Pass, share: _Share) -> Choice:
    y, x = problem.y, problem.x
    strides = y.stride * x.stride
    is_backward = which is Pass.INPUT_GRADIENT
    floats = share.sources * (1 / strides if is_backward else min(strides, problem.taps)) + share.panel_width
    phases = min(strides, 4) if is_backward else 1
    box = share.pixels.cut(min(max(int(BOX_FLOATS / floats), MIN_PIXELS * phases), MAX_PIXELS))
    boxes = _count_boxes(problem, which, share, box)
    filter_vectors = share.vectors * share.sources * problem.taps
    keeps_filters = filter_vectors * _vector_width() <= MAX_KEPT_FLOATS
    taps = problem.taps / (strides if is_backward else 1)
    if y.input * y.kernel * strides == 1 and share.sources >= _vector_width():
        taps = min(taps, 1.15 * _count_products(x) / (x.input if is_backward else x.output))
    moved = boxes * box.size * (floats / _vector_width() + share.vectors)
    moved += filter_vectors * (1 if keeps_filters else boxes)
    cycles = share.estimate_products(boxes * box.size * taps) + MOVE_CYCLES * moved
    # A sum over every second pixel uses only every second set of the first cache.
    is_sparse = which is Pass.WEIGHT_GRADIENT and min(x.stride, x.kernel) > 1 and problem.inputs >= 8
    blocks = Blocks(box, min(PIECE_FLOATS // share.panel_width, 160) // (2 if is_sparse else 1))
    schedule = Schedule(blocks, share.panel_width, keeps_filters, share.parts, share.slices)
    return Choice(cycles, "conv2d_implicit_gemm", schedule)


def _plan_winograd(problem: Problem, which: Pass, share: _Share, tile: int) -> Choice:
    width = _vector_width()
    is_sequence = problem.y.kernel == 1
    tile_height = 1 if is_sequence else tile
    points = (tile_height + problem.y.kernel - 1) * (tile + problem.x.kernel - 1)
    filter_vectors = share.vectors * share.sources * points
    source_vectors = ceil_div(share.sources, width)
    # A span of a row holds as many interleaved tiles as the dilation.
    dilation = problem.x.dilation
    span = tile * dilation
    spans = Box(share.pixels.images, ceil_div(share.pixels.height, tile_height), ceil_div(share.pixels.width, span))
    most = TILE_FLOATS // (points * (source_vectors * width + share.panel_width))
    keeps_filters = filter_vectors * width <= MAX_KEPT_FLOATS and spans.size * dilation > max(most, 2 * MIN_TILES)
    spans = spans.cut((max(most, MIN_TILES) if keeps_filters else MAX_TILES) // dilation)
    row = Sides.of(problem, which).pixels.width
    box = Box(spans.images, spans.height * tile_height, min(spans.width * span, row))
    boxes = _count_boxes(problem, which, share, box)
    tiles = spans.images * spans.height * (box.width // span * dilation + min(box.width % span, dilation))
    groups = ceil_div(problem.groups, share.slices)
    transformed = boxes * tiles * points * (groups * source_vectors + share.vectors)
    repeats = 1 if keeps_filters else boxes
    cycles = share.estimate_products(boxes * max(tiles, 4) * points)
    cycles += TRANSFORM_CYCLES * (transformed + filter_vectors * repeats)
    cycles += MOVE_CYCLES * share.vectors * share.sources * problem.taps * repeats
    depth = (PIECE_FLOATS if keeps_filters else PIECE_FLOATS // 2) // share.panel_width
    schedule = Schedule(Blocks(box, depth), share.panel_width, keeps_filters, share.parts, share.slices)
    return Choice(cycles, f"conv2d_winograd{'_row' * is_sequence}_{tile}_{problem.x.kernel}", schedule)


def _choose_depthwise(problem: Problem, which: Pass) -> Choice:
    x = problem.x
    pixels = Sides.of(problem, which).pixels
    box = pixels.cut(min(ceil_div(pixels.size, problem.threads), MAX_PIXELS))
    parts = min(problem.threads, pixels.pieces(box))
    slices = min(problem.threads // parts, ceil_div(problem.groups, lanes()))
    is_usual = (x.kernel, x.stride) in CHANNELWISE and x.padding == x.kernel // 2 and x.dilation == 1
    name = f"conv2d_channelwise_{x.kernel}_{x.stride}" if is_usual and problem.channels_last else "conv2d_depthwise"
    cycles = problem.output_size * problem.taps / _vector_width() / (parts * slices)
    return Choice(cycles, name, Schedule(Blocks(box, PIECE_FLOATS // lanes()), lanes(), False, parts, slices))
