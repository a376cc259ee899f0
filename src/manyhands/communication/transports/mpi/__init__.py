"""MPI through mpi4py: the algorithms of the installed MPI, on one host or several."""

from __future__ import annotations

import importlib.util
import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.communication.transport import Missing, Seat, Start, Transport
from manyhands.errors import BadInput

if TYPE_CHECKING:
    from manyhands.communication.communicator import Communicator


class Mpi(Transport):
    """Processes of ``mpiexec``, each of which imports torch."""

    name = "mpi"
    start = Start.MPIEXEC
    one_sided = True
    launchers = ("mpi", "slurm")
    measurable = True
    start_s = 8.0

    @classmethod
    def notes(cls, workers: int, device: str, *, launched: bool) -> Iterator[str]:
        if not launched:
            yield "MPI's launcher opens listeners on all interfaces of this machine while it runs"

    @classmethod
    def missing(cls) -> Missing | None:
        cure = "pip install 'manyhands[mpi]': an MPI from a wheel"
        if importlib.util.find_spec("mpi4py") is None:
            return Missing("mpi4py is not installed", cure)
        return None if _program() else Missing("there is no mpiexec", cure)

    @classmethod
    def join(cls, seat: Seat) -> Communicator:
        from manyhands.communication.transports.mpi.communicator import MpiCommunicator

        return MpiCommunicator.join(timeout_s=seat.timeout_s)

    @classmethod
    def join_launcher(cls, *, timeout_s: float) -> Communicator:
        from manyhands.communication.transports.mpi.communicator import MpiCommunicator

        comm = MpiCommunicator.join(timeout_s=timeout_s)
        if comm.size == 1 and (tasks := os.environ.get("SLURM_STEP_NUM_TASKS", "1")) != "1":
            raise BadInput(
                f"transport mpi under srun with {tasks} tasks: MPI sees only this one. Use transport=gloo, or the "
                "cluster's own MPI with srun --mpi=pmix."
            )
        return comm


def mpiexec(size: int) -> list[str]:
    """The command that starts ``size`` ranks here: the wheel's own ``mpiexec``, else the one on the path."""
    program = _program()
    if program is None:
        raise BadInput("transport mpi: there is no mpiexec. Install one with: pip install 'manyhands[mpi]'")
    return [program, "-n", str(size)]


def _program() -> str | None:
    beside = Path(sys.executable).with_name("mpiexec")
    return str(beside) if beside.exists() else shutil.which("mpiexec")
