"""Algorithms are chosen for the sum of all layers, the choice is kept, and a deadline is met or explained."""

import itertools
import json
import threading

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

import manyhands as mh
from manyhands._internal import timing
from manyhands._internal.quantity import parse_quantity
from manyhands.cli import main
from manyhands.engine.kernels.bindings import library
from manyhands.engine.operators.common.layer_calls import LayerCall
from manyhands.engine.operators.tuning import deadline, selection
from manyhands.engine.operators.tuning import selection as stored
from manyhands.engine.operators.tuning.selection import AlgorithmCost
from manyhands.errors import BadInput
from tests.engine.operators.models import Residual, images

pytestmark = pytest.mark.skipif(library.load() is None, reason="needs the native library")

COSTS = st.dictionaries(
    st.sampled_from("abc"), st.builds(AlgorithmCost, st.integers(1, 20), st.integers(0, 20)), min_size=1
)


def three():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.Linear(16, 24), nn.Linear(24, 4)), torch.randn(40, 8)


@given(st.lists(COSTS, min_size=1, max_size=5), st.integers(0, 25))
def test_the_choice_is_the_best_of_all_that_fit(layers, spare):
    def total(names):
        return AlgorithmCost(*map(sum, zip(*(layer[n] for layer, n in zip(layers, names, strict=True)), strict=True)))

    limit = selection.compute_min_workspace_B(layers) + spare
    chosen = total(selection.solve(layers, limit))
    assert chosen.workspace_B <= limit
    assert chosen.seconds == min(c.seconds for c in map(total, itertools.product(*layers)) if c.workspace_B <= limit)


@pytest.mark.parametrize(("workspace", "fast"), [(None, 3), ("3kB", 3), (2999, 2), ("1.02 KB", 1), (30, 0)])
def test_the_workspace_holds_all_layers_together(costs, workspace, fast):
    assert list(mh.operators.tune(*three(), workspace=workspace).algorithms.values()).count("blocked") == fast


def test_too_small_a_workspace_names_one_that_works(costs):
    with pytest.raises(BadInput, match="at least 1kB"):
        mh.operators.tune(*three(), workspace=29)


def test_precision_is_kept_unless_requested(costs):
    model, x = three()
    assert set(mh.operators.tune(model.eval(), x).algorithms.values()) == {"blocked"}


def test_a_layer_counts_as_often_as_it_is_called(costs):
    layer = nn.Linear(8, 8)
    assert mh.operators.tune(nn.Sequential(layer, layer), torch.ones(2, 8)).chosen == (4.0, 2000)


def test_a_choice_is_kept_until_it_is_measured_afresh(costs):
    first = mh.operators.tune(*three())
    costs["blocked"] = AlgorithmCost(9.0, 0)
    second = mh.operators.tune(*three())
    assert (first.from_cache, second.from_cache, second.algorithms) == (False, True, first.algorithms)
    assert set(mh.operators.tune(*three(), fresh=True).algorithms.values()) == {"torch"}


@pytest.mark.parametrize(("seconds", "notes"), [(2.1, 0), (9.0, 1)])
def test_a_new_version_measures_again_and_reports_a_worse_choice(costs, monkeypatch, seconds, notes):
    monkeypatch.setattr(stored, "format_versions", lambda: "torch 1")
    mh.operators.tune(*three())
    monkeypatch.setattr(stored, "format_versions", lambda: "torch 2")
    costs["blocked"] = AlgorithmCost(seconds, 0)
    tuning = mh.operators.tune(*three())
    assert (tuning.from_cache, len(tuning.notes)) == (False, notes)
    assert all("2.00 times as long as with torch 1" in note for note in tuning.notes)


@pytest.mark.parametrize("text", ["", "[1]", '{"V": 1}', '{"V": {"torch": ["x", 0]}}', '{"V": {"blocked": [1, 0]}}'])
def test_a_damaged_measurement_is_taken_again(costs, cache, text):
    mh.operators.tune(*three())
    for file in cache.iterdir():
        file.write_text(text.replace("V", stored.format_versions()))
    assert not mh.operators.tune(*three()).from_cache


def test_measuring_leaves_model_and_generator_alone(cache):
    model = Residual(4)
    model.first.weight.register_hook(lambda gradient: pytest.fail("a hook was called"))
    state, generator = {k: v.clone() for k, v in model.state_dict().items()}, torch.get_rng_state()
    inner = mh.operators.tune(model, images(2)).layers[1]
    assert {"torch", "direct", "im2col", "tiled", "implicit_gemm", "fft"} <= set(inner.costs)
    assert inner.least_traffic_B > 0
    torch.testing.assert_close(dict(model.state_dict()), state, rtol=0, atol=0)
    assert torch.equal(generator, torch.get_rng_state())
    assert (type(model.inner), model.inner.weight.grad, len(model.inner._forward_pre_hooks)) == (nn.Conv2d, None, 0)


class Stateful(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.lstm, self.state = nn.Embedding(4, 4, max_norm=0.1), nn.LSTM(4, 4, batch_first=True), None
        self.lstm.lock = threading.Lock()

    def forward(self, x):
        y, self.state = self.lstm(self.words(x), self.state)
        return y


def test_a_model_that_changes_itself_is_measured_on_copies(cache):
    model, x = Stateful(), torch.zeros(2, 3, dtype=torch.int64)
    words = model.words.weight.clone()
    assert len(mh.operators.meet_deadline(model, x, deadline="100s").tried) == 2
    assert torch.equal(model.words.weight, words)
    model(x)
    state = model.state
    assert list(mh.operators.tune(model, x).algorithms) == ["lstm"]
    assert model.state is state


def test_layers_bypassed_by_the_fused_transformer_are_skipped(cache):
    model = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True).eval()
    assert not mh.operators.tune(model, torch.ones(2, 3, 8)).layers


def test_time_dim_is_not_mistaken_for_the_batch(cache):
    with pytest.raises(BadInput, match="batch_first"):
        mh.operators.meet_deadline(nn.GRU(4, 4), torch.ones(5, 3, 4), deadline="1s")


def test_recorded_call_keeps_its_weights_while_the_layer_trains():
    layer = nn.Linear(8, 8).eval().requires_grad_(False)
    call = LayerCall(layer, [torch.ones(2, 8)])
    (before,), _ = call.run("torch"), call.run("int8")
    layer.weight.add_(1)
    assert torch.equal(call.run("torch")[0], before)
    assert call._prepared["int8"][0]._quantised is not None


def test_an_algorithm_with_wrong_results_is_left_out(cache, monkeypatch):
    run = LayerCall.run
    monkeypatch.setattr(
        LayerCall, "run", lambda call, name, **_: [x * (1.1 if name == "blocked" else 1) for x in run(call, name)]
    )
    assert all(set(layer.costs) == {"torch"} for layer in mh.operators.tune(*three()).layers)


def test_torchs_workspace_is_what_it_holds_beside_its_results():
    assert selection.measure_temporary_B(lambda: torch.ones(1000).exp()) == 4000


@pytest.mark.parametrize(
    ("text", "example", "si"),
    [("64mb", "1MB", 64e6), (" 2 GiB", "1MB", 2**31), ("0", "1MB", 0), ("5µs", "1s", 5e-6), (0.5, "1s", 0.5)],
)
def test_sizes_and_times_are_parsed_with_units(text, example, si):
    assert parse_quantity("x", text, example) == pytest.approx(si)


@given(st.integers(0, 300), st.integers(1, 256))
def test_the_search_comes_within_a_quarter_of_the_largest_batch_in_time(largest, most):
    tried = []
    deadline.search_sizes(lambda size: tried.append(size) or size <= largest, most)
    assert len(set(tried)) == len(tried)
    assert max(tried) <= most
    assert max((size for size in tried if size <= largest), default=0) >= 0.8 * min(largest, most)


@pytest.fixture
def timed_model(costs, monkeypatch):
    """A model whose batch takes 1 s, and for each sample the dictated times of its layers."""
    model, x = three()
    model.register_forward_hook(lambda m, _, y: 1 + len(y) * sum(costs[getattr(k, "algorithm", "torch")][0] for k in m))
    monkeypatch.setattr(timing, "time_call", lambda work: work())
    return model, x


def accuracy(model):
    harms = zip(model, (0.002, 0.03, 0.003), strict=True)
    return 0.9 - sum(harm for layer, harm in harms if getattr(layer, "algorithm", "") == "int8")


@pytest.mark.parametrize(
    ("loss", "coarse", "batch"), [(None, "", 4), (0, "", 4), (0.2, "0", 4), (0.5, "02", 6), (5, "012", 8)]
)
def test_deadline_search_respects_the_allowed_accuracy_loss(timed_model, loss, coarse, batch):
    result = mh.operators.meet_deadline(*timed_model, deadline="25s", accuracy_loss=loss, accuracy=accuracy)
    assert "".join(name for name, algorithm in result.algorithms.items() if algorithm == "int8") == coarse
    assert (result.best.batch_size, result.missing) == (batch, "")
    assert all(type(layer) is nn.Linear and layer.training for layer in timed_model[0])


@pytest.mark.parametrize(("seconds", "fix"), [(4, "loses 3.5 points of accuracy. Allow"), (2, "a longer deadline")])
def test_missed_deadline_is_explained(timed_model, seconds, fix):
    result = mh.operators.meet_deadline(*timed_model, deadline=seconds, accuracy_loss=0.5, accuracy=accuracy)
    assert f"{5 / seconds} times the deadline" in result.missing
    assert fix in result.missing


def test_setting_that_fails_confirmation_is_discarded(timed_model, monkeypatch):
    calls, (model, x) = itertools.count(), timed_model
    monkeypatch.setattr(timing, "time_call", lambda work: work() * (1 if next(calls) < 3 * deadline.NUM_RUNS else 1.5))
    assert mh.operators.meet_deadline(model, x[:4], deadline=25).best.batch_size == 2


def command(text):
    return main(["operators", "-q", *text.split()])


def test_the_command_prints_each_algorithm_and_its_choice_can_be_used(cache, capsys):
    asked = "tests.engine.operators.models:Residual(4) --shape 1,8,8 --batch-size 2 --workspace 1MB"
    assert command(asked) == 0
    text = capsys.readouterr().out
    assert all(word in text for word in ("inner (Conv2d)", "im2col", "fft", "the bound", "of 1 MB"))
    assert command(asked + " --json") == 0
    document = json.loads(capsys.readouterr().out)
    model = mh.operators.replace(Residual(4), algorithms=document["algorithms"])
    assert getattr(model.inner, "algorithm", "torch") == document["algorithms"]["inner"]


def test_the_command_meets_a_deadline_with_the_weights_of_a_run(cache, capsys, tmp_path):
    run = mh.train(mh.Task(data="digits", steps=9), mh.Plan(workers=1), out=tmp_path / "run", log="none")
    asked = f"perceptron --data digits --batch-size 2 --weights {run.out} --accuracy-loss 0.5"
    assert command(f"{asked} --deadline 100s --json") == 0
    assert json.loads(capsys.readouterr().out)["full_accuracy"] == run.summary.test_accuracy
    assert command(f"{asked} --deadline 1ns") == 1
    assert "The deadline is not met" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--workspace 64", "e.g. 64MB"),
        ("--workspace 5ms", "e.g. 64MB"),
        ("--deadline 0ms", "above 0"),
        ("--accuracy-loss 1", "without --deadline"),
        ("--deadline 1ms --accuracy-loss -1", "from 0 to 100"),
        ("--deadline 1ms --accuracy-loss 1 --shape 4", "no accuracy"),
        ("--threads 0", "at least 1"),
        ("--shape 3,8,8", "does not take samples"),
        ("--shape 1,8,8 --weights nowhere", "cannot be loaded"),
    ],
)
def test_bad_options_get_one_message(cache, capsys, options, message):
    assert command(f"tests.engine.operators.models:Residual {options}") == 2
    assert message in capsys.readouterr().err
