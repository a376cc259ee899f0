"""A run ends at its ``target_accuracy``, and warns early if it has no accuracy."""

import logging

import pytest
import torch
from torch import nn

import manyhands as mh

X = torch.linspace(-1, 1, 400).view(200, 2)
#: None but once: the samples that are looked at before the start do not show that it is an amount.
RAIN = torch.zeros(200, 1).index_fill(0, torch.tensor([1]), 3.7)


def train(target: torch.Tensor, loss: object, workers: int = 1, **changed: object) -> mh.Result:
    data, model = ((X, target), (X, target)), nn.Linear(2, 1)
    nn.init.zeros_(model.weight)
    task = {"model": model, "data": data, "loss": loss, "target_accuracy": 0.4, "epochs": 3, "batch_size": 100}
    plan = mh.Plan(workers=workers, transport="threads" if workers > 1 else "single")
    return mh.train(mh.Task(**{**task, **changed}), plan, progress=False)


def own(outputs: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return (outputs - target).abs().mean()


@pytest.mark.covering
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize(("target", "loss"), [(X.sum(1, keepdim=True), nn.MSELoss()), (RAIN, own)], ids=["sum", "rain"])
def test_regression_runs_to_full_length_with_a_warning(caplog, workers, target, loss):
    with caplog.at_level(logging.WARNING, "manyhands"):
        result = train(target, loss, workers)
    assert [record["test_accuracy"] for record in result.history] == [None] * 3
    assert result.summary.test_accuracy is None
    assert sum("target_accuracy=0.4 does not end this run" in text for text in caplog.messages) == 1


def test_two_classes_in_floating_point_end_a_run_at_their_target():
    result = train((X.sum(1, keepdim=True) > 0).float(), nn.BCEWithLogitsLoss())
    assert len(result.history) == 1
    assert result.summary.test_accuracy >= 0.4


def test_missing_test_set_is_reported_before_training(caplog):
    with caplog.at_level(logging.WARNING, "manyhands"):
        result = train(X.sum(1, keepdim=True), nn.MSELoss(), data=(X, X.sum(1, keepdim=True)))
    assert any("there is no test set" in note for note in result.notes)
    assert len(result.history) == 3
