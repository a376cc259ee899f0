"""The trackers named by `log` receive the run's records, and none of them can stop training."""

import importlib.util
import json
import logging

import pytest

import manyhands as mh
from manyhands.errors import BadInput, UnknownName
from manyhands.training.logging import trackers
from manyhands.training.logging.run_log import MetricsLog
from tests.training.factories import HERE


def train(out, workers=1, *, epochs=2, resume=False, **options):
    task = mh.Task(f"{HERE}:model", f"{HERE}:data", batch_size=10, epochs=epochs)
    transport = "shared" if workers > 1 else "single"
    plan = mh.Plan(workers=workers, transport=transport, threads=1)
    return mh.train(task, plan, out=out, resume=resume, progress=False, **options)


@pytest.fixture
def here(monkeypatch):
    """Every client is there, as far as anybody asks."""
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: object())


class Sink:
    """Stores the records that it receives; ``fails`` in one of its methods, or when it is made."""

    def __init__(self, fails=""):
        self.seen, self.fails = [], fails
        self._meet("made")

    def _meet(self, name, *told):
        if name == self.fails:
            raise ConnectionError("no server")
        self.seen.append((name, *told))

    def metrics(self, step, values):
        self._meet("metrics", step)

    def event(self, kind, values):
        self._meet("event", kind)

    def summary(self, values):
        self._meet("summary")

    def close(self):
        self._meet("close")


def test_tracker_receives_all_records_in_order():
    sink = Sink()
    beside = trackers.BackgroundSink("mine", lambda: sink)
    beside.metrics(1, {})
    beside.event("epoch", {})
    beside.summary({})
    beside.close()
    assert sink.seen == [("made",), ("metrics", 1), ("event", "epoch"), ("summary",), ("close",)]


@pytest.mark.parametrize("fails", ["made", "metrics", "close"])
def test_failing_tracker_is_dropped_with_a_warning(tmp_path, caplog, fails):
    beside = trackers.BackgroundSink("mine", lambda: Sink(fails))
    with MetricsLog(tmp_path, tensorboard=False, more=[beside]) as log:
        log.metrics(1, {"loss": 1.0})
    assert "mine: ConnectionError: no server" in caplog.text
    assert json.loads((tmp_path / "metrics.jsonl").read_text())["loss"] == 1.0


def test_missing_or_unknown_tracker_is_rejected_before_training(tmp_path, monkeypatch):
    with pytest.raises(UnknownName, match="Did you mean 'wandb'"):
        train(tmp_path / "run", log="wandv")
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(BadInput, match="pip install wandb"):
        train(tmp_path / "run", log="wandb")
    assert not (tmp_path / "run").exists()


def test_trackers_need_a_folder_and_mlflow_a_tracking_store(tmp_path, monkeypatch, here):
    with pytest.raises(BadInput, match="log=wandb without out"):
        trackers.parse_trackers("wandb", kept=False)
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name == "sqlalchemy" else object())
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    with pytest.raises(BadInput, match="Set MLFLOW_TRACKING_URI"):
        trackers.parse_trackers("mlflow", kept=True)
    assert trackers.parse_trackers("wandb, tensorboard,wandb", kept=True) == ["wandb", "tensorboard"]


def test_tensorboard_is_written_unless_others_are_named(tmp_path):
    pytest.importorskip("tensorboard")
    logging.getLogger("tensorboard").setLevel(logging.ERROR)
    for log in (None, "tensorboard", "none"):
        train(tmp_path / str(log), log=log, epochs=1)
    assert [(tmp_path / name / "tensorboard").is_dir() for name in ("None", "tensorboard", "none")] == [1, 1, 0]


@pytest.mark.e2e("mlflow-skinny")
@pytest.mark.filterwarnings("ignore:codecs.open")  # in mlflow's file store
def test_mlflow_receives_the_runs_metrics(tmp_path, monkeypatch):
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", (tmp_path / "store").as_uri())
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    result = train(tmp_path / "run", 2, log="mlflow")
    result = train(tmp_path / "run", 2, log="mlflow", epochs=3, resume=True)
    client = mlflow.MlflowClient()
    [run] = client.search_runs(["0"])
    assert run.info.status == "FINISHED"
    assert run.data.params["task.batch_size"] == "10"
    assert run.data.metrics["summary.test_accuracy"] == pytest.approx(result.summary.test_accuracy)
    told = client.get_metric_history(run.info.run_id, "test_loss")
    assert [(point.step, point.value) for point in told] == [(r["step"], r["test_loss"]) for r in result.history]
    assert 1 in [point.step for point in client.get_metric_history(run.info.run_id, "loss")]


@pytest.mark.e2e("wandb")
def test_wandb_receives_the_runs_metrics(tmp_path, monkeypatch):
    wandb = pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    train(tmp_path / "run", 2, log="wandb")
    train(tmp_path / "run", 2, log="wandb", epochs=3, resume=True)
    wandb.teardown()  # the client's own server, which serves a process as long as it lives
    name = json.loads((tmp_path / "run" / trackers.IDS_FILE).read_text())["wandb"]
    files = list((tmp_path / "run" / "wandb").glob(f"offline-run-*-{name}/run-{name}.wandb"))
    assert b"test_accuracy" in b"".join(file.read_bytes() for file in files)


@pytest.mark.slow
@pytest.mark.parametrize("in_sweep", [False, True])
def test_wandb_follows_its_variables_and_the_id_that_it_uses_is_stored(tmp_path, monkeypatch, in_sweep):
    wandb = pytest.importorskip("wandb")
    variables = {"MODE": "offline", "DIR": str(tmp_path), "NAME": "my-name", "RUN_ID": "chosen"}
    for name, value in (variables | ({"SWEEP_ID": "sweep"} if in_sweep else {})).items():
        monkeypatch.setenv(f"WANDB_{name}", value)
    train(tmp_path / "run", log="wandb")
    wandb.teardown()
    assert json.loads((tmp_path / "run" / trackers.IDS_FILE).read_text()) == {"wandb": "chosen"}
    [record] = (tmp_path / "wandb").glob("offline-run-*-chosen/run-chosen.wandb")
    assert b"my-name" in record.read_bytes()
