"""A convolution that is joined with the max pooling behind it gives the results and gradients of float64."""

import pytest
import torch
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from manyhands.engine.tape.backends import choose_backend
from manyhands.engine.tape.ir.instructions import Kernel
from manyhands.engine.tape.ir.sizes import SizeSpace
from manyhands.engine.tape.lower.rules import convolution, pooled
from manyhands.engine.tape.trace.symbolic import SymbolicRecorder
from tests.engine.tape import other_sizes
from tests.engine.tape.programs import Recorded, assert_lowered, differentiate, needs_library
from tests.engine.tape.test_convolution import STRIDES, restride

pytestmark = needs_library

ORDERS = {
    "relu first": lambda y, pool: pool(y.relu()),
    "relu in place": lambda y, pool: pool(y.relu_()),
    "relu last": lambda y, pool: pool(y).relu(),
    "no relu": lambda y, pool: pool(y),
}


def build_block(x_shape, weight_shape, order="relu first", pooling=None, **options):
    """Small integers make every sum exact, so that both precisions have the same ties."""

    def block(x, weight, bias):
        y = F.conv2d(x, weight, bias, **options)
        return ORDERS[order](y, lambda y: F.max_pool2d(y, **(pooling or {"kernel_size": 2})))

    torch.manual_seed(0)
    shapes = x_shape, weight_shape, weight_shape[:1]
    return block, [torch.randint(-3, 4, shape).float().requires_grad_() for shape in shapes]


def list_kernels(function, tensors, **options):
    return [x.name for x in Recorded(function, tensors, **options).program.code if isinstance(x, Kernel)]


def take_every_pass(patch):
    patch.setattr(convolution, "is_enabled", lambda name: name != "winograd")
    patch.setattr(pooled.Pooled, "pays", lambda *_: True)
    patch.setattr(convolution, "MIN_PARALLEL_FLOPS", 0)
    patch.setattr("manyhands.engine.tape.lower.builder.MIN_PARALLEL_FLOPS", 1)


@st.composite
def draw_block(draw):
    def draw_pair(*values):
        return draw(st.sampled_from(values)), draw(st.sampled_from(values))

    inputs, outputs = draw_pair(1, 3, 8, 17, 32)
    size, kernel, stride, padding = draw_pair(4, 7, 12, 19), draw_pair(1, 3, 4, 7), draw_pair(1, 1, 2), draw_pair(0, 2)
    pooling = {"kernel_size": draw_pair(1, 2, 2, 3), "stride": draw_pair(1, 2, 2, 3), "ceil_mode": draw(st.booleans())}
    axes = zip(size, kernel, stride, padding, pooling["kernel_size"], strict=True)
    assume(all((n + 2 * p - k) // s + 1 >= window for n, k, s, p, window in axes))
    shapes = (draw(st.sampled_from([1, 2, 5])), inputs, *size), (outputs, inputs, *kernel)
    return build_block(*shapes, draw(st.sampled_from(list(ORDERS))), pooling, stride=stride, padding=padding)


@settings(max_examples=60, derandomize=True, deadline=None)
@given(draw_block(), st.tuples(STRIDES, STRIDES), st.integers(1, 4))
def test_any_block_matches_float64(block, strides, threads):
    function, (x, weight, bias) = block
    x, weight = (restride(t.detach(), kind).requires_grad_() for t, kind in zip((x, weight), strides, strict=True))
    with pytest.MonkeyPatch.context() as patch, torch.backends.mkldnn.flags(enabled=False, allow_tf32=None):
        take_every_pass(patch)
        # A sum of few terms may cancel, so that its rounding is large beside the largest result.
        assert_lowered(function, x, weight, bias, tolerance=1e-4, threads=(threads,))


@pytest.mark.parametrize("order", ["relu first", "relu last"])
def test_a_small_layer_never_unpools_its_gradient(order):
    names = list_kernels(*build_block((25, 16, 14, 14), (32, 16, 5, 5), order, padding=2))
    assert (names.count("conv2d_pooled"), names.count("max_pool_backward")) == (2, 0)


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(("inputs", "outputs", "stride"), [(1, 16, 1), (3, 6, (2, 1)), (4, 41, 1)])
def test_a_first_layer_never_writes_its_unpooled_result(order, inputs, outputs, stride):
    function, tensors = build_block((5, inputs, 13, 18), (outputs, inputs, 5, 3), order, padding=(2, 0), stride=stride)
    tensors[0].requires_grad_(False)
    assert_lowered(function, *tensors)
    tensors[0][1, 0, 4, 4] = torch.nan
    function = torch.no_grad()(function)
    assert_lowered(function, *tensors)
    assert [name for name in list_kernels(function, tensors) if "pool" in name or "conv" in name] == ["conv2d_pooled"]


@pytest.mark.parametrize(
    ("weight_shape", "options"),
    [
        ((16, 16, 3, 3), {"pooling": {"kernel_size": 3, "padding": 1}}),
        ((16, 16, 3, 3), {"pooling": {"kernel_size": 2, "dilation": 2}}),
        ((16, 16, 3, 3), {"dilation": 2}),
        ((16, 8, 3, 3), {"groups": 2}),
        ((512, 16, 5, 5), {}),
    ],
)
def test_other_windows_and_large_filters_take_the_unpooled_gradient(weight_shape, options):
    assert "conv2d_pooled" not in list_kernels(*build_block((8, 16, 14, 14), weight_shape, **options))


def test_a_program_for_any_batch_has_the_same_kernels_whichever_batch_was_recorded(monkeypatch):
    def list_symbolic_kernels(batch):
        function, (x, *parameters) = build_block((batch, 1, 12, 12), (16, 1, 3, 3))
        recorder = SymbolicRecorder(SizeSpace())
        x = recorder.wrap(x.detach(), (recorder.space.add_symbol(batch), *x.shape[1:]), x.stride())
        with torch.no_grad(), recorder, other_sizes.Calls(recorder):
            y = function(x, *parameters)
        recorder.finish()
        builder = choose_backend(()).lower(recorder.code, {recorder.view_of(y).buffer}, None)
        return [each.name for each in builder.code if isinstance(each, Kernel)]

    monkeypatch.setattr("manyhands.engine.tape.backends.native.count_threads", lambda: 4)
    assert "conv2d_pooled" in list_symbolic_kernels(2) == list_symbolic_kernels(64)


def test_a_result_with_a_second_reader_gets_both_gradients(monkeypatch):
    def block(x, weight, bias):
        y = F.conv2d(x, weight, bias)
        return F.max_pool2d(y.relu(), 2), y.mean()

    take_every_pass(monkeypatch)
    assert_lowered(block, *build_block((4, 8, 10, 10), (16, 8, 3, 3))[1])


@pytest.mark.parametrize("which", [0, 1], ids=["input", "weight"])
def test_what_is_not_finite_spreads_also_where_the_gradient_is_zero(which, monkeypatch):
    take_every_pass(monkeypatch)
    function, tensors = build_block((2, 8, 8, 8), (8, 8, 3, 3))
    x, weight, _ = (t.detach().abs_().add_(1) for t in tensors)
    (x, weight)[which][1, 2, 1, 1] = -torch.inf
    recorded = Recorded(function, tensors)
    expected = differentiate(function, tensors, recorded.seeds)[5 - which]
    assert expected.isnan().any()
    assert recorded(*tensors)[5 - which][expected.isnan()].isnan().all()
