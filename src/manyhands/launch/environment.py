"""Detect the external launcher (torchrun, mpirun, srun) that started this process, and the host's resources.

Only the launchers' own variables are read.
"""

import contextlib
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from manyhands._internal.host import cpus
from manyhands._internal.host.identity import get_host_name as get_host_name


@dataclass(frozen=True)
class LauncherEnvironment:
    """The rank and world size that an external launcher has assigned to this process."""

    launcher: str  # "torchrun", "mpi" or "slurm"
    rank: int
    size: int
    local_rank: int
    local_size: int | None = None  # ranks on this host; None if the launcher does not report it


#: Variables with rank, size, local rank and local size, by launcher. Inside an allocation torchrun and mpirun may run
#: under srun, so they are checked first.
_LAUNCHER_VARIABLES = (
    ("torchrun", "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"),
    ("mpi", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ("mpi", "PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    ("slurm", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID", "SLURM_STEP_TASKS_PER_NODE"),
    ("slurm", "SLURM_PROCID", "SLURM_NTASKS", "SLURM_LOCALID", "SLURM_TASKS_PER_NODE"),
)
#: Step numbers from here on stand for a batch script or the shell of salloc (SLURM_MAX_NORMAL_STEP_ID).
_FIRST_SPECIAL_STEP_ID = 0xFFFFFFF0


def detect_launcher() -> LauncherEnvironment | None:
    """Return this process's rank as set by an external launcher; None if there is no launcher."""
    env = os.environ
    for launcher, rank, size, local, local_size in _LAUNCHER_VARIABLES:
        if rank not in env or size not in env:
            continue
        if launcher == "torchrun" and "MASTER_ADDR" not in env:
            continue
        if launcher == "slurm" and not _is_started_by_srun():
            continue
        if launcher == "mpi" and local not in env and "SLURM_STEP_ID" in env:
            continue  # srun itself sets PMI_RANK on some clusters, whether or not Python has an MPI
        ranks_here = (
            _parse_local_task_count(env.get(local_size, "")) if launcher == "slurm" else _read_positive_int(local_size)
        )
        return LauncherEnvironment(launcher, int(env[rank]), int(env[size]), int(env.get(local, env[rank])), ranks_here)
    return None


@contextlib.contextmanager
def hide_launcher() -> Iterator[None]:
    """Let this process act inside the block as if no launcher had started it, on all the cores of its launcher."""
    with contextlib.ExitStack() as undo:
        if (rank := detect_launcher()) is not None:
            with contextlib.suppress(AttributeError, OSError):  # only available on Linux
                own = os.sched_getaffinity(0)
                os.sched_setaffinity(0, own | os.sched_getaffinity(_find_launcher_pid(rank)))
                undo.callback(os.sched_setaffinity, 0, own)
        names = {name for _, *names in _LAUNCHER_VARIABLES for name in names} & os.environ.keys()
        undo.callback(os.environ.update, {name: os.environ.pop(name) for name in names})
        yield


def count_host_cores(rank: LauncherEnvironment) -> int:
    """Return how many cores the ranks on this host have together.

    A rank may be bound to a part of them. Slurm reports how many it gave; another launcher is an ancestor of this
    process, and may run on all of them. Spark starts one torchrun for each task, and tells it the task's share.
    """
    cores = cpus.count_usable_cores()
    if rank.launcher == "slurm":
        per_task = _read_positive_int("SLURM_CPUS_PER_TASK")
        cores = (
            per_task * rank.local_size
            if per_task and rank.local_size
            else _read_positive_int("SLURM_CPUS_ON_NODE") or cores
        )
        # Slurm's CPUs may be hyper-threads, which shows where it binds a task to as many as it has asked for.
        if hasattr(os, "sched_getaffinity") and len(os.sched_getaffinity(0)) == (per_task or cores):
            cores = cores * len(cpus.describe_machine().core_speeds) // (per_task or cores)
    elif "SPARK_LOCAL_DIRS" in os.environ and rank.local_size == 1:
        cores = min(cores, _read_positive_int("OMP_NUM_THREADS") or cores)
    else:
        with contextlib.suppress(OSError):
            cores = max(cores, cpus.count_usable_cores(_find_launcher_pid(rank)))
    return cpus.describe_machine().limit_to_quota(cores)


def _find_launcher_pid(rank: LauncherEnvironment) -> int:
    """Return the launcher's pid: the nearest ancestor process that lacks this rank's environment variables."""
    names = [name for launcher, *names in _LAUNCHER_VARIABLES if launcher == rank.launcher for name in names]
    marks = {f"{name}={os.environ[name]}".encode() for name in names if name in os.environ}
    pid = os.getppid()
    with contextlib.suppress(OSError):
        while pid > 1 and marks.issubset(Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")):
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return pid


def _read_positive_int(variable: str) -> int | None:
    """Return an environment variable's value if it is a positive integer, else None."""
    value = os.environ.get(variable, "")
    return (int(value) or None) if value.isdecimal() else None


def _parse_local_task_count(counts: str) -> int | None:
    """Read Slurm's list of tasks per node, in which ``4(x2),3`` stands for 4, 4, 3."""
    node = _read_positive_int("SLURM_NODEID") or 0
    for tasks, repeats in re.findall(r"(\d+)(?:\(x(\d+)\))?", counts):
        node -= int(repeats or 1)
        if node < 0:
            return int(tasks)
    return None


def _is_started_by_srun() -> bool:
    """Return whether srun started this process as a rank, as opposed to a bare allocation or a shell within one."""
    env = os.environ
    step, tasks = env.get("SLURM_STEP_ID", ""), env.get("SLURM_STEP_NUM_TASKS", env.get("SLURM_NTASKS", "1"))
    return step.isdecimal() and int(step) < _FIRST_SPECIAL_STEP_ID and tasks != "1" and not _is_in_pty_shell()


def _is_in_pty_shell() -> bool:
    """Return whether this command was typed into the shell of ``srun --pty``, whose other tasks have ended at once.

    ``SLURM_PTY_PORT`` does not settle that: the tasks of a further srun inherit it, and ``srun --pty python`` does
    start ranks. Only a shell has a terminal and runs each command in a new process group.
    """
    env = os.environ
    if "SLURM_PTY_PORT" not in env or env["SLURM_PROCID"] != "0":
        return False
    if (task := _read_positive_int("SLURM_TASK_PID")) is None:
        return True
    try:
        _, _, group, _, terminal = Path(f"/proc/{task}/stat").read_bytes().rpartition(b")")[2].split()[:5]
    except OSError:  # a container may hide the task
        return os.isatty(0)
    return int(terminal) != 0 and int(group) != os.getpgrp()


def get_memory_B() -> int | None:
    """Return the machine's memory, or the lower limit of a container or job; None if it is unknown."""
    return cpus.describe_machine().memory_B
