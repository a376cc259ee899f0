"""Recurrent layers as a program give torch's results in float64."""

import pytest
import torch
from torch import nn
from torch.func import functional_call

from tests.engine.tape.programs import assert_lowered, needs_library

pytestmark = needs_library


def assert_layer_lowered(layer, shape, select=lambda result: result, has_state=False, threads=(1, 3)):
    torch.manual_seed(0)
    layer.reset_parameters()
    names = [name for name, _ in layer.named_parameters()]
    layers = layer.num_layers * (1 + layer.bidirectional)
    state = torch.randn(2, layers, shape[not layer.batch_first], layer.hidden_size, requires_grad=True)

    def compute(x, state, *parameters):
        arguments = (x, (state[0], state[1])) if has_state else (x,)
        return select(functional_call(layer, dict(zip(names, parameters, strict=True)), arguments))

    assert_lowered(compute, torch.randn(shape, requires_grad=True), state, *layer.parameters(), threads=threads)


@pytest.mark.parametrize(
    "options", [{}, {"bias": False}, {"num_layers": 2, "bidirectional": True, "batch_first": True}], ids=str
)
@pytest.mark.parametrize("has_state", [False, True])
def test_lstm_matches_torch(options, has_state):
    assert_layer_lowered(nn.LSTM(5, 19, **options), (4, 3, 5), has_state=has_state, threads=[1])


@pytest.mark.parametrize(("batch", "hidden"), [(7, 48), (2, 200)], ids=["by samples", "by units"])
def test_threads_share_an_lstm(batch, hidden):
    assert_layer_lowered(nn.LSTM(32, hidden), (23, batch, 32), threads=[2, 3, 9])


@pytest.mark.parametrize("select", [lambda r: r[0].sum(), lambda r: r[1][0], lambda r: r[1][1]], ids=["y", "h", "c"])
def test_lstm_takes_the_gradient_of_any_one_result(select):
    assert_layer_lowered(nn.LSTM(16, 16), (3, 2, 16), select, threads=[1])


def test_lstm_runs_without_gradients():
    layer = nn.LSTM(5, 7)
    layer.forward = torch.no_grad()(layer.forward)
    assert_layer_lowered(layer, (4, 3, 5), threads=[1])


@pytest.mark.parametrize("kind", [nn.GRU, nn.RNN])
def test_other_recurrent_layers_need_no_operator_of_torch(kind):
    assert_layer_lowered(kind(5, 7, num_layers=2, batch_first=True), (3, 4, 5), threads=[1])
