"""The command and the variables with which ``mpiexec`` starts ranks on this host, for MPICH and for Open MPI.

Inside a scheduler's allocation both would start ranks on its other nodes, from where they cannot reach this process.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from manyhands.errors import BadInput

#: ``mpiexec --version`` takes 5 ms from a local disk; this leaves time for a cluster's file system.
VERSION_TIMEOUT_S = 10.0

MPI_MISMATCH_MESSAGE = (
    "each rank sees only itself, because mpi4py has loaded another MPI than the launcher's. Keep only one of them, or "
    "name the launcher's library: MPI4PY_LIBMPI=/path/to/libmpi.so"
)

#: Variables that the user may override. Open MPI 4 reads OMPI_MCA_*; the launcher of version 5 reads PRTE_MCA_*.
_DEFAULTS = {
    "UCX_LOG_LEVEL": "error",  # UCX would warn of windows that failed workers can no longer release
    "OMPI_MCA_osc": "^ucx",  # which prints an error for each window that it leaves to shared memory
    "OMPI_MCA_ras": "^slurm,tm,lsf,gridengine",  # do not read a scheduler's list of nodes
    "PRTE_MCA_ras": "^slurm,pbs,lsf,gridengine",
    "OMPI_MCA_plm": "^slurm,tm,lsf",  # nor start anything through the scheduler
    "PRTE_MCA_plm": "^slurm,tm,lsf",
}
#: Shared memory only, so that no rank listens. Open MPI 5 accepts "vader", the name that version 4 has for it.
_SHARED_MEMORY = {"UCX_TLS": "self,posix,sysv,cma", "OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "self,vader"}


def find_mpiexec() -> str | None:
    """Return the path of the MPI wheel's ``mpiexec``, else of the one on PATH, else None."""
    beside = Path(sys.executable).with_name("mpiexec")
    return str(beside) if beside.exists() else shutil.which("mpiexec")


def mpiexec(size: int) -> list[str]:
    """Return the command that starts ``size`` ranks on this host."""
    program = find_mpiexec()
    if program is None:
        raise BadInput("transport mpi: there is no mpiexec. Install one with: pip install mpich")
    return [program, *_options(_version(program)), "-n", str(size)]


def build_environment() -> dict[str, str]:
    """Build the environment for `mpiexec`, without the variables by which ranks would join an enclosing srun."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PMI_", "PMIX_")) or name.startswith(("PMIX_MCA_", "PMIX_INSTALL_", "PMIX_PREFIX"))
    }
    return _DEFAULTS | inherited | _SHARED_MEMORY


def _options(version: str) -> list[str]:
    if "HYDRA" in version:
        return ["-launcher", "fork", "-hosts", "localhost"]
    if "Open MPI" in version or "OpenRTE" in version:
        # By default it rejects more ranks than cores, and binds all threads of a rank to one core. It also rejects
        # root, who is the user of most containers; workers have their caller's rights, as on every other transport.
        return ["--oversubscribe", "--bind-to", "none", *(["--allow-run-as-root"] if os.geteuid() == 0 else [])]
    return []


def _version(program: str) -> str:
    """Return the output of ``--version``; empty if the program does not run, which starting it will report."""
    try:
        answer = subprocess.run(
            [program, "--version"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=VERSION_TIMEOUT_S,
            check=False,
        )
    except OSError, subprocess.TimeoutExpired:
        return ""
    return answer.stdout.decode(errors="replace")
