"""A script that ``--hosts`` may restart reports how far it is, and is warned of what a restart changes."""

import json
import os
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from manyhands.launch.hosts.events import NOTICE_VARIABLE, AttemptContext
from manyhands.scripts.user_loop import checkpoints
from tests.scripts.user_loop.running import on_workers
from tests.training.fake_hosts import fill_disks

RESTART = {"number": 1, "reason": "host b is lost", "hosts": ["a"], "workers": 1}


@pytest.fixture
def read_notices(tmp_path, monkeypatch):
    """Make this process the last rank that is left of two; return a function that lists its notices."""
    attempt = AttemptContext(number=1, full_size=2, ranks=[0], restarts=[RESTART])
    with (tmp_path / "notices").open("wb") as file:
        for name, value in (attempt.as_variables() | {NOTICE_VARIABLE: f"{file.fileno()}:{os.getpid()}"}).items():
            monkeypatch.setenv(name, value)
        yield lambda: [json.loads(line) for line in (tmp_path / "notices").read_text().splitlines()]


def prepare_training(worker, *, prepares_loader=True):
    """Return a function that trains a new model for one epoch of two steps."""
    model = nn.Linear(2, 1)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    loader = DataLoader(torch.ones(4, 2), batch_size=2)
    loader = worker.prepare(loader) if prepares_loader else loader

    def run_epoch():
        for x in loader:
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()

    return run_epoch


def train(folder, epochs, *, counts_from_zero=False, prepares_loader=True):
    with mh.join(out=folder, engine="eager") as worker:
        run_epoch = prepare_training(worker, prepares_loader=prepares_loader)
        worker.load(folder, missing_ok=True)
        worker.log(step_at_start=worker.step, epoch_at_start=worker.epoch)  # a wrong loop may read them, too
        for _ in range(0 if counts_from_zero else worker.epoch, epochs):
            run_epoch()
            worker.save(folder)


def test_script_may_be_stopped_only_when_it_trains_on_after_a_save(tmp_path, read_notices):
    train(tmp_path / "run", 2)
    assert [(notice["kind"], notice["values"].get("step")) for notice in read_notices()] == [
        ("loaded", None),
        ("training", 0),
        ("saved", 2),
        ("continuing", None),
        ("saved", 4),
    ]
    first = json.loads((tmp_path / "run" / "events.jsonl").read_text().splitlines()[0])
    assert first.items() >= ({"event": "restarted", "step": 0} | RESTART).items()


def save_with_a_full_disk(worker, root, full):
    notices = []
    prepare_training(worker)()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(checkpoints, "_is_launched", lambda _: True)
        patch.setattr(checkpoints, "notify_supervisor", lambda _, **values: notices.append(values["lacking"]))
        fill_disks(patch, lambda _: worker.rank == full)
        worker.save(Path(root, str(worker.rank)))
    return notices


@pytest.mark.parametrize("full", [0, 1])
def test_save_reports_the_rank_whose_disk_is_full(tmp_path, full):
    assert on_workers(save_with_a_full_disk, root=str(tmp_path), full=full) == [[[full]]] * 2


def test_weights_of_another_run_are_not_reported_as_the_checkpoint_of_the_script(tmp_path, read_notices):
    data = TensorDataset(torch.ones(4, 2), torch.ones(4, 1))
    task = mh.Task(model=nn.Linear(2, 1), data=data, loss="squared_error", batch_size=2, epochs=1)
    mh.train(task, mh.Plan(workers=1, engine="eager"), out=tmp_path / "pretrained")
    with mh.join(engine="eager") as worker:
        prepare_training(worker)
        worker.load(tmp_path / "pretrained")
    assert read_notices()[-1] == {"kind": "loaded", "values": {"step": None, "folder": str(tmp_path / "pretrained")}}


POSITION = "the restarted script has loaded step 2, with worker.epoch at 1. Its loop has to go on from there"


@pytest.mark.usefixtures("read_notices")
@pytest.mark.parametrize(
    ("options", "warnings"),
    [
        ({}, [POSITION, "in all, the model has trained to step 4 (2 full epochs); the last restart was from step 2."]),
        ({"counts_from_zero": True}, [POSITION, "in all, the model has trained to step 6 (3 full epochs);"]),
        (
            {"prepares_loader": False},
            [
                "the restarted script has loaded step 2, but worker.epoch stays 0 without a prepared loader",
                "the script divides its data itself, and 1 of its 2 ranks are left",
                "in all, the model has trained to step 6;",
            ],
        ),
    ],
    ids=["right", "counts from zero", "own loader"],
)
def test_restarted_script_is_told_where_it_stands_and_how_long_it_has_trained(tmp_path, caplog, options, warnings):
    train(tmp_path / "run", 1, **options)
    assert not any("restart" in message for message in caplog.messages)  # it had nothing to load
    caplog.clear()
    train(tmp_path / "run", 2, **options)
    assert len(caplog.messages) == len(warnings)
    assert all(message.startswith(start) for message, start in zip(caplog.messages, warnings, strict=True))


@pytest.mark.usefixtures("read_notices")
def test_total_includes_the_steps_before_an_earlier_checkpoint_is_loaded(tmp_path, caplog):
    train(tmp_path / "run", 1)
    with mh.join(engine="eager") as worker:
        run_epoch = prepare_training(worker)
        worker.load(tmp_path / "run")
        run_epoch()
        worker.load(tmp_path / "run")
    assert caplog.messages[-1].startswith("in all, the model has trained to step 4; the last restart was from step 2.")


@pytest.mark.usefixtures("read_notices")
def test_script_that_resumes_in_its_first_attempt_is_told_nothing(tmp_path, caplog, monkeypatch):
    for name, value in AttemptContext(number=0, full_size=1, ranks=[0]).as_variables().items():
        monkeypatch.setenv(name, value)
    train(tmp_path / "run", 1)
    train(tmp_path / "run", 2)
    assert caplog.messages == []


def test_restart_is_reported_if_only_a_later_training_has_steps_left(tmp_path, read_notices, caplog):
    train(tmp_path / "first", 1)
    earlier = len(read_notices())
    with mh.join(out=tmp_path / "run", engine="eager") as worker:
        for name in ("first", "second", "third"):
            run_epoch = prepare_training(worker)
            worker.load(tmp_path / name, missing_ok=True)
            for _ in range(worker.epoch, 1):
                run_epoch()
                worker.save(tmp_path / name)
            worker.reset()
    kinds = [notice["kind"] for notice in read_notices()[earlier:]]
    assert kinds == ["loaded", "loaded", "training", "saved", "loaded", "continuing", "saved"]
    events = [json.loads(line)["event"] for line in (tmp_path / "run" / "events.jsonl").read_text().splitlines()]
    assert events.count("restarted") == 1
    assert sum(message.startswith("in all, the model has trained to step 2 ") for message in caplog.messages) == 1


@pytest.mark.parametrize(
    ("calls", "start"),
    [
        ("epoch save epoch", "the script stops at step 4, and its newest checkpoint is step 2 in run."),
        ("load epoch", "the script stops at step 4, and its newest checkpoint is step 2 in old."),
        ("epoch save epoch miss epoch", "the script stops at step 6, and its newest checkpoint is step 2 in run."),
        ("epoch save", None),
        ("miss epoch", None),
    ],
)
def test_interrupted_script_is_told_which_steps_are_not_saved(tmp_path, caplog, monkeypatch, calls, start):
    monkeypatch.chdir(tmp_path)
    train("old", 1)

    def run_until_interrupted():
        with mh.join(engine="eager") as worker:
            actions = {
                "epoch": prepare_training(worker),
                "save": lambda: worker.save("run"),
                "load": lambda: worker.load("old"),
                "miss": lambda: worker.load("empty", missing_ok=True),
            }
            for name in calls.split():
                actions[name]()
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_until_interrupted()
    assert [message.partition(" To keep")[0] for message in caplog.messages] == ([start] if start else [])
