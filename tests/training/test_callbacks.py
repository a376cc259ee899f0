"""Callbacks are notified of steps, evaluations and checkpoints, and may stop the run on all workers."""

import dataclasses
import json
from pathlib import Path

import pytest

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.training.callbacks import STOP_CHECK_INTERVAL
from manyhands.training.logging import step_log
from tests.training.factories import HERE

TASK = mh.Task(f"{HERE}:model", f"{HERE}:data", batch_size=10, epochs=4)


class Writes:
    """Keeps a line of each call in a file, which the launcher's process can read; ends the run at a step."""

    def __init__(self, file: Path, *, end: int = 0) -> None:
        self.file, self.end = file, end

    def _write(self, name, moment):
        found = {"name": name, "step": moment.step, "epoch": moment.epoch, "loss": moment.loss, "lr": moment.lr}
        paths = {"out": str(moment.out), "checkpoint": str(moment.checkpoint)}
        with open(self.file, "a") as file:
            file.write(json.dumps({**found, **paths, "metrics": moment.metrics}) + "\n")

    def on_step(self, moment):
        self._write("step", moment)
        return moment.step == self.end

    def on_evaluate(self, moment):
        self._write("evaluate", moment)

    def on_checkpoint(self, moment):
        self._write("checkpoint", moment)

    @property
    def lines(self):
        return [json.loads(line) for line in self.file.read_text().splitlines()]


class Ends:
    """Ends the run in one of its methods alone."""

    def __init__(self, method: str) -> None:
        setattr(self, method, self.ends)

    def ends(self, moment):
        return moment.step >= 5


def train(callbacks, workers=1, transport="auto", **options):
    options = {"progress": False} | options
    strategy = options.pop("strategy", "synchronous")
    plan = mh.Plan(strategy=strategy, workers=workers, transport=transport, threads=1)
    return mh.train(TASK, plan, callbacks=callbacks, **options)


def test_callbacks_receive_the_values_in_the_history(tmp_path):
    seen = Writes(tmp_path / "seen")
    result = train([seen], out=tmp_path / "run")
    names = [line["name"] for line in seen.lines]
    assert names == [*["step"] * 5, "evaluate", "checkpoint"] * 4
    received = [line for line in seen.lines if line["name"] == "evaluate"]
    for line, record in zip(received, result.history, strict=True):
        assert (line["step"], line["epoch"], line["loss"]) == (record["step"], record["epoch"], record["train_loss"])
        assert line["metrics"]["test_accuracy"] == record["test_accuracy"]
    last = seen.lines[-1]
    assert last["lr"] == 0.1
    assert last["out"] == str(tmp_path / "run")
    assert last["checkpoint"] == str(tmp_path / "run" / "checkpoints" / "step-00000020")


@pytest.mark.parametrize(
    ("workers", "transport"),
    [(1, "single"), (2, "threads"), (2, "shared"), pytest.param(2, "gloo", marks=pytest.mark.slow)],
)
def test_callback_returning_true_ends_the_run_at_that_step(tmp_path, workers, transport):
    seen = Writes(tmp_path / "seen", end=7)
    result = train([seen], workers, transport, out=tmp_path / "run")
    assert result.summary.steps == 7
    assert [line["step"] for line in seen.lines if line["name"] == "step"] == list(range(1, 8))
    assert '"why": "callback"' in (tmp_path / "run" / "events.jsonl").read_text()


@pytest.mark.parametrize(("method", "steps"), [("on_evaluate", 8), ("on_checkpoint", 6)])
def test_each_method_may_end_the_run(tmp_path, method, steps):
    result = train([Ends(method)], 2, "threads", out=tmp_path, evaluate=4, checkpoint=3)
    assert result.summary.steps == steps


def test_workers_without_lockstep_stop_together():
    result = train([Ends("on_step")], 2, "threads", strategy="ssp(staleness=2)", evaluate=99, checkpoint="end")
    assert result.summary.steps == STOP_CHECK_INTERVAL


def test_a_run_that_was_ended_can_be_resumed(tmp_path):
    whole = train([], out=tmp_path / "whole")
    train([Ends("on_step")], out=tmp_path / "run")
    resumed = train([], out=tmp_path / "run", resume=True)
    assert resumed.history[-1]["test_loss"] == whole.history[-1]["test_loss"]


@pytest.mark.parametrize(
    ("callbacks", "transport", "said"),
    [
        ([print], "auto", "none of the methods on_step"),
        ([Ends], "auto", "Pass an object"),
        (Ends("on_step"), "auto", "a list of objects"),
        ([Ends("on_step")], "mpi", "callbacks with transport=mpi"),
    ],
)
def test_invalid_callbacks_are_rejected_before_training(tmp_path, callbacks, transport, said):
    with pytest.raises(BadInput, match=said):
        train(callbacks, 2, transport, out=tmp_path / "run")
    assert not (tmp_path / "run" / "plan.toml").exists()


@pytest.mark.parametrize("loss", ["cross_entropy", "tests.training.factories:summed"])
def test_step_loss_covers_the_global_batch(tmp_path, monkeypatch, loss):
    monkeypatch.setattr(step_log, "MIN_LOG_INTERVAL_S", 0.0)
    received, logged = [], []
    for workers in (1, 3):  # of a batch of 10 they have 4, 3 and 3
        seen, out = Writes(tmp_path / f"seen-{workers}"), tmp_path / f"run-{workers}"
        mh.train(
            dataclasses.replace(TASK, loss=loss),
            mh.Plan(workers=workers, transport="threads" if workers > 1 else "single", threads=1),
            callbacks=[seen],
            out=out,
            progress=False,
        )
        received.append([line["loss"] for line in seen.lines if line["name"] == "step"])
        lines = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
        logged.append([line["loss"] for line in lines])
    assert received[1] == pytest.approx(received[0], rel=1e-9)
    assert logged[1] == pytest.approx(received[0], rel=1e-9)


@pytest.mark.parametrize(("workers", "transport"), [(1, "single"), (2, "threads")])
def test_the_first_step_of_a_short_run_is_logged(tmp_path, workers, transport):
    train([], workers, transport, out=tmp_path)
    first = json.loads((tmp_path / "metrics.jsonl").read_text().splitlines()[0])
    assert first["step"] == 1
    assert first.keys() >= {"epoch", "loss", "lr", "samples_per_s", "step_s"}
