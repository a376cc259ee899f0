"""Choose the native kernel and block sizes for a convolution pass in a recorded training step, where tensors are
channels-last and calls have no overhead.

Every candidate gets an estimate in cycles of a core with two vector multiply-adds a cycle, and the lowest is taken. The
choice depends on sizes alone, so that results repeat. The constants were fitted on Zen 5 with AVX-512.
"""

import functools
from collections.abc import Iterator
from typing import NamedTuple

from manyhands.engine.operators.convolution.native import ConvBlocking, ConvSchedule, PassShape, get_panel_width
from manyhands.engine.operators.convolution.problem import ConvAxis, ConvPass, ConvProblem, PixelBox, ceil_div

#: Cycles for one vector: of a point in Winograd's transforms, and of weights or pixels that are moved.
TRANSFORM_CYCLES = 3.0
MOVE_CYCLES = 4.0
#: The fraction of the peak that a product reaches, by the vectors in its panel.
PANEL_EFFICIENCY = {1: 0.7, 2: 0.9, 3: 0.92, 4: 0.92}
#: The time to load and store a sum, in units of the time of one of its terms.
SUM_OVERHEAD = 3
#: Floats in the transformed tiles of a box, and in the filters that a job keeps: they share the L2 cache.
TILE_FLOATS = 80_000
MAX_KEPT_FLOATS = 700_000
#: Tiles in a box: enough to pay for reading kept filters, or else for transforming them anew.
MIN_TILES = 32
MAX_TILES = 128
#: Floats in the part of a panel that stays in the L1 cache.
L1_PANEL_FLOATS = 4096
MAX_DEPTH = 160
#: For the implicit product: numbers in the sources and targets of a box, and the limits of its pixels.
BOX_FLOATS = 32_768
MIN_PIXELS = 256
MAX_PIXELS = 1024
#: The outputs of a tile, by the kernel's size and stride for images, and by its size for sequences.
IMAGE_TILES = {(3, 1): (2, 4), (5, 1): (2,), (3, 2): (4,)}
#: Tiles of eight points round too much for gradients, whose small elements Adam magnifies.
FORWARD_TILES = IMAGE_TILES | {(5, 1): (2, 4)}
SEQUENCE_TILES = {2: (5,), 3: (4,), 4: (3,), 5: (2,)}
#: A strided tile has more points than its filters.
STRIDED_FILTER_POINTS = 36
#: Transformed filters are shared if `MIN_SHARING_PARTS` parts need the same ones, of at most `MAX_SHARED_FLOATS`.
MIN_SHARING_PARTS, MAX_SHARED_FLOATS = 4, 2**20
#: Cycles for one vector that another core has written.
SHARED_CYCLES = 2.0
#: The widths and strides that ``native/conv/channelwise.cpp`` is compiled for.
CHANNELWISE_KERNELS = frozenset({(3, 1), (3, 2), (5, 1), (5, 2), (7, 1)})


class KernelChoice(NamedTuple):
    """A native convolution kernel, with its estimated CPU cycles and its division into blocks and thread jobs."""

    cycles: float
    name: str
    schedule: ConvSchedule


class _JobShape(NamedTuple):
    """One thread's share of a convolution whose pixels are split into ``parts`` and whose channels into ``slices``."""

    which: ConvPass
    all_pixels: PixelBox
    parts: int
    slices: int
    sources: int
    panels: int
    panel_width: int

    @property
    def pixels(self) -> PixelBox:
        return self.all_pixels.split_evenly(ceil_div(self.all_pixels.size, self.parts))

    @property
    def vectors(self) -> int:
        return self.panels * self.panel_width // _vector_width()

    def estimate_products(self, terms: float) -> float:
        """Estimate the CPU cycles for ``terms`` multiply-adds per pair of input and output channels."""
        return terms * self.sources * self.vectors / 2 / PANEL_EFFICIENCY[self.panel_width // _vector_width()]

    def estimate_reduction(self, problem: ConvProblem) -> float:
        """Estimate the CPU cycles for summing the partial weight gradients of all threads."""
        copies = self.parts - 1 if self.which is ConvPass.WEIGHT_GRADIENT else 0
        return 4 * MOVE_CYCLES * copies * problem.weight_size / _vector_width() / max(problem.threads, 2)

    def count_boxes(self, box: PixelBox) -> int:
        """Count the pixel blocks of size ``box`` that the busiest thread computes."""
        return ceil_div(self.all_pixels.count_tiles(box), self.parts)

    def make_schedule(self, blocks: ConvBlocking, keeps_filters: bool) -> ConvSchedule:
        """Combine this split among threads with the given block sizes into a `ConvSchedule`."""
        parts = min(self.parts, self.all_pixels.count_tiles(blocks.box))
        return ConvSchedule(blocks, self.panel_width, keeps_filters, parts, self.slices)


@functools.lru_cache(maxsize=4096)
def choose_kernel(problem: ConvProblem, which: ConvPass) -> KernelChoice:
    """Return the native kernel and schedule with the lowest estimated cost for a convolution pass."""
    if problem.groups > 1 and problem.inputs == problem.outputs == 1:
        return _choose_depthwise(problem, which)
    return min(list_choices(problem, which), key=lambda choice: choice.cycles)


@functools.lru_cache(maxsize=4096)
def choose_plain_kernel(problem: ConvProblem, which: ConvPass) -> KernelChoice:
    """Return the best choice that sums each window on its own, for a convolution that is not depthwise."""
    return min(choice for choice in list_choices(problem, which) if choice.name == "conv2d_implicit_gemm")


def list_choices(problem: ConvProblem, which: ConvPass) -> Iterator[KernelChoice]:
    """Yield every candidate kernel and schedule for a pass of a convolution that is not depthwise."""
    pixels = PassShape.from_problem(problem, which).pixels
    is_strided = problem.x.stride > 1
    for job in _list_shares(problem, which, pixels):
        yield _plan_implicit(problem, job, by_taps=False)
        # The weights' gradient sums over runs of pixels, which are long only in sequences.
        if job.sources >= _vector_width() and (which is not ConvPass.WEIGHT_GRADIENT or pixels.height == 1):
            yield _plan_implicit(problem, job, by_taps=True)
        if which is not ConvPass.INPUT_GRADIENT or not is_strided:
            yield from (_plan_winograd(problem, job, tile, scatters=False) for tile in _list_tiles(problem, which))
    if which is ConvPass.INPUT_GRADIENT and problem.y.kernel > 1 and _tiles_cover_inputs(problem):
        for job in _list_shares(problem, which, problem.output_pixels, max_parts=problem.batch):
            yield from (_plan_winograd(problem, job, tile, scatters=True) for tile in _list_tiles(problem, which))


def _vector_width() -> int:
    return get_panel_width() // 2


def _list_shares(
    problem: ConvProblem, which: ConvPass, pixels: PixelBox, max_parts: int | None = None
) -> Iterator[_JobShape]:
    sources, targets, _ = PassShape.from_problem(problem, which)
    width = _vector_width()
    for vectors in range(1, min(4 if width == 16 else 3, ceil_div(targets, width)) + 1):
        panels = problem.groups * ceil_div(targets, vectors * width)
        for slices in range(1, min(problem.threads, panels) + 1):
            parts = problem.threads // slices
            if problem.threads // parts == slices or slices == panels:
                parts = min(parts, max_parts or parts)
                yield _JobShape(which, pixels, parts, slices, sources, ceil_div(panels, slices), vectors * width)


def _list_tiles(problem: ConvProblem, which: ConvPass) -> tuple[int, ...]:
    y, x = problem.y, problem.x
    if y.kernel == 1:
        return SEQUENCE_TILES.get(x.kernel, ()) if y.stride == x.stride == 1 else ()
    is_square = (y.kernel, y.stride) == (x.kernel, x.stride) and y.dilation == x.dilation == 1
    tiles = FORWARD_TILES if which is ConvPass.FORWARD else IMAGE_TILES
    return tiles.get((x.kernel, x.stride), ()) if is_square else ()


def _tiles_cover_inputs(problem: ConvProblem) -> bool:
    return all(axis.input_extent(axis.output) - axis.padding >= axis.input for axis in (problem.y, problem.x))


def _count_products(axis: ConvAxis) -> int:
    """Count the pairs of an output position and a kernel position that read the image rather than its padding."""
    count = 0
    for tap in range(axis.kernel):
        shift = tap * axis.dilation - axis.padding
        end = min(axis.output, ceil_div(axis.input - shift, axis.stride))
        count += max(0, end - max(0, ceil_div(-shift, axis.stride)))
    return count


def _plan_implicit(problem: ConvProblem, job: _JobShape, *, by_taps: bool) -> KernelChoice:
    width = _vector_width()
    strides = problem.y.stride * problem.x.stride
    is_backward = job.which is ConvPass.INPUT_GRADIENT
    staged = job.sources * (1 / strides if is_backward else min(strides, problem.taps))
    min_pixels = MIN_PIXELS * (min(strides, 4) if is_backward else 1)
    box = job.pixels.split_evenly(min(max(int(BOX_FLOATS / (staged + job.panel_width)), min_pixels), MAX_PIXELS))
    boxes = job.count_boxes(box)
    filter_vectors = job.vectors * job.sources * problem.taps
    keeps_filters = boxes > 1 and filter_vectors * width <= MAX_KEPT_FLOATS
    moved = boxes * box.size * (staged / width + job.vectors) + filter_vectors * (1 if keeps_filters else boxes)
    depth = min(L1_PANEL_FLOATS // job.panel_width, MAX_DEPTH)
    if by_taps:
        inside = problem.batch * _count_products(problem.y) * _count_products(problem.x)
        taps = inside / job.all_pixels.size * (1 + SUM_OVERHEAD / min(depth, job.sources))
    else:
        taps = problem.taps / (strides if is_backward else 1)
        if is_backward and strides > 1:  # the filters are sorted by phase
            moved += 2 * filter_vectors * boxes
    if job.which is ConvPass.WEIGHT_GRADIENT and min(problem.x.stride, problem.x.kernel) > 1 and problem.inputs >= 8:
        depth //= 2  # a sum over every second pixel uses only every second set of the L1 cache
    cycles = job.estimate_products(boxes * box.size * taps) + MOVE_CYCLES * moved
    schedule = job.make_schedule(ConvBlocking(box, depth), keeps_filters)._replace(by_taps=by_taps)
    return KernelChoice(cycles + job.estimate_reduction(problem), "conv2d_implicit_gemm", schedule)


def _plan_winograd(problem: ConvProblem, job: _JobShape, tile: int, *, scatters: bool) -> KernelChoice:
    width = _vector_width()
    y = problem.y
    x = problem.x
    pixels = job.pixels
    kind = "_row" if y.kernel == 1 else "_strided" if x.stride > 1 else ""
    tile_height = 1 if y.kernel == 1 else tile
    points = ((tile_height - 1) * y.stride + y.kernel) * ((tile - 1) * x.stride + x.kernel)
    filter_points = STRIDED_FILTER_POINTS if kind == "_strided" else points
    filter_vectors = job.vectors * job.sources * filter_points
    source_vectors = ceil_div(job.sources, width)
    # A span of a row holds as many interleaved tiles as the dilation.
    span = tile * x.dilation
    spans = PixelBox(pixels.images, ceil_div(pixels.height, tile_height), ceil_div(pixels.width, span))
    max_tiles = TILE_FLOATS // (points * (source_vectors * width + job.panel_width))
    keeps_filters = filter_vectors * width <= MAX_KEPT_FLOATS and spans.size * x.dilation > max(
        max_tiles, 2 * MIN_TILES
    )
    spans = spans.split_evenly((max(max_tiles, MIN_TILES) if keeps_filters else MAX_TILES) // x.dilation)
    box = PixelBox(spans.images, spans.height * tile_height, min(spans.width * span, job.all_pixels.width))
    boxes = job.count_boxes(box)
    tiles = spans.images * spans.height * (box.width // span * x.dilation + min(box.width % span, x.dilation))
    groups = ceil_div(problem.groups, job.slices)
    transformed = boxes * tiles * points * (groups * source_vectors * (1 if problem.channels_last else 3) + job.vectors)
    repeats: float = 1 if keeps_filters else boxes
    cycles = job.estimate_products(boxes * max(tiles, 4) * points * (1 + SUM_OVERHEAD / job.sources))
    all_panels = ceil_div(PassShape.from_problem(problem, job.which).targets, job.panel_width) * problem.groups
    shared = all_panels * filter_points * (job.sources * job.panel_width + 16)
    is_full = PassShape.from_problem(problem, job.which).targets % job.panel_width == 0
    is_repeated = job.parts >= MIN_SHARING_PARTS and job.which is not ConvPass.WEIGHT_GRADIENT
    if shared := shared * (is_full and is_repeated and shared <= MAX_SHARED_FLOATS):
        keeps_filters, repeats = True, 1 / job.parts
        cycles += SHARED_CYCLES * filter_vectors
    cycles += TRANSFORM_CYCLES * (transformed * (1.1 if scatters else 1) + filter_vectors * repeats)
    cycles += MOVE_CYCLES * job.vectors * job.sources * problem.taps * repeats
    depth = (L1_PANEL_FLOATS if keeps_filters else L1_PANEL_FLOATS // 2) // job.panel_width
    schedule = job.make_schedule(ConvBlocking(box, depth), keeps_filters)._replace(
        scatters=scatters, shared_floats=shared
    )
    return KernelChoice(cycles + job.estimate_reduction(problem), f"conv2d_winograd{kind}_{tile}_{x.kernel}", schedule)


def _choose_depthwise(problem: ConvProblem, which: ConvPass) -> KernelChoice:
    x = problem.x
    pixels = PassShape.from_problem(problem, which).pixels
    box = pixels.split_evenly(min(ceil_div(pixels.size, problem.threads), MAX_PIXELS))
    parts = min(problem.threads, pixels.count_tiles(box))
    slices = min(problem.threads // parts, ceil_div(problem.groups, get_panel_width()))
    is_usual = (x.kernel, x.stride) in CHANNELWISE_KERNELS and x.padding == x.kernel // 2 and x.dilation == 1
    name = f"conv2d_channelwise_{x.kernel}_{x.stride}" if is_usual and problem.channels_last else "conv2d_depthwise"
    cycles = problem.output_size * problem.taps / _vector_width() / (parts * slices)
    return KernelChoice(
        cycles,
        name,
        ConvSchedule(ConvBlocking(box, L1_PANEL_FLOATS // get_panel_width()), get_panel_width(), False, parts, slices),
    )
