"""Workers started by ``mpiexec`` on this host. Tensors travel over MPI, and job messages over a private Unix socket."""

import dataclasses
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Sequence
from multiprocessing import reduction
from multiprocessing.connection import Listener
from typing import Any

from manyhands._internal.host import process_control, socket_paths
from manyhands._internal.host.placement import BINDING_VARIABLES
from manyhands.communication.rendezvous_folder import RendezvousFolder
from manyhands.communication.transports.mpi.launcher import MPI_MISMATCH_MESSAGE, build_environment, mpiexec
from manyhands.errors import BadInput, WorkerFailed
from manyhands.launch.groups.process_group import START_TIMEOUT_S, SubprocessGroup
from manyhands.launch.groups.scripts import ScriptStart
from manyhands.launch.hash_seed import add_hash_seed
from manyhands.launch.protocol import WorkerHello
from manyhands.launch.script.launcher import list_python_words
from manyhands.launch.supervision.processes import signal_processes, wait_for_exit
from manyhands.launch.supervision.signals import FAILURE_GRACE_S
from manyhands.launch.transfer.messages import decode, encode
from manyhands.launch.worker_process import WorkerSetup


class MpiexecGroup(SubprocessGroup):
    """Workers started by ``mpiexec``, the one child. With a ``script``, they are as those of a `ScriptGroup`."""

    def __init__(self, setups: Sequence[WorkerSetup], live: Any, script: ScriptStart | None = None) -> None:
        super().__init__(setups[0].transport, len(setups))
        if live is not None:
            raise BadInput(
                "live objects cannot be sent to workers under mpiexec. Give model and data as text or as "
                "my_module:factory, or use another transport."
            )
        self._rendezvous = RendezvousFolder(socket_paths.find_socket_dir())
        self._pids: dict[int, int] = {}
        folder = self._rendezvous.path
        key = secrets.token_bytes(32)
        (folder / "key").touch(mode=0o600)
        (folder / "key").write_bytes(key)
        setup = dataclasses.replace(setups[0], team_folder=str(folder), module_path=[str(entry) for entry in sys.path])
        (folder / "setup").write_bytes(encode(setup))
        if script is None:  # such a worker takes its cores after OpenMP has loaded
            words = list_python_words(["manyhands.launch.groups.mpi_rank", str(folder)], is_module=True)
            variables = {name: x for name, x in build_environment().items() if name not in BINDING_VARIABLES}
        else:
            words = list(script.words)
            variables = script.make_variables(build_environment(), {"folder": str(folder)})
        with self._abandon_on_error():
            with Listener(str(folder / "socket"), "AF_UNIX", backlog=len(setups), authkey=key) as listener:
                process = subprocess.Popen(
                    [*mpiexec(len(setups)), sys.executable, *words],
                    stdin=subprocess.DEVNULL,
                    env=add_hash_seed(variables),
                    stdout=sys.stderr.fileno() if script is None and _has_fileno(sys.stderr) else None,
                    start_new_session=True,
                )
                self._processes.append(process)
                is_one_group = self._accept(listener, process)
            if script is None:
                self._collect(deadline_s=START_TIMEOUT_S)
            elif is_one_group:  # mpiexec would read all input, whether or not the script does
                reduction.send_handle(self._connections[0], 0, self._pids[0])
        if not is_one_group:
            self.close()
            raise BadInput(f"transport mpi with {self.size} workers: {MPI_MISMATCH_MESSAGE}")

    def _accept(self, listener: Listener, process: subprocess.Popen[bytes]) -> bool:
        """Wait until all workers have connected; return whether they have different ranks."""
        is_one_group = True
        by_rank: dict[int, Any] = {}
        listener._listener._socket.settimeout(0.1)  # type: ignore[attr-defined]
        deadline = time.monotonic() + START_TIMEOUT_S
        while len(by_rank) < self.size:
            if (status := process.poll()) is not None or time.monotonic() > deadline:
                missing = sorted(set(range(self.size)) - set(by_rank))
                what = f"stalled for {START_TIMEOUT_S:.0f} s" if status is None else f"ended with status {status}"
                raise WorkerFailed(
                    missing[0],
                    None,
                    f"mpiexec {what} before ranks {missing} reported. Its own messages, if any, are above on standard "
                    "error. transport=auto needs no MPI.",
                )
            try:
                connection = listener.accept()
            except TimeoutError:
                continue
            hello: WorkerHello = decode(connection.recv_bytes())
            rank = hello.rank
            if rank in by_rank:  # each takes itself for rank 0
                rank, is_one_group = len(by_rank), False
            by_rank[rank] = connection
            self._pids[rank] = hello.pid
        self._connections = [by_rank[r] for r in range(self.size)]
        return is_one_group

    @property
    def pids(self) -> list[int]:
        """Process ids of the workers."""
        return [self._pids[r] for r in sorted(self._pids)]

    def _describe_exit(self, rank: int) -> str | None:
        try:
            os.kill(self._pids[rank], 0)
        except ProcessLookupError:
            return "ended"
        return None

    def _list_exit_codes(self) -> list[int | None]:
        return [wait_for_exit(process, FAILURE_GRACE_S) for process in self._processes]  # one for all

    def _stop_processes(self, timeout_s: float) -> None:
        for process in self._processes:
            if wait_for_exit(process, timeout_s) is None:
                signal_processes(self._pids.values(), "SIGKILL")
                process_control.signal_group(process.pid, "SIGTERM")
                if wait_for_exit(process, 2.0) is None:
                    process_control.signal_group(process.pid, "SIGKILL")
                    process.wait()


def _has_fileno(stream: Any) -> bool:
    try:
        stream.fileno()
    except AttributeError, OSError, ValueError:
        return False
    return True
