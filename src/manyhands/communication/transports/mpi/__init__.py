"""MPI through mpi4py: the algorithms of the installed MPI, on one host or several."""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

from manyhands.communication.transport import StartMethod, Transport, UnavailableReason, WorkerSlot
from manyhands.communication.transports.mpi.launcher import MPI_MISMATCH_MESSAGE, find_mpiexec, mpiexec
from manyhands.errors import BadInput

if TYPE_CHECKING:
    from manyhands.communication.communicator import Communicator

__all__ = ["Mpi", "mpiexec"]


class Mpi(Transport):
    """Processes of ``mpiexec``, each of which imports torch."""

    name = "mpi"
    start = StartMethod.MPIEXEC
    one_sided = True
    launchers = ("mpi", "slurm")
    measurable = True
    start_s = 8.0

    @classmethod
    def notes(cls, workers: int, device: str, *, launched: bool) -> Iterator[str]:
        if not launched:
            yield "MPI's launcher opens listeners on all interfaces of this machine while it runs"

    @classmethod
    def get_unavailable_reason(cls) -> UnavailableReason | None:
        cure = "pip install mpi4py mpich: an MPI from a wheel"
        if importlib.util.find_spec("mpi4py") is None:
            return UnavailableReason("mpi4py is not installed", cure)
        return None if find_mpiexec() else UnavailableReason("there is no mpiexec", cure)

    @classmethod
    def join(cls, seat: WorkerSlot) -> Communicator:
        from manyhands.communication.transports.mpi.communicator import MpiCommunicator

        return MpiCommunicator.join(timeout_s=seat.timeout_s)

    @classmethod
    def join_launcher(cls, *, timeout_s: float) -> Communicator:
        from manyhands.communication.transports.mpi.communicator import MpiCommunicator

        comm = MpiCommunicator.join(timeout_s=timeout_s)
        if comm.size == 1:
            _check_alone()
        return comm


def _check_alone() -> None:
    """Raise `BadInput` if the launcher started several ranks although MPI sees only one, as each would train alone."""
    env = os.environ
    ranks = env.get("OMPI_COMM_WORLD_SIZE") or (env.get("PMI_SIZE") if "MPI_LOCALRANKID" in env else None)
    if ranks is None and (tasks := env.get("SLURM_STEP_NUM_TASKS", "1")) != "1":
        raise BadInput(
            f"transport mpi under srun with {tasks} tasks: MPI sees only this one. Use transport=gloo, or srun "
            "--mpi=pmi2 for MPICH and --mpi=pmix for Open MPI."
        )
    if ranks not in (None, "1"):
        raise BadInput(f"transport mpi under mpirun with {ranks} ranks: {MPI_MISMATCH_MESSAGE}")
