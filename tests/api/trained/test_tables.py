"""From a table or a text to answers and an exported folder, with built-in models and the user's own."""

import csv
import io
import json
import shutil
import subprocess
import sys
import tomllib

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import manyhands as mh
from manyhands.cli import main
from manyhands.errors import BadInput
from manyhands.parallel.strategies import strategies
from manyhands.tasks.data.user_files import tables
from manyhands.training.checkpoints import checkpoint
from tests.api.trained.files import find_test_rows, train, write_csv

CLASSES = ("-1", "=SUM(A1)", "plain")
ROWS = [(i % 3 + i % 7 / 5, "nsw"[i % 2], CLASSES[i % 3]) for i in range(60)]
QUICK = {"optimizer": "adam(lr=0.05)", "batch_size": 16, "epochs": 3}


@pytest.fixture
def table(tmp_path):
    return write_csv(tmp_path / "table.csv", ["size", "region", "label"], ROWS)


@pytest.fixture
def run(tmp_path):
    return tmp_path / "run"


def assert_same_weights(first, second):
    torch.testing.assert_close(dict(first), dict(second), rtol=0, atol=0)


def forget_record(run):
    """Make the newest checkpoint one without a record of its model."""
    saved = checkpoint.load_newest(run / "checkpoints")
    del saved.state["model"]
    checkpoint.save(run / "checkpoints", saved.step, model=saved.model, state=saved.state)


@pytest.mark.parametrize("is_older", [False, True])
def test_apply_has_the_reported_accuracy_without_the_training_file(table, run, tmp_path, capfd, is_older):
    result = train(run, data=table, **QUICK)
    is_test = find_test_rows(result, 60)
    if is_older:
        forget_record(run)
    assert main(["apply", str(run), str(table.rename(tmp_path / "new.csv"))]) == 0
    answers = list(csv.DictReader(io.StringIO(capfd.readouterr().out)))
    assert [int(answer["row"]) for answer in answers] == list(range(1, 61))
    assert {answer["prediction"] for answer in answers} == {"-1", "'=SUM(A1)", "plain"}
    is_right = np.array([a["prediction"].lstrip("'") == row[-1] for a, row in zip(answers, ROWS, strict=True)])
    assert is_right[is_test].mean() == result.summary.test_accuracy


def test_a_regression_answers_in_the_targets_unit(tmp_path, run):
    prices = 5000 + 100.5 * np.arange(50)
    path = write_csv(tmp_path / "prices.csv", ["area", "target"], [(i / 2, price) for i, price in enumerate(prices)])
    result = train(run, data=path, **QUICK)
    trained, is_test = mh.load(run), find_test_rows(result, 50)
    errors = np.array([answer["prediction"] for answer in trained.predict(path)]) - prices
    variance = prices[~is_test].var()
    assert (errors[is_test] ** 2).mean() / variance == pytest.approx(result.history[-1]["test_loss"], rel=1e-4)
    assert result.baseline.value == pytest.approx(((prices[is_test] - prices[~is_test].mean()) ** 2).mean() / variance)
    assert trained.class_names is None


def test_the_last_best_and_averaged_weights_are_exported(table, run, tmp_path):
    result = train(
        run, data=table, keep_best="test_loss", ema=0.9, **QUICK | {"optimizer": "sgd(lr=0.1, maximize=True)"}
    )
    best = load_file(run / "best" / "model.safetensors")
    assert result.best.step < result.summary.steps
    copy = shutil.copytree(run, tmp_path / "copy")
    for weights, expected in {"last": result.state, "best": best, "ema": result.ema}.items():
        assert main(["export", str(copy), str(tmp_path / weights), "--weights", weights]) == 0
        assert_same_weights(load_file(tmp_path / weights / "model.safetensors"), expected)
        assert_same_weights(mh.load(run, weights=weights).model.state_dict(), expected)
    assert json.loads((tmp_path / "last" / "model.json").read_text())["class_names"] == list(CLASSES)
    assert_same_weights(train(None, model=tmp_path / "best", data=table, optimizer="sgd(lr=1e-30)").state, best)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", strategies)
def test_the_loaded_model_is_the_result_of_every_strategy(table, run, strategy):
    result = train(run, {"workers": 2, "strategy": strategy}, data=table, steps=5, batch_size=16)
    assert_same_weights(mh.load(run).model.state_dict(), result.state)


def test_nothing_is_overwritten_and_missing_weights_are_named(table, run, tmp_path, capsys):
    train(run, data=table, **QUICK)
    before = {path: path.read_bytes() if path.is_file() else None for path in tmp_path.rglob("*")}
    for *words, message in (
        ("export", run, run, "never overwrites"),
        ("export", run, table, "never overwrites"),
        ("export", run, tmp_path / "new", "--weights", "best", "--keep-best"),
        ("export", run, tmp_path / "new", "--weights", "ema", "--ema"),
        ("export", run, tmp_path / "new", "--adapter", "without --lora"),
        ("export", tmp_path, tmp_path / "new", "holds no checkpoint"),
        ("apply", run, table, "--out", table, "never overwrites"),
        ("apply", run, tmp_path / "absent.csv", "no such file"),
        ("apply", run, tmp_path, "with the columns size, region"),
    ):
        assert main(list(map(str, words))) == 2
        assert message in capsys.readouterr().err
    assert {path: path.read_bytes() if path.is_file() else None for path in tmp_path.rglob("*")} == before


OWN_MODEL = """
import torch
class Net(torch.nn.Linear):
    def __init__(self, inputs, classes):
        super().__init__(inputs[0], classes)
        self.register_buffer("mixing", torch.randn(inputs[0]), persistent=False)
        self.steps = 0
    def forward(self, x):
        self.steps += self.training
        return super().forward(x * self.mixing) + self.steps
"""


def test_a_factory_runs_only_if_it_is_named_again(table, run, tmp_path, monkeypatch):
    (tmp_path / "own_net.py").write_text(OWN_MODEL)
    monkeypatch.syspath_prepend(tmp_path)
    result = train(run, model="own_net:Net", data=table, seed=3, **QUICK)
    del sys.modules["own_net"]
    mh.export(run, folder := tmp_path / "exported")
    for use in (lambda: mh.load(run), lambda: train(None, model=folder, data=table)):
        with pytest.raises(BadInput, match=r"built by own_net:Net.*never run"):
            use()
    assert "own_net" not in sys.modules
    trained = mh.load(run, model="own_net:Net")
    assert torch.equal(trained(inputs := trained.preprocess(table)), result.model.eval()(inputs))
    again = train(
        None, model=f"exported({str(folder)!r}, factory='own_net:Net')", data=table, optimizer="sgd(lr=1e-30)"
    )
    assert_same_weights(again.state, result.state)


def test_characters_are_continued(tmp_path, run):
    (text := tmp_path / "text.txt").write_text("abcd" * 100)
    train(
        run,
        model="gpt(layers=1, width=16, heads=2)",
        data=f"file({str(text)!r}, length=7)",
        optimizer="adam(lr=0.02)",
        steps=20,
    )
    assert mh.load(run).predict(["ab", "abcdabcdabc"], max_tokens=3) == [{"prediction": "cda"}, {"prediction": "dab"}]


def test_images_in_an_archive_are_scaled_as_in_training(tmp_path, run):
    x = np.random.default_rng(0).integers(256, size=(12, 4, 4), dtype=np.uint8)
    np.savez(path := tmp_path / "a.npz", x_train=x, y_train=np.arange(12) % 2, x_test=x[:4], y_test=np.arange(4) % 2)
    train(run, data=path, **QUICK)
    assert torch.equal(mh.load(run).preprocess(path), mh.data.load(path).test.inputs)


def test_a_recipe_learns_is_printed_and_continues(table, run, capsys):
    write_csv(table, ["size", "label"], [(i % 3 + i / 120, CLASSES[i % 3]) for i in range(60)])  # separable
    command = [
        "train",
        "--data",
        str(table),
        "--model",
        "perceptron",
        "--workers",
        "1",
        "--out",
        str(run),
        "--checkpoint",
        "end",
        "--log",
        "none",
    ]
    assert main(command) == 0
    out, err = capsys.readouterr()
    assert "recipe for a table or arrays: optimizer=adamw" in err
    assert "does not beat" not in err
    splits = mh.data.load(table)
    usual = splits.train.target.bincount().argmax()
    assert f"accuracy {(splits.test.target == usual).double().mean():.2%}, by always answering {CLASSES[usual]}" in out
    assert "manyhands export" in out
    longer = train(run, data=table, epochs=101, resume=True)
    assert (longer.summary.steps, longer.task.batch_size) == (202, 32)
    assert longer.summary.test_accuracy == 1


def test_named_settings_take_no_recipe(table, run):
    for task in ({"data": table, "optimizer": "sgd(lr=0.1)"}, {"data": "digits", "optimizer": "sgd(lr=0.1)"}):
        done = train(None, **task).task
        assert (done.optimizer, done.batch_size, done.epochs, done.schedule) == ("sgd(lr=0.1)", 100, None, None)
    done = train(None, data=table, steps=2).task
    assert (done.optimizer[:5], done.batch_size, done.steps, done.schedule) == ("adamw", 100, 2, None)
    train(run, data=table, optimizer="sgd(lr=0.1)")
    assert train(run, data=table, epochs=2, resume=True).task.optimizer == "sgd(lr=0.1)"


def test_a_linear_model_finds_a_line(tmp_path):
    line = write_csv(tmp_path / "line.csv", ["x", "target"], [(i / 7, 3 * i / 7 + 0.5) for i in range(200)])
    assert train(None, model="logistic", data=line).history[-1]["test_loss"] < 1e-3


def test_a_model_that_has_not_learned_is_reported(table):
    assert "does not beat the baseline" in train(None, data=table, optimizer="sgd(lr=1, maximize=True)").notes[-1]


def test_a_table_is_parsed_once_for_all_workers(table, monkeypatch):
    reads, read = [], tables.read_table
    monkeypatch.setattr(tables, "read_table", lambda *args, **kwargs: reads.append(args) or read(*args, **kwargs))
    train(None, {"workers": 2}, data=table, steps=1)
    assert len(reads) == 1


@pytest.mark.slow
def test_a_table_is_parsed_once_for_the_ranks_of_a_launcher(table, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    (script := tmp_path / "script.py").write_text(
        "import manyhands as mh\nfrom manyhands.tasks.data.user_files import tables\nread = tables.read_table\n"
        "tables.read_table = lambda *args, **kwargs: print('parsing') or read(*args, **kwargs)\n"
        f"mh.train(mh.Task(data={str(table)!r}, steps=2))\n"
    )
    launcher = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--local-addr",
        "127.0.0.1",
        "--nproc-per-node",
        "2",
    ]
    done = subprocess.run([*launcher, script], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.count("parsing")) == (0, 1), done.stderr
    assert not list(tmp_path.glob("manyhands-samples-*"))


def test_recipe_keeps_all_that_is_not_named(table, tmp_path, capsys):
    def get_task(name, *options):
        assert main(["train", "--data", str(table), "--workers", "1", "--out", str(tmp_path / name), *options]) == 0
        return tomllib.loads((tmp_path / name / "plan.toml").read_text())["task"], capsys.readouterr().err

    for name, options in enumerate([("--lr", "0.01"), ("--epochs", "2"), ("--model", "logistic", "--steps", "2")]):
        assert "--recipe" in get_task(str(name), *options)[1]
    task, notes = get_task("both", "--recipe", "--lr", "0.01", "--epochs", "3")
    assert (task["optimizer"], task["batch_size"], task["epochs"]) == ("adamw(lr=0.01, weight_decay=0.1)", 32, 3)
    assert task["schedule"].endswith("total_iters=6)")
    assert "--recipe" not in notes
    longer, notes = get_task("both", "--resume", "--recipe", "--epochs", "4")
    assert longer == task | {"epochs": 4}
    assert "resuming after step 6" in notes
    own = train(None, data=table, optimizer="sgd(lr=0.1)", steps=3, recipe=True).task
    assert (own.optimizer, own.batch_size, own.schedule[-14:]) == ("sgd(lr=0.1)", 32, "total_iters=3)")


def test_an_unfinished_run_is_reported_and_a_killed_export_is_no_obstacle(table, run, tmp_path, caplog):
    train(run, data=table, **QUICK)
    mh.load(run)
    assert "has not finished" not in caplog.text
    (run / "summary.json").unlink()
    (tmp_path / "model" / ".writing-0123abcd").mkdir(parents=True)
    mh.export(run, tmp_path / "model")
    assert "has not finished" in caplog.text
    assert sorted(path.name for path in (tmp_path / "model").iterdir()) == [
        "model.json",
        "model.safetensors",
    ]
