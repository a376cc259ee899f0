"""Models that compute their own gradients can be trained, resumed and predicted like any other."""

import pytest
import torch
from torch.testing import assert_close

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.parallel.strategies import strategies
from manyhands.planning.prediction.analytic.operations import trace_step
from manyhands.tasks.models import build

MODELS = ("rbm", "backpropagation")
#: Below what untrained models have: a squared error of 11, and ln 10.
LEARNED = {"rbm": 6.0, "backpropagation": 2.2}


def train(model, steps=30, batch_size=100, run=None, **plan):
    task = mh.Task(model=model, data="digits", steps=steps, batch_size=batch_size)
    return mh.train(task, mh.Plan(**plan), progress=False, evaluate="end", log="none", **run or {})


@pytest.mark.covering(at_most=1)
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize(
    "strategy", [pytest.param(name, marks=() if name == "synchronous" else pytest.mark.slow) for name in strategies]
)
def test_models_learn_under_every_strategy(model, strategy):
    batch_size = 1437 if strategy == "sandblaster" else 100  # L-BFGS needs all data
    result = train(model, 60, batch_size, strategy=strategy, workers=2)
    assert result.history[-1]["test_loss"] < LEARNED[model]


@pytest.mark.slow
@pytest.mark.parametrize("model", [*MODELS, "rbm(k=2, visible=sampled)", "backpropagation(form=samples)"])
def test_three_synchronous_workers_equal_one(model):
    assert_close(train(model, 16, workers=3).state, train(model, 16, workers=1).state)


@pytest.mark.slow
def test_resumed_rbm_draws_the_same_noise(tmp_path):
    train("rbm", 7, run={"out": tmp_path}, workers=2)
    resumed = train("rbm", run={"out": tmp_path, "resume": True}, workers=2)
    assert_close(resumed.state, train("rbm", workers=2).state, rtol=0, atol=0)


@pytest.mark.slow
def test_a_pipeline_is_rejected_with_the_model_that_would_work():
    with pytest.raises(BadInput, match="model=perceptron"):
        train("backpropagation", mesh="pipeline=2")


@pytest.mark.slow
@pytest.mark.parametrize("model", MODELS)
def test_step_time_can_be_predicted(model):
    guess = mh.predict(mh.Task(model=model, data="digits"), mh.Plan(workers=2), "ethernet_1g", compute="roofline")
    assert guess.summary.step_parts_s.compute > 0


@pytest.mark.slow
@pytest.mark.parametrize("k", [1, 3])
def test_rbm_step_counts_as_2k_plus_3_products(k):
    machine = build(f"rbm(hidden=500, k={k})", inputs=(784,))
    draw = int(machine.draw)
    step = trace_step(machine, torch.rand(10, 784), None, None)
    assert not step.untraced
    assert step.flops() == pytest.approx((2 * k + 3) * 2 * 10 * 784 * 500, rel=0.03)  # and work on single elements
    assert machine.draw == draw
