"""A command typed into the shell of ``srun --pty`` is no rank; the tasks that inherit the shell's variables are."""

import os
import subprocess
import sys

import pytest

from manyhands.launch import environment
from tests.scripts.user_loop.launching import slurm_variables

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Slurm runs on Linux")

#: Takes its standard input as the controlling terminal if that is one, reports, and waits.
TASK = "import os; os.isatty(0) and os.open(os.ttyname(0), os.O_RDWR); print(flush=True); os.read(0, 1)"


@pytest.fixture(autouse=True)
def in_step_with_pty(monkeypatch):
    for name, value in (slurm_variables(0, 4) | {"SLURM_PTY_PORT": "40001"}).items():
        monkeypatch.setenv(name, value)


def test_task_0_without_further_evidence_is_the_shell():
    assert environment.detect_launcher() is None


def test_other_tasks_are_ranks(monkeypatch):
    monkeypatch.setenv("SLURM_PROCID", "1")
    assert environment.detect_launcher().rank == 1


def test_a_program_that_is_the_task_itself_is_a_rank(monkeypatch):
    monkeypatch.setenv("SLURM_TASK_PID", str(os.getpid()))
    assert environment.detect_launcher().size == 4


@pytest.mark.parametrize("has_terminal", [True, False], ids=["the shell", "a script of a further srun"])
def test_other_process_group_is_a_shell_command_only_with_a_terminal(monkeypatch, has_terminal):
    ours, theirs = os.openpty() if has_terminal else reversed(os.pipe())
    command = [sys.executable, "-S", "-c", TASK]
    with subprocess.Popen(command, stdin=theirs, stdout=subprocess.PIPE, start_new_session=True) as task:
        try:
            task.stdout.readline()
            monkeypatch.setenv("SLURM_TASK_PID", str(task.pid))
            assert (environment.detect_launcher() is None) == has_terminal
        finally:
            task.kill()
            os.close(ours)
            os.close(theirs)
