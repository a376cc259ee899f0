"""What must work on every system, from the command line: `wheel_tests.txt` runs this on each installed wheel.

Everything happens in a folder whose name has a space and letters of two code pages, with output that is not UTF-8.
"""

import json
import os
import signal
import subprocess
import sys

import pytest

from manyhands._internal import files
from manyhands._internal.host import file_system, socket_paths, system
from manyhands.communication.rendezvous_folder import RendezvousFolder
from manyhands.engine.kernels.bindings import library
from tests.test_documentation import ROOT, blocks
from tests.waiting import HANG_GUARD_S, UNREACHABLE_TIMEOUT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.installed, pytest.mark.timeout(UNREACHABLE_TIMEOUT_S)]

MANYHANDS = (sys.executable, "-m", "manyhands")
SCRIPT = """
import sys, torch
from torch import nn
import manyhands as mh

torch.manual_seed(0)
x, y = torch.randn(640, 1, 8, 8), torch.randint(3, (640,))
model = nn.Sequential(nn.Conv2d(1, 8, 3), nn.Tanh(), nn.Flatten(), nn.Linear(288, 3))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), batch_size=16)
if "join" in sys.argv:
    worker = mh.join()
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
for inputs, labels in loader:
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(inputs), labels).backward()
    optimizer.step()
print(model[0].weight.flatten().tolist())
"""
#: Each worker locks a file, which shows whether it still lives.
ENDLESS = """
import os, signal, sys, threading
import manyhands as mh
from manyhands._internal.host import file_system
from manyhands._internal.host import system

worker = mh.join()
file_system.lock_file(os.open(f"{worker.rank}.lock", os.O_RDWR | os.O_CREAT))
try:
    print("started", flush=True)
    print("started", file=sys.stderr)
    worker.barrier()
    open("started", "a").close()
    if "ctrl-c" in sys.argv and system.IS_WINDOWS and worker.rank == 0:
        os.kill(0, signal.CTRL_C_EVENT)  # only a process of the same console can send it
    while True:
        threading.Event().wait(0.05)
except KeyboardInterrupt:
    open(f"{worker.rank}.interrupted", "w").close()
    raise
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    path = tmp_path / "José Данные"
    (path / "temp").mkdir(parents=True)
    monkeypatch.chdir(path)
    for name, value in {"TEMP": path / "temp", "XDG_CACHE_HOME": path, "PYTHONIOENCODING": "cp437"}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.delenv("MANYHANDS_DATA", raising=False)
    (path / "my träin.py").write_text(SCRIPT)
    (path / "endless.py").write_text(ENDLESS)
    return path


def run(*words, status=0):
    done = subprocess.run(words, capture_output=True, encoding="cp437", stdin=subprocess.DEVNULL)
    assert done.returncode == status, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return done


def test_the_native_library_loads():
    assert library.load() is not None, library.explain_missing()


@pytest.mark.extra
def test_a_script_gives_the_same_weights_accelerated_and_on_two_workers():
    plain = json.loads(run(sys.executable, "my träin.py").stdout)
    accelerated = run(*MANYHANDS, "accelerate", "my träin.py")
    assert "of 40 steps" in accelerated.stderr
    assert " 0 of 40 steps" not in accelerated.stderr
    for done in (accelerated, run(*MANYHANDS, "run", "--workers=2", "--out=runs/é", "my träin.py", "join")):
        assert json.loads(done.stdout.splitlines()[-1]) == pytest.approx(plain, abs=1e-5)


def test_the_python_of_the_readme_runs(folder):
    text = "\n".join(block.text for block in blocks(ROOT / "README.md") if block.language == "python")
    (folder / "readme.py").write_text(text, encoding="utf-8")
    assert "plan(" in run(sys.executable, "readme.py").stdout
    assert (folder / "runs/first/summary.json").is_file()


@pytest.mark.extra
def test_a_table_is_learned_resumed_and_applied(folder):
    rows = "".join(f"{n % 10},{'größer' if n % 10 > 4 else 'klein'}\n" for n in range(400))
    (folder / "maße.csv").write_text(f"size,label\n{rows}", encoding="utf-8")
    train = (*MANYHANDS, "train", "--data=maße.csv", "--workers=2", "--out=run ä", "--optimizer=adam(lr=0.01)")
    run(*train, "--epochs=5")
    assert json.loads(run(*train, "--epochs=10", "--resume", "--json").stdout)["test_accuracy"] == 1
    run(*MANYHANDS, "apply", "run ä", "maße.csv", "--out=antwort ü.csv")
    assert (folder / "antwort ü.csv").read_text(encoding="utf-8").splitlines()[-1].startswith("400,größer,")


@pytest.mark.extra
def test_the_study_runs_natively(folder):
    short = ("--quick", "--steps=6", "--no-predict", f"--time-limit={UNREACHABLE_TIMEOUT_S}")
    lines = run(*MANYHANDS, "study", *short, "--out=study").stdout.splitlines()
    assert {"one worker", "synchronous"} <= {line.partition("  ")[0] for line in lines if " native " in line}
    assert (folder / "study/report.html").is_file()


def is_unlocked(path):
    with path.open("r+") as file:
        return file_system.lock_file(file.fileno())


@pytest.mark.extra
@pytest.mark.parametrize("ending", ["ctrl-c", "kill"])
def test_workers_end_with_their_launcher(folder, ending):
    words = [*MANYHANDS, "run", "--workers=2", "endless.py", ending]
    own_console = getattr(subprocess, "CREATE_NO_WINDOW", 0)
    with subprocess.Popen(words, creationflags=own_console) as launcher:
        try:
            wait_until(lambda: (folder / "started").exists() or launcher.poll() is not None)
            if ending == "ctrl-c":
                if not system.IS_WINDOWS:
                    launcher.send_signal(signal.SIGINT)
                assert launcher.wait(HANG_GUARD_S) in (130, -signal.SIGINT)
                assert len(list(folder.glob("*.interrupted"))) == 2
            else:
                assert not is_unlocked(folder / "1.lock")
        finally:
            launcher.kill()
    wait_until(lambda: is_unlocked(folder / "0.lock") and is_unlocked(folder / "1.lock"))
    RendezvousFolder(socket_paths.find_socket_dir()).close()  # as the next run would, it removes a killed one's folder


def test_a_file_is_replaced_although_a_reader_has_it_open(folder, monkeypatch):
    (path := folder / "status.json").write_text("old")
    with path.open() as reader:
        monkeypatch.setattr(file_system.time, "sleep", lambda _: reader.close())
        with files.open_atomic(path) as file:
            file.write("new")
    assert path.read_text() == "new"


@pytest.mark.skipif(os.name != "nt", reason="only Windows lacks these")
@pytest.mark.parametrize(
    "command", ["check endless.py", "run --hosts=localhost endless.py", "train --data=digits --fetchers=1"]
)
def test_what_windows_lacks_is_rejected_in_one_line(command):
    lines = run(*MANYHANDS, *command.split(), status=2).stderr.splitlines()
    (line,) = (line for line in lines if not line.startswith("manyhands: data:"))
    assert "Linux" in line
