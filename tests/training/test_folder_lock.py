"""Only one run at a time writes to a folder, and a killed run does not keep it locked."""

import errno
import fcntl
import os
import signal
import subprocess
import sys

import pytest

import manyhands as mh
from manyhands._internal.host import file_system
from manyhands._internal.host.folder_lock import LOCK_FILE, FolderLock, check_free
from manyhands.errors import BadInput
from tests.training.factories import HERE

HOLDER = """
import os, pathlib, sys
from manyhands._internal.host.folder_lock import FolderLock
held = FolderLock(pathlib.Path(sys.argv[1]), "the run's")
os.kill(os.getpid(), int(sys.argv[2]))
"""


def train(out, **options):
    task, plan = mh.Task(model=f"{HERE}:model", data=f"{HERE}:data", steps=2), mh.Plan(workers=1, engine="eager")
    return mh.train(task, plan, out=out, evaluate="never", progress=False, **options)


def test_second_run_is_rejected_naming_the_lock_holder(tmp_path):
    held = FolderLock(tmp_path, "the run's")
    with pytest.raises(BadInput, match=rf"{tmp_path} is in use by process {os.getpid()} on .*another folder with out="):
        train(tmp_path)
    held.release()
    assert train(tmp_path).summary.steps == 2


def test_a_released_folder_holds_no_lock_file(tmp_path):
    train(tmp_path)
    assert not (tmp_path / LOCK_FILE).exists()


def test_killed_holder_releases_the_lock(tmp_path):
    done = subprocess.run([sys.executable, "-c", HOLDER, tmp_path, str(int(signal.SIGKILL))], check=False)
    assert done.returncode == -signal.SIGKILL
    assert (tmp_path / LOCK_FILE).exists()
    check_free(tmp_path, "the run's")
    FolderLock(tmp_path, "the run's").release()
    assert not (tmp_path / LOCK_FILE).exists()


def test_a_process_that_was_forked_meanwhile_does_not_hold_the_folder(tmp_path):
    """As the processes do that fetch data: they may outlive a run that is killed."""
    import multiprocessing

    held = FolderLock(tmp_path, "the run's")
    context = multiprocessing.get_context("fork")
    ready, go_on = context.Event(), context.Event()

    def stay() -> None:
        ready.set()
        go_on.wait(20)

    child = context.Process(target=stay)
    child.start()
    try:
        assert ready.wait(20)
        os.close(held._fd)  # what the system does when it ends this process
        held._fd = -1
        check_free(tmp_path, "the run's")
    finally:
        go_on.set()
        child.join(20)


def test_recreated_folder_keeps_its_new_holders_lock(tmp_path):
    first = FolderLock(tmp_path, "the run's")
    (tmp_path / LOCK_FILE).unlink()
    second = FolderLock(tmp_path, "the run's")
    first.release()
    with pytest.raises(BadInput, match="in use"):
        check_free(tmp_path, "the run's")
    second.release()


def test_on_a_file_system_without_locks_a_run_goes_on_with_a_warning(tmp_path, monkeypatch, caplog):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", refuse)
    assert train(tmp_path).summary.steps == 2
    assert caplog.text.count("cannot be locked (No locks available)") == 1


def test_a_resume_makes_no_folder(tmp_path):
    with pytest.raises(BadInput, match=rf"no folder {tmp_path}/none to resume from"):
        train(tmp_path / "none", resume=True)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("resume", [False, True])
def test_inaccessible_folder_is_rejected(tmp_path, monkeypatch, resume):
    """Root may enter any, so the system's answer is given in its place."""

    def closed(path, **_):
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    monkeypatch.setattr(type(tmp_path), "is_dir", closed)
    with pytest.raises(BadInput, match=r"run cannot be written \(Permission denied\)"):
        train(tmp_path / "run", resume=resume)


def test_inaccessible_study_folder_is_rejected(tmp_path, monkeypatch):
    from manyhands.research.studies import store

    def closed(path):
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    monkeypatch.setattr(type(tmp_path), "is_file", closed)
    with pytest.raises(BadInput, match=r"study cannot be opened \(Permission denied\)"):
        store.read_rows(tmp_path / "study")


def test_waiting_for_a_held_file_ends_at_the_deadline(tmp_path):
    with open(tmp_path / "file", "ab") as waiting:
        with open(tmp_path / "file", "ab") as holding:
            assert file_system.lock_file(holding.fileno())
            assert not file_system.lock_file(waiting.fileno(), timeout_s=0.01)
        assert file_system.lock_file(waiting.fileno())
