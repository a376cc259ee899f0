"""Every compressor keeps the guarantees that it declares, for any input."""

import contextlib
import functools
import itertools
import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from manyhands.communication.compression import compressors, powersgd, strom, terngrad
from manyhands.communication.compression.common import bits
from manyhands.communication.compression.common.one_shot import OneShot
from manyhands.communication.compression.common.sparse_entries import find_top_k
from manyhands.communication.compression.common.state import VectorLayout
from manyhands.communication.compression.compressor import parse_compressor
from manyhands.communication.compression.one_bit import compute_levels
from manyhands.errors import BadInput, DamagedPayload, UnknownName
from manyhands.testing import run_ranks
from tests.communication.compression_jobs import make_vector, run_aggregation
from tests.matrices import halved

#: A row each: the schemes as they come, and the variants that take another path.
ROWS = (
    *("strom(threshold=0.5)", "strom_adaptive(threshold=0.5)", "strom_adaptive(threshold=0.01, clip_every=0, shake=3)"),
    *("strom", "strom_adaptive", "two_bit", "entropy", "dgc(momentum=0.0)"),
    *("top_k(ratio=0.1)", "top_k(ratio=0.9)", "random_k(ratio=0.1)", "random_k(ratio=0.2, feedback=False)"),
    *("dgc(ratio=0.05, momentum=0.0)", "dgc(ratio=0.05, warmup=4, clip=1.0)", "one_bit", "one_bit(feedback=False)"),
    *("sign_sgd", "sign_sgd(feedback=True)", "terngrad", "terngrad(clip=0.0)", "qsgd", "two_bit(threshold=1.0)"),
    *(
        "qsgd(levels=1, bucket=100, coding='elias')",
        "int8",
        "int8(block=7)",
        "float16",
        "bfloat16",
        "float16(feedback=True)",
    ),
    *("sparse_loco(decay=1.0)", "sparse_loco(ratio=0.3, block=7, decay=1.0)", "sparse_loco(ratio=1.0, feedback=False)"),
    *("flexpoint", "flexpoint(feedback=True)", "powersgd(rank=2)", "powersgd(feedback=False)", "none"),
    *(
        "entropy(of='strom(threshold=0.5)')",
        "entropy(of='top_k(ratio=0.1)')",
        "entropy(of='none')",
        "entropy(of='int8')",
    ),
)
ONE_SHOT = [t for t in ROWS if isinstance(parse_compressor(t), OneShot)]
#: Tensors as a model has them, and one that needs several slices of 64.
SHAPES = ((20, 12), (20,), (3, 4, 2, 2), (), (7, 20))
NUMEL = VectorLayout(SHAPES).numel
#: Float64 rounds at 1e-16; a few hundred numbers of order 1 are added up.
CLOSE = 1e-12


def test_every_scheme_has_a_row():
    assert {parse_compressor(t).name for t in ROWS} == set(compressors)


@pytest.mark.parametrize("text", [*ROWS, *compressors])
def test_compressor_text_round_trips(text):
    made = parse_compressor(text)
    assert parse_compressor(str(made)) == made
    assert made.paper.year


@functools.lru_cache
def run(text: str, size: int, on: str = "simulated", steps: int = 6, scale: float = 1.0, dtype: str = "float64"):
    return run_ranks(run_aggregation, size, on=on, args=(text, [list(s) for s in SHAPES], steps, scale, dtype))


# -- together: conservation, equal bits, bytes -------------------------------------------------------------------------


@pytest.mark.covering
@pytest.mark.parametrize(("text", "size"), halved([t for t in ROWS if parse_compressor(t).feedback], [2, 3, 5]))
def test_sent_and_residuals_add_up_to_the_gradients(text, size):
    if "warmup" in text:
        pytest.skip("clipped, and with momentum: see below")
    results = run(text, size)
    total = sum(r["given"].sum(0) for r in results)
    sent = size * results[0]["means"].sum(0)
    left = sum(r["left"] for r in results)
    clipped = sum(r["numbers"].get("clipped", 0.0) for r in results)
    # The mean of halves is rounded to a half, which is in nobody's residual.
    allowed = 6 * size * 2**-10 if "float16" in text else 1e-11
    if not clipped:
        assert (total - sent - left).abs().max() <= allowed


def test_strom_adaptive_records_the_clipped_residual():
    results = run("strom_adaptive(threshold=0.001, clip=1.0)", 2)
    total = sum(r["given"].sum(0) for r in results)
    missing = total - 2 * results[0]["means"].sum(0) - sum(r["left"] for r in results)
    clipped = sum(r["numbers"]["clipped"] for r in results)
    assert clipped > 1
    assert missing.abs().sum() <= clipped + CLOSE * NUMEL


@pytest.mark.covering
@pytest.mark.parametrize(("text", "size"), halved(ROWS, [2, 3, 5]))
def test_all_ranks_get_the_same_bits_and_send_what_is_declared(text, size):
    results = run(text, size)
    cost = parse_compressor(text).cost(VectorLayout(SHAPES, torch.float64), size)
    for result in results:
        assert torch.equal(result["means"], results[0]["means"])
        for sent_B, messages in result["sent"]:
            if parse_compressor(text).variable:
                assert sent_B <= cost.sent_B
                assert messages <= cost.messages
            else:
                assert (sent_B, messages) == cost[:2]


@pytest.mark.parametrize("on", ["shared", "threads"])
@pytest.mark.parametrize("text", ["strom(threshold=0.5)", "one_bit", "random_k(ratio=0.1)", "powersgd(rank=2)"])
def test_transports_that_add_in_rank_order_agree_bit_for_bit(text, on):
    assert torch.equal(run(text, 3, on)[0]["means"], run(text, 3)[0]["means"])


@pytest.mark.parametrize("on", ["gloo", pytest.param("mpi", marks=pytest.mark.slow)])
@pytest.mark.parametrize("text", ["strom(threshold=0.5)", "one_bit", "terngrad", "random_k(ratio=0.1)", "float16"])
def test_the_other_transports_agree_to_rounding(text, on):
    there, here = run(text, 3, on), run(text, 3)
    assert all(torch.equal(r["means"], there[0]["means"]) for r in there)
    assert [r["sent"] for r in there] == [r["sent"] for r in here]
    assert (there[0]["means"] - here[0]["means"]).abs().max() <= (2e-3 if text == "float16" else CLOSE)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("text", [t for t in ROWS if parse_compressor(t).lossless])
def test_lossless_schemes_return_the_exact_mean(text, size):
    results = run(text, size)
    mean = sum(r["given"] for r in results) / size
    assert (results[0]["means"] - mean).abs().max() <= CLOSE


@pytest.mark.parametrize("text", ROWS)
def test_single_rank_sends_nothing_and_keeps_its_gradient(text):
    (result,) = run(text, 1)
    assert not any(sent_B for sent_B, _ in result["sent"])
    if not parse_compressor(text).replaces_optimizer:
        assert torch.equal(result["means"], result["given"])


@pytest.mark.parametrize("text", ROWS)
def test_float32_and_half_gradients_are_compressed_in_float32(text):
    for dtype in ("float32", "bfloat16"):
        results = run(text, 2, steps=2, dtype=dtype)
        assert all(torch.equal(r["means"], results[0]["means"]) for r in results)
        assert results[0]["means"].dtype == getattr(torch, dtype)


# -- by itself: payloads -----------------------------------------------------------------------------------------------

DTYPES = st.sampled_from([torch.float32, torch.float64])


@st.composite
def layouts(draw: st.DrawFn) -> VectorLayout:
    shapes = draw(st.lists(st.lists(st.integers(1, 9), max_size=3).map(tuple), min_size=1, max_size=4))
    return VectorLayout(shapes, draw(DTYPES))


def value(layout: VectorLayout, seed: int, scale: float = 1.0) -> torch.Tensor:
    return make_vector(layout.numel, seed, layout.dtype, scale)


@pytest.mark.parametrize("text", ONE_SHOT)
@given(layout=layouts(), seed=st.integers(0, 999), scale=st.sampled_from([1e-30, 0.01, 1.0, 100.0]))
@settings(max_examples=12, deadline=None)
def test_a_payload_is_as_long_as_declared_and_decoding_repeats(text, layout, seed, scale):
    compressor, x = parse_compressor(text), value(layout, seed, scale)
    state = compressor.start(layout, 0, 2)
    payload = compressor.encode(x.clone(), state)
    assert payload.dtype == torch.uint8
    if compressor.variable:
        assert payload.numel() <= compressor.payload_B(layout)
    else:
        assert payload.numel() == compressor.payload_B(layout)
    decoded = compressor.decode(payload, state)
    assert decoded.dtype == layout.dtype
    assert torch.isfinite(decoded).all()
    rest = decoded.clone()
    compressor.add_(rest, payload, state, -1)
    assert not rest.any()


@pytest.mark.parametrize("text", [t for t in ONE_SHOT if parse_compressor(t).contraction(100) > 0])
@given(layout=layouts(), seed=st.integers(0, 999))
@settings(max_examples=20, deadline=None)
def test_error_is_within_the_declared_contraction(text, layout, seed):
    compressor, x = parse_compressor(text), value(layout, seed)
    state = compressor.start(layout, 0, 2)
    error = (compressor.decode(compressor.encode(x.clone(), state), state) - x).double().square().sum()
    bound = (1 - compressor.contraction(layout.numel)) * x.double().square().sum()
    assert error <= bound * (1 + 1e-5) + 1e-12 * x.double().square().sum()


def test_random_k_expected_error_is_one_minus_k_over_n():
    compressor = parse_compressor("random_k(ratio=0.25)")
    state, x = compressor.start(VectorLayout(((200,),)), 0, 2), make_vector(200, 1, torch.float32)
    left = []
    for _ in range(300):
        indices = compressor.indices(state)
        assert len(set(indices.tolist())) == 50
        left.append(float((compressor.decode(compressor.encode(x, indices), indices, 200) - x).square().sum()))
    # A draw's share has a standard deviation of about 5 %; 300 draws, 0.3 %.
    assert np.mean(left) / float(x.square().sum()) == pytest.approx(1 - compressor.contraction(200), abs=0.02)


UNBIASED = (
    "qsgd",
    "qsgd(levels=1, bucket=64, coding='elias')",
    "terngrad(clip=0.0)",
    "random_k(ratio=0.3, feedback=False)",
)


@pytest.mark.parametrize("text", UNBIASED)
def test_unbiased_schemes_have_no_bias_and_bounded_variance(text):
    compressor, draws, n = parse_compressor(text), 400, 150
    assert compressor.unbiased
    layout = VectorLayout(((n,),), torch.float64)
    state, x = compressor.start(layout, 0, 2), make_vector(n, 3)
    seen = torch.zeros(draws, n, dtype=torch.float64)
    for draw in seen:
        if isinstance(compressor, OneShot):
            draw += compressor.decode(compressor.encode(x, state), state)
        else:
            indices = compressor.indices(state)
            draw += compressor.decode(compressor.encode(x, indices), indices, n)
    # Along single values draws are too rare to be normal; along directions they are sums of many.
    along = torch.stack([x / x.norm(), *make_vector(30 * n, 7).view(30, n)])
    seen_along = seen @ along.t()
    z = (seen_along.mean(0) - along @ x) / (seen_along.std(0) / math.sqrt(draws))
    assert z.abs().max() < 3.5  # 31 of them; the seed is fixed
    error = (seen - x).square().sum(1).mean()
    assert error <= compressor.variance(n) * x.square().sum() * 1.05


SPECIAL = {
    "zeros": [0.0] * 9,
    "negative zeros": [-0.0] * 9,
    "one value": [0.3],
    "denormals": [1e-45, -1e-45, 3e-44, 0.0, 1e-40, -1e-39, 1e-38, 2e-45, -1e-42],
    "of all sizes": [1e37, -1e-37, 1.0, 0.0, 1e-45, -1e20, 65505.0, 1e-8, -1e37],
    "equal": [0.7] * 9,
}


@pytest.mark.covering
@pytest.mark.parametrize("values", SPECIAL.values(), ids=SPECIAL)
@pytest.mark.parametrize("text", ONE_SHOT)
def test_extreme_gradients_decode_to_finite_values(text, values):
    compressor, x = parse_compressor(text), torch.tensor(values)
    layout = VectorLayout(((len(values),),))
    state = compressor.start(layout, 0, 2)
    for _ in range(3):
        decoded = compressor.decode(compressor.encode(x.clone(), state), state)
        assert torch.isfinite(decoded).all()
        if not x.any() and compressor.name != "sign_sgd":
            assert not decoded.any()


def test_empty_vector_is_accepted():
    for text in ROWS:
        compressor = parse_compressor(text)
        assert compressor.cost(VectorLayout(((0, 3),)), 4).sent_B == 0


# -- damaged payloads --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("text", ONE_SHOT)
@given(data=st.data())
@settings(max_examples=30, deadline=None)
def test_damaged_payload_is_rejected_or_decoded_within_bounds(text, data):
    compressor = parse_compressor(text)
    layout = VectorLayout(((9, 5), (7,)))
    state = compressor.start(layout, 0, 2)
    payload = compressor.encode(value(layout, 5), state).numpy().copy()
    if data.draw(st.booleans()):
        payload = payload[: data.draw(st.integers(0, payload.size))]
    else:
        payload = np.append(payload, np.zeros(data.draw(st.integers(0, 9)), np.uint8))
    for _ in range(data.draw(st.integers(0, 4))):
        if payload.size:
            payload[data.draw(st.integers(0, payload.size - 1))] = data.draw(st.integers(0, 255))
    around = torch.full((layout.numel + 20,), 7.0)
    out = around[10:-10]
    out.zero_()
    with contextlib.suppress(DamagedPayload):
        compressor.add_(out, torch.from_numpy(payload.copy()), state)
    assert (around[:10] == 7).all()
    assert (around[-10:] == 7).all()


@pytest.mark.parametrize("text", ONE_SHOT)
def test_payload_of_another_layout_is_rejected(text):
    compressor = parse_compressor(text)
    layout, other = VectorLayout(((9, 5),)), VectorLayout(((1, 1),))
    # As long as the first vector's, which has most of its values.
    payload = compressor.encode(torch.full((45,), 9.0), compressor.start(layout, 0, 2))
    with pytest.raises(DamagedPayload):
        compressor.decode(payload, compressor.start(other, 0, 2))


# -- bad input ---------------------------------------------------------------------------------------------------------

OUT_OF_RANGE = {
    "strom(threshold=0)": "above 0",
    "strom(threshold=-1.0)": "above 0",
    "strom(threshold=inf)": "above 0",
    "strom(threshold=nan)": "above 0",
    "strom(threshold='1')": "above 0",
    "strom_adaptive(least=0.1, most=0.01)": "least must not be above most",
    "strom_adaptive(adapt=1.0)": "below 1",
    "strom_adaptive(clip=0.5)": "at least 1",
    "strom_adaptive(shake=-1)": "an integer",
    "strom_adaptive(feedback=False)": "residual",
    "top_k(ratio=0)": "above 0 and at most 1",
    "top_k(ratio=1.5)": "above 0 and at most 1",
    "top_k(ratio=True)": "above 0 and at most 1",
    "top_k(feedback=1)": "True or False",
    "random_k(ratio=nan)": "above 0 and at most 1",
    "random_k(seed=-1)": "an integer",
    "dgc(momentum=1.0)": "below 1",
    "dgc(warmup=1.5)": "an integer",
    "dgc(clip=0)": "norm above 0",
    "dgc(feedback=False)": "always uses feedback",
    "terngrad(clip=-1)": "standard deviations",
    "qsgd(levels=0)": "1 to 255",
    "qsgd(levels=256)": "1 to 255",
    "qsgd(bucket=0)": "from 1",
    "qsgd(coding='huffman')": "fixed or elias",
    "two_bit(threshold=0)": "above 0",
    "sparse_loco(ratio=0)": "above 0 and at most 1",
    "sparse_loco(block=0)": "from 1",
    "sparse_loco(decay=1.5)": "at most 1",
    "int8(block=0)": "from 1",
    "flexpoint(history=0)": "from 1",
    "flexpoint(alpha=0)": "above 0",
    "powersgd(rank=0)": "from 1",
    "powersgd(rank=1.5)": "from 1",
    "entropy(of='powersgd')": "gathered as they are",
    "entropy(of='strom_adaptive')": "gathered as they are",
    "entropy(of='entropy')": "gathered as they are",
}


@pytest.mark.parametrize(("text", "message"), OUT_OF_RANGE.items())
def test_options_out_of_range_are_rejected_with_the_rule(text, message):
    with pytest.raises(BadInput, match=message):
        parse_compressor(text)


@pytest.mark.parametrize(("text", "near"), [("top_q", "top_k"), ("top_k(ration=0.1)", "ratio"), ("bfloat", "bfloat16")])
def test_misspelled_name_suggests_the_closest_match(text, near):
    with pytest.raises(UnknownName, match=f"Did you mean '{near}'"):
        parse_compressor(text)


def test_non_compressor_is_rejected():
    with pytest.raises(BadInput, match="it must be text"):
        parse_compressor(3)
    with pytest.raises(BadInput, match="a subclass"):
        parse_compressor("builtins:dict")


@pytest.mark.parametrize("text", ["strom", "strom_adaptive", "top_k", "dgc", "qsgd", "entropy"])
def test_indices_of_31_bits_are_guarded(text):
    with pytest.raises(BadInput, match="2147483648 values"):
        parse_compressor(text).start(VectorLayout(((2**16, 2**15),)), 0, 2)


# -- routes ------------------------------------------------------------------------------------------------------------


@pytest.mark.covering
@pytest.mark.parametrize("text", ONE_SHOT)
@pytest.mark.parametrize("size", [2, 3, 8, 64])
def test_one_shot_schemes_never_send_more_than_a_dense_exchange(text, size):
    layout = VectorLayout(((100, 100), (100,)))
    assert parse_compressor(text).cost(layout, size).sent_B <= parse_compressor("none").cost(layout, size).sent_B


def test_entries_of_8_bytes_are_gathered_up_to_a_density_of_one_over_p():
    layout = VectorLayout(((1000,),))
    routes = [parse_compressor(f"top_k(ratio={ratio})").cost(layout, 4).route for ratio in (0.24, 0.25, 0.26)]
    assert routes == ["gather", "gather", "dense"]


def test_strom_entries_are_gathered_up_to_a_density_of_two_over_p():
    """Four workers, 320 values: 160 entries are the crossover."""
    n = 320
    for scale, beats in ((0.5, True), (5.0, False)):
        text = "strom(threshold=1.0)"
        results = run_ranks(run_aggregation, 4, on="simulated", args=(text, [[n]], 1, scale, "float32"))
        entries = sum(int((r["given"].abs() >= 1).sum()) for r in results)
        dense_B = 2 * 3 * 4 * n // 4
        assert (entries / 4 / n < 2 / 4) == beats
        assert results[0]["sent"][0][0] == min(3 * 4 * entries // 4, dense_B)
        expected = sum(r["given"].sign() * (r["given"].abs() >= 1) for r in results) / 4
        assert torch.equal(results[0]["means"], expected)


def test_ternary_numbers_are_added_up_where_that_is_shorter():
    layout = VectorLayout(((4000,),))
    assert [parse_compressor("terngrad").cost(layout, p).route for p in (2, 4, 5, 16)] == ["gather"] * 2 + ["sum"] * 2
    text = "terngrad(clip=0.0)"
    results = run_ranks(run_aggregation, 5, on="simulated", args=(text, [[4000]], 1, 1.0, "float64"))
    assert all(torch.equal(r["means"], results[0]["means"]) for r in results)
    assert results[0]["sent"][0] == list(parse_compressor(text).cost(VectorLayout(((4000,),), torch.float64), 5)[:2])
    scale = max(float(r["given"].abs().max()) for r in results)
    whole = results[0]["means"][0] * 5 / scale
    assert (whole - whole.round()).abs().max() <= CLOSE
    assert 1 < whole.abs().max() <= 5


@pytest.mark.parametrize("workers", [1, 2, 3, 4, 7, 8, 100])
def test_a_sum_of_ternary_numbers_fits_its_bits(workers):
    assert 2 * workers + 1 <= 2 ** terngrad.count_sum_bits(workers) < 2 * (2 * workers + 1)


# -- single schemes ----------------------------------------------------------------------------------------------------


@given(st.lists(st.integers(-5, 5), min_size=1, max_size=60), st.data())
def test_top_k_selection_matches_sorting(values, data):
    x, k = np.array(values, np.float32), data.draw(st.integers(1, len(values)))
    result = find_top_k(x, k)
    assert sorted(set(result.tolist())) == result.tolist()
    assert sorted(np.abs(x[result])) == sorted(np.abs(x))[len(values) - k :]


@pytest.mark.covering
@pytest.mark.parametrize("k", [1, 7, 500, 5000])
@pytest.mark.parametrize("kind", ["normal", "sorted", "mostly zero", "periodic"])
def test_top_k_selection_is_exact_with_a_misleading_sample(k, kind):
    x = make_vector(50_000, 1, torch.float32).numpy()
    if kind == "sorted":
        x = np.sort(x)
    if kind == "mostly zero":
        x[::7] = 0
        x[np.arange(50_000) % 100 > 3] = 0
    if kind == "periodic":  # the sample sees every third value, and the largest are elsewhere
        x[::3] *= 1e-3
    assert np.array_equal(np.sort(np.abs(x[find_top_k(x, k)])), np.sort(np.abs(x))[-k:])


@given(st.lists(st.floats(-3, 3, width=32), min_size=1, max_size=80))
def test_stroms_words_are_indices_and_signs(values):
    x = np.array(values, np.float32)
    indices, signs = strom.decode(strom.encode(x, 1.0), x.size)
    assert indices.tolist() == [i for i, v in enumerate(values) if abs(v) >= 1]
    assert signs.tolist() == [1 if values[i] > 0 else -1 for i in indices]


def test_strom_subtracts_one_threshold_at_a_time():
    """Clearing what was sent, as public descriptions have it, would lose 1.7 here."""
    compressor = parse_compressor("strom(threshold=0.5)")
    layout = VectorLayout(((2,),), torch.float64)
    state, left = compressor.start(layout, 0, 2), torch.tensor([2.2, -0.4], dtype=torch.float64)
    sent = []
    for _ in range(5):
        payload = compressor.encode(left, state)
        sent.append(compressor.decode(payload, state).tolist())
        compressor.add_(left, payload, state, -1)
    assert sent == [[0.5, 0.0]] * 4 + [[0.0, 0.0]]
    assert left.tolist() == pytest.approx([0.2, -0.4])


def test_strom_adaptives_threshold_stays_above_zero_while_gradients_are_zero():
    compressor, zeros = parse_compressor("strom_adaptive(threshold=0.001, adapt=0.01, shake=2)"), torch.zeros(100)
    state = compressor.start(VectorLayout(((100,),)), 0, 2)
    for _ in range(60):
        assert not compressor.decode(compressor.encode(zeros, state), state).any()
    assert state.numbers["threshold"] == torch.finfo(torch.float32).tiny


def test_strom_adaptives_threshold_follows_the_density():
    compressor = parse_compressor("strom_adaptive(threshold=0.1)")
    state, x = compressor.start(VectorLayout(((5000,),)), 0, 2), make_vector(5000, 1, torch.float32)
    lengths = [compressor.encode(x, state).numel() for _ in range(20)]
    assert lengths[0] == 8 + 2 * 625  # nearly all are beyond it: two bits a value
    assert state.numbers["threshold"] == pytest.approx(0.2, rel=0.01)  # it doubles in 20 steps, no faster
    lengths = [compressor.encode(x, state).numel() for _ in range(100)]
    assert 1e-4 <= (lengths[-1] - 8) / 4 / 5000 <= 1e-2
    for _ in range(80):
        compressor.encode(x * 0.1, state)
    assert 1e-4 <= (compressor.encode(x * 0.1, state).numel() - 8) / 4 / 5000 <= 1.5e-2


@given(layouts(), st.integers(0, 99))
@settings(deadline=None)
def test_one_bit_levels_are_the_positive_and_negative_means_per_column(layout, seed):
    x = value(layout, seed).numpy()
    above, below = compute_levels(x, x >= 0, layout.columns)
    for column, up, down in zip(np.split(x, layout.columns[1:]), above, below, strict=True):
        positive, negative = column[column >= 0], column[column < 0]
        assert up == pytest.approx(positive.mean() if positive.size else 0, rel=1e-5)
        assert down == pytest.approx(negative.mean() if negative.size else 0, rel=1e-5)


def test_a_column_is_the_weights_into_one_unit():
    layout = VectorLayout(((3, 4), (5,), (2, 2, 2), ()))
    assert layout.columns.tolist() == [0, 4, 8, 12, 17, 21, 25]
    assert layout.tensors.tolist() == [0, 12, 17, 25]
    part = layout.part(6, 19)
    assert part.columns.tolist() == [0, 2, 6, 11]
    assert part.tensors.tolist() == [0, 6, 11]


def test_sign_sgd_returns_the_majority_vote():
    results = run("sign_sgd", 3, steps=3)  # slices have owners that count
    votes = sum(r["given"].sign() for r in results)
    assert torch.equal(results[0]["means"], votes.sign())
    results = run("sign_sgd", 2, steps=3)  # all see all votes, so that a tie is nothing
    votes = sum(r["given"].sign() for r in results)
    assert torch.equal(results[0]["means"], votes.sign())
    assert (votes == 0).any()


def test_sign_sgd_alternates_the_vote_of_zeros():
    compressor, layout = parse_compressor("sign_sgd"), VectorLayout(((10,),))
    states = [compressor.start(layout, rank, 2) for rank in (0, 1)]
    votes = [[compressor.decode(compressor.encode(torch.zeros(10), s), s) for s in states] for _ in range(2)]
    for both in (*votes, *zip(*votes, strict=True)):
        assert not sum(both).any()


@given(layouts(), st.integers(0, 99))
@settings(deadline=None, max_examples=30)
def test_ternary_numbers_are_zero_or_the_scale(layout, seed):
    compressor, x = parse_compressor("terngrad"), value(layout, seed)
    state = compressor.start(layout, 0, 2)
    decoded = compressor.decode(compressor.encode(x, state), state)
    for tensor, decoded_tensor in zip(
        np.split(x.numpy(), layout.tensors[1:]), np.split(decoded.numpy(), layout.tensors[1:]), strict=True
    ):
        tensor = tensor.astype(np.float64)
        scale = min(np.abs(tensor).max(), 2.5 * tensor.std() if tensor.size > 1 else np.inf)
        assert all(v == 0 or v == pytest.approx(scale, rel=1e-4) for v in np.abs(decoded_tensor))


def test_flexpoint_rounds_to_half_a_step_and_predicts_its_exponents():
    compressor, layout = parse_compressor("flexpoint"), VectorLayout(((400,), (200,)), torch.float64)
    state = compressor.start(layout, 0, 2)
    for step in range(40):
        x = make_vector(600, step, scale=0.01 * (1 + step / 100))
        payload = compressor.encode(x, state)
        exponents = payload[1200:].numpy().astype(int)
        steps = np.repeat(2.0**-exponents, [400, 200])
        overflows = state.numbers["overflows"]
        decoded = compressor.decode(payload, state)
        if not overflows:
            assert ((decoded - x).abs().numpy() <= steps / 2).all()
    assert overflows == 0
    grid = torch.arange(-300, 300, dtype=torch.float64) * 2.0**-16
    assert torch.equal(compressor.decode(compressor.encode(grid, state), state), grid)


def test_flexpoint_clips_overflows_and_adapts_for_the_next_write():
    compressor, layout = parse_compressor("flexpoint"), VectorLayout(((4,),), torch.float64)
    state, x = compressor.start(layout, 0, 2), torch.tensor([1.0, -0.5, 0.25, 0.0], dtype=torch.float64)
    for _ in range(5):
        assert torch.equal(compressor.decode(compressor.encode(x, state), state), x)
    cut = compressor.decode(compressor.encode(8 * x, state), state)
    assert 1 < cut[0] < 8
    assert state.numbers["overflows"] == 1
    writes = 0
    while not torch.equal(compressor.decode(compressor.encode(8 * x, state), state), 8 * x):
        writes += 1
    assert writes <= 3


def test_powersgd_matches_a_reference_and_is_exact_at_sufficient_rank():
    results = run("powersgd(rank=2)", 3)
    compressor, layout = parse_compressor("powersgd(rank=2)"), VectorLayout(SHAPES, torch.float64)
    low, whole = compressor.matrices(layout)
    assert [(m.rows, m.columns, m.rank) for m in low] == [(20, 12, 2), (3, 16, 2), (7, 20, 2)]
    qs = powersgd._split_matrices(
        compressor.start(layout, 0, 3).tensors["q"].clone(), [(m.columns, m.rank) for m in low]
    )
    left = torch.zeros(NUMEL, dtype=torch.float64)
    for step, mean in enumerate(results[0]["means"]):
        left += sum(r["given"][step] for r in results) / 3
        for i, m in enumerate(low):
            matrix = left[m.at : m.at + m.rows * m.columns].view(m.rows, m.columns)
            p = np.linalg.qr((matrix @ qs[i]).numpy())[0]
            qs[i] = matrix.t() @ torch.from_numpy(p)
            approximation = torch.from_numpy(p) @ qs[i].t()
            assert (mean[m.at : m.at + m.rows * m.columns].view(m.rows, m.columns) - approximation).abs().max() < 1e-10
            matrix -= approximation
        for lo, hi in whole:
            assert (mean[lo:hi] - left[lo:hi]).abs().max() <= CLOSE
            left[lo:hi] = 0
    exact = run("powersgd(rank=99)", 2)
    assert (exact[0]["means"] - sum(r["given"] for r in exact) / 2).abs().max() <= CLOSE


def test_dgc_that_sends_everything_is_sgd_with_momentum():
    results = run("dgc(ratio=1.0, momentum=0.5)", 1)
    velocity = torch.zeros(NUMEL, dtype=torch.float64)
    for gradient, mean in zip(results[0]["given"], results[0]["means"], strict=True):
        velocity = 0.5 * velocity + gradient
        assert torch.equal(mean, velocity)


def test_dgc_sends_less_and_less_during_its_warm_up():
    compressor = parse_compressor("dgc(ratio=0.001, warmup=8)")
    assert [compressor.density(step) for step in (0, 1, 2, 4, 6, 8, 99)] == [
        *(0.25, 0.25, 0.0625, 0.015625, 0.00390625, 0.001, 0.001)
    ]


@pytest.mark.parametrize(
    "of", ["strom(threshold=2.0)", "top_k(ratio=0.01)", "one_bit", "two_bit(threshold=2.0)", "none"]
)
def test_entropy_coding_is_lossless_and_shrinks_redundant_payloads(of):
    inner, outer = parse_compressor(of), parse_compressor(f"entropy(of={of!r})")
    layout = VectorLayout(((100, 200),))
    state, x = inner.start(layout, 0, 2), make_vector(20_000, 1, torch.float32)
    plain, coded = inner.encode(x, state), outer.encode(x, state)
    assert torch.equal(inner.decode(plain, state), outer.decode(coded, state))
    assert coded.numel() <= plain.numel() + 1
    if "strom" in of:
        assert 2 * coded.numel() < plain.numel()
    if "two_bit" in of or of == "none":
        assert coded.numel() < 0.95 * plain.numel()


WHOLE = st.lists(st.integers(0, 2**34), max_size=50).map(lambda v: np.array(v, np.int64))


@given(WHOLE)
def test_elias_gamma_round_trips_with_the_theoretical_length(values):
    coded = bits.to_gamma(values + 1)
    assert np.array_equal(bits.from_gamma(coded, values.size), values + 1)
    expected_bits = sum(2 * (int(v) + 1).bit_length() - 1 for v in values)
    assert coded.size == -(-expected_bits // 8)


@given(st.lists(st.integers(0, 5000), max_size=50).map(lambda v: np.array(v, np.int64)), st.integers(0, 12))
def test_rice_code_round_trips(values, r):
    assert np.array_equal(bits.from_rice(bits.to_rice(values, r), values.size, r), values)


@given(st.integers(1, 8), st.data())
def test_bit_planes_round_trip(width, data):
    values = np.array(data.draw(st.lists(st.integers(0, 2**width - 1), max_size=40)), np.uint8)
    coded = bits.to_planes(values, width)
    assert coded.size == bits.planes_B(values.size, width)
    assert np.array_equal(bits.from_planes(coded, values.size, width), values)


@pytest.mark.parametrize("mean", [0.0, 0.4, 3.0, 900.0])
def test_rices_parameter_is_the_best_for_geometric_gaps(mean):
    gaps = np.random.default_rng(1).geometric(1 / (mean + 1), 4000) - 1
    lengths = [bits.to_rice(gaps, r).size for r in range(16)]
    assert bits.to_rice(gaps, bits.choose_rice_parameter(gaps)).size <= 1.02 * min(lengths)


def test_random_numbers_differ_by_rank_step_and_vector_and_repeat_with_the_run():
    compressor, layout = parse_compressor("terngrad"), VectorLayout(((500,),))
    x = make_vector(500, 1, torch.float32)
    drawn = {}
    for rank, index in itertools.product((0, 1), (0, 1)):
        state = compressor.start(layout, rank, 2, index)
        for step in range(2):
            drawn[rank, index, step] = bytes(compressor.encode(x, state).numpy())
    assert len(set(drawn.values())) == 8
    again = compressor.start(layout, 1, 2, 1)
    assert [bytes(compressor.encode(x, again).numpy()) for _ in range(2)] == [drawn[1, 1, 0], drawn[1, 1, 1]]


def test_chunked_encoding_is_correct_across_chunk_boundaries():
    n = 2 * bits.CHUNK_NUMEL + 1001
    layout, x = VectorLayout(((n,),)), make_vector(n, 1, torch.float32)

    def decoded(text: str) -> np.ndarray:
        compressor = parse_compressor(text)
        state = compressor.start(layout, 0, 2)
        return compressor.decode(compressor.encode(x.clone(), state), state).numpy()

    values = x.numpy()
    above, below = compute_levels(values, values >= 0, layout.columns)[:, 0]
    assert np.array_equal(decoded("one_bit"), np.where(values >= 0, above, below))
    for bucket in (512, 1000, 100_000):
        norms = np.sqrt(np.add.reduceat(values.astype(np.float64) ** 2, np.arange(0, n, bucket)))
        step = np.repeat(norms / 7, bucket)[:n]
        for coding in ("fixed", "elias"):
            result = decoded(f"qsgd(bucket={bucket}, coding={coding!r})")
            assert (np.abs(result - values) <= step * (1 + 1e-5)).all()
            assert np.abs(result / step - np.rint(result / step)).max() < 1e-3
    ternary = decoded("terngrad(clip=0.0)")
    assert set(np.unique(ternary * np.sign(values))) == {0, np.abs(values).max()}
    assert [p.stop for p in bits.split_into_chunks(n, 512)][-1] == n
    assert all(p.start % 512 == 0 for p in bits.split_into_chunks(n, 512))
