"""Every algorithm of convolution gives the outputs and gradients that torch gives in float64."""

import functools
import itertools
import mmap

import pytest
import torch
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from manyhands.engine.operators.convolution import algorithms, direct, implicit_gemm, tiled, winograd
from manyhands.engine.operators.convolution.module import Conv2d
from tests.engine.operators.builds import OTHER_BUILDS, use_build
from tests.engine.operators.convolutions import (
    assert_close,
    assert_matches_torch,
    make_layer,
    needs_library,
    plain,
    results,
    threads,
)

pytestmark = needs_library
FORMATS = [torch.contiguous_format, torch.channels_last]


def random_call(name, random):
    """A layer with odd sizes that the algorithm takes, and images for it."""

    def pair(*values):
        return random.choice(values), random.choice(values)

    torch.manual_seed(0)
    kernel, stride, dilation = pair(1, 2, 3, 3, 5), pair(1, 1, 2, 3), pair(1, 1, 2, 3)
    (inputs, outputs), groups, padding = pair(1, 3, 8, 16, 17, 41, 70), random.choice([1, 1, 2, 3]), pair(0, 1, 1, 2, 5)
    if name.startswith("winograd"):
        kernel, stride, dilation = (random.choice(algorithms.load(name).kernels),) * 2, (1, 1), (1, 1)
    elif name == "depthwise":
        inputs, outputs, groups = 1, 1, inputs
    size = [max(1, (k - 1) * d - p + random.randint(1, 19)) for k, d, p in zip(kernel, dilation, padding, strict=True)]
    sizes = inputs * groups, outputs * groups, kernel, stride, padding, dilation, groups
    layer = Conv2d(*sizes, bias=random.random() < 0.5, algorithm=name)
    x = torch.randn(random.randint(1, 3), inputs * groups, *size)
    of_layer, of_images = pair(FORMATS[0], *FORMATS)
    return layer.to(memory_format=of_layer), x.to(memory_format=of_images)


def check_odd_sizes(name, examples):
    @settings(max_examples=examples, derandomize=True, deadline=None, database=None, phases=[Phase.generate])
    @given(st.randoms(use_true_random=True))
    def check(random):
        layer, x = random_call(name, random)
        with threads(random.choice([1, 1, 2])):
            assert_matches_torch(layer, x)

    check()


@pytest.mark.parametrize("examples", [5, pytest.param(60, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", algorithms)
def test_odd_sizes_give_torchs_results(name, examples, monkeypatch):
    monkeypatch.setattr(tiled, "MAX_TILE_FLOATS", 1)
    check_odd_sizes(name, examples)


@pytest.mark.slow
@pytest.mark.parametrize("layout", FORMATS, ids=str)
@pytest.mark.parametrize("shape", [(2, 20, 61, 59), (1, 5, 3, 4500), (37, 18, 7, 7), (2, 530, 9, 9)], ids=str)
@pytest.mark.parametrize("name", algorithms)
def test_images_and_channels_of_many_blocks_give_torchs_results(name, shape, layout):
    with threads(1):
        assert_matches_torch(make_layer(name, shape[1]), torch.randn(shape).to(memory_format=layout))


@pytest.mark.parametrize("name", algorithms)
def test_results_repeat_bit_for_bit(name):
    layer, x = make_layer(name), torch.randn(3, 20, 9, 9)
    with threads(2):
        assert all(map(torch.equal, results(layer, x), results(layer, x)))


@pytest.mark.parametrize("name", algorithms)
def test_nan_reaches_its_outputs_and_no_other_image(name):
    layer, x = make_layer(name), torch.randn(3, 20, 9, 9)
    x[1, 19, 8, 8] = x[1, 0, 0, 0] = torch.nan
    assert layer(x)[plain(layer)(x).isnan()].isnan().all()
    assert layer(x)[::2].isfinite().all()


@pytest.mark.parametrize(
    ("reference", "window"),
    [
        (direct.reference, ((3, 2), (2, 1), (1, 2), (1, 3))),
        (implicit_gemm.reference, ((3, 2), (2, 1), (1, 2), (1, 3))),
        (functools.partial(winograd.reference, tile=2), (3, 1, 1)),
        (functools.partial(winograd.reference, tile=2), (5, 1, 0)),
        (functools.partial(winograd.reference, tile=4), (3, 1, 2)),
    ],
)
def test_the_formulas_in_plain_torch_are_convolutions(reference, window):
    layer, x = Conv2d(4, 6, *window, groups=2, bias=False), torch.randn(2, 4, 9, 10)
    ours = reference(layer.get_problem(x), x.double(), layer.weight.double())
    torch.testing.assert_close(ours, plain(layer).double()(x.double()))


@pytest.mark.parametrize("name", algorithms)
def test_each_algorithm_has_its_name_paper_and_description(name):
    algorithm = algorithms.load(name)
    assert algorithm.name == name
    assert algorithm.paper.title
    assert algorithm.__doc__


@pytest.mark.covering
@pytest.mark.parametrize("layout", FORMATS, ids=str)
@pytest.mark.parametrize("stride", [1, 2])
def test_depthwise_strips_of_every_length_give_torchs_results(stride, layout):
    layer = make_layer("depthwise", 24, stride=stride)
    for place, size in enumerate([(1, 1), (2, 3), (3, 2), (7, 7), (4, 8), (5, 9), (6, 16), (1, 17), (9, 34)]):
        with threads(1 + place % 2):
            assert_matches_torch(layer, torch.randn(1 + place % 3, 24, *size).to(memory_format=layout))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["direct", "implicit_gemm"])
def test_inputs_may_have_more_than_two_to_the_31_numbers(name):
    pages = mmap.mmap(-1, 4 * 33 * 2**26, flags=mmap.MAP_PRIVATE | 0x4000)  # MAP_NORESERVE: few pages are ever touched
    x = torch.frombuffer(pages, dtype=torch.float32).view(33, 4, 4096, 4096)
    x[..., ::2048, ::2048] = used = torch.randn(33, 4, 2, 2)
    layer = Conv2d(4, 5, 1, stride=2048, algorithm=name)
    assert_close([layer(x)], [torch.conv2d(used, layer.weight, layer.bias)])


@pytest.mark.slow
@pytest.mark.extra
@pytest.mark.timeout(600)
@pytest.mark.parametrize("build", OTHER_BUILDS)
def test_the_source_for_other_processors_gives_torchs_results(build, pytestconfig):
    with use_build(build, pytestconfig, "conv/*.cpp"):
        for name in ("direct", "implicit_gemm", "depthwise", "winograd2", "winograd4"):
            check_odd_sizes(name, 25)
        for stride, layout in itertools.product((1, 2), FORMATS):
            test_depthwise_strips_of_every_length_give_torchs_results(stride, layout)
