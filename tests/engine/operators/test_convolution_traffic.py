"""The traffic that an algorithm of convolution states, against its loops replayed on a simulated cache.

The replays take their blocks from the algorithms. To be quick they touch a panel's lanes or a row at once. All layers
here have kernels of 3×3, stride 1 and no padding. BLAS and the FFT are replayed as the models assume them.
"""

from collections import OrderedDict
from itertools import product
from math import isqrt

import pytest
import torch

from manyhands.engine.operators.convolution import algorithms, fft, tiled
from manyhands.engine.operators.convolution.algorithm import get_conv_algorithm
from manyhands.engine.operators.convolution.module import Conv2d
from manyhands.engine.operators.convolution.native import get_panel_width
from manyhands.engine.operators.convolution.problem import ConvPass, ceil_div
from tests.engine.operators.convolutions import needs_library

pytestmark = needs_library
TAPS = list(product(range(3), repeat=2))


class Cache:
    """Drops what was used least recently, and counts the numbers that it misses."""

    def __init__(self, size):
        self.free, self.held, self.missed = size, OrderedDict(), 0

    def touch(self, size, *keys):
        for key in keys:
            if key in self.held:
                self.held.move_to_end(key)
                continue
            self.held[key] = size
            self.missed += size
            self.free -= size
            while self.free < 0:
                self.free += self.held.popitem(last=False)[1]


def pieces(items, size):
    items = list(items)
    return [items[first : first + size] for first in range(0, len(items), size)]


def boxes(problem, box):
    """The pixels of each box and of its window, each with its place in a copy."""
    for n, rows, columns in product(*map(pieces, map(range, problem.output_pixels), box)):
        window = product(n, range(rows[0], rows[-1] + 3), range(columns[0], columns[-1] + 3))
        yield ({pixel: i for i, pixel in enumerate(pixels)} for pixels in (product(n, rows, columns), window))


def panels(problem):
    return get_panel_width(), range(problem.inputs // get_panel_width()), range(problem.outputs // get_panel_width())


def replay_direct(algorithm, problem, touch):
    (box, depth), (L, sources, targets) = (
        algorithm.choose_blocking(problem, ConvPass.FORWARD, problem.output_pixels),
        panels(problem),
    )
    for pixels, _ in boxes(problem, box):
        for k in targets:
            for piece, (r, s) in product(pieces(sources, depth // L), TAPS):
                touch(L * L, *(("w", k, c, r, s) for c in piece))
                for (n, y, x), i in pixels.items():
                    touch(L * L * len(piece), "weights")
                    touch(L, *(("x", c, n, y + r, x + s) for c in piece), ("sums", i))
            for pixel, i in pixels.items():
                touch(L, ("sums", i), ("y", k, pixel))


def replay_implicit_gemm(algorithm, problem, touch):
    (box, depth), (L, sources, targets) = (
        algorithm.choose_blocking(problem, ConvPass.FORWARD, problem.output_pixels),
        panels(problem),
    )
    patch = list(product(sources, TAPS))
    for pixels, window in boxes(problem, box):
        for c, (pixel, i) in product(sources, window.items()):
            touch(L, ("x", c, pixel), ("staged", c, i))
        for k in targets:
            for term in patch:
                touch(L * L, ("w", k, term), ("weights", term))
            for piece in pieces(patch, ceil_div(len(patch), ceil_div(problem.patch, depth))):
                for (n, y, x), i in pixels.items():
                    touch(L * L, *(("weights", term) for term in piece))
                    touch(L, *(("staged", c, window[n, y + r, x + s]) for c, (r, s) in piece), ("sums", i))
            for pixel, i in pixels.items():
                touch(L, ("sums", i), ("y", k, pixel))


def replay_depthwise(algorithm, problem, touch):
    L = get_panel_width()
    for pixels, window in boxes(
        problem, algorithm.choose_blocking(problem, ConvPass.FORWARD, problem.output_pixels).box
    ):
        for c in range(problem.groups // L):
            for pixel, i in window.items():
                touch(L, ("x", c, pixel), ("staged", i))
            touch(9 * L, ("w", c), "weights")
            for (n, y, x), i in pixels.items():
                touch(L, *(("staged", window[n, y + r, x + s]) for r, s in TAPS), ("sums", i))
            for pixel, i in pixels.items():
                touch(L, ("sums", i), ("y", c, pixel))


def replay_winograd(algorithm, problem, touch):
    (box, depth), (L, sources, targets) = (
        algorithm.choose_blocking(problem, ConvPass.FORWARD, problem.output_pixels),
        panels(problem),
    )
    m = algorithm.tile
    points, an_image = list(product(range(m + 2), repeat=2)), problem.input_window(box).size // box.images
    for pixels, window in boxes(problem, box):
        tiles = list(enumerate((n, y, x) for n, y, x in pixels if y % m == x % m == 0))
        for c in sources:
            for pixel, i in window.items():
                touch(L, ("x", c, pixel), ("staged", i % an_image))
            for (t, (n, y, x)), (u, v) in product(tiles, points):
                touch(L, ("staged", window[n, y + u, x + v] % an_image), ("sources", (u, v), c, t))
        for k in targets:
            for piece in pieces(sources, depth // L):
                for c in piece:
                    touch(9 * L * L, ("w", k, c), "weights")
                    touch(L * L, *(("kernels", point, c - piece[0]) for point in points))
                for point, (t, _) in product(points, tiles):
                    touch(L * L, *(("kernels", point, c - piece[0]) for c in piece))
                    touch(L, *(("sources", point, c, t) for c in piece), ("sums", point, t))
            for t, _ in tiles:
                touch(L, *(("sums", point, t) for point in points))
                touch(L, *(("staged", (t * m * m + i) % an_image) for i in range(m * m)))
            for pixel, i in pixels.items():
                touch(L, ("staged", i % an_image), ("y", k, pixel))


def replay_unrolled(algorithm, problem, touch):
    L, sources, targets = panels(problem)
    patch, side = list(product(sources, TAPS)), isqrt(touch.__self__.free // 3)
    for pixels, window in boxes(problem, algorithm.choose_box(problem)):
        touch(L, *(("window", c, i) for c in sources for i in window.values()))
        for c, (pixel, i) in product(sources, window.items()):
            touch(L, ("x", c, pixel), ("window", c, i))
        for (c, (r, s)), ((n, y, x), i) in product(patch, pixels.items()):
            touch(L, ("window", c, window[n, y + r, x + s]), ("columns", (c, (r, s)), i))
        for columns, rows, term in product(pieces(pixels.values(), side), pieces(targets, side // L), patch):
            touch(L * L, *(("w", k, term) for k in rows))
            touch(L, *(("columns", term, i) for i in columns), *(("sums", k, i) for k in rows for i in columns))
        for k, (pixel, i) in product(targets, pixels.items()):
            touch(L, ("sums", k, i), ("y", k, pixel))


def replay_fft(algorithm, problem, touch):
    def sweep(*arrays):
        for part, (name, size) in product(range(500), arrays):
            touch(size / 500, (name, part))

    def transform(planes, size, name):
        sweep(((name, "canvas"), size))
        sweep(planes, ((name, "canvas"), size))
        sweep(((name, "canvas"), size), ((name, "by plane"), size))
        sweep(((name, "by plane"), size), (name, size))

    (x, w, y), rounds = fft._count_spectrum_floats(problem), problem.outputs // fft.CHANNELS_PER_CHUNK
    transform(("x", problem.input_size), x, "X")
    for k in range(rounds):
        transform((("w", k), problem.weight_size / rounds), w, "W")
        sweep(("W", w))
        sweep(("X", x), ("W", w), (0, y))
        for stage in range(3):
            sweep((stage, y), (stage + 1, y))
        sweep((3, y), (("y", k), problem.output_size / rounds))


REPLAYS = {
    "direct": replay_direct,
    "im2col": replay_unrolled,
    "tiled": replay_unrolled,
    "implicit_gemm": replay_implicit_gemm,
    "depthwise": replay_depthwise,
    "fft": replay_fft,
    "winograd2": replay_winograd,
    "winograd4": replay_winograd,
}


@pytest.mark.slow
@pytest.mark.parametrize("cache_B", [2**15, 2**17, 2**19, 2**21, 2**26])
@pytest.mark.parametrize(("batch", "channels", "side"), [(2, 64, 34), (4, 128, 10)])
@pytest.mark.parametrize("name", REPLAYS)
def test_the_stated_traffic_is_near_the_simulated(name, batch, channels, side, cache_B, monkeypatch):
    if get_panel_width() != 16:
        pytest.skip("the sizes are chosen for panels of 16 lanes")
    monkeypatch.setattr(tiled, "MAX_TILE_FLOATS", 1)
    layer = Conv2d(channels, channels, 3, groups=channels if name == "depthwise" else 1)
    x, cache = torch.empty(batch, channels, side, side), Cache(cache_B // 4)
    REPLAYS[name](get_conv_algorithm(name), layer.get_problem(x), cache.touch)
    bound_B, stated_B = layer.traffic_B(name, cache_B, x)
    assert bound_B <= min(stated_B, 4 * cache.missed)
    # The model takes a loop to fit the cache or not; in fact a part of it may.
    assert 1 / 1.5 <= stated_B / (4 * cache.missed) <= 1.5


@pytest.mark.parametrize("size", [3, 8, 30, 1000])
def test_no_order_of_the_products_moves_less_than_the_bound(size):
    bound_B, _ = Conv2d(4, 4, 3).traffic_B("torch", 4 * size, torch.empty(1, 4, 6, 6))
    terms = list(product(*map(range, (4, 4, 4, 4, 3, 3))))
    for order in (lambda t: t, lambda t: t[::-1], lambda t: [i // 2 for i in t]):
        cache = Cache(size)
        for k, c, y, x, r, s in sorted(terms, key=order):
            cache.touch(1, ("x", c, y + r, x + s), ("w", k, c, r, s), ("y", k, y, x))
        assert bound_B <= 4 * cache.missed
    assert size < 1000 or bound_B == 4 * cache.missed


def test_bound_counts_only_the_inputs_that_a_stride_reads():
    layer = Conv2d(4, 6, 1, stride=2)
    assert layer.traffic_B("torch", 2**20, torch.empty(1, 4, 8, 8)) == (4 * (16 * 4 + 24 + 16 * 6), None)


@pytest.mark.parametrize("sizes", [(64, 64, 3, 1, 1), (3, 8, 7, 2, 3), (256, 512, 1, 2), (32, 32, 3, 1, 1, 1, 32)])
def test_traffic_is_above_the_bound_and_falls_as_the_cache_grows(sizes):
    layer, x = Conv2d(*sizes), torch.empty(8, sizes[0], 28, 28)
    for name in (name for name in algorithms if layer.supports(name, x)):
        bounds, stated = zip(*(layer.traffic_B(name, 2**power, x) for power in range(15, 28)), strict=True)
        assert all(a <= b for a, b in zip(bounds, stated, strict=True))
        assert list(stated) == sorted(stated, reverse=True)
