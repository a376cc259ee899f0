"""The training that a file gets if nothing is named: its trial on held-out rows, its baseline, and its size."""

import json
import shutil

import numpy as np
import pytest
import torch
from PIL import Image

import manyhands as mh
from manyhands.cli import main
from tests.api.trained.files import find_test_rows, write_csv

RANDOM = np.random.default_rng(0)
X, NOISE = RANDOM.normal(size=(240, 12)).round(4), RANDOM.normal(size=240)
TARGETS = {"linear": X[:, :3].sum(1) + NOISE, "curved": X[:, 0] * X[:, 1] + NOISE / 10}


def write_table(path, y, x=X):
    return write_csv(path, [*(f"x{i}" for i in range(x.shape[1])), "target"], np.c_[x, y.round(4)].tolist())


@pytest.fixture(scope="module")
def linear(tmp_path_factory):
    folder = tmp_path_factory.mktemp("linear")
    return mh.train(mh.Task(data=write_table(folder / "a.csv", TARGETS["linear"])), out=folder / "run", progress=False)


def test_a_network_that_only_overfits_gives_way_to_ridge_regression(linear):
    is_test = find_test_rows(linear, len(X))
    x, y = (X - X[~is_test].mean(0)) / X[~is_test].std(0), TARGETS["linear"] - TARGETS["linear"][~is_test].mean()
    weights = np.linalg.solve(x[~is_test].T @ x[~is_test] + np.eye(12), x[~is_test].T @ y[~is_test])
    r2 = 1 - np.square(x[is_test] @ weights - y[is_test]).mean() / y[is_test].var()

    assert linear.task.model == "logistic"
    assert linear.r2 == pytest.approx(r2, abs=1e-3)
    assert linear.linear_baseline == ("r2", pytest.approx(r2, abs=1e-3), None)


def test_a_tiny_task_has_one_worker_and_one_checkpoint(linear):
    assert linear.plan.workers == 1
    assert len(list((linear.out / "checkpoints").glob("step-*"))) == 1


def test_a_run_that_became_linear_goes_on_as_one(linear, tmp_path):
    run = shutil.copytree(linear.out, tmp_path / "run")
    longer = mh.Task(data=linear.task.data, epochs=linear.task.epochs + 2)
    resumed = mh.train(longer, out=run, resume=True, progress=False)

    assert resumed.task.model == "logistic"
    assert resumed.r2 == pytest.approx(linear.r2, abs=1e-3)


@pytest.mark.wide
def test_a_network_that_learns_more_stays_and_the_summary_shows_both(tmp_path, capsys):
    table = write_table(tmp_path / "a.csv", TARGETS["curved"], X[:, :2])

    assert main(["train", "--data", str(table), "--out", str(tmp_path / "run"), "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)

    assert printed["model"] == "perceptron"
    assert printed["r2"] > 0.9 > 0.3 > printed["linear_baseline"]["value"]


@pytest.mark.wide
def test_the_test_set_takes_no_part_in_the_choice(tmp_path):
    table = write_table(tmp_path / "a.csv", TARGETS["linear"][:120], X[:120])
    tests = [write_table(tmp_path / f"{name}.csv", y[120:], X[120:]) for name, y in TARGETS.items()]

    first, second = (mh.train(mh.Task(data=table, test_data=test), progress=False) for test in tests)

    torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=0)


@pytest.mark.wide
def test_a_model_that_is_named_stays(tmp_path):
    task = mh.Task("perceptron", write_table(tmp_path / "a.csv", TARGETS["linear"]))
    assert mh.train(task, progress=False).task.model == "perceptron"


@pytest.mark.parametrize(("options", "is_centered"), [("", True), (", version=3", False)])
def test_pixels_are_centered_for_built_in_models(tmp_path, options, is_centered):
    for index, pixels in enumerate(RANDOM.integers(150, 220, (40, 8, 8), np.uint8)):
        (folder := tmp_path / "ab"[index % 2]).mkdir(exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{index}.png")

    rows = mh.data.load(mh.Task(data=f"file({str(tmp_path)!r}{options})").data).train
    x, _ = rows.rows(torch.arange(len(rows)))

    assert (float(x.mean()), float(x.std())) == pytest.approx((0, 1) if is_centered else (0.72, 0.08), abs=0.07)
