"""Matrix products and their gradients equal those of float64."""

import math
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from manyhands.engine.kernels.bindings import library
from manyhands.engine.patches.widening import use_widening
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.sizes import SizeSpace, get_hint
from manyhands.engine.tape.lower import builder
from manyhands.engine.tape.lower.rules.products import emit_product, measure_peak_flops
from tests.engine.tape.programs import Recorded, assert_lowered, compile_code, needs_library

pytestmark = needs_library

LAYOUTS = ("rows", "columns", "padded", "strided", "expanded")


def draw(*shape, layout="rows", grad=True):
    generator = torch.Generator().manual_seed(sum(shape) + len(layout))
    *batch, rows, columns = shape
    x = torch.randn(*batch, 2 * rows + 1, 2 * columns + 3, generator=generator) + 0.25
    part = x[..., 1 : rows + 1, 2 : columns + 2]
    return {
        "rows": part.contiguous(),
        "columns": part.mT.contiguous().mT,
        "padded": part,
        "strided": x[..., : 2 * rows : 2, : 2 * columns : 2],
        "expanded": part[..., :1, :].expand(shape),
    }[layout].requires_grad_(grad)


@pytest.fixture
def always_parallel(monkeypatch):
    monkeypatch.setattr(builder, "MIN_PARALLEL_FLOPS", 0)


@pytest.fixture(params=["tiles", "blas", "as on Apple"])
def both_kernels(request):
    """Compute with our tiles alone, and with torch's BLAS where it is faster, whoever made the processor."""
    names = {"tiles": (), "blas": ("sgemm", "MKL_Set_Num_Threads_Local"), "as on Apple": ("sgemm_",)}
    with mock.patch.object(library.system, "list_blas_functions", return_value=names[request.param]):
        library.load().mh_use_blas(library.find_blas())
    library.load().mh_use_matrix_unit(0)
    yield
    library.load().mh_use_matrix_unit(library.search().has_matrix_unit)
    library.load().mh_use_blas(library.find_blas())


@pytest.mark.usefixtures("both_kernels")
@pytest.mark.parametrize(
    ("rows", "depth", "columns"),
    [
        (96, 128, 200),
        (1400, 20, 20),
        (700, 2, 20),
        (333, 70, 1),
        (3, 600, 530),
        (50, 4500, 3),
        (70, 290, 601),
        (100, 260, 530),
    ],
)
def test_linear_layer_equals_float64(rows, depth, columns):
    assert_lowered(lambda x, w: x @ w.T, draw(rows, depth), draw(columns, depth))
    assert_lowered(torch.addmm, draw(1, columns, grad=False)[0], draw(rows, depth), draw(depth, columns))


@pytest.mark.wide
@pytest.mark.usefixtures("always_parallel")
@pytest.mark.parametrize("both_kernels", ["tiles", pytest.param("blas", marks=pytest.mark.slow)], indirect=True)
def test_products_of_any_shape_and_strides_equal_float64(both_kernels):
    sizes = st.integers(1, 9) | st.integers(1, 150)
    layouts = st.sampled_from(LAYOUTS)

    @settings(max_examples=60, derandomize=True, deadline=None, database=None)
    @given(st.sampled_from([(), (), (1,), (5,)]), sizes, sizes, sizes, layouts, layouts)
    def check(batch, rows, depth, columns, left, right):
        a = draw(*batch, rows, depth, layout=left)
        assert_lowered(torch.bmm if batch else torch.mm, a, draw(*batch, depth, columns, layout=right))

    check()


@pytest.mark.parametrize("shape", [(), (1,), (19,), (7, 1), (1, 19), (7, 19)])
@pytest.mark.parametrize("factors", [{}, {"beta": 0.5, "alpha": -2}, {"beta": 0}])
def test_bias_is_broadcast_and_scaled(shape, factors):
    bias = torch.linspace(-1, 2, math.prod(shape)).reshape(shape)
    if factors.get("beta") == 0:
        bias.fill_(math.nan)
    assert_lowered(lambda *x: torch.addmm(*x, **factors), bias, draw(7, 5, grad=False), draw(5, 19, grad=False))
    assert_lowered(lambda *x: torch.baddbmm(*x, **factors), bias, draw(3, 7, 5), draw(3, 5, 19))


@pytest.mark.usefixtures("always_parallel")
@pytest.mark.parametrize("layout", LAYOUTS[:4])
def test_product_is_added_in_place(layout):
    tensors = [draw(9, 21, layout=layout, grad=False), draw(9, 300, grad=False), draw(300, 21, grad=False)]
    assert_lowered(torch.Tensor.addmm_, *tensors)
    assert_lowered(lambda c, a, b: c.unsqueeze(0).baddbmm_(a.unsqueeze(0), b.unsqueeze(0), beta=2), *tensors)


def test_narrow_product_with_a_bias_equals_float64():
    assert_lowered(torch.addmm, draw(1, 3, grad=False)[0], draw(30, 400, layout="columns"), draw(400, 3))


@pytest.mark.usefixtures("both_kernels")
@pytest.mark.parametrize("layouts", [("rows", "columns"), ("rows", "rows"), ("columns", "padded")])
def test_product_of_several_blocks_equals_float64(layouts):
    a = draw(275, 800, layout=layouts[0], grad=False)
    assert_lowered(torch.mm, a, draw(800, 563, layout=layouts[1], grad=False))


def test_result_may_share_a_buffer_with_the_operands():
    assert_lowered(lambda x: x[:8].addmm_(x[8:16], x[16:]), draw(24, 8, grad=False))


@pytest.mark.usefixtures("always_parallel")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_products_with_vectors_equal_float64(layout):
    def multiply(a, rows, columns):
        return a @ rows[0], torch.addmv(columns[:, 0], a, rows[1], beta=2, alpha=3), rows[0].dot(rows[1])

    assert_lowered(multiply, *(draw(*shape, layout=layout, grad=False) for shape in [(37, 70), (2, 70), (37, 2)]))


def test_integer_and_double_products_stay_in_torch():
    for dtype in (torch.int64, torch.float64):
        x = torch.arange(6).reshape(2, 3).to(dtype)
        assert_lowered(lambda x: x @ x.T, x, by_torch=["mm"])


def test_empty_depth_stays_in_torch():
    assert_lowered(torch.mm, torch.ones(3, 0), torch.ones(0, 4), by_torch=["mm"])


def test_nan_and_infinity_reach_only_their_rows_and_columns():
    a = draw(20, 33, grad=False)
    b = draw(33, 21, grad=False)
    a[3, 32] = math.nan
    b[0, 20] = math.inf
    assert_lowered(torch.mm, a, b)


def draw_padded(rows, columns, share, layout="rows"):
    """About that share of the rows are zeros of either sign, and some others are zero but for one number."""
    x = draw(rows, columns, layout=layout, grad=False)
    luck = torch.rand(rows, generator=torch.Generator().manual_seed(rows))
    x[luck < share] *= 0
    x[luck > max(share, 0.9), :-1] = 0
    return x


def multiply_gradients(gradient, weight, x, bias):
    """The products of a backward pass, with weights in either order, and an addend of each kind."""
    of_inputs = gradient @ weight, torch.addmm(bias, gradient, weight, alpha=-2), x.clone().addmm_(gradient, weight)
    of_weights = gradient.T @ x, x.T @ gradient, torch.addmm(bias, gradient.T, x), weight.clone().addmm_(gradient.T, x)
    return *of_inputs, *of_weights


@pytest.mark.usefixtures("both_kernels")
@pytest.mark.parametrize(
    ("rows", "inputs", "outputs", "share"),
    [(300, 200, 210, 0.5), (300, 200, 210, 1), (1300, 70, 90, 0.2), (130, 1050, 1030, 0.6), (512, 90, 80, 0.97)],
)
def test_products_with_zero_rows_equal_float64(rows, inputs, outputs, share):
    others = [draw(*shape, grad=False) for shape in [(outputs, inputs), (rows, inputs), (1, inputs)]]
    assert_lowered(multiply_gradients, draw_padded(rows, outputs, share, "padded"), *others)


@pytest.mark.slow
@pytest.mark.usefixtures("both_kernels")
@pytest.mark.parametrize("examples", [3, pytest.param(25, marks=pytest.mark.extra)])
def test_products_with_zero_rows_of_any_shape_equal_float64(examples):
    widths = st.integers(60, 200) | st.integers(1000, 1100)

    @settings(max_examples=examples, derandomize=True, deadline=None, database=None)
    @given(st.integers(100, 1400), widths, widths, st.floats(0, 1), st.sampled_from(LAYOUTS[:4]))
    def check(rows, inputs, outputs, share, layout):
        others = [draw(*shape, layout=layout, grad=False) for shape in [(outputs, inputs), (rows, inputs), (1, inputs)]]
        assert_lowered(multiply_gradients, draw_padded(rows, outputs, share), *others, threads=(1, 3, 16))

    check()


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_zero_rows_still_spread_what_is_not_finite(value):
    gradient = draw_padded(300, 210, 0.5)
    weight, x, bias = (draw(*shape, grad=False) for shape in [(210, 200), (300, 200), (1, 200)])
    weight[7, 199] = x[(gradient == 0).all(1).nonzero()[-1], 198] = value
    results = multiply_gradients(gradient, weight, x, bias)
    assert all(result.isnan().any() for result in results)
    assert_lowered(multiply_gradients, gradient, weight, x, bias)


def test_zero_rows_are_found_anew_in_each_run_and_give_exact_zeros():
    weight = draw(210, 200, grad=False)
    recorded = Recorded(torch.mm, [draw_padded(300, 210, 0.5), weight])
    for share in (0.9, 0, 0.3):
        gradient = draw_padded(300, 210, share).flip(0)
        result = recorded(gradient, weight)[0]
        assert torch.equal((result == 0).all(1), (gradient == 0).all(1))
        torch.testing.assert_close(result, (gradient.double() @ weight.double()).float(), rtol=0, atol=1e-4)


@pytest.mark.usefixtures("both_kernels")
def test_long_sum_stays_accurate():
    a = torch.full((8, 300_000), 0.1)
    assert_lowered(lambda a: (a @ a.T, a[:1] @ a.T), a)


@pytest.mark.usefixtures("both_kernels")
def test_threads_repeat_their_results_bit_for_bit():
    tensors = [draw(900, 40), draw(40, 24)]
    recorded = Recorded(torch.mm, tensors, threads=3)
    assert all(map(torch.equal, recorded(*tensors), recorded(*tensors)))
    assert sum(kernel.flops for kernel in recorded.program.code) == 3 * 2 * 900 * 40 * 24


@pytest.mark.usefixtures("always_parallel", "both_kernels")
@pytest.mark.covering
@pytest.mark.parametrize("threads", [2, 3, 16, 64])
@pytest.mark.parametrize(
    "shape", [(600, 210, 130), (2100, 300, 8), (2100, 7, 3), (1, 300, 529), (900, 300, 1), (2, 3, 2), (5, 9, 40, 200)]
)
def test_any_grid_of_threads_equals_float64(shape, threads):
    *batch, rows, depth, columns = shape
    tensors = [draw(1, columns, grad=False), draw(*batch, rows, depth), draw(*batch, depth, columns, layout="columns")]
    assert_lowered(torch.baddbmm if batch else torch.addmm, *tensors, threads=[threads])


@pytest.mark.usefixtures("both_kernels")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_large_product_is_scaled_and_added(layout):
    a, b, bias = (draw(*shape, layout=layout, grad=False) for shape in [(40, 300), (300, 270), (40, 270)])
    assert_lowered(lambda c, a, b: torch.addmm(c, a, b, alpha=-2), bias, a, b)
    assert_lowered(lambda c, a, b: c.addmm_(a, b, alpha=3), draw(40, 270, layout="padded", grad=False), a, b)


def test_overlapping_rows_equal_float64():
    assert_lowered(torch.mm, draw(1, 400, grad=False)[0].unfold(0, 100, 3), draw(100, 300, grad=False))


@pytest.mark.usefixtures("both_kernels")
def test_product_leaves_the_thread_counts_of_torch_alone():
    threads = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        before = torch.__config__.parallel_info()
        assert_lowered(torch.mm, draw(40, 300), draw(300, 270))
        assert torch.__config__.parallel_info() == before
    finally:
        torch.set_num_threads(threads)


def test_peak_is_a_positive_rate():
    assert 0 < measure_peak_flops() < math.inf


@pytest.mark.parametrize("threads", [1, 3, 64])
@pytest.mark.parametrize("hints", [(2, 2, 2), (64, 9000, 3), (8, 700, 900), (5, 40, 30, 20)])
@pytest.mark.parametrize("transposes", [False, True])
def test_symbolic_sizes_leave_no_guard(hints, threads, transposes):
    space = SizeSpace()
    *batch, rows, depth, columns = map(space.add_symbol, hints)
    a = View.new((depth, rows)).permute(1, 0) if transposes else View.new((*batch, rows, depth))
    emitter = mock.Mock(threads=threads, assign=lambda out, _: out)
    emit_product(emitter, View.new((*batch, rows, columns)), a, View.new((depth, columns)), View.new((columns,)))
    assert get_hint(emitter.kernel.call_args.kwargs["flops"]) == 2 * math.prod(hints)
    assert not space.guards


@pytest.mark.parametrize("is_permuted", [False, True])
@pytest.mark.parametrize("batch", [(), (3,)])
def test_complex_products_equal_float64(batch, is_permuted):
    def multiply(a, b):
        a, b = (torch.view_as_complex(x) for x in (a, b))
        return torch.view_as_real((a.mT.contiguous().mT if is_permuted else a[..., 1:, :]) @ b)

    assert_lowered(multiply, *(draw(*batch, *shape, 2) for shape in ((5, 19), (19, 7))))


@pytest.mark.parametrize(("rows", "columns"), [(17, 13000), (13000, 17)])
def test_a_long_side_in_chunks_equals_float64_and_repeats(rows, columns):
    tensors = draw(rows, 20), draw(20, columns)
    assert_lowered(torch.mm, *tensors, threads=(2, 3, 16))
    program = Recorded(torch.mm, tensors, threads=3)
    assert all(map(torch.equal, program(*tensors), program(*tensors)))


@pytest.mark.parametrize("few", [1, 2, 3, 5, 8, 13, 24])
def test_thin_products_equal_float64(few):
    assert_lowered(lambda x, w: x @ w.T, draw(few, 531), draw(603, 531), threads=(1, 3, 16))
    assert_lowered(lambda x, w: x @ w.T, draw(67, 531), draw(few, 531), threads=(1, 3, 16))


needs_grouped = pytest.mark.skipif(not hasattr(torch.nn.functional, "grouped_mm"), reason="torch is too old")


def multiply_groups(x, weights, ends):
    if x.dtype is torch.float32:
        return torch.nn.functional.grouped_mm(x, weights.mT, offs=ends)
    return torch.cat(
        [rows @ weight.T for rows, weight in zip(x.tensor_split(ends[:-1].tolist()), weights, strict=True)]
    )


@needs_grouped
@pytest.mark.usefixtures("always_parallel")
@pytest.mark.parametrize("ends", [[3, 3, 10, 10], [0, 1, 2, 7], [130, 131, 400], [9]])
def test_products_of_experts_equal_float64(ends):
    tensors = draw(ends[-1], 96), draw(len(ends), 132, 96), torch.tensor(ends, dtype=torch.int32)
    assert_lowered(multiply_groups, *tensors, threads=(1, 3, 16), has_offsets=True)


@needs_grouped
@pytest.mark.parametrize("ends", [[5, 3, 8], [-1, 3, 8], [2, 3, 9]])
def test_groups_beyond_the_rows_stop_the_program(ends):
    x, weights = draw(8, 16), draw(3, 12, 16)
    program = Recorded(multiply_groups, [x, weights, torch.tensor([2, 3, 8], dtype=torch.int32)])
    with pytest.raises(IndexError):
        program(x, weights, torch.tensor(ends, dtype=torch.int32))


@pytest.mark.wide
@pytest.mark.usefixtures("both_kernels")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_packed_products_of_small_integers_are_exact(dtype):
    sizes, layouts = st.integers(64, 130) | st.integers(260, 420), st.sampled_from(LAYOUTS[:3])

    @settings(max_examples=6, derandomize=True, deadline=None, database=None)
    @given(sizes, sizes, sizes | st.integers(760, 800), layouts, st.floats(0, 1), st.sampled_from([1, 3, 16]))
    def check(rows, outputs, inputs, layout, share, threads):
        others = [draw(outputs, inputs, layout=layout, grad=False), *(draw(n, inputs, grad=False) for n in (rows, 1))]
        tensors = [x.round_() for x in (draw_padded(rows, outputs, share), *others)]
        stored = [x.to(dtype) for x in tensors]
        with use_widening():  # torch would take seconds to record it
            recorded = Recorded(multiply_gradients, stored, threads=threads)
        expected = [y.to(dtype) for y in multiply_gradients(*(x.double() for x in tensors))]
        assert not recorded.program.count_torch_calls()
        assert all(map(torch.equal, recorded(*stored), expected))

    check()


@pytest.mark.covering
@pytest.mark.usefixtures("both_kernels")
@pytest.mark.parametrize("threads", [1, 3, 16])
@pytest.mark.parametrize("share", [0.4, 0, 0.01, 1])
def test_rows_without_a_flag_become_zeros_unread(share, threads):
    a, b, bias = (draw(*shape, grad=False).round() for shape in [(700, 210), (210, 333), (1, 333)])
    live = torch.rand(700, generator=torch.Generator().manual_seed(0)) < share
    expected, out = torch.addmm(bias, a, b) * live[:, None], torch.full((700, 333), math.nan)
    a[~live] = math.nan
    emitter = builder.Builder(threads)
    emitter.live_rows = View.of(live.float())
    emit_product(emitter, *map(View.of, (out, a, b, bias)))
    compile_code(emitter.code, Arena(), kept=(), threads=threads).run(0)
    assert torch.equal(out, expected)
