"""Makes a ``python script.py`` a worker of a group, from its start-up hook.

Such a worker has one job, which is a context manager: it is entered before the script, and left when that has ended.
"""

import atexit
import contextlib
import faulthandler
import os
import sys
from collections.abc import Iterator
from multiprocessing import connection, reduction
from typing import NoReturn

from manyhands._internal.cuda_requests import note_cuda_error
from manyhands._internal.host import process_control, system
from manyhands._internal.registry import import_object
from manyhands.launch.protocol import JobFailed, JobResult, StartJob
from manyhands.launch.script.script_end import enclose_script
from manyhands.launch.supervision.failures import describe_failure
from manyhands.launch.transfer.messages import decode
from manyhands.launch.worker_process import (
    ORPHAN_EXIT_CODE,
    LauncherConnection,
    WorkerContext,
    WorkerSetup,
    connect_mpi_rank,
    join_group,
)


class ScriptSkipped(Exception):
    """Raised by a job whose process is done without running the script, as a parameter server is."""


def attach(*, handle: int = -1, memory_fd: int = -1, folder: str = "") -> None:
    """Reach the launcher through an inherited ``handle``, or under mpiexec through ``folder``, and begin its job."""
    faulthandler.enable()
    process_control.leave_terminal()
    try:
        if folder:
            setup, pipe = connect_mpi_rank(folder)
            if setup.rank == 0:
                os.dup2(given := reduction.recv_handle(pipe), 0)
                os.close(given)
        else:
            pipe = vars(connection)["PipeConnection" if system.IS_WINDOWS else "Connection"](handle)
            for inherited in {handle, memory_fd} - {-1}:
                vars(os).get("set_handle_inheritable", os.set_inheritable)(inherited, False)
            setup = decode(pipe.recv_bytes())
    except EOFError, OSError:
        os._exit(ORPHAN_EXIT_CODE)
    enclose_script(_ScriptWorker(setup, LauncherConnection(pipe, setup.team_folder)).work(memory_fd))


class _ScriptWorker:
    def __init__(self, setup: WorkerSetup, line: LauncherConnection) -> None:
        self._setup = setup
        self._line = line
        self._pid = os.getpid()
        self._member: WorkerContext | None = None
        self._outcome: JobResult | JobFailed = JobResult(None)

    @contextlib.contextmanager
    def work(self, memory_fd: int) -> Iterator[None]:
        has_begun = False
        try:
            self._member = join_group(self._setup, self._line, memory_fd)
            if not isinstance(job := self._line.receive(), StartJob):
                raise ScriptSkipped
            with import_object(job.function, kind="job")(self._member, *self._line.receive()):
                has_begun = True
                atexit.register(self._leave)
                yield
        except ScriptSkipped:
            pass
        except BaseException as error:
            self._fail(error)
        if not has_begun:
            self._exit()

    def _fail(self, error: BaseException) -> None:
        """Notify the launcher and the other workers before the script's exit handlers run, which may take long."""
        note_cuda_error(error)
        report = describe_failure(self._setup.rank, None if self._member is None else self._member.comm.step, error)
        self._outcome = JobFailed(report)
        with contextlib.suppress(OSError):  # a launcher that has gone needs no report
            self._line.send(JobFailed(report, is_final=False))
        if self._member is not None:
            self._member.comm.fail()

    def _leave(self) -> None:
        if os.getpid() == self._pid:
            with contextlib.suppress(OSError):
                self._line.send(self._outcome)
            if self._member is not None:
                self._member.comm.close()

    def _exit(self) -> NoReturn:
        """End this process. Its script has not begun, so there is nothing else to clean up."""
        self._leave()
        if (mpi := sys.modules.get("mpi4py.MPI")) is not None:
            mpi.Finalize()
        os._exit(0)
