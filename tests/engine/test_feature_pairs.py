"""Features that are right alone are right together: see `tests.engine.pairs`."""

import json
import subprocess
import sys

import pytest
import torch

import manyhands as mh
from manyhands.engine.tape.replay import retained
from tests.engine.pairs import __main__ as pairs
from tests.engine.pairs.loop import Loop
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.programs import needs_library

pytestmark = [needs_library, pytest.mark.usefixtures("without_half_unit")]


def run_loops(*words):
    command = [sys.executable, "-m", "tests.engine.pairs", *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=3400)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.wide
@pytest.mark.timeout(3600)
@pytest.mark.skipif(sys.platform == "win32", reason="torch's default group would not stay on loopback")
@pytest.mark.parametrize(
    "words",
    [["30", "--without", "compile=handed over"], pytest.param(["3000"], marks=[pytest.mark.slow, pytest.mark.extra])],
    ids=["without Inductor", "all"],
)
def test_generated_loops_equal_plain_torch(words):
    summary = run_loops(*words)
    assert summary["totals"]["replayed"] + summary["totals"]["widened"] == int(words[0])
    assert summary["totals"]["replayed"] > int(words[0]) / 3


def compare(options, **variation):
    """Return how a loop differs from torch, and its report."""
    with without_budget(), without_periodic_checks():
        actual, report, _ = pairs.run_accelerated({"options": options, **variation})
    tolerance = pairs.HALF_TOLERANCE if {"autocast", "weights"} & options.keys() else pairs.TOLERANCE
    return pairs.find_difference(actual, Loop(options, **variation).run(), tolerance), report


REBOUND = {"derivative": "by an input", "retention": "another loss", "rebinding": "data"}


@pytest.mark.parametrize("rebinding", ["data", "data in place"])
def test_a_second_pass_reads_rebound_weights_as_torch_does(rebinding):
    difference, report = compare(REBOUND | {"rebinding": rebinding}, moment="after")
    assert (difference, report.native_steps >= 3) == ("", True)


def test_the_loops_notice_a_second_pass_that_reads_the_new_weights(monkeypatch):
    monkeypatch.setattr(retained._Original, "repeat_changes", lambda self, copy: copy.data.copy_(self.tensor.data))
    assert " off" in compare(REBOUND, moment="after")[0]


def test_a_second_derivative_through_a_region_sees_a_rebound_weight():
    def train():
        torch.manual_seed(0)
        layer, scale, seen = torch.nn.Linear(8, 8), torch.nn.Parameter(torch.rand(8)), []
        for step in range(4):
            y = layer(x := torch.randn(4, 8, requires_grad=True)) * scale
            y.register_hook(torch.clone)
            loss = y.sin().sum()
            if step == 3:
                loss = torch.autograd.grad(loss, x, create_graph=True)[0].square().sum()
                scale.data = scale.data * 2
            loss.backward()
            seen.append(layer.weight.grad.clone())
        return seen

    with without_budget(), mh.accelerate() as acceleration:
        actual = train()
    torch.testing.assert_close(actual, train())
    assert acceleration.report().native_steps >= 3


@pytest.mark.parametrize("late", [(), ("weights",)], ids=["always", "late"])
def test_gradients_have_the_dtype_that_their_weight_asks_for(late):
    difference, report = compare({"weights": "float32 gradients", "accumulation": "two batches"}, late=late)
    assert (difference, report.native_steps >= 14) == ("", True)


@pytest.mark.parametrize("options", [{}, {"retention": "in vain"}, {"hook": "of a result"}], ids=str)
def test_a_block_of_autocast_around_the_loop_keeps_its_casts(options):
    assert not compare({"autocast": "around the loop", "rebinding": "in place", **options})[0]


def test_a_function_in_a_region_is_told_which_results_have_no_gradient():
    difference, report = compare({"function": "set_materialize_grads", "retention": "in vain"})
    assert (difference, report.native_steps >= 6) == ("", True)


@pytest.mark.parametrize("divide", [lambda x: x.chunk(2, 1), lambda x: x.unflatten(1, (2, -1)).unbind(1)])
def test_a_second_pass_goes_through_a_result_whose_sibling_is_kept(divide, monkeypatch):
    monkeypatch.setenv("MANYHANDS_DISABLE", "second_passes")  # so that the first pass ends the step

    def train():
        torch.manual_seed(0)
        first, last, seen = torch.nn.Linear(4, 8), torch.nn.Linear(4, 1), []
        for _ in range(4):
            used, kept = divide(first(x := torch.randn(4, 4, requires_grad=True)).tanh())
            y = last(used)
            del used
            (slope,) = torch.autograd.grad(y.sum(), x, create_graph=True)
            (y.sum() + slope.square().sum() + kept.sum()).backward(retain_graph=True)
            first.zero_grad()
            y.square().sum().backward()
            seen.append(first.weight.grad)
        return seen

    with without_budget(), without_periodic_checks(), mh.accelerate():
        actual = train()
    torch.testing.assert_close(actual, train())


@pytest.mark.parametrize("function", ["set_materialize_grads", "an unused result"])
def test_a_second_pass_goes_through_a_function_whose_other_result_is_kept(function):
    assert not compare({"function": function, "retention": "another loss", "derivative": "by a weight"})[0]
