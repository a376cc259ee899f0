"""Losses with named terms: the sum is trained, and each term is reported as the mean over all workers' samples."""

import copy
import json

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands.errors import ManyhandsError

X, Y = torch.randn(36, 4, generator=torch.Generator().manual_seed(3)).double(), torch.arange(36) % 3
MODEL = nn.Linear(4, 3).double()


def means(outputs, target):
    return {"fit": F.cross_entropy(outputs, target), "size": outputs.square().mean(), "constant": 0.5}


def totals(outputs, target):
    found = {"fit": F.cross_entropy(outputs, target, reduction="sum"), "size": outputs.square().sum() / 3}
    return found, len(target)


def sums(outputs, target):
    return totals(outputs, target)[0], None


sums.reduction = "sum"


def nested(outputs, target):
    return {"fit": {"deeper": outputs.sum()}}


class Own(nn.Module):
    """Returns its own loss, in terms."""

    def __init__(self):
        super().__init__()
        self.layer = copy.deepcopy(MODEL)

    def forward(self, x, y):
        return means(self.layer(x), y)


def trained(loss, workers=1, *, model=MODEL, steps=6, plan=None, **options):
    task = mh.Task(copy.deepcopy(model), (X, Y), loss, "sgd(lr=0.05)", batch_size=12, steps=steps)
    options = {"evaluate": 4, "progress": False} | options
    return mh.train(task, mh.Plan(workers=workers, threads=1, **(plan or {})), **options)


def in_a_loop(loss, steps=4):
    """The mean of each term over the first batches, which here hold every sample once and some again."""
    task = mh.Task(copy.deepcopy(MODEL), (X, Y), "cross_entropy", batch_size=12)
    from manyhands.training.sampling.sampler import Sampler

    model = task.model
    optimizer, found = torch.optim.SGD(model.parameters(), lr=0.05), []
    for share in Sampler(36, batch_size=12, workers=1, rank=0, seed=0).batches(steps=steps, epochs=None):
        terms = loss(model(X[share.indices]), Y[share.indices])
        optimizer.zero_grad()
        sum(terms.values()).backward()
        optimizer.step()
        found.append({name: float(torch.as_tensor(value).detach()) for name, value in terms.items()})
    return {name: sum(each[name] for each in found) / len(found) for name in found[0]}


@pytest.mark.parametrize(
    ("workers", "plan"),
    [
        (1, {}),
        (1, {"micro_batches": 5}),
        (2, {"transport": "threads"}),
        (2, {"transport": "shared", "micro_batches": 2}),
        pytest.param(5, {"transport": "threads"}, marks=pytest.mark.slow),
    ],
)
def test_each_term_is_the_mean_over_all_workers_samples(workers, plan):
    result = trained(means, workers, plan=plan)
    plain = in_a_loop(means)
    assert result.history[0]["terms"] == pytest.approx(plain, rel=1e-12)
    assert result.history[0]["train_loss"] == pytest.approx(sum(plain.values()), rel=1e-12)


@pytest.mark.parametrize("mesh", ["pipeline=2", "tensor=2"])
def test_partitioned_model_has_the_same_terms(mesh):
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3)).double()
    one = trained(means, model=model)
    two = trained(means, 2, model=model, plan={"transport": "threads", "mesh": mesh})
    assert two.history[0]["terms"] == pytest.approx(one.history[0]["terms"], rel=1e-12)


@pytest.mark.parametrize("loss", [totals, sums])
def test_totals_are_reported_per_counted_item(loss):
    one, three = (trained(loss, workers, plan={"transport": "threads"}) for workers in (1, 3))
    for record, other in zip(one.history, three.history, strict=True):
        assert sum(record["terms"].values()) == pytest.approx(record["train_loss"], rel=1e-12)
        assert record["terms"] == pytest.approx(other["terms"], rel=1e-12)


def test_a_model_may_return_its_own_terms():
    found = [trained(None, workers, model=Own(), plan={"transport": "threads"}).history[0] for workers in (1, 2)]
    for record in found:
        assert record["terms"] == pytest.approx(in_a_loop(means), rel=1e-12)


def test_terms_are_logged_and_continue_after_a_resume(tmp_path):
    whole = trained(means, out=tmp_path / "whole")
    for workers, folder in ((1, "same"), (2, "more")):
        trained(means, out=tmp_path / folder, steps=3)
        plan = {"transport": "threads"}
        resumed = trained(means, workers, out=tmp_path / folder, resume=True, plan=plan)
        assert resumed.history[0]["terms"] == pytest.approx(whole.history[0]["terms"], rel=1e-12)
    lines = [json.loads(line) for line in (tmp_path / "whole" / "metrics.jsonl").read_text().splitlines()]
    logged = [line["train_fit"] for line in lines if "train_fit" in line]
    assert logged == [record["terms"]["fit"] for record in whole.history]


def test_non_numeric_term_is_rejected():
    with pytest.raises(ManyhandsError, match="Named terms must be numbers"):
        trained(nested)
