"""The recurrent kernels against torch's modules in float64: on a device, or with TRITON_INTERPRET=1 on the CPU.

Triton reads that variable when it is imported, so ``test_gpu.py`` runs this file in a process of its own.
"""

import os
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from manyhands.engine.operators.gpu import recurrent
from tests import guards
from tests.engine.operators import gpu_layers
from tests.engine.operators.gpu_layers import assert_close, compute_with_torch, loss, present, results

INTERPRETED = os.environ.get("TRITON_INTERPRET") == "1"
DEVICE = "cpu" if INTERPRETED else "cuda"
pytestmark = [pytest.mark.slow, *([] if INTERPRETED else [pytest.mark.gpu])]

operands = partial(gpu_layers.operands, device=DEVICE)
every_mode = pytest.mark.parametrize("mode", recurrent.GATES)


def layer(mode, *inputs):
    assert recurrent.supports_tensors(*inputs)  # or torch would be compared with torch
    return recurrent.run_layer(mode, *inputs)


def compare(mode, inputs):
    assert_close(results(layer, mode, inputs), results(compute_with_torch, mode, inputs))


@pytest.fixture(scope="module", autouse=True)
def started():
    """CUDA's first use opens sockets and sets variables, which are no test's leak."""
    pytest.importorskip("triton")
    with guards.session_scope():
        for index in range(torch.cuda.device_count()):
            results(layer, "GRU", operands("GRU", device=f"cuda:{index}"))
        import torch._dynamo as _  # noqa: F401  checkpoints import it, and it sets a variable, too


@pytest.fixture(params=["resident", "streamed", "stepwise"])
def form(request, monkeypatch):
    """Small layers take this form."""
    if request.param != "resident":
        monkeypatch.setattr(recurrent, "MAX_RESIDENT_WEIGHTS", 0)
    if request.param == "stepwise":
        monkeypatch.setattr(recurrent, "MAX_STREAMED_B", 0)
    assert recurrent.choose_launch("LSTM", 2, 5).form == request.param
    return request.param


@every_mode
def test_outputs_and_gradients_are_torchs(mode, form):
    @settings(max_examples=4)
    @given(st.integers(1, 4), st.integers(1, 3), st.integers(1, 40), st.booleans())
    def check(steps, batch, hidden, bias):
        compare(mode, operands(mode, steps, batch, hidden, bias=bias))

    check()


@pytest.mark.parametrize(("mode", "hidden"), [("GRU", 128), ("LSTM", 100), ("LSTM", 257), ("RNN_TANH", 512)])
def test_layers_of_several_chunks_and_blocks(mode, hidden):
    compare(mode, operands(mode, 2, 2, hidden))


def test_operands_and_gradients_may_have_any_strides_and_addresses(form):
    def strided(t):
        return torch.stack([t, t], -1)[..., 1] if t.dim() == 1 else t.transpose(0, 1).contiguous().transpose(0, 1)

    def shifted(t):
        return torch.cat([t.new_zeros(1), t.flatten()])[1:].view_as(t)

    for move in (strided, shifted):
        inputs = [move(t) for t in operands("LSTM", 2)]
        ours, expected = layer("LSTM", *inputs), compute_with_torch("LSTM", *inputs)
        assert all(t.is_contiguous() for t in ours)
        gradients = [move(t.detach()) for t in expected]
        assert_close(*(torch.autograd.grad(outputs, inputs, gradients) for outputs in (ours, expected)))


@pytest.mark.parametrize("trained", range(7))
def test_one_operand_is_trained_and_one_output_is_used(trained):
    inputs = [t.requires_grad_(i == trained) for i, t in enumerate(operands("LSTM", 2, 1))]
    assert_close(
        *(
            torch.autograd.grad(f("LSTM", *inputs)[trained % 3].sum(), inputs[trained])
            for f in (layer, compute_with_torch)
        )
    )


@pytest.mark.parametrize(("mode", "context"), [("LSTM", torch.no_grad), ("GRU", torch.inference_mode)])
def test_inference(mode, context, form):
    inputs = operands(mode)
    with context():
        assert_close(layer(mode, *inputs), compute_with_torch(mode, *inputs))


@pytest.mark.parametrize("mode", ["LSTM", "RNN_TANH"])
def test_outputs_may_change_in_place_and_backward_repeats_bit_for_bit(mode, form):
    inputs = operands(mode, batch=1)
    ours = loss([t.mul_(2) for t in present(layer(mode, *inputs))])
    first, second = (torch.autograd.grad(ours, present(inputs), retain_graph=True) for _ in range(2))
    assert all(map(torch.equal, first, second))
    assert_close(
        first, torch.autograd.grad(loss([2 * t for t in present(compute_with_torch(mode, *inputs))]), present(inputs))
    )


@every_mode
def test_second_derivatives_of_two_calls_that_share_weights(mode):
    inputs = operands(mode, 2, 1)

    def derivatives(f):
        _, h, c = f(mode, *inputs)
        first = torch.autograd.grad(loss(f(mode, inputs[0], h, c, *inputs[3:])), present(inputs), create_graph=True)
        return *first, *torch.autograd.grad(loss(first), present(inputs))

    assert_close(derivatives(layer), derivatives(compute_with_torch))


def test_batched_gradients():
    x, *others = operands("GRU")
    jacobian = torch.autograd.functional.jacobian
    ours = jacobian(lambda x: layer("GRU", x, *others)[1], x, vectorize=True)
    assert_close([ours], [jacobian(lambda x: compute_with_torch("GRU", x, *others)[1], x)])


@pytest.mark.parametrize("reentrant", [False, True])
def test_activation_checkpoints(reentrant):
    inputs = operands("LSTM", 2, 1)
    loss(checkpoint(layer, "LSTM", *inputs, use_reentrant=reentrant)).backward()
    assert_close([t.grad for t in inputs], results(compute_with_torch, "LSTM", inputs)[3:])


@every_mode
def test_a_nan_passes_through_its_own_sample_only(mode, form):
    inputs = operands(mode, 2)
    inputs[0].detach()[0, 0, 0] = torch.nan
    compare(mode, inputs)


def test_padding_does_not_turn_an_infinite_state_into_nan(form):
    inputs = [None if t is None else t.detach().abs() for t in operands("RNN_RELU")]
    inputs[1][:, 0] = torch.inf
    assert layer("RNN_RELU", *inputs)[0].isposinf().all()


def test_gates_saturate():
    x, *others = operands("LSTM")
    assert_close(layer("LSTM", 1e30 * x, *others), compute_with_torch("LSTM", 1e30 * x, *others))


def test_tanh_has_a_small_relative_error_everywhere():
    values = torch.cat([torch.logspace(-20, 20, 300), torch.linspace(-1, 1, 300)]).to(DEVICE)
    ones, zeros = values.new_ones, values.new_zeros
    _, h, _ = layer("RNN_TANH", ones(1, 1, 1), zeros(1, 600), None, values[:, None], zeros(600, 600), None, None)
    torch.testing.assert_close(h[0].double(), values.double().tanh(), rtol=1e-6, atol=0)


def test_weights_are_read_anew(form):
    inputs = operands("GRU", 2, 1)
    layer("GRU", *inputs)
    inputs[4].data.neg_()
    compare("GRU", inputs)


def test_several_threads():
    inputs = operands("GRU")
    with ThreadPoolExecutor(2) as pool:
        for ours in pool.map(lambda _: results(layer, "GRU", inputs), range(2)):
            assert_close(ours, results(compute_with_torch, "GRU", inputs))


def test_only_plain_untraced_float32_is_supported():
    x = torch.ones(2, device=DEVICE)
    assert recurrent.supports_tensors(x, None)
    for other in (x.double(), x.half(), x[:0], x.to("meta"), x.to_sparse()):
        assert not recurrent.supports_tensors(x, other)
    for context in (torch.autocast(DEVICE), FlopCounterMode(display=False)):
        with context:
            assert not recurrent.supports_tensors(x)


if INTERPRETED:
    from tests.engine.operators.gpu_races import Accesses

    @every_mode
    def test_no_access_is_out_of_bounds_or_could_race(mode, form, monkeypatch):
        accesses = Accesses(monkeypatch)
        results(layer, mode, operands(mode, hidden=260 if form == "stepwise" else 19))
        assert accesses.stores
        assert not accesses.broken

    @pytest.mark.parametrize("form", ["streamed"], indirect=True)
    def test_a_missing_barrier_would_be_found(form, monkeypatch):
        monkeypatch.setattr(Accesses, "barrier", lambda *_: None)
        accesses = Accesses(monkeypatch)
        layer("GRU", *operands("GRU"))
        assert accesses.broken == {3}

else:

    @pytest.mark.parametrize("mode", ["LSTM", "GRU", "RNN_TANH"])  # rounding would flip some of so many ReLUs
    @pytest.mark.parametrize(("batch", "hidden"), [(600, 20), (300, 64), (200, 128), (60, 255), (20, 600)])
    def test_a_full_device_repeats_bit_for_bit(mode, batch, hidden):
        inputs = operands(mode, 50, batch, hidden)
        first = results(layer, mode, inputs)
        assert_close(first, results(compute_with_torch, mode, inputs))
        for _ in range(20):
            assert all(map(torch.equal, first, results(layer, mode, inputs)))

    def test_another_stream_and_the_last_device(form):
        with torch.cuda.stream(torch.cuda.Stream()):
            compare("LSTM", operands("LSTM"))
        compare("LSTM", operands("LSTM", device=f"cuda:{torch.cuda.device_count() - 1}"))
