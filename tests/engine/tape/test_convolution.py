"""Convolutions in programs give the results and gradients of float64."""

import functools

import pytest
import torch
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from manyhands.engine.operators.convolution import scheduling
from manyhands.engine.tape.ir.instructions import Kernel
from manyhands.engine.tape.lower.rules import convolution, patches
from tests.engine.tape.programs import Recorded, assert_lowered, needs_library

pytestmark = needs_library

#: Winograd's transforms with six points round about five times as much as a plain sum.
TOLERANCE = 2e-5
FUNCTIONS = {(3, False): F.conv1d, (4, False): F.conv2d, (3, True): F.conv_transpose1d, (4, True): F.conv_transpose2d}


def build_layer(x_shape, weight_shape, *, transposed=False, **options):
    torch.manual_seed(0)
    outputs = weight_shape[1] * options.get("groups", 1) if transposed else weight_shape[0]
    tensors = [torch.randn(shape) for shape in (x_shape, weight_shape, outputs)]
    function = functools.partial(FUNCTIONS[len(x_shape), transposed], **options)
    return function, [x.requires_grad_() for x in tensors]


LAYERS = {
    "first": ((5, 3, 20, 20), (16, 3, 3, 3), {"padding": 1}),
    "stem": ((2, 3, 30, 30), (64, 3, 7, 7), {"padding": 3, "stride": 2}),
    "one channel": ((5, 1, 28, 28), (6, 1, 5, 5), {}),
    "narrow": ((9, 16, 18, 18), (16, 16, 3, 3), {"padding": 1}),
    "strided": ((9, 16, 15, 16), (32, 16, 3, 3), {"padding": 1, "stride": 2}),
    "small maps": ((4, 80, 2, 2), (144, 80, 3, 3), {"padding": 1}),
    "one pixel": ((4, 40, 1, 1), (24, 40, 3, 3), {"padding": 1}),
    "to one pixel": ((4, 40, 2, 2), (24, 40, 3, 3), {"padding": 1, "stride": 2}),
    "pointwise": ((4, 24, 7, 7), (40, 24, 1, 1), {}),
    "shortcut": ((4, 32, 8, 8), (64, 32, 1, 1), {"stride": 2}),
    "groups": ((4, 40, 9, 9), (48, 10, 3, 3), {"padding": 1, "groups": 4}),
    "dilated": ((2, 20, 12, 12), (20, 20, 3, 3), {"padding": 2, "dilation": 2}),
    "depthwise, dilated": ((4, 40, 15, 15), (40, 1, 3, 3), {"padding": 2, "dilation": 2, "groups": 40}),
    "depthwise sequence": ((4, 40, 1100), (40, 1, 5), {"padding": 2, "groups": 40}),
    "causal": ((7, 32, 70), (48, 32, 7), {"padding": 96, "dilation": 16}),
    "transposed": ((3, 24, 5, 5), (24, 16, 4, 4), {"transposed": True, "stride": 2, "padding": 1}),
    "transposed, padded": ((3, 24, 9), (24, 5, 3), {"transposed": True, "stride": 2, "output_padding": 1}),
    **{
        f"depthwise {size} by {stride}": (
            (5, 44, 21, 22),
            (44, 1, size, size),
            {"padding": size // 2, "stride": stride, "groups": 44},
        )
        for size, stride in sorted(scheduling.CHANNELWISE_KERNELS)
    },
}


@pytest.mark.parametrize("name", LAYERS)
def test_layer_matches_float64(name):
    x_shape, weight_shape, options = LAYERS[name]
    function, tensors = build_layer(x_shape, weight_shape, **options)
    assert_lowered(function, *tensors, tolerance=TOLERANCE)


def force_choice(patch, pick):
    """Let ``pick`` take one of all choices, and divide even the smallest layer among threads."""
    usual = scheduling.choose_kernel

    def choose(problem, which):
        if problem.groups > 1 and problem.inputs == problem.outputs == 1:
            return usual(problem, which)
        return pick(list(scheduling.list_choices(problem, which)))

    patch.setattr(scheduling, "choose_kernel", choose)
    patch.setattr(convolution, "MIN_PARALLEL_FLOPS", 0)


@pytest.mark.parametrize("keeps_filters", [False, True])
@pytest.mark.parametrize(
    ("name", "x_shape", "options"),
    [
        *((f"winograd_{tile}", (5, 70, 13, 14), {}) for tile in ("2_3", "4_3", "2_5", "4_5")),
        ("winograd_strided_4_3", (3, 70, 37, 50), {"stride": 2}),
        *((f"winograd_row_{tile}", (5, 70, 203), {"dilation": 3}) for tile in ("5_2", "4_3", "3_4", "2_5")),
    ],
)
def test_winograd_matches_float64(monkeypatch, name, x_shape, options, keeps_filters):
    def pick(choices):
        named = [choice for choice in choices if choice.name == f"conv2d_{name}"]
        named = named or choices * (name == "winograd_4_5")  # which serves only the forward pass
        choice = min(named, key=lambda choice: (choice.schedule.scatters != keeps_filters, choice.cycles))
        return choice._replace(schedule=choice.schedule._replace(keeps_filters=keeps_filters))

    force_choice(monkeypatch, pick)
    kernel = (int(name[-1]),) * (len(x_shape) - 2)
    function, tensors = build_layer(x_shape, (72, 70, *kernel), padding=1, **options)
    assert_lowered(function, *tensors, tolerance=TOLERANCE, threads=(2,))


@st.composite
def draw_layer(draw):
    dims = draw(st.sampled_from([1, 2]))

    def draw_sizes(*values):
        first = draw(st.sampled_from(values))
        return (first,) * dims if draw(st.integers(0, 2)) else (first, draw(st.sampled_from(values)))[:dims]

    groups = draw(st.sampled_from([1, 1, 1, 2, 17]))
    channels = st.sampled_from([1, 1, 1, 2] if groups == 17 else [1, 3, 8, 16, 33, 64])
    inputs, outputs = draw(channels), draw(channels)
    size, kernel = draw_sizes(1, 2, 5, 8, 13, 30), draw_sizes(1, 2, 3, 3, 4, 5)
    stride, padding, dilation = draw_sizes(1, 1, 1, 2, 3), draw_sizes(0, 1, 1, 2, 7), draw_sizes(1, 1, 1, 2, 5)
    options = {"stride": stride, "padding": padding, "dilation": dilation, "groups": groups}
    axes = list(zip(size, kernel, stride, padding, dilation, strict=True))
    x_shape = (draw(st.sampled_from([1, 2, 5])), groups * inputs, *size)
    if draw(st.integers(0, 3)):
        assume(all(n + 2 * p > d * (k - 1) for n, k, _, p, d in axes))
        return build_layer(x_shape, (groups * outputs, inputs, *kernel), **options)
    assume(all((n - 1) * s + d * (k - 1) >= 2 * p for n, k, s, p, d in axes))
    extra = tuple(draw(st.integers(0, max(s, d) - 1)) for _, _, s, _, d in axes)
    return build_layer(x_shape, (groups * inputs, outputs, *kernel), transposed=True, output_padding=extra, **options)


def restride(x, kind):
    if kind == "last":
        return x.movedim(1, -1).contiguous().movedim(-1, 1)
    if kind == "gaps":
        return restride(torch.cat([torch.cat([x, x], 1)] * 2, -1), "last")[:, 1 : 1 + x.shape[1], ..., ::2]
    return x[:1].expand(x.shape) if kind == "expanded" else x


STRIDES = st.sampled_from(["contiguous", "last", "gaps", "expanded"])


def check_random_layer(layer, strides, index, threads):
    function, (x, weight, bias) = layer
    x, weight = (restride(t.detach(), kind).requires_grad_() for t, kind in zip((x, weight), strides, strict=True))
    with pytest.MonkeyPatch.context() as patch, torch.backends.mkldnn.flags(enabled=False, allow_tf32=None):
        force_choice(patch, lambda choices: choices[index % len(choices)])
        # A sum of few terms may cancel, so that its rounding is large beside the largest result.
        assert_lowered(function, x, weight, bias, tolerance=1e-4, threads=(threads,))


RANDOM_LAYERS = given(draw_layer(), st.tuples(STRIDES, STRIDES), st.integers(0, 50), st.integers(1, 4))


@settings(max_examples=40, derandomize=True, deadline=None)
@RANDOM_LAYERS
def test_every_schedule_matches_float64(layer, strides, index, threads):
    check_random_layer(layer, strides, index, threads)


@pytest.mark.extra
@pytest.mark.slow
@pytest.mark.timeout(300)
@settings(max_examples=500, derandomize=True, deadline=None)
@RANDOM_LAYERS
def test_every_schedule_matches_float64_on_many_layers(layer, strides, index, threads):
    check_random_layer(layer, strides, index, threads)


@pytest.mark.parametrize("name", ["narrow", "strided", "causal", "depthwise 3 by 2"])
def test_nan_reaches_its_own_image_only(name):
    x_shape, weight_shape, options = LAYERS[name]
    function, tensors = build_layer(x_shape, weight_shape, **options)
    tensors[0].detach()[1, 2, 3] = torch.nan
    y = Recorded(function, tensors)(*tensors)[0]
    assert y[function(*tensors).isnan()].isnan().all()
    assert y.isnan().flatten(1).any(1).nonzero().tolist() == [[1]]


@pytest.mark.parametrize(("kernel", "dilation", "stride"), [(3, 4, 1), (7, 16, 1), (3, 2, 2), (1, 1, 1)])
def test_outputs_that_are_sliced_off_are_not_computed(kernel, dilation, stride):
    options = {"padding": (kernel - 1) * dilation, "dilation": dilation, "stride": stride}
    function, tensors = build_layer((4, 32, 50), (32, 32, kernel), **options)

    def chomp(*tensors):
        return function(*tensors)[:, :, :20].contiguous().tanh()

    assert_lowered(chomp, *tensors, tolerance=TOLERANCE * 10)  # tanh's slope changes with the rounding of large sums
    code = Recorded(chomp, tensors).program.code
    assert sum(x.flops for x in code if isinstance(x, Kernel)) == 3 * 2 * (4 * 32 * 20) * (32 * kernel)


def slice_after_change(y, x):
    x.detach().data.mul_(2)
    return y.detach()[..., :20].contiguous()


@pytest.mark.parametrize(
    "take",
    [
        lambda y, x: y[..., 3:20].contiguous(),
        lambda y, x: y[..., :20:2].contiguous(),
        lambda y, x: y[:2, :8, :20].contiguous(),
        lambda y, x: y.mul_(2)[..., :20].contiguous(),
        lambda y, x: (y[..., :20].contiguous(), y * 2),
        slice_after_change,
    ],
)
def test_other_slices_of_the_outputs_match_float64(take):
    function, tensors = build_layer((4, 16, 50), (16, 16, 3), padding=4, dilation=2)
    assert_lowered(lambda x, *others: take(function(x, *others), x), *tensors, tolerance=TOLERANCE, threads=(1,))


def test_flops_follow_the_definition():
    x_shape, weight_shape, options = LAYERS["narrow"]
    code = Recorded(*build_layer(x_shape, weight_shape, **options)).program.code
    assert sum(x.flops for x in code if isinstance(x, Kernel)) == 3 * 2 * (9 * 16 * 18 * 18) * (16 * 3 * 3)


def test_other_convolutions_stay_in_torch():
    x, grouped = torch.randn(2, 4, 4, 4, 4, requires_grad=True), lambda x, weight: F.conv3d(x, weight, groups=2)
    assert_lowered(grouped, x, torch.randn(2, 2, 2, 2, 2), by_torch=["convolution", "convolution_backward"])
    assert_lowered(
        F.conv2d, torch.randn(2, 3, 4, 4).double(), torch.randn(2, 3, 2, 2).double(), by_torch=["convolution"]
    )


@pytest.mark.wide
def test_strided_layers_as_products_equal_float64(monkeypatch):
    for limit in ("MIN_OUTPUTS", "MIN_INPUTS", "MIN_PIXELS"):
        monkeypatch.setattr(patches, limit, 1)

    def pairs(low, high):
        return st.tuples(st.integers(low, high), st.integers(low, high))

    @settings(max_examples=25, derandomize=True, deadline=None, database=None)
    @given(pairs(2, 20), pairs(6, 11), pairs(1, 3), pairs(2, 3), pairs(0, 2), st.booleans())
    def check(channels, sides, kernel, stride, padding, transposed):
        shapes = (3, channels[not transposed], *sides), (*channels, *kernel)
        function, tensors = build_layer(*shapes, transposed=transposed, stride=stride, padding=padding)
        assert not any(x.name.startswith("conv") for x in Recorded(function, tensors).program.code)
        assert_lowered(function, *tensors, threads=(1, 3, 16))

    check()
