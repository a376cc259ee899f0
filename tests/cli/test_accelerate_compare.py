"""`manyhands accelerate --compare` tells rounding from wrong results, and changes no file."""

import json
import math
from pathlib import Path

import pytest
import torch

from manyhands.scripts.accelerate.compare.verdict import ObservedRun, judge_runs

pytestmark = pytest.mark.timeout(300)  # a comparison starts Python up to six times

SCRIPT = """
import copy, os, sys, torch, manyhands as mh
from torch import nn
def main(case):
    model = nn.Sequential(nn.Linear(32, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.2), nn.Linear(64, 4))
    model = copy.deepcopy(model) if case == "copied" else model
    handle = mh.accelerate(model)
    optimizer = torch.optim.Adam(model.parameters()) if case == "copied" else None
    if case == "unseeded":
        torch.seed()
    for step in range(0 if case == "idle" else 40):
        model.zero_grad()
        nn.functional.cross_entropy(model(torch.randn(32, 32)), torch.randint(4, (32,))).backward()
        is_native = handle.report().native_steps > 0
        assert not (is_native and case == "fails")
        with torch.no_grad():
            for p in () if optimizer else model.parameters():
                p -= (0.105 if is_native and case == "wrong" else 0.1) * p.grad
        optimizer and optimizer.step()
    torch.save(model.state_dict(), "model.pt")
main(sys.argv[1])
"""


@pytest.fixture
def compare(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("app").mkdir()
    Path("app/__main__.py").write_text(SCRIPT)
    Path("train.py").write_text(SCRIPT)
    Path("cases.py").write_text(Path(__file__).with_name("compared_script.py").read_text())
    Path("model.pt").write_text("real")
    yield lambda words: run("accelerate", "--compare", "--unprotected", "--report", "r.json", *words.split())
    assert Path("model.pt").read_text() == "real"


@pytest.mark.wide
@pytest.mark.parametrize("words", ["train.py manual", pytest.param("-m train copied", marks=pytest.mark.slow)])
def test_a_replayed_training_agrees(compare, words):
    status, out, err = compare(words)
    assert status == 0, out + err
    assert all(text in out for text in ("agree", "largest difference", "times as fast", "were replayed"))
    report = json.loads(Path("r.json").read_text())
    assert report["native_steps"] > 35
    assert report["comparison"]["plain"]["steps"] == report["comparison"]["accelerated"]["steps"] == 40
    assert report["comparison"]["final"]["error"] > 0  # so the script's own call has left the plain run plain


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("train.py wrong", "do NOT agree"),
        ("train.py unseeded", "does not repeat its own results"),
        ("cases.py epochs scaled", "do NOT agree"),
        ("app idle", "nothing was trained"),
        ("train.py fails", "train.py with acceleration failed: AssertionError"),
    ],
)
@pytest.mark.sampled(count=2)
def test_anything_but_agreement_has_status_1(compare, words, message):
    status, out, err = compare(words)
    assert status == 1
    assert message in out + err


@pytest.mark.slow
@pytest.mark.parametrize("case", ["solved", "clipped", "epochs"])
@pytest.mark.sampled
def test_a_right_script_raises_no_alarm(compare, case):
    status, out, err = compare(f"cases.py {case}")
    assert status == 0, out + err
    report = json.loads(Path("r.json").read_text())
    assert report["native_steps"] > 0
    assert (report["comparison"]["compared_evaluations"] > 0) == (case == "epochs")


@pytest.mark.slow
def test_a_script_that_only_evaluates_is_replayed_and_compared(compare):
    assert compare("cases.py convolutions")[0] == 0
    report = json.loads(Path("r.json").read_text())
    assert report["native_evaluations"] > 0
    assert report["comparison"]["compared_evaluations"] == 200
    assert report["comparison"]["evaluation"]["error"] > 0


def build_run(errors):
    """Return a run whose weights are off by ``errors``, the last at its end. Replays begin at step 10."""
    snapshots = [
        {"step": step, "has_replayed": step > 1, "tensors": {"weights": {"0": torch.tensor([1.0 + error])}}}
        for step, error in zip((1, 10, 20, 30), errors, strict=False)
    ]
    return ObservedRun(snapshots, steps=len(errors) - 1)


EXACT, STABLE, CHAOTIC = [0, 0, 0, 0], [0, 1e-5, 1e-5, 1e-5], [0, 1e-5, 1e-2, 0.5]


@pytest.mark.parametrize(
    ("accelerated", "further_runs", "outcome"),
    [
        (STABLE, [], "equal"),
        ([0, 1e-7, 1e-3, 0.7], [CHAOTIC], "rounding"),
        ([0, 0, 1e-2, 0], [STABLE], "rounding"),
        ([0, 5e-3, 0.2, 0.5], [CHAOTIC, EXACT], "different"),
        ([0, 0, 0, 1e-3], [STABLE, EXACT], "different"),
        ([0, 0, 0, math.nan], [CHAOTIC, EXACT], "different"),
        ([0, 0.5, 0.5, 0.5], [[0, 0.5, 0.5, 0.5], EXACT], "undecided"),
        ([0, 0, 0], [STABLE, EXACT], "undecided"),
        ([0, 0, 0, 0.1], [STABLE, CHAOTIC], "unrepeatable"),
        ([1e-3] * 4, [[1e-3] * 4], "unrepeatable"),
    ],
)
def test_the_verdict_takes_only_the_runs_that_it_needs(accelerated, further_runs, outcome):
    runs = map(build_run, further_runs)
    assert judge_runs(build_run(EXACT), build_run(accelerated), lambda _: next(runs)).outcome == outcome
    assert not list(runs)


@pytest.mark.parametrize(("errors", "outcome"), [([0], "untrained"), ([0, math.nan], "nonfinite")])
def test_equal_runs_without_a_result_do_not_agree(errors, outcome):
    verdict = judge_runs(build_run(errors), build_run(errors), pytest.fail)
    assert (verdict.outcome, verdict.agrees) == (outcome, False)


PENALTY = """
import torch
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for _ in range(20):
    optimizer.zero_grad()
    score = model(x := torch.randn(4, 8, requires_grad=True)).square().mean()
    torch.autograd.grad(score, x, create_graph=True)[0].square().sum().backward(retain_graph=True)
    score.backward()
    optimizer.step()
"""


@pytest.mark.slow
def test_a_step_with_two_backward_passes_is_compared_as_one_program(compare):
    Path("train.py").write_text(PENALTY)
    status, out, err = compare("train.py")
    assert status == 0, out + err
    assert json.loads(Path("r.json").read_text())["native_steps"] >= 19
