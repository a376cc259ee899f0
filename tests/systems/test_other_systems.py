"""macOS and Windows, as far as blocking what they lack can show: see `pretending`."""

import ctypes
import json
import os
import resource
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from manyhands._internal.host import process_memory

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
EVERYWHERE = [
    (f"{TRAIN} 1 --out one", 0, ""),
    (f"{TRAIN} 1 --out one --resume --steps 5", 0, ""),
    ("plan --data digits --workers 2", 0, ""),
    ("run --workers 1 fails.py", 1, "ZeroDivisionError"),
]
EXPECTED = {
    "darwin": [
        ("doctor --quick", 0, "this machine, gloo, works"),
        (f"{TRAIN} 2 --out two", 0, "this machine uses gloo"),
        (f"{TRAIN} 2 --transport shared", 2, "Use transport=gloo"),
    ],
    "win32": [
        ("doctor", 0, "this machine, threads, works"),
        (f"{TRAIN} 2 --out two", 0, "2 workers, threads"),
        *((f"{TRAIN} 2 --transport {name}", 2, "transport=threads") for name in ("shared", "gloo", "mpi")),
        (f"{TRAIN} 1 --fetchers 1", 2, "fetchers=0"),
        ("advise fails.py", 2, "WSL 2"),
    ],
}


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="imitates other systems on Linux")
@pytest.mark.parametrize("system", EXPECTED)
def test_commands_work_or_suggest_an_alternative_on_other_systems(tmp_path, system):
    source = Path(__file__).with_name("pretending.py").read_text()
    (tmp_path / "sitecustomize.py").write_text(f"{source}\npretend({system!r})\n")
    (tmp_path / "fails.py").write_text("1 / 0\n")
    cases = EXPECTED[system] + EVERYWHERE
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *(command for command, _, _ in cases)],
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path]), "HOME": str(tmp_path)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=55,
    )
    assert done.returncode == 0, done.stderr
    for (command, status, part), (real_status, text) in zip(cases, json.loads(done.stdout), strict=True):
        assert real_status == status, f"{command}: {text}"
        assert part in " ".join(text.split()), f"{command}: {text}"


@pytest.mark.parametrize(("system", "peak_B"), [("linux", 5120), ("darwin", 5), ("win32", 7)])
def test_the_peak_of_memory_is_in_bytes_without_proc(tmp_path, monkeypatch, system, peak_B):
    psapi = SimpleNamespace(GetProcessMemoryInfo=lambda _, counters, size_B: counters.__setitem__(1, 7))
    monkeypatch.setattr(process_memory, "_PROC_SELF", tmp_path)
    monkeypatch.setattr(process_memory, "sys", SimpleNamespace(platform=system))
    monkeypatch.setattr(resource, "getrusage", lambda _: SimpleNamespace(ru_maxrss=5))
    monkeypatch.setattr(ctypes, "WinDLL", lambda _: psapi, raising=False)
    assert process_memory.get_peak_B() == peak_B
