"""Starting workers with MPICH and with Open MPI.

A real Open MPI is used if MANYHANDS_TEST_OPEN_MPI names the folder that has its bin and lib.
"""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from manyhands.communication.transports.mpi import Mpi, launcher
from manyhands.communication.transports.mpi.communicator import MpiCommunicator
from manyhands.errors import BadInput, WorkerFailed
from manyhands.launch.worker_group import start_worker_group
from tests import guards
from tests.scripts.user_loop.launching import needs


@pytest.fixture
def allocation(monkeypatch):
    """The variables of an allocation of two nodes with one core each; their names are addresses of loopback."""
    nodes = {"NODELIST": "127.0.0.2,127.0.0.3", "NNODES": "2", "TASKS_PER_NODE": "1(x2)", "JOB_CPUS_PER_NODE": "1(x2)"}
    for name, value in (nodes | {"JOBID": "7", "JOB_ID": "7"}).items():
        monkeypatch.setenv(f"SLURM_{name}", value)


@pytest.fixture
def open_mpi(monkeypatch):
    needs("mpi")
    if not (folder := os.environ.get("MANYHANDS_TEST_OPEN_MPI")):
        pytest.skip("needs an Open MPI in MANYHANDS_TEST_OPEN_MPI")
    monkeypatch.setattr(launcher, "find_mpiexec", lambda: f"{folder}/bin/mpiexec")
    return Path(folder)


def stand_in(monkeypatch, folder, version):
    program = folder / "mpiexec"
    program.write_text(f'#!/bin/sh\n[ "$1" = --version ] && echo "{version}" && exit\necho "no slots" >&2; exit 7\n')
    program.chmod(0o700)
    monkeypatch.setattr(launcher, "find_mpiexec", lambda: str(program))


@pytest.mark.parametrize(
    ("version", "user", "options"),
    [
        ("HYDRA build details:", 0, "-launcher fork -hosts localhost"),
        ("mpiexec (OpenRTE) 4.1.4", 1000, "--oversubscribe --bind-to none"),
        ("mpiexec (Open MPI) 5.0.11", 0, "--oversubscribe --bind-to none --allow-run-as-root"),
        ("another", 0, ""),
    ],
)
def test_each_mpiexec_gets_its_own_options(monkeypatch, tmp_path, version, user, options):
    stand_in(monkeypatch, tmp_path, version)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    assert launcher.mpiexec(3)[1:] == [*options.split(), "-n", "3"]


def test_mpiexec_error_output_is_shown(monkeypatch, tmp_path, capfd):
    needs("mpi")
    stand_in(monkeypatch, tmp_path, "another")
    with pytest.raises(WorkerFailed, match=r"ended with status 7.*above"), start_worker_group("mpi", 2):
        pass
    assert "no slots" in capfd.readouterr().err


@pytest.mark.usefixtures("allocation")
def test_inside_an_allocation_all_ranks_start_on_this_host():
    needs("mpi")
    words = [*launcher.mpiexec(2), "sh", "-c", "echo $MPI_LOCALNRANKS$OMPI_COMM_WORLD_LOCAL_SIZE"]
    assert subprocess.check_output(words, env=launcher.build_environment(), text=True, timeout=30).split() == ["2", "2"]


@pytest.mark.parametrize(
    ("size", "cure"), [("OMPI_COMM_WORLD_SIZE", "MPI4PY_LIBMPI"), ("SLURM_STEP_NUM_TASKS", "pmi2")]
)
def test_launched_ranks_that_see_only_themselves_are_rejected(monkeypatch, size, cure):
    monkeypatch.setattr(MpiCommunicator, "join", lambda **_: SimpleNamespace(size=1))
    monkeypatch.setenv(size, "2")
    with pytest.raises(BadInput, match=cure):
        Mpi.join_launcher(timeout_s=1)


def describe(member):
    from mpi4py import MPI

    member.comm.window(64)
    return [MPI.get_vendor()[0], len(os.sched_getaffinity(0)), guards._listening(guards.Snapshot.take().sockets)]


@pytest.mark.slow
@pytest.mark.usefixtures("allocation")
def test_open_mpi_oversubscribes_without_binding_or_listeners(open_mpi, monkeypatch, capfd):
    monkeypatch.setenv("MPI4PY_LIBMPI", str(open_mpi / "lib/libmpi.so.40"))
    with start_worker_group("mpi", 3) as workers:
        assert workers.run(f"{__name__}:describe") == [["Open MPI", len(os.sched_getaffinity(0)), []]] * 3
    assert "Error" not in capfd.readouterr().err


@pytest.mark.slow
def test_mismatched_mpiexec_and_library_are_rejected(open_mpi, monkeypatch, tmp_path):
    if not (mpich := Path(sys.executable).with_name("mpiexec")).exists():
        pytest.skip("needs the mpich wheel")
    monkeypatch.setattr(launcher, "find_mpiexec", lambda: str(mpich))
    monkeypatch.setenv("MPI4PY_LIBMPI", str(open_mpi / "lib/libmpi.so.40"))
    monkeypatch.setenv("OMPI_MCA_btl_sm_backing_directory", str(tmp_path))  # files stay without Open MPI's own launcher
    with pytest.raises(BadInput, match="another MPI"), start_worker_group("mpi", 2):
        pass
