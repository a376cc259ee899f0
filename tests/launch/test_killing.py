"""Killing a script's processes leaves none of multiprocessing's semaphores behind."""

import subprocess
import sys
from pathlib import Path

import pytest

from manyhands.launch.supervision import processes
from tests.waiting import HANG_GUARD_S

SCRIPT = """
import multiprocessing, sys
lock = multiprocessing.get_context("forkserver").Lock()
print(lock._semlock.name, flush=True)
sys.stdin.read()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the members of a group")
def test_a_killed_group_leaves_no_semaphore(monkeypatch):
    monkeypatch.setattr(processes, "TRACKER_TIMEOUT_S", HANG_GUARD_S)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([sys.executable, "-c", SCRIPT], text=True, process_group=0, **pipes) as script:
        semaphore = Path("/dev/shm/sem." + script.stdout.readline().strip("/\n"))
        assert semaphore.exists()
        processes.signal_workers([script.pid], "SIGKILL")
    assert not semaphore.exists()
