"""`advise` and `check` change no existing file, or ask first."""

import contextlib
import io
import os
import sqlite3
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from manyhands import cli
from manyhands.errors import BadInput
from manyhands.scripts.dry_run import protection
from manyhands.scripts.dry_run.job import DryRunJob
from manyhands.scripts.dry_run.launch import ScriptDryRun, scratch_folder
from manyhands.scripts.workspace import landlock, overlay
from manyhands.training.machine_facts import collect_machine_environment
from tests.scripts.sweep.levels import confine
from tests.waiting import HANG_GUARD_S

COMMANDS = ["advise", "check"]

#: Each of these succeeds, and the script sees its effect.
PYTHON_WRITES = """
import bz2, gzip, os, shutil, sqlite3, tarfile, tempfile, numpy, safetensors.torch, torch
from pathlib import Path
for folder in (os.environ["TORCH_HOME"], os.path.expanduser("~/.cache"), "../temporary"):
    torch.save({"a": 1}, f"{folder}/runs/best.pt")
    assert torch.load(f"{folder}/runs/best.pt", mmap=True) == {"a": 1}
    shutil.rmtree(f"{folder}/runs")
    assert not os.path.exists(f"{folder}/runs")
with tarfile.open("data.tar") as archive:
    archive.extractall("data")
assert Path("data/a").read_text() == "real"
for module in (bz2, gzip, tarfile):
    module.open("a", "w").close()
if hasattr(torch.jit, "trace"):
    torch.jit.save(torch.jit.trace(torch.nn.ReLU(), torch.ones(1)), "a")
    torch.jit.load("a")
safetensors.torch.save_file({"x": torch.ones(1)}, "a")
numpy.memmap("b", mode="r+")[:] = 0
os.truncate("c", 1)
assert Path("c").read_text() == "r"
os.chmod("d", 0o600)
os.utime("d", (0, 0))
Path("new").touch()
assert os.path.exists("new")
os.link("e", "hard")
Path("hard").write_text("new")
Path("link").write_text("new")
links = Path(tempfile.mkdtemp())
os.symlink(os.getcwd(), links / "project")
with open(links / "project/f", "a") as file:
    file.write("!")
assert Path("f").read_text() == "real!"
os.remove(links / "project/g")
os.replace(links / "project/h", links / "h")
assert not os.path.exists("g") and not os.path.exists("h") and (links / "h").read_text() == "real"
shutil.rmtree(links)
tempfile.NamedTemporaryFile(dir=".").close()
with sqlite3.connect("file:rows.db?mode=rw", uri=True) as database:
    database.execute("drop table t")
"""
#: Each of these reaches only the run's own files, fails, or does nothing.
OTHER_WRITES = """
import contextlib, io, os, subprocess, torch
for command in (
    "rm -rf $TORCH_HOME/runs ~/.cache/runs ../temporary/runs", "echo new > a", "echo new >> link", "truncate -s 0 b",
    "mv c $TMPDIR", "cp train.py d", "ln e $TMPDIR/e && echo new > $TMPDIR/e", "chmod 600 f", "touch -d 2001-01-01 g",
    "ln -s $PWD/h $TMPDIR/h && echo new > $TMPDIR/h", "mkdir new",
    "rm -rf $REAL/a $REAL/../home/.cache; chmod 600 $REAL/b; echo new > $REAL/c",
):
    subprocess.run(command, shell=True)
with contextlib.suppress(OSError):
    io.FileIO("a", "w")
if hasattr(torch.jit, "trace"):
    with contextlib.suppress(RuntimeError):
        torch.jit.trace(torch.nn.ReLU(), torch.ones(1)).save("a")
with open("a") as file:
    os.fchmod(file.fileno(), 0o600)
subprocess.run("echo new > $TMPDIR/allowed", shell=True, check=True)
assert len(list(torch.utils.data.DataLoader(torch.ones(4), num_workers=1, multiprocessing_context="fork"))) == 4
"""


def run_script(member):
    return contextlib.nullcontext()


def describe_files(top):
    states = {path: path.lstat() for path in top.rglob("*")}
    return {path: (s.st_mode, s.st_mtime_ns, path.is_file() and path.read_bytes()) for path, s in states.items()}


@pytest.fixture
def project(tmp_path, monkeypatch):
    for name in ("torch/runs/best.pt", "home/.cache/runs/best.pt", "temporary/runs/best.pt"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text("real")
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "torch"))
    monkeypatch.setenv("REAL", str(tmp_path / "project"))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    for name in "abcdefgh":
        Path(name).write_text("real")
    os.symlink("e", "link")
    with tarfile.open("data.tar", "w") as archive:
        archive.add("a")
    with contextlib.closing(sqlite3.connect("rows.db")) as database:
        database.execute("create table t (x)")
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize("text", [PYTHON_WRITES, OTHER_WRITES], ids=["python", "other"])
@pytest.mark.parametrize("has_overlay", "01")
def test_no_existing_file_changes(project, monkeypatch, text, has_overlay):
    monkeypatch.setenv(overlay.VARIABLE, has_overlay)
    has_landlock = landlock.get_version() >= landlock.COMPLETE_VERSION
    if text is OTHER_WRITES and not has_landlock:
        pytest.skip("needs Landlock")
    Path("train.py").write_text(text)
    before = describe_files(project)
    with scratch_folder() as folder:
        dry_run = ScriptDryRun(
            ["train.py"], collect_machine_environment(), scratch=folder, folder=folder, unprotected=not has_landlock
        )
        job = DryRunJob(f"{__name__}:run_script", [], options={"workers": 1})
        assert dry_run.run(job, lambda *_: False, deadline_s=HANG_GUARD_S, has_result=lambda: False) == "complete"
    assert describe_files(project) == before


@pytest.mark.slow
@pytest.mark.parametrize("level", ["overlay", "landlock"])
def test_workers_of_a_check_see_each_others_files_without_privileges(project, level):
    Path("train.py").write_text("""
import os, pathlib, torch, manyhands as mh
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
worker = mh.join()
model, optimizer, loader = worker.prepare(model, optimizer, torch.utils.data.DataLoader(torch.randn(64, 2), 8))
worker.rank or os.system("echo new > a")
worker.barrier()
assert pathlib.Path("a").read_text() == "new\\n"
for x in loader:
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
""")
    words = confine(level, [sys.executable, "-m", "manyhands", "check", "--workers=2", "train.py"])
    done = subprocess.run(words, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert Path("a").read_text() == "real"


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("version", [0, 1, 2])
@pytest.mark.parametrize(
    ("flags", "reply", "runs"),
    [([], None, False), ([], "\n", False), ([], "y\n", True), (["--unprotected"], None, True)],
)
def test_without_landlock_the_script_runs_only_with_consent(project, monkeypatch, command, version, flags, reply, runs):
    def start(*_, **__):
        raise BadInput("the script was started")

    monkeypatch.setenv(overlay.VARIABLE, "0")
    monkeypatch.setattr(landlock, "get_version", lambda: version)
    monkeypatch.setattr(ScriptDryRun, "run", start)
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n") if reply is None else Terminal(reply))
    monkeypatch.setattr(sys, "stderr", Terminal())
    Path("train.py").touch()
    assert cli.main([command, *flags, "train.py"]) == 2
    message = sys.stderr.getvalue()
    assert "could change or delete files" in message.splitlines()[0]
    assert ("the script was started" in message) == runs
    assert ("add --unprotected" in message) != runs


@pytest.mark.parametrize(
    ("name", "is_data"),
    [("model.pt", True), ("data/0", True), ("torch_1_2_0", False), ("sem.mp-abc", False), ("segment.host.0", False)],
)
def test_files_in_shared_memory_are_reported_as_unprotected(tmp_path, monkeypatch, name, is_data):
    monkeypatch.setattr(landlock, "get_version", lambda: landlock.COMPLETE_VERSION)
    monkeypatch.setattr(protection.seccomp, "is_available", lambda: True)
    monkeypatch.setattr(protection, "SHARED_MEMORY", str(tmp_path))
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).touch()
    assert (protection.find_protection_gap() is not None) == is_data
