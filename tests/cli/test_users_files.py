"""No command replaces or removes a user's file that has the name of one of its own."""

import dataclasses
import shutil
from pathlib import Path

import pytest
import torch

import manyhands as mh
from manyhands.engine.acceleration_report import AccelerationReport
from manyhands.errors import BadInput
from manyhands.launch.script.launcher import create_report_file
from manyhands.launch.script.reports import format_reports
from manyhands.planning.cluster import file as cluster_file
from manyhands.planning.prediction.calibration import cache
from manyhands.research.studies import store
from manyhands.training.checkpoints import checkpoint
from tests.launch.hosts.fake_ssh import write_files

TRAIN = "train --data a.csv --steps 1 --workers 1 --engine eager --log none --out ."
STUDY = "study --quick --data a.csv --out ."
RUN_FILES = "plan.toml data.json summary.json metrics.jsonl events.jsonl trackers.json best model_files/config.json"
MINE = '{"step": 7, "loss": 0.5}\n'


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    table = "x,label\n" + "".join(f"{i % 7}.5,{'ab'[i % 2]}\n" for i in range(40))
    write_files({"a.csv": table, "job.py": "import manyhands"})


def read_all():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("command", "name"),
    [
        *((TRAIN, name) for name in (*RUN_FILES.split(), "status/run.json", "status/worker-9.json")),
        *((STUDY, name) for name in ("study.toml", "rows.jsonl", "report.html", "figures/loss.svg", "data.json")),
        *(("run --out . job.py", name) for name in ("events.jsonl", "status/run.json")),
        ("scale", "scale.html"),
        ("calibrate --hosts localhost", "cluster.toml"),
        ("scale --out mine.html", "mine.html"),
        ("calibrate --quick --out mine.toml", "mine.toml"),
        ("calibrate --hosts localhost --out mine.toml", "mine.toml"),
        ("plan --data digits --draw mine.svg", "mine.svg"),
        ("report study --export new.csv --export mine.csv", "mine.csv"),
        ("report study --export mine.parquet", "mine.parquet"),
        ("accelerate --report mine.json job.py", "mine.json"),
        ("accelerate --compare --report mine.json job.py", "mine.json"),
    ],
)
def test_a_file_in_the_way_is_named_before_anything_is_written(run, command, name):
    write_files({name: MINE})
    before = read_all()
    status, _, err = run(*command.split())
    assert (status, read_all()) == (2, before)
    assert f"could overwrite {Path(name)}, which it has not written" in err


@pytest.mark.parametrize(
    "earlier", [format_reports(AccelerationReport(), "")[1], '{"obstacle": "no torch"}'], ids=["whole", "short"]
)
def test_a_report_replaces_an_earlier_one(earlier):
    Path("r.json").write_text(earlier)
    assert create_report_file(Path("r.json"), ["job.py"]).read_text() == ""


@pytest.mark.wide
def test_a_drawing_replaces_an_earlier_one(run):
    drawings = set()
    for workers in ("1", "2"):
        assert run("plan", "--data", "a.csv", "--workers", workers, "--draw", "it.svg")[0] == 0
        drawings.add(Path("it.svg").read_text())
    assert len(drawings) == 2


@pytest.mark.parametrize("name", ["rows.csv", "rows.parquet"])
def test_an_export_replaces_an_earlier_one(name):
    if name.endswith("parquet"):
        pytest.importorskip("pyarrow")
    row = store.Row("a", "cell", 0, "ok", {}, {}, 1, 1, "shared", 2, "host", "cpu", "today", 1.0, 0.0)
    earlier = store.export([row], name).read_bytes()
    assert store.export([row, row], name).read_bytes() != earlier


def test_a_calibration_replaces_a_measured_cluster_but_not_a_specified_one():
    specified, path = cluster_file.load("ethernet_1g"), Path("mine.toml")
    cluster_file.write(dataclasses.replace(specified, versions={"torch": "2.0"}), path)
    cache.check_writable(path)
    cluster_file.write(specified, path)
    with pytest.raises(BadInput, match="no calibration"):
        cache.check_writable(path)


def test_a_run_replaces_its_own_files_but_not_one_that_the_user_has_put_in_their_place(run):
    assert run(*TRAIN.split())[0] == 0
    shutil.rmtree("checkpoints")
    assert run(*TRAIN.split())[0] == 0
    write_files({"summary.json": MINE})
    assert run(*f"{TRAIN} --resume --steps 2".split())[0] == 2
    assert Path("summary.json").read_text() == MINE
    write_files({"summary.json": '{"strat'})
    assert run(*f"{TRAIN} --resume --steps 2".split())[0] == 0


@pytest.mark.slow
def test_a_loop_that_loads_a_checkpoint_keeps_metrics_that_are_not_its_own():
    write_files({"second/metrics.jsonl": MINE, "third/events.jsonl": MINE})
    for out in ("first", "second"):
        with mh.join(out=out, engine="eager") as worker:
            model = torch.nn.Linear(1, 1)
            model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters()))
            worker.load("first", missing_ok=True)
            model(torch.ones(2, 1)).mean().backward()
            optimizer.step()
            worker.log(loss=1.0)
            worker.save(out)
    assert Path("second/earlier/metrics.jsonl").read_text() == MINE
    with pytest.raises(BadInput, match="could overwrite"):
        mh.join(out="third")


def test_another_programs_checkpoint_is_neither_replaced_nor_pruned():
    write_files({"step-00000001/model.pth": MINE})
    with pytest.raises(checkpoint.CheckpointNotWritten, match="manyhands has not written it"):
        checkpoint.save(Path(), 1, model={}, state={})
    checkpoint.save(Path(), 2, model={}, state={}, keep=1)
    assert Path("step-00000001/model.pth").read_text() == MINE
