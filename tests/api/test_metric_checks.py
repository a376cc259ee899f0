"""Metrics in every output of a run, the best checkpoint, and early stopping."""

import json
import math
import tomllib
from pathlib import Path

import pytest
import torch

import manyhands as mh
from manyhands.cli import main
from manyhands.errors import BadInput, FactoryFailed
from manyhands.training.checkpoints import checkpoint
from tests.training import factories
from tests.training.factories import HERE

METRICS = "f1, perplexity"


def task(**changed: object) -> mh.Task:
    known = {"model": f"{HERE}:model", "data": f"{HERE}:data", "optimizer": "sgd(lr=0.1)", "batch_size": 8, "epochs": 3}
    return mh.Task(**{**known, **changed})


def train(what: mh.Task, workers: int = 1, **options: object) -> mh.Result:
    plan = mh.Plan(workers=workers, threads=1, transport="threads" if workers > 1 else "single")
    return mh.train(what, plan, progress=False, **options)


def steps_kept(out: Path) -> list[int]:
    return sorted(int(path.name[5:]) for path in (out / "checkpoints").iterdir())


# -- metrics -----------------------------------------------------------------------------------------------------------


def test_metrics_appear_in_every_output(tmp_path):
    result = train(task(metrics=METRICS), out=tmp_path)
    last = result.history[-1]["metrics"]
    assert result.summary.metrics == last
    assert list(last) == ["f1", "perplexity"]
    assert json.loads((tmp_path / "summary.json").read_text())["metrics"] == last
    lines = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert [x["test_f1"] for x in lines if "test_f1" in x] == [record["metrics"]["f1"] for record in result.history]
    assert tomllib.loads((tmp_path / "plan.toml").read_text())["task"]["metrics"] == METRICS


def test_metrics_are_the_same_for_any_number_of_workers():
    alone, together = (train(task(metrics=METRICS), workers).history for workers in (1, 3))
    for a, b in zip(alone, together, strict=True):
        assert a["metrics"] == pytest.approx(b["metrics"], rel=1e-9)


def test_metrics_can_be_evaluated_only_at_the_end():
    assert train(task(metrics=METRICS), evaluate="end").summary.metrics == train(task(metrics=METRICS)).summary.metrics


def test_final_evaluation_does_not_depend_on_earlier_ones(tmp_path):
    last, one = (train(task(), evaluate=when, out=tmp_path / when).history[-1] for when in ("epoch", "end"))
    assert one["test_loss"] == last["test_loss"] > 0
    assert one["test_accuracy"] == last["test_accuracy"]


def fails(outputs: torch.Tensor, targets: torch.Tensor) -> float:
    raise LookupError("the metric's own words")


@pytest.mark.parametrize(
    ("metrics", "error", "arguments"),
    [
        ("rmse", BadInput, "both must hold numbers and have the same shape"),
        (fails, FactoryFailed, "the metric's own words"),
    ],
)
def test_a_metric_that_cannot_work_is_found_before_the_start(tmp_path, metrics, error, arguments):
    with pytest.raises(error, match=arguments):
        train(task(metrics=metrics), out=tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_metrics_without_a_test_set_are_rejected():
    with pytest.raises(BadInput, match="there is no test set"):
        train(task(metrics="f1", data=(torch.randn(9, 6).double(), torch.ones(9).long())))


def test_live_metrics_are_named_in_files_but_cannot_be_read_back():
    assert task(metrics=["f1", fails]).as_table()["metrics"] == f"f1, {__name__}:fails"
    assert task(metrics=["f1", Scripted(factories.data().inputs, 3)]).as_table()["metrics"] == "<f1, <Scripted>>"


# -- the best checkpoint, and patience ---------------------------------------------------------------------------------

#: What `scripted` finds, evaluation by evaluation: its best is the third of seven.
SCRIPT = [0.2, 0.5, 0.7, 0.7, 0.6, 0.1, 0.65]


class Scripted(torch.nn.Linear):
    """Counts its steps, so that a metric can tell how far training is, also after a resume."""

    def __init__(self, inputs: tuple[int, ...], classes: int) -> None:
        super().__init__(inputs[0], classes, dtype=torch.float64)
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.steps += 1
        return super().forward(x) * 0 + self.steps


def scripted(outputs: torch.Tensor, targets: torch.Tensor) -> float:
    return SCRIPT[max(math.ceil(int(outputs[0, 0]) / 7) - 1, 0)]


def watched(epochs: int = 7, **changed: object) -> mh.Task:
    return task(model=Scripted, metrics=scripted, epochs=epochs, **changed)


@pytest.mark.parametrize("workers", [1, 2])
def test_best_checkpoint_is_kept_regardless_of_keep(tmp_path, workers):
    result = train(watched(), workers, out=tmp_path, keep=1, keep_best="scripted")
    assert [record["metrics"]["scripted"] for record in result.history] == SCRIPT
    assert result.best == ("scripted", 0.7, 21, 4)
    assert steps_kept(tmp_path) == [21, 49]
    assert (tmp_path / "best").resolve() == (tmp_path / "checkpoints" / "step-00000021").resolve()
    assert int(checkpoint.load((tmp_path / "best").resolve()).model["steps"]) == 21


def test_best_checkpoint_is_written_between_scheduled_ones(tmp_path):
    train(watched(), out=tmp_path, checkpoint="end", keep=1, keep_best="scripted")
    assert steps_kept(tmp_path) == [21, 49]


@pytest.mark.parametrize("workers", [1, 2])
def test_run_stops_early_without_improvement(tmp_path, workers):
    result = train(watched(), workers, out=tmp_path, keep_best="scripted", patience=2)
    assert result.summary.steps == 35
    events = [json.loads(line) for line in (tmp_path / "events.jsonl").read_text().splitlines()]
    assert [e["why"] for e in events if e["event"] == "ended_early"] == ["patience"]


@pytest.mark.parametrize("stop", [17, 25, 28, 31])
def test_a_resumed_run_remembers_the_best(tmp_path, stop):
    """Within an epoch, too, where an evaluation is made only because the run ends there."""
    train(watched(epochs=None, steps=stop), out=tmp_path, keep=1, keep_best="scripted", patience=3)
    result = train(watched(epochs=None, steps=49), out=tmp_path, keep=1, keep_best="scripted", patience=3, resume=True)
    assert result.summary.steps == 42
    assert result.best == ("scripted", 0.7, 21, 3)
    assert steps_kept(tmp_path) == [21, 42]


def test_higher_patience_continues_a_run(tmp_path):
    train(watched(), out=tmp_path, keep_best="scripted", patience=1)
    assert train(watched(), out=tmp_path, keep_best="scripted", patience=1, resume=True).summary.steps == 28
    assert train(watched(), out=tmp_path, keep_best="scripted", patience=9, resume=True).summary.steps == 49


def test_patience_defaults_to_the_test_loss():
    result = train(task(optimizer="sgd(lr=1e-30)"), patience=1)
    assert result.best.name == "test_loss"
    assert len(result.history) == 2


def test_keep_best_adds_its_built_in_metric(tmp_path):
    result = train(task(), out=tmp_path, keep_best="perplexity")
    values = [record["metrics"]["perplexity"] for record in result.history]
    assert result.best.value == min(values)


@pytest.mark.parametrize(
    ("options", "arguments"),
    [
        ({"keep_best": "f2", "out": True}, "no metric for keep_best named 'f2'"),
        ({"keep_best": "f1"}, "without out"),
        ({"patience": 0}, "number of evaluations is a positive integer"),
        ({"patience": 2, "evaluate": "end"}, "evaluations during the run"),
    ],
)
def test_invalid_keep_best_or_patience_is_rejected(tmp_path, options, arguments):
    options = {**options, "out": tmp_path / "out"} if "out" in options else options
    with pytest.raises(BadInput, match=arguments):
        train(task(), **options)
    assert not (tmp_path / "out").exists()


def test_command_line_has_the_same_options(tmp_path, capsys):
    arguments = ["--workers", "1", "-q", "--out", str(tmp_path / "run")]
    run = ["--data", "digits", "--epochs", "2", "--metrics", "f1,top5", "--keep-best", "f1", "--patience", "3"]
    assert main(["train", *run, *arguments]) == 0
    output = capsys.readouterr().out
    assert "test f1" in output
    assert f"kept as {tmp_path / 'run' / 'best'}" in output
    kept = tomllib.loads((tmp_path / "run" / "plan.toml").read_text())
    assert (kept["run"]["keep_best"], kept["run"]["patience"]) == ("f1", 3)
    assert main(["train", "--resume", "--epochs", "3", *arguments]) == 0
    assert "best" in capsys.readouterr().out
