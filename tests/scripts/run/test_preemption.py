"""Under `manyhands run`, a scheduler's signal reaches a script whose loader still works, and a kill leaves no child."""

import signal
import sys
from pathlib import Path

import psutil
import pytest

from tests.scripts.run.test_torchrun_scripts import in_own_folder  # noqa: F401
from tests.scripts.user_loop.launching import RUN, ended, started
from tests.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="it has no process groups")
LAUNCHERS = [
    pytest.param("--workers=1", "", id="ddp", marks=pytest.mark.wide),
    pytest.param("--nproc-per-node=1", "", id="torchrun's flags", marks=pytest.mark.slow),
    pytest.param("--workers=1", "import manyhands; manyhands.join()", id="join", marks=pytest.mark.slow),
]

SAVES_LATER = """
import os, signal, sys, torch

asked = []
batches = iter(torch.utils.data.DataLoader(range(10**9), num_workers=1, multiprocessing_context="fork"))
next(batches)
signal.signal(int(sys.argv[1]), lambda *_: asked.append(True))
os.mkdir("ready")
while not asked:
    next(batches)
for _ in range(20):  # more than the loader has fetched ahead
    next(batches)
os.mkdir("saved")
"""


@pytest.mark.parametrize(
    ("flag", "head", "name"),
    [
        pytest.param(*launcher.values, name, id=launcher.id, marks=launcher.marks)
        for launcher, name in zip(LAUNCHERS, ("SIGTERM", "SIGTERM", "SIGUSR1"), strict=True)
    ],
)
def test_a_script_can_take_further_batches_after_a_signal(flag, head, name):
    Path("train.py").write_text(head + SAVES_LATER)
    with started([*RUN, flag, "train.py", str(signal.Signals[name].value)]) as process:
        wait_until(Path("ready").exists)
        process.send_signal(signal.Signals[name])
        _, _, err = ended(process)
    assert Path("saved").exists(), err


def has_ended(process):
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize(("flag", "head"), LAUNCHERS)
def test_no_child_outlives_a_killed_command(flag, head):
    Path("train.py").write_text(f"""{head}
import subprocess
subprocess.run(["sh", "-c", "trap '' HUP TERM; mkdir ready; sleep 280"])
""")
    with started([*RUN, flag, "train.py"]) as process:
        wait_until(Path("ready").exists)
        descendants = psutil.Process(process.pid).children(recursive=True)
        process.kill()
        wait_until(lambda: all(map(has_ended, descendants)))


@pytest.mark.slow
def test_the_child_of_a_wrapper_gets_the_signal_once_the_wrapper_has_ended():
    Path("train.py").write_text("""
import subprocess
subprocess.run(["sh", "-c", "trap 'mkdir saved; exit' TERM; sleep 280 & mkdir ready; wait"])
""")
    with started([*RUN, "--nproc-per-node=1", "train.py"]) as process:
        wait_until(Path("ready").exists)
        process.terminate()
        ended(process)
    assert Path("saved").exists()
