"""Runs whose hosts have no shared disk: each host keeps the checkpoints, and any one of them is enough to resume."""

import json
import os
import shutil

import pytest
import torch

import manyhands as mh
from manyhands._internal.host.folder_lock import FolderLock
from manyhands.errors import BadInput
from manyhands.launch.hosts.events import ATTEMPT_VARIABLE, NOTICE_VARIABLE, AttemptContext
from manyhands.training.checkpoints import checkpoint, copies
from tests.training.factories import HERE
from tests.training.fake_hosts import fill_disks, flip_bit, list_steps, read_tree, run_on_hosts


def make_task(steps, optimizer=f"{HERE}:momentum"):
    return mh.Task(model=f"{HERE}:model", data=f"{HERE}:data", optimizer=optimizer, batch_size=10, steps=steps)


def train(root, names, steps, *, optimizer=f"{HERE}:momentum", place=None, **options):
    """Train on one rank for each letter of ``names``, in the folder ``root / place(host)``."""

    def job(comm, host):
        folder = host if place is None else place(host)
        chosen = mh.Plan(threads=1, engine="eager", fetchers=0, allocator="plain")
        out = folder and root / folder
        return mh.train(make_task(steps, optimizer), chosen, out=out, progress=False, log="none", **options)

    return run_on_hosts(names, job)


def train_alone(steps, **options):
    plan = mh.Plan(workers=1, threads=1, engine="eager")
    return mh.train(make_task(steps), plan, progress=False, log="none", **options)


def assert_learned(result, steps):
    assert isinstance(result, mh.Result), result
    # Float64 sums of the same gradients in another order.
    torch.testing.assert_close(dict(result.state), dict(train_alone(steps).state), rtol=0, atol=1e-12)


def read_lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def get_warnings(caplog):
    return [record.message for record in caplog.records if "cannot keep" in record.message]


def test_every_host_gets_the_run_and_any_one_can_continue_it(tmp_path):
    train(tmp_path, "aab", 6, checkpoint=2, keep=2)
    first = {name: data for name, data in read_tree(tmp_path / "a").items() if not name.startswith("status")}
    assert read_tree(tmp_path / "b") == first
    assert {"plan.toml", "metrics.jsonl", "events.jsonl", "summary.json"} <= set(first)
    assert list_steps(tmp_path / "b") == [4, 6]
    assert_learned(train(tmp_path, "cb", 9, resume=True)[0], 9)
    assert_learned(train_alone(11, out=tmp_path / "b", resume=True), 11)
    steps = [line["step"] for line in read_lines(tmp_path / "b" / "metrics.jsonl")]
    assert steps == sorted(set(steps))
    assert {1, 7, 10} <= set(steps)  # each attempt logs at least its first step


def test_a_shared_folder_is_written_once_whatever_the_hosts_are_called(tmp_path, monkeypatch):
    monkeypatch.delattr(copies, "ByteStream")
    (tmp_path / "b").symlink_to(tmp_path / "a")
    (tmp_path / "a").mkdir()
    train(tmp_path, "ab", 2)
    assert_learned(train(tmp_path, "ab", 3, resume=True)[0], 3)
    assert not list((tmp_path / "a").glob(".*"))


def test_a_rank_without_a_folder_writes_nothing(tmp_path):
    train(tmp_path, "abc", 2, place=lambda host: None if host == "b" else host)
    assert {path.name: list_steps(path) for path in tmp_path.iterdir()} == {"a": [2], "c": [2]}


def test_a_resume_without_any_checkpoint_names_the_hosts(tmp_path):
    for error in train(tmp_path, "aab", 2, resume=True):
        assert isinstance(error, BadInput)
        assert "no checkpoint in" in str(error)
        assert "on any host (a, b)" in str(error)
    assert not list(tmp_path.iterdir())


def test_ranks_of_which_only_one_resumes_are_rejected(tmp_path):
    def job(comm, host):
        return mh.train(make_task(2), mh.Plan(engine="eager", allocator="plain"), out=tmp_path, resume=host == "b")

    for error in run_on_hosts("ab", job):
        assert "resume: False on rank 0, True on rank 1" in str(error)


@pytest.mark.slow
def test_another_run_on_any_host_is_left_alone(tmp_path):
    train_alone(2, out=tmp_path / "b")
    before = read_tree(tmp_path)
    for error in train(tmp_path, "ab", 3):
        assert str(error).startswith(f"On b: {tmp_path / 'b'} already holds a run (step-00000002)")
    assert read_tree(tmp_path) == before
    assert not (tmp_path / "a").exists()
    train_alone(1, out=tmp_path / "a")
    before = read_tree(tmp_path)
    for error in train(tmp_path, "ab", 3, resume=True):
        assert f"different runs: {tmp_path / 'a'} on a (step-00000001), {tmp_path / 'b'} on b" in str(error)
    assert read_tree(tmp_path) == before


@pytest.mark.slow
def test_folders_on_all_hosts_are_locked(tmp_path):
    class Intruder:
        def on_step(self, _):
            with pytest.raises(BadInput, match="is in use"):
                FolderLock(tmp_path / "b", "the run's")

    assert isinstance(train(tmp_path, "ab", 1, callbacks=[Intruder()])[0], mh.Result)
    lock = FolderLock(tmp_path / "b", "the run's")
    try:
        errors = train(tmp_path, "ab", 2, resume=True)
    finally:
        lock.release()
    assert all(str(error).startswith("On b: the run's folder") for error in errors)


@pytest.mark.parametrize("full", "ab")
@pytest.mark.slow
def test_a_full_disk_gives_one_warning_and_its_host_still_resumes(tmp_path, monkeypatch, caplog, full):
    fill_disks(monkeypatch, lambda path: path.is_relative_to(tmp_path / full))
    assert isinstance(train(tmp_path, "abc", 4, checkpoint=2)[0], mh.Result)
    (warning,) = get_warnings(caplog)
    assert warning.startswith(f"host {full} cannot keep its copy of the run in {tmp_path / full}: No space left")
    assert {host: list_steps(tmp_path / host) for host in "abc"} == {h: [] if h == full else [2, 4] for h in "abc"}
    assert not list((tmp_path / full / "checkpoints").iterdir())
    assert_learned(train(tmp_path, "abc", 6, resume=True)[0], 6)


@pytest.mark.slow
def test_the_run_fails_at_its_end_only_if_no_host_has_the_model(tmp_path, monkeypatch):
    fill_disks(monkeypatch, lambda _: True)
    error, _ = train(tmp_path, "ab", 2)
    assert isinstance(error, mh.api.LastCheckpointNotWritten)
    assert "No space left on device on a, No space left on device on b" in str(error)


@pytest.mark.slow
def test_the_first_host_need_not_have_a_writable_folder(tmp_path, caplog):
    (tmp_path / "a").write_text("a file")
    train(tmp_path, "ab", 2, place=lambda host: f"{host}/run")
    assert len(get_warnings(caplog)) == 1
    assert_learned(train(tmp_path, "ab", 4, place=lambda host: f"{host}/run", resume=True)[0], 4)
    assert list_steps(tmp_path / "b" / "run") == [2, 4]


@pytest.mark.slow
def test_a_returning_host_gives_up_its_abandoned_steps(tmp_path):
    train(tmp_path, "ab", 6, checkpoint=2)
    shutil.rmtree(tmp_path / "b" / "checkpoints" / "step-00000006")  # a was cut off before it had sent this
    train_alone(5, out=tmp_path / "b", resume=True)
    assert_learned(train(tmp_path, "ab", 7, resume=True)[0], 7)
    events = read_lines(tmp_path / "a" / "events.jsonl")
    assert [event["step"] for event in events if event["event"] == "resumed"] == [4, 5]
    assert list_steps(tmp_path / "a") == list_steps(tmp_path / "b") == [4, 5, 7]
    assert (tmp_path / "a" / "checkpoints" / "abandoned-step-00000006").is_dir()


@pytest.mark.slow
def test_the_best_checkpoint_reaches_a_new_host_and_a_damaged_copy_is_replaced(tmp_path):
    options = {"keep": 1, "keep_best": "test_loss", "evaluate": 1, "optimizer": "sgd(lr=0.1, maximize=True)"}
    train(tmp_path, "ab", 3, **options)
    flip_bit(tmp_path / "a" / "checkpoints" / "step-00000003" / checkpoint.MODEL_FILE)
    train(tmp_path, "acb", 3, resume=True, **options)
    for host in "abc":
        assert list_steps(tmp_path / host) == [1, 3]
        assert (tmp_path / host / "best").resolve() == tmp_path / host / "checkpoints" / "step-00000001"
    assert (tmp_path / "c" / "plan.toml").read_bytes() == (tmp_path / "a" / "plan.toml").read_bytes()


def test_a_restart_resumes_if_any_host_has_a_checkpoint_and_otherwise_begins_again(tmp_path, monkeypatch):
    def restart(number, names, steps):
        folders = [str(tmp_path / host) for host in names]
        attempt = AttemptContext(number=number, full_size=2, ranks=[0, 1], folders=folders, command_id="id")
        monkeypatch.setenv(NOTICE_VARIABLE, f"{notices.fileno()}:{os.getpid()}")
        monkeypatch.setenv(ATTEMPT_VARIABLE, attempt.as_variables()[ATTEMPT_VARIABLE])
        return train(tmp_path, names, steps)[0]

    with open(tmp_path / "notices", "wb") as notices:
        restart(1, "ab", 3)
        restart(2, "cd", 1)  # the first hosts were lost with all checkpoints
        result = restart(3, "ac", 2)
    monkeypatch.undo()
    assert_learned(result, 2)
    saved = [notice["values"]["step"] for notice in read_lines(tmp_path / "notices") if notice["kind"] == "saved"]
    assert saved == [3, 3, 1, 1, 2, 2]


@pytest.mark.parametrize(("full", "lacking"), [("a", [0]), ("b", [1, 2])])
def test_the_supervisor_learns_which_ranks_lack_a_checkpoint(tmp_path, monkeypatch, full, lacking):
    fill_disks(monkeypatch, lambda path: path.is_relative_to(tmp_path / full))
    with open(tmp_path / "notices", "wb") as notices:
        monkeypatch.setenv(NOTICE_VARIABLE, f"{notices.fileno()}:{os.getpid()}")
        train(tmp_path, "abb", 2)
    saved = [notice["values"] for notice in read_lines(tmp_path / "notices") if notice["kind"] == "saved"]
    assert [values.get("lacking") for values in saved] == [lacking] * 3
