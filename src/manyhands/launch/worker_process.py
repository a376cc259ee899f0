"""A worker process: it joins the group, runs the launcher's jobs, reports their results, and exits with the launcher.

It is started by `start_worker_group` through our own fork server, or by ``mpiexec``, which runs `mpi_rank` as
a program. A job is ``module:function`` with arguments that can be sent as `messages`; the function is called as
``function(member, *arguments)``.
"""

import contextlib
import faulthandler
import os
import queue
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Client, Connection
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.host import placement, process_control
from manyhands._internal.host.process_memory import Allocator, tune_allocator
from manyhands._internal.registry import import_object
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.transport import WorkerSlot
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.launch.interruption import HaltState
from manyhands.launch.protocol import (
    HALT,
    PAUSE,
    JobFailed,
    JobReport,
    JobResult,
    StartJob,
    StepBegun,
    WorkerHello,
    WorkerReady,
)
from manyhands.launch.supervision.failures import describe_failure
from manyhands.launch.transfer.messages import decode, encode, message_type

#: Exit status of a worker whose launcher is gone.
ORPHAN_EXIT_CODE = 71
SUM_RANKS = f"{__name__}:sum_ranks"


@dataclass
class WorkerContext:
    """The context that a job receives: the communicator, live objects, and ways to report and to halt."""

    comm: Communicator
    live: Any = None  # objects handed over when the worker was started
    report: Callable[[Any], None] = field(default=lambda _: None)  # send a value to the launcher at any time
    allocator: str = "plain"  # the one that this process really uses
    halt: HaltState = field(default_factory=HaltState)  # by which the launcher ends a run early
    #: Report the error that the job is about to raise, before a clean-up that may be slow.
    report_failure: Callable[[BaseException], None] = field(default=lambda _: None)


@message_type
@dataclass(frozen=True)
class WorkerSetup:
    """The settings that a worker needs to join its group; plain values only."""

    transport: str
    rank: int
    size: int
    threads: int
    timeout_s: float
    allocator: Allocator
    team_folder: str = ""  # private and temporary, if the transport needs one
    folder: str = "."
    environment: Mapping[str, str] | None = None  # the launcher's; None: this process has it already
    module_path: Sequence[str] | None = None  # the launcher's sys.path, likewise
    cpus: Sequence[int] = ()  # of all workers


class LauncherConnection:
    """A worker's connection to its launcher; it removes the group's temporary folder if the launcher dies.

    A thread reads, so that the launcher gets an answer whatever the worker is doing, and so that the worker notices
    when the launcher is gone: then nobody is left to work for, nor to remove the group's folder.
    """

    def __init__(self, connection: Connection, team_folder: str) -> None:
        self.halt = HaltState()
        self._connection, self._team_folder = connection, team_folder
        self._inbox: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._sending = threading.Lock()  # a long message goes out in parts
        self._closed = False
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=connection.close)  # a child would hide this process's death
        threading.Thread(target=self._read, daemon=True, name="launcher-watch").start()

    def receive(self) -> Any:
        """Return the next message that is not about halting; None if the launcher is gone."""
        message = self._inbox.get()
        return None if message is None else decode(message)

    def send(self, message: object) -> None:
        """Send a message to the launcher; raises OSError if it is gone."""
        data = encode(message)
        with self._sending:
            self._connection.send_bytes(data)

    def close(self) -> None:
        """Close the connection, because this process is about to end by itself."""
        self._closed = True
        self._connection.close()

    def _read(self) -> None:
        with contextlib.suppress(EOFError, OSError):
            while True:
                message = self._connection.recv_bytes()
                if message == HALT:
                    self.send(StepBegun(self.halt.ask()))
                elif message.startswith(HALT):
                    self.halt.settle(int(message.removeprefix(HALT)))
                elif message.startswith(PAUSE):
                    self.halt.settle(int(message.removeprefix(PAUSE)), pauses=True)
                else:
                    self._inbox.put(message)
        if self._closed:
            return
        self._inbox.put(None)
        # A worker that was asked to end closes by itself within a moment.
        time.sleep(1.0)
        if self._team_folder:
            shutil.rmtree(self._team_folder, ignore_errors=True)
        process_control.signal_group(
            os.getpid(), "SIGHUP"
        )  # a terminal that closes does not reach the children in this group
        os._exit(ORPHAN_EXIT_CODE)


def serve(setup: WorkerSetup, connection: Connection, memory_fd: int = -1, live: Any = None) -> None:
    """Work as rank ``setup.rank`` until the launcher ends this worker or is gone."""
    prepare_process(setup)
    line = LauncherConnection(connection, setup.team_folder)
    try:
        member = join_group(setup, line, memory_fd, live)
        line.send(WorkerReady())
    except BaseException as e:
        with contextlib.suppress(OSError):
            line.send(JobFailed(describe_failure(setup.rank, None, e)))
        raise SystemExit(1) from None
    comm = member.comm
    mark: int | None = None
    while isinstance(job := line.receive(), StartJob):
        comm.step = None
        try:
            # The previous job's memory is released now, when all workers are here. At that job's end the first to be
            # done would wait for the last.
            if mark is None:
                mark = comm.mark()
            else:
                comm.release(mark)
            function = import_object(job.function, kind="job")
            arguments = line.receive()
            if arguments is None:  # the launcher is gone
                break
            line.send(JobResult(function(member, *arguments)))
        except BaseException as e:
            comm.fail()
            with contextlib.suppress(OSError):  # a launcher that has gone needs no report
                line.send(JobFailed(describe_failure(setup.rank, comm.step, e)))
            break
    comm.close()
    line.close()


def join_group(setup: WorkerSetup, line: LauncherConnection, memory_fd: int, live: Any = None) -> WorkerContext:
    """Set this process's allocator and threads, and connect it to the other workers."""
    import torch

    allocator = "tuned" if setup.allocator == "tuned" and tune_allocator() else "plain"
    if setup.threads:
        torch.set_num_threads(setup.threads)
    seat = WorkerSlot(setup.rank, setup.size, setup.timeout_s, setup.team_folder, memory_fd)
    transport = get_transport(setup.transport)
    comm = SingleCommunicator() if transport.is_single_worker() else transport.join(seat)
    member = WorkerContext(comm, live, allocator=allocator, halt=line.halt)
    member.report = lambda value: line.send(JobReport(value))
    member.report_failure = lambda error: line.send(
        JobFailed(describe_failure(setup.rank, member.comm.step, error), is_final=False)
    )
    return member


def prepare_process(setup: WorkerSetup) -> None:
    """Set this worker's cores, working directory, environment variables and signal handlers."""
    faulthandler.enable()
    if (acceleration := sys.modules.get("manyhands.engine.acceleration")) is not None:
        acceleration.end_process_acceleration()  # which a child of `manyhands accelerate` begins with
    if setup.environment is not None:
        # A fork server keeps the environment in which it was started; a user's factory reads the current one.
        for name in os.environ.keys() - setup.environment.keys():
            del os.environ[name]
        os.environ.update(setup.environment)
    placement.take_share(setup.cpus, setup.rank, setup.size, setup.threads)
    os.chdir(setup.folder)
    if setup.module_path is not None:
        sys.path[:] = setup.module_path
    sys.path[:0] = [p for p in (setup.folder,) if p not in sys.path]
    # Ctrl-C reaches the whole terminal group; the launcher decides what happens, so that it happens once.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


def connect_mpi_rank(folder: str) -> tuple[WorkerSetup, Connection]:
    """Connect a process of ``mpiexec`` to its launcher; the folder holds the socket, its key and the setup."""
    from mpi4py import MPI

    path = Path(folder)
    rank, size = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
    connection = Client(str(path / "socket"), "AF_UNIX", authkey=(path / "key").read_bytes())
    connection.send_bytes(encode(WorkerHello(rank, os.getpid())))
    setup: WorkerSetup = decode((path / "setup").read_bytes())
    return replace(setup, rank=rank, size=size), connection


def sum_ranks(member: WorkerContext) -> float:
    """All-reduce ``rank + 1`` over the worker group and return the sum, as a test that communication works."""
    comm = member.comm
    device = "cpu" if "cpu" in get_transport(comm.transport).devices else f"cuda:{comm.rank}"
    x = torch.full((1000,), comm.rank + 1.0, device=device)
    comm.all_reduce(x).wait()
    return float(x[-1])
