"""A launcher's rank takes its share of the cores of its own host."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from manyhands import Task, testing
from manyhands._internal.host import cpus
from manyhands.api.plans import loader_processes
from manyhands.launch import environment
from manyhands.launch.environment import count_host_cores
from manyhands.tasks import data
from manyhands.training.machine_facts import collect_machine_environment, equalize_threads
from manyhands.training.plan import Plan, PlanEnvironment, resolve

TORCHRUN = "RANK=0 MASTER_ADDR=localhost WORLD_SIZE=32"
OPEN_MPI = "OMPI_COMM_WORLD_RANK=0 OMPI_COMM_WORLD_SIZE=32 OMPI_COMM_WORLD_LOCAL_SIZE=4"
SRUN = "SLURM_PROCID=0 SLURM_STEP_ID=0 SLURM_STEP_NUM_TASKS=10 SLURM_STEP_TASKS_PER_NODE=4(x2),2"


def set_variables(monkeypatch, line):
    for assignment in line.split():
        monkeypatch.setenv(*assignment.split("="))


@pytest.mark.parametrize(
    ("variables", "own_cores", "quota", "threads"),
    [
        (f"{TORCHRUN} LOCAL_WORLD_SIZE=4", 64, None, 16),
        (f"{TORCHRUN} LOCAL_WORLD_SIZE=4", 8, 8.0, 2),
        (TORCHRUN, 64, None, 2),  # all ranks may be here
        ("PMI_RANK=0 PMI_SIZE=32 MPI_LOCALNRANKS=4", 64, None, 16),
        (OPEN_MPI, 16, None, 16),  # bound to cores of its own
        (OPEN_MPI, 32, None, 16),  # bound to a socket with another rank
        (OPEN_MPI, 1, None, 1),
        (f"{SRUN} SLURM_NODEID=1", 64, None, 16),
        (f"{SRUN} SLURM_NODEID=2", 64, None, 32),
        (f"{SRUN} SLURM_CPUS_ON_NODE=8", 64, None, 2),  # the other cores belong to other jobs
        (f"{SRUN} SLURM_CPUS_ON_NODE=64 SLURM_CPUS_PER_TASK=6", 6, None, 6),
    ],
)
def test_threads_on_a_host_of_64_cores(monkeypatch, variables, own_cores, quota, threads):
    set_variables(monkeypatch, variables)
    monkeypatch.setattr(
        cpus, "describe_machine", lambda pid=0: cpus.Machine((1.0,) * (64 if pid else own_cores), quota)
    )
    assert resolve(Plan(device="cpu"), collect_machine_environment()).plan.threads == threads


@pytest.mark.parametrize(("bound_cpus", "own_cores", "cores"), [(4, 2, 6), (4, 4, 12), (64, 32, 12)])
def test_hyper_threads_that_slurm_gives_a_task_are_no_cores(monkeypatch, bound_cpus, own_cores, cores):
    monkeypatch.setenv("SLURM_CPUS_PER_TASK", "4")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(bound_cpus)), raising=False)
    monkeypatch.setattr(cpus, "describe_machine", lambda pid=0: cpus.Machine((1.0,) * own_cores))
    assert count_host_cores(SimpleNamespace(launcher="slurm", local_size=3)) == cores


@pytest.mark.slow
@pytest.mark.skipif(
    sys.platform != "linux" or cpus.count_usable_cores() < 2, reason="binds a rank to one of several cores"
)
def test_bound_rank_behind_shell_scripts_sees_its_launchers_cores(tmp_path):
    (tmp_path / "rank.py").write_text(
        "from manyhands.launch.environment import *; print(count_host_cores(detect_launcher()))"
    )
    bound = ["env", *OPEN_MPI.split(), "taskset", "-c", str(min(os.sched_getaffinity(0)))]
    script = ["sh", "-c", '"$@"; exit', "script"]
    command = [*bound, *script, *script, sys.executable, tmp_path / "rank.py"]
    assert int(subprocess.check_output(command, timeout=55)) == cpus.count_usable_cores()


def test_fetchers_share_the_cores_with_the_workers_of_their_own_host(monkeypatch):
    class Items:
        def __len__(self):
            return 1024

        def __getitem__(self, i):
            return torch.zeros(3), i % 2

    monkeypatch.setattr(loader_processes, "_time_sample_fetch", lambda *_: (0.1, 0.1))
    machine = PlanEnvironment(cores=12, launched=32, launcher="torchrun", host_ranks=4, batch_size=64)
    task = Task(model="perceptron", data=Items(), batch_size=64, steps=100)
    resolved = loader_processes.resolve_fetchers(resolve(Plan(), machine), task, data.load(Items()), machine=machine)
    assert resolved.plan.fetchers == 3


def agreed_threads(comm):
    return equalize_threads(resolve(Plan(workers=1), PlanEnvironment(cores=(8, 3, 4)[comm.rank])).plan, comm).threads


def test_ranks_of_unequal_hosts_take_the_same_number_of_threads(caplog):
    assert testing.run_ranks(agreed_threads, 3, on="threads") == [3, 3, 3]
    assert "rank 0 has cores for 8. Start 2 times as many ranks on its host" in caplog.text


def test_single_srun_task_may_start_workers_even_with_slurm_mpi(monkeypatch):
    set_variables(monkeypatch, f"{SRUN} SLURM_STEP_NUM_TASKS=1 PMI_RANK=0 PMI_SIZE=1")
    assert environment.detect_launcher() is None
