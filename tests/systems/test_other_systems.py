"""What no emulator runs: macOS, as far as `pretending` can show it, and processors with two kinds of cores."""

import json
import mmap
import os
import resource
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from manyhands import testing
from manyhands._internal.host import futex, pages, process_memory, system
from manyhands.cli.diagnostics import doctor
from manyhands.engine.kernels.bindings import library
from manyhands.errors import BadInput
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import SUM_RANKS
from manyhands.parallel.replica.flat_model import FlatModel
from tests.systems.pretending import make_environment
from tests.waiting import HANG_GUARD_S

#: Imports every module that needs no extra, then runs commands in this one interpreter.
PROGRAM = """
import contextlib, importlib, io, json, pkgutil, sys
import manyhands
from manyhands.cli import main

for module in pkgutil.walk_packages(manyhands.__path__, "manyhands."):
    if not any(part in module.name for part in (".integrations.", ".pretrained.", ".gpu.", "__main__", ".native.")):
        importlib.import_module(module.name)
answers = []
for command in sys.argv[1:]:
    with contextlib.redirect_stdout(io.StringIO()) as text, contextlib.redirect_stderr(text):
        answers.append((main(command.split()), text.getvalue()))
print(json.dumps(answers))
"""
TRAIN = "train --data digits --steps 3 --workers"
#: Commands, each with its exit status and a part of its output.
CASES = [
    (f"{TRAIN} 1 --out one", 0, ""),
    (f"{TRAIN} 1 --out one --resume --steps 5", 0, ""),
    ("plan --data digits --workers 2", 0, ""),
    ("run --workers 1 fails.py", 1, "ZeroDivisionError"),
    ("doctor --quick", 0, "this machine, gloo, works"),
    (f"{TRAIN} 2 --out two", 0, "this machine uses gloo"),
    (f"{TRAIN} 2 --transport shared", 2, "Use transport=gloo"),
]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="imitates other systems on Linux")
def test_commands_work_or_suggest_an_alternative_on_macos(tmp_path):
    (tmp_path / "fails.py").write_text("1 / 0\n")
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *(command for command, _, _ in CASES)],
        env=make_environment(tmp_path),
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=HANG_GUARD_S,
    )
    assert done.returncode == 0, done.stderr
    for (command, status, part), (real_status, text) in zip(CASES, json.loads(done.stdout), strict=True):
        assert real_status == status, f"{command}: {text}"
        assert part in " ".join(text.split()), f"{command}: {text}"


@pytest.mark.parametrize(("platform", "peak_B"), [("linux", 5120), ("darwin", 5)])
def test_the_peak_of_memory_is_in_bytes_without_proc(tmp_path, monkeypatch, platform, peak_B):
    monkeypatch.setattr(process_memory, "_PROC_SELF", tmp_path)
    monkeypatch.setattr(pages, "sys", SimpleNamespace(platform=platform))
    monkeypatch.setattr(resource, "getrusage", lambda _: SimpleNamespace(ru_maxrss=5))
    assert process_memory.get_peak_B() == peak_B


@pytest.mark.skipif(library.load() is None, reason="needs the native library")
def test_ordered_words_are_those_of_the_memory():
    with mmap.mmap(-1, 16) as memory:
        words = futex.OrderedWords(memoryview(memory).cast("Q"), library.load())
        words[1] = 2**64 - 1
        assert (list(words), memory[:]) == ([0, 2**64 - 1], bytes(8) + b"\xff" * 8)
        words.release()
    with pytest.raises(IndexError):
        words[0]


def test_a_python_without_memfd_create_still_has_memory_files(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with open(pages.create_memory_file("conda"), "rb") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:conda")
        assert not os.get_inheritable(file.fileno())


def test_the_doctor_reports_a_missing_openmp(monkeypatch):
    def check():
        return next(x for x in doctor.diagnose_machine(quick=True).sections["versions"] if x.name == "OpenMP")

    assert check().ok
    monkeypatch.setattr(system, "list_openmp_scopes", lambda _: [])
    finding = check()
    assert (finding.ok, finding.value) == (False, "not found in this torch: native kernels use one thread")


def lay_out_on_another_device(comm):
    model = torch.nn.Linear(2, 2, device="meta")  # like MPS, it is neither the CPU nor CUDA
    with pytest.raises(BadInput) as caught:
        FlatModel(model, torch.optim.SGD(model.parameters()), comm, common=False)
    return str(caught.value)


def test_several_workers_reject_a_model_on_another_kind_of_device():
    for message in testing.run_ranks(lay_out_on_another_device, 2, on="gloo"):
        assert message.endswith("Leave the model and its batches on the CPU, or use one worker.")


def test_a_longer_timeout_gives_workers_longer_to_start(monkeypatch):
    monkeypatch.setattr("manyhands.launch.groups.forked.START_TIMEOUT_S", 0.0)
    monkeypatch.setattr("manyhands.launch.groups.process_group.POLL_S", 0.001)
    with start_worker_group("gloo", 2, timeout_s=HANG_GUARD_S) as group:
        assert group.run(SUM_RANKS) == [3, 3]
