"""The exponential moving average of the weights matches that of a plain PyTorch loop."""

import copy
import json

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.tasks.data import Arrays, Splits
from manyhands.training.checkpoints import checkpoint
from manyhands.training.sampling.sampler import Sampler

X, Y = torch.randn(40, 4, generator=torch.Generator().manual_seed(3)).double(), torch.arange(40) % 3
MODEL = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3)).double()
DATA = Splits(Arrays(X, Y), Arrays(X, Y), (4,), 3, "made up", "made up")


def data():
    return DATA


def trained(workers=1, *, steps=9, model=MODEL, ema=0.8, options=None, **plan):
    task = mh.Task(copy.deepcopy(model), data, optimizer="sgd(lr=0.5)", batch_size=10, steps=steps, ema=ema)
    return mh.train(task, mh.Plan(workers=workers, threads=1, **plan), progress=False, **(options or {}))


def in_a_loop(steps=9):
    model = copy.deepcopy(MODEL)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.8))
    for share in Sampler(40, batch_size=10, workers=1, rank=0, seed=0).batches(steps=steps, epochs=None):
        optimizer.zero_grad()
        F.cross_entropy(model(X[share.indices]), Y[share.indices]).backward()
        optimizer.step()
        average.update_parameters(model)
    return average.module


def apart(state, model):
    return max(float((state[name] - value).abs().max()) for name, value in model.state_dict().items())


@pytest.mark.covering(at_most=4)
@pytest.mark.parametrize(
    ("workers", "plan"),
    [
        (1, {}),
        (2, {"transport": "threads"}),
        (2, {"transport": "shared"}),
        pytest.param(2, {"transport": "gloo"}, marks=pytest.mark.slow),
        (2, {"transport": "threads", "strategy": "synchronous(update='replicated')"}),
        (2, {"transport": "threads", "strategy": "local(every=1)"}),
        (2, {"transport": "threads", "mesh": "tensor=2"}),
        (2, {"transport": "threads", "mesh": "pipeline=2"}),
        (2, {"transport": "threads", "shard": 3}),
        pytest.param(2, {"transport": "gloo", "shard": 2}, marks=pytest.mark.slow),
    ],
)
def test_ema_matches_a_plain_loop(workers, plan):
    result, plain = trained(workers, **plan), in_a_loop()
    assert apart(result.ema, plain) < 1e-12
    assert apart(trained(ema=None).state, result.model) < 1e-12
    right = (plain(X).argmax(1) == Y).double().mean()
    assert result.summary.metrics["accuracy_ema"] == pytest.approx(float(right))
    assert result.history[-1]["metrics"]["loss_ema"] == pytest.approx(float(F.cross_entropy(plain(X), Y).detach()))


@pytest.mark.parametrize("strategy", ["hogwild", "ssp(staleness=1)", "gossip"])
def test_diverging_workers_get_the_ema_of_their_mean(strategy):
    result = trained(2, transport="threads", strategy=strategy, steps=40, ema=0.01)
    assert apart(result.ema, result.model) < 0.5  # nearly the newest weights


@pytest.mark.parametrize(("workers", "tolerance"), [(1, 0.0), (2, 1e-12)])
def test_ema_continues_after_a_resume(tmp_path, workers, tolerance):
    whole = trained()
    trained(steps=5, options={"out": tmp_path})
    resumed = trained(
        workers, transport="threads" if workers > 1 else "auto", options={"out": tmp_path, "resume": True}
    )
    assert max(float((whole.ema[k] - v).abs().max()) for k, v in resumed.ema.items()) <= tolerance
    saved = checkpoint.load_newest(tmp_path / "checkpoints")
    assert saved.ema is not None
    assert all(torch.equal(saved.ema[k], v) for k, v in resumed.ema.items())
    again = trained(options={"out": tmp_path, "resume": True})  # nothing is left to do
    assert all(torch.equal(again.ema[k], v) for k, v in resumed.ema.items())


def test_a_run_without_an_average_can_be_resumed_with_one(tmp_path):
    first = trained(ema=None, options={"out": tmp_path})
    assert first.ema is None
    resumed = trained(options={"out": tmp_path, "resume": True})
    assert all(torch.equal(first.state[k], v) for k, v in resumed.ema.items())


def test_best_checkpoint_can_be_chosen_by_an_ema_metric(tmp_path):
    result = trained(options={"out": tmp_path, "keep_best": "loss_ema", "evaluate": 3})
    values = [record["metrics"]["loss_ema"] for record in result.history]
    assert result.best.value == min(values)
    lines = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert [line["test_loss_ema"] for line in lines if "test_loss_ema" in line] == values


def test_decay_must_be_between_0_and_1():
    with pytest.raises(BadInput, match="between 0 and 1"):
        trained(ema=1.5)
