"""``--data PATH`` in the commands, and in runs that are resumed or applied."""

import json
import shutil
from pathlib import Path

import pytest
import safetensors.torch
import torch

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.tasks import models

TABLE = "my houses (2024).csv"
ROWS = [(20 + i * 7 % 50, ("town", "village")[i % 2]) for i in range(60)]
DATA = ("--data", TABLE, "--target-column", "price")
ALONE = ("--workers", 1, "--engine", "eager", "--batch-size", 8, "--log", "none", "-q")


def compute_price(area, place):
    return 3000 * area + 50_000 * (place == "town")


@pytest.fixture(autouse=True)
def write_table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path(TABLE).write_text("Area;Place;Price\n" + "".join(f"{a};{p};{compute_price(a, p)},00\n" for a, p in ROWS))


def load_weights(run):
    return safetensors.torch.load_file(max(Path(run).glob("checkpoints/step-*")) / "model.safetensors")


def test_a_regression_is_trained_described_and_applied(run):
    status, _, err = run("train", *DATA, *ALONE, "--model", "logistic", "--steps", 100, "--out", "run")
    assert status == 0
    for line in (
        "43 training + 17 test rows",
        "target Price: regression",
        "one-hot: Place (2)",
        "missing values: none",
    ):
        assert err.count(line) == 1
    Path("new.csv").write_text("place,area\nTown,33\nvillage,60\n")
    model = models.build("logistic", inputs=(3,), classes=1)
    model.load_state_dict(load_weights("run"))
    target = json.loads(Path("run/data.json").read_text())["target"]
    prices = model(mh.data.encode_rows("new.csv", run="run")) * target["std"] + target["mean"]
    assert prices.flatten().tolist() == pytest.approx([compute_price(33, "town"), compute_price(60, "")], rel=1e-3)
    Path("new.csv").write_text("place,size\ntown,33\n")
    with pytest.raises(BadInput, match="no columns named 'Area'"):
        mh.data.encode_rows("new.csv", run="run")


def test_a_resume_works_from_anywhere_and_notices_other_data(run, tmp_path, monkeypatch):
    assert run("train", *DATA, *ALONE, "--steps", 9, "--out", "whole")[0] == 0
    assert run("train", *DATA, *ALONE, "--steps", 4, "--out", "run")[0] == 0
    monkeypatch.chdir("whole")
    resume = ("train", "--resume", "--out", "../run", "-q", "--steps")
    assert run(*resume, 7)[0] == 0
    shutil.copy(tmp_path / TABLE, TABLE)
    (tmp_path / TABLE).write_text(Path(TABLE).read_text().replace("20;", "21;", 1))
    for options, message in (
        ((), "has changed since"),
        (("--data", TABLE, "--target-column", "area"), "its target would change"),
    ):
        status, _, err = run(*resume, 9, *options)
        assert status == 2
        assert message in err
    assert run(*resume, 9, "--data", TABLE)[0] == 0
    torch.testing.assert_close(load_weights("../run"), load_weights("."), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "train --workers 2 --steps 3 --batch-size 8",
        "plan --workers 2",
        "predict --workers 1 --compute roofline",
        "search --cluster ethernet_10g --workers 2",
        "simulate --workers 4 --steps 3 --batch-size 8 --compute-s 0.01",
        "scale --workers 4 --steps 3 --batch-size 8 --compute-s 0.01",
        "operators perceptron",
        "study quick --workers 1 --steps 3 --batch-size 8",
    ],
    ids=lambda command: command.split()[0],
)
def test_every_command_reads_a_table(run, command):
    status, _, err = run(*command.split(), *DATA)
    assert status == 0, err
    assert err.count("target Price: regression") == 1


@pytest.mark.slow
def test_a_study_continues_from_anywhere_but_not_on_changed_data(run, monkeypatch):
    options = ("--workers", 1, "--steps", 3, "--batch-size", 8, "--quick", "--no-predict", "-q")
    status, _, err = run("study", *DATA, *options, "--out", "study")
    assert status == 0, err
    monkeypatch.chdir("study")
    assert run("study", "study.toml", "--out", ".", "-q")[0] == 0
    Path("..", TABLE).write_text(Path("..", TABLE).read_text().replace("20;", "21;", 1))
    status, _, err = run("study", "study.toml", "--out", ".", "-q")
    assert status == 2
    assert "has changed since the study" in err
