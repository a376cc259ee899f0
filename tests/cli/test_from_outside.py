"""The command as a shell starts it: output streams, exit status, signals, launchers."""

import json
import os
import signal
import subprocess
import sys
from importlib.metadata import entry_points, version
from pathlib import Path

import pytest

from tests.waiting import wait_until

MANYHANDS = [sys.executable, "-m", "manyhands"]
#: Generous: a busy machine imports torch in 5 s. pytest's own limit is the next one.
DEADLINE_S = 45


def run_cli(*arguments, **settings):
    settings = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True} | settings
    return subprocess.run([*MANYHANDS, *map(str, arguments)], timeout=DEADLINE_S, check=False, **settings)


def test_the_installed_command_is_the_module():
    (command,) = [e for e in entry_points(group="console_scripts") if e.name == "manyhands"]
    assert command.value == "manyhands.cli:main"


def test_help_list_and_mistakes_do_not_import_torch():
    code = """
import sys
from manyhands.cli import main
for said in (["--help"], ["train", "--help"], ["--version"]):
    try:
        main(said)
    except SystemExit as e:
        assert e.code == 0
assert main(["list"]) == 0
assert main(["list", "--json"]) == 0
for said in (["tran"], ["train", "--modle", "cnn"], ["train", "--workers", "two"], ["simulat"], []):
    assert main(said) == 2
heavy = {"torch", "numpy", "rich", "matplotlib", "shtab"} & set(sys.modules)
assert not heavy, heavy
"""
    completed = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert completed.returncode == 0, completed.stderr


def test_version_and_help_go_to_standard_output():
    assert run_cli("--version").stdout == f"manyhands {version('manyhands')}\n"
    completed = run_cli("--help")
    assert (completed.returncode, completed.stderr) == (0, "")
    for command in ("train", "run", "advise", "study", "report", "list", "verify", "doctor"):
        assert f"\n  {command} " in completed.stdout
    assert "predict" in completed.stdout


def test_a_mistake_goes_to_standard_error_with_status_2():
    completed = run_cli("train", "--modle", "cnn", "--json")
    assert (completed.returncode, completed.stdout) == (2, "")
    assert completed.stderr.startswith("manyhands: ")


@pytest.mark.slow
def test_worker_output_does_not_corrupt_json(tmp_path):
    (tmp_path / "loud.py").write_text(
        "import os, torch\n"
        "class Model(torch.nn.Linear):\n"
        "    def __init__(self): super().__init__(64, 10)\n"
        "    def forward(self, x):\n"
        "        print('loud'); os.write(1, b'louder')\n"
        "        return super().forward(x.flatten(1))\n"
    )
    completed = run_cli(
        "train", "--data", "digits", "--model", "loud:Model", "--workers", 2, "--steps", 2, "--json", cwd=tmp_path
    )
    assert completed.returncode == 0, completed.stderr
    assert json.loads(completed.stdout)["steps"] == 2
    assert "louder" in completed.stderr


def test_closed_stdout_pipe_is_not_an_error():
    with subprocess.Popen([*MANYHANDS, "list"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.close()
        error = process.stderr.read()
        assert process.wait(DEADLINE_S) == 0
    assert error == b""


def test_help_works_on_an_ascii_terminal():
    completed = run_cli("train", "--help", env={**os.environ, "PYTHONIOENCODING": "ascii"})
    assert completed.returncode == 0, completed.stderr


@pytest.mark.wide
@pytest.mark.parametrize(
    "number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.slow)], ids=lambda s: s.name
)
def test_a_signal_ends_a_run_and_its_workers(tmp_path, number):
    arguments = ["train", "--data", "digits", "--workers", "2", "--epochs", "1000000", "--checkpoint", "1", "-q"]
    arguments += ["--out", str(tmp_path / "run")]
    with subprocess.Popen(
        [*MANYHANDS, *arguments], stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        wait_until(lambda: list(tmp_path.glob("run/checkpoints/step-*")) or process.poll() is not None)
        assert process.poll() is None, process.stderr.read()
        process.send_signal(number)
        _, error = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 130
    interrupted, kept = error.splitlines()[-2:]
    assert interrupted == "manyhands: interrupted"
    assert "To continue: manyhands train --resume --out" in kept
    assert "Traceback" not in error
    # tests/conftest.py checks that no worker is left.


@pytest.mark.slow
def test_torchrun_ranks_join_and_only_one_prints():
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    arguments = ["train", "--data", "digits", "--batch-per-worker", "20", "--steps", "2", "--json"]
    completed = subprocess.run(
        [*launcher, "-m", "manyhands", *arguments],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
    )
    assert completed.returncode == 0, completed.stderr
    result = json.loads(completed.stdout)
    assert (result["workers"], result["transport"], result["global_batch"]) == (2, "gloo", 40)


@pytest.mark.e2e("mpi4py", "mpich")
@pytest.mark.measures
def test_mpiexec_ranks_join_and_only_one_prints():
    pytest.importorskip("mpi4py")
    mpiexec = Path(sys.executable).with_name("mpiexec")
    if not mpiexec.exists():
        pytest.skip("no mpiexec beside Python")
    completed = subprocess.run(
        [str(mpiexec), "-n", "2", *MANYHANDS, "verify", "--json"],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert completed.returncode == 0, completed.stderr
    result = json.loads(completed.stdout)
    assert result["passed"]
    assert {(r["transport"], r["workers"]) for r in result["rows"]} == {("mpi", 2)}
