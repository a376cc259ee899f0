"""Where this process runs: the machine's memory, and the launcher (torchrun, mpirun, srun) that started it as a rank.

Only the launchers' own variables are read.
"""

from __future__ import annotations

import os
from dataclasses import dataclass


@dataclass(frozen=True)
class Launched:
    """A rank that a launcher has started."""

    launcher: str  # "torchrun", "mpi" or "slurm"
    rank: int
    size: int
    local_rank: int


#: Variables with rank, size and local rank, by launcher. Inside an allocation torchrun and mpirun may run under srun,
#: so they are checked first.
_VARIABLES = (
    ("torchrun", "RANK", "WORLD_SIZE", "LOCAL_RANK"),
    ("mpi", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK"),
    ("mpi", "PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID"),
    ("slurm", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID"),
    ("slurm", "SLURM_PROCID", "SLURM_NTASKS", "SLURM_LOCALID"),
)
#: Step numbers from here on stand for a batch script or the shell of salloc (SLURM_MAX_NORMAL_STEP_ID).
_SPECIAL_STEPS = 0xFFFFFFF0


def launched() -> Launched | None:
    """Return what a launcher says of this process; None without a launcher."""
    env = os.environ
    for launcher, rank, size, local in _VARIABLES:
        if rank not in env or size not in env:
            continue
        if launcher == "torchrun" and "MASTER_ADDR" not in env:
            continue
        if launcher == "slurm" and not _started_by_srun():
            continue
        if launcher == "mpi" and local not in env and _started_by_srun():
            continue  # srun itself sets PMI_RANK on some clusters, whether or not Python has an MPI
        return Launched(launcher, int(env[rank]), int(env[size]), int(env.get(local, env[rank])))
    return None


def _started_by_srun() -> bool:
    """False in an allocation without srun, and in a shell within one: no ranks were started there."""
    env = os.environ
    step, tasks = env.get("SLURM_STEP_ID", ""), env.get("SLURM_STEP_NUM_TASKS", env.get("SLURM_NTASKS", "1"))
    return step.isdecimal() and int(step) < _SPECIAL_STEPS and tasks != "1"


def memory_B() -> int | None:
    """Return the machine's memory; None if the system does not tell."""
    try:
        return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    except (AttributeError, OSError, ValueError):
        return None
