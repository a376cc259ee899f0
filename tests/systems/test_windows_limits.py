"""Windows' limits on waits, memory and open files. Other systems run the same tests, with mocks where necessary."""

import contextlib
import ctypes
import errno
import multiprocessing
import selectors
from pathlib import Path

import pytest
import safetensors.torch
import torch

import manyhands as mh
from manyhands._internal.host import file_system, process_control, system
from manyhands.engine.tape.compile.arena import HUGE_PAGE_B, Arena
from manyhands.errors import BadInput
from manyhands.research.studies.runner.single_run import RunFolder
from manyhands.scripts.user_loop.checkpoints import keep_earlier
from manyhands.training.checkpoints.final_weights import map_final_weights
from manyhands.training.results import WeightFiles


@pytest.mark.parametrize("senders", [[], [0], [99], [3, 59, 60, 64]])
def test_a_launcher_waits_for_a_hundred_workers(senders):
    with contextlib.ExitStack() as stack, process_control._PipeSelector() as selector:
        for rank in range(100):
            near, far = map(stack.enter_context, multiprocessing.Pipe())
            selector.register(near, selectors.EVENT_READ, rank)
            if rank in senders:
                far.send_bytes(b"done")
        assert sorted(key.data for key, _ in selector.select(0.01)) == senders


def read_committed_B(address):
    region = (ctypes.c_uint64 * 6)()  # MEMORY_BASIC_INFORMATION
    system.call_windows("VirtualQuery", address, region, ctypes.sizeof(region))
    return region[3] if region[4] & 0x1000 else 0


@pytest.mark.skipif(not system.IS_WINDOWS, reason="only Windows charges for untouched pages")
def test_an_arena_commits_only_what_its_programs_need():
    arena = Arena()
    first = arena.reserve(2**23).fill_(7)
    address = first.data_ptr()
    assert read_committed_B(address) == 2**23 + HUGE_PAGE_B
    second = arena.reserve(2**26, first, 2**23)
    assert (second.data_ptr(), second[2**23 - 1], second[2**26]) == (address, 7, 0)
    assert read_committed_B(address) == 2**26 + HUGE_PAGE_B
    arena.release()
    del arena, second
    assert first.fill_(1)[0] == 1
    del first
    assert read_committed_B(address) == 0


def test_final_weights_leave_no_file(tmp_path):
    model = torch.nn.Linear(2, 1, bias=False)
    safetensors.torch.save_file({"weight": torch.ones(1, 2)}, tmp_path / "weights")
    state, _ = map_final_weights(
        WeightFiles(paths=[str(tmp_path / "weights")], stored_names={"weight": "weight"}), model
    )
    assert model.weight.tolist() == state["weight"].tolist() == [[1, 1]]
    assert not list(tmp_path.iterdir())


def mock_scanner(monkeypatch):
    """Reject the first attempt to rename each path."""
    rename, seen = Path.rename, set()

    def rename_unless_open(path, target):
        if path not in seen:
            seen.add(path)
            raise PermissionError(errno.EACCES, "Access is denied")
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", rename_unless_open)
    monkeypatch.setattr(system, "IS_WINDOWS", True)


def test_earlier_runs_and_attempts_are_moved_once_a_scanner_has_left(tmp_path, monkeypatch):
    folder = RunFolder(tmp_path, "run")
    (folder.begin() / "metrics.jsonl").write_text("first")
    mock_scanner(monkeypatch)
    keep_earlier(folder.path / "metrics.jsonl")
    folder.begin_retry()
    folder.keep(first=True)
    assert (folder.path / "earlier/metrics.jsonl").read_text() == "first"


@pytest.mark.slow
@pytest.mark.installed
def test_an_export_waits_for_a_scanner(tmp_path, monkeypatch):
    mh.train(mh.Task("logistic", data="digits", steps=1), mh.Plan(workers=1), out=tmp_path / "run", progress=False)
    (tmp_path / "export").mkdir()
    mock_scanner(monkeypatch)
    mh.export(tmp_path / "run", tmp_path / "export")
    assert {path.name for path in (tmp_path / "export").iterdir()} == {"model.json", "model.safetensors"}


def test_an_earlier_run_that_cannot_be_moved_is_not_replaced(tmp_path, monkeypatch):
    def save():
        model = torch.nn.Linear(2, 1)
        with mh.join(engine="eager") as worker:
            worker.prepare(model, torch.optim.SGD(model.parameters()))
            worker.save(tmp_path)

    def read_files():
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    def rename_unless_open(path, target, rename=Path.rename):
        if path.name == "checkpoints":
            raise PermissionError(errno.EACCES, "Access is denied")
        return rename(path, target)

    save()
    before = read_files()
    monkeypatch.setattr(Path, "rename", rename_unless_open)
    monkeypatch.setattr(file_system, "RENAME_TIMEOUT_S", 0)
    with pytest.raises(BadInput, match=r"checkpoints is of an earlier run, and cannot be moved .*Access is denied"):
        save()
    assert read_files() == before
