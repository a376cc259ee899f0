"""Which evaluations ``--compare`` samples, and how it judges them."""

import dataclasses
import math

import pytest
import torch
from torch import nn

from manyhands.scripts.accelerate.compare import evaluations
from manyhands.scripts.accelerate.compare.verdict import ObservedRun, judge_runs

X = torch.linspace(-1, 1, 64).view(16, 4)


class Model(nn.Linear):
    def __init__(self, forward):
        super().__init__(1, 1)
        self.forward = forward


def observe(forward, inputs=(X,), transform=lambda model: model):
    observer, model = evaluations.EvaluationObserver(lambda: 0, lambda _: None), Model(forward)
    with observer.install(), torch.inference_mode():
        for x in inputs:
            transform(model)(x)
    return ObservedRun(samples=observer.list_samples(), evaluations=observer.count)


def judge(plain, fast, **others):
    return judge_runs(plain, fast, lambda mode: others.get(mode, plain))


@pytest.mark.parametrize(
    "present",
    [
        lambda x: {"a": [None, "text", (x,)]},
        lambda x: dataclasses.make_dataclass("Output", ["x"])(x),
        lambda x: torch.distributions.Normal(x, 1.0),
        lambda x: x.numpy(),
        lambda x: x.max().item(),
        lambda x: (x * 5).long(),
        lambda x: (x, (x.sum(1) * 0.3).long()),
        lambda x: x[x > 0.9],
        *(lambda x, value=value: x.masked_fill(X < 0, value) for value in (-math.inf, math.nan, -1e9)),
        lambda x: X.masked_fill(x > 1.01, math.nan),
    ],
)
def test_each_form_of_output_tells_rounding_from_a_fault(present):
    plain, rounded, wrong = (observe(lambda x, factor=factor: present(x * factor)) for factor in (1, 1 + 1e-6, 1.1))
    assert [judge(plain, fast).outcome for fast in (rounded, wrong)] == ["equal", "different"]


def test_evaluations_that_differ_in_two_plain_runs_are_unrepeatable():
    first, fast, second = (observe(lambda x, factor=factor: x * factor) for factor in (1, 1.1, 1.2))
    assert judge_runs(first, fast, lambda _: second).outcome == "unrepeatable"


def test_a_tie_that_either_perturbation_tips_is_rounding():
    plain, tipped = observe(lambda x: x < 1), observe(lambda x: x <= 1)
    assert judge(plain, tipped, lowered=tipped).outcome == "rounding"


@pytest.mark.parametrize("dtype", [torch.int64, torch.float32])
def test_a_model_with_a_cache_is_compared_until_it_gets_another_token(dtype):
    def generate(*tokens):
        return observe(torch.zeros(()).add_, torch.tensor(tokens, dtype=dtype))

    verdict = judge(generate(1, 2, 3, 4), generate(1, 2, 9, 4, 5))
    assert (verdict.outcome, verdict.compared_evaluations) == ("equal", 2)


def test_samples_are_bounded_and_include_a_last_call_of_another_shape(monkeypatch):
    monkeypatch.setattr(evaluations, "MAX_SAMPLES", 20)
    run = observe(lambda x: [x.repeat(20, 1)] * 50, [X] * 300 + [X[:3]])
    assert (run.evaluations, len(run.samples), run.samples[-1]["position"]) == (301, 20, 1)
    assert all(sum(map(len, sample["outputs"])) <= evaluations.MAX_ELEMENTS for sample in run.samples)


def test_calls_without_plain_values_run_unsampled():
    for run in observe(torch.neg, transform=torch.vmap), observe(torch.neg, [X.to("meta")]):
        assert (run.evaluations, run.samples) == (1, [])
