"""Workers forked from a server that has already imported torch; each starts in 0.06 s once the server is running.

On Windows and macOS (see `system.CAN_FORK`) each worker is a new Python that imports torch itself.
"""

import contextlib
import dataclasses
import multiprocessing
import os
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from typing import Any

from manyhands._internal.host import process_control, system
from manyhands._internal.main_module import can_rerun_main, hide_main_module
from manyhands.communication import get_transport
from manyhands.errors import BadInput, WorkerFailed
from manyhands.launch.groups import fork_server
from manyhands.launch.groups.process_group import START_TIMEOUT_S, SubprocessGroup
from manyhands.launch.hash_seed import add_hash_seed, export_hash_seed
from manyhands.launch.transfer.object_transfer import PackedObjects
from manyhands.launch.worker_process import ORPHAN_EXIT_CODE, WorkerSetup, serve

#: Errors from starting a process that mean an object cannot be sent: not found under its name, local, or of a kind
#: (a lock, a file, a process group) that cannot. The first is pickle's own, and is known by its name because no source
#: here imports that module.
_UNSENDABLE_ERRORS = ("PicklingError", "AttributeError", "TypeError", "NotImplementedError", "RuntimeError")
_MAIN_ADVICE = (
    "The task names something that is defined in the main script, so each worker ran that script again, and it failed. "
    'Put code that should run only once under `if __name__ == "__main__":`, or move the factories into a module '
    "and name them as my_module:factory, or use transport='threads'."
)


class _SentDescriptor:
    """A file descriptor that is sent to a process while it starts.

    It must be exported while the process is being pickled: otherwise multiprocessing serves the descriptor from a
    thread and a socket of this process.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def __reduce__(self) -> tuple[Any, ...]:
        return process_control.import_descriptor, (process_control.export_descriptor(self._fd),)


class ForkserverGroup(SubprocessGroup):
    """Workers forked from a server that has already imported torch."""

    def __init__(self, setups: Sequence[WorkerSetup], live: Any) -> None:
        super().__init__(setups[0].transport, len(setups))
        self._needs_main = False
        context = multiprocessing.get_context(system.START_METHOD)
        fork_server.start()
        packed_objects = PackedObjects(live)
        self._rendezvous = get_transport(self.transport).rendezvous(self.size)
        environment, folder = add_hash_seed(os.environ), self._rendezvous.folder
        with contextlib.closing(packed_objects), self._abandon_on_error():
            for setup in [dataclasses.replace(s, environment=environment, team_folder=folder) for s in setups]:
                own_end, worker_end = context.Pipe()
                self._connections.append(own_end)
                with worker_end:
                    self._adopt(self._start_with_fallback(context, setup, worker_end, packed_objects))
            self._send_to_all(packed_objects.pack())
            try:
                self._collect(deadline_s=max(START_TIMEOUT_S, setups[0].timeout_s))
            except WorkerFailed as e:
                if self._needs_main and not e.traceback:  # it died while it ran the main script
                    raise BadInput(f"{e}. {_MAIN_ADVICE}") from None
                raise

    def _start_with_fallback(self, context: Any, setup: WorkerSetup, worker_end: Any, live: PackedObjects) -> Any:
        if not self._needs_main:
            try:
                with hide_main_module():
                    return self._start(context, setup, worker_end, live)
            except Exception as e:
                if type(e).__name__ not in _UNSENDABLE_ERRORS:
                    raise
                # Something of __main__ is among the live objects, so the worker must run the main script, too.
                if not can_rerun_main():  # such as a notebook
                    raise _make_unsendable_error(e) from None
                self._needs_main = True
        try:
            return self._start(context, setup, worker_end, live)
        except Exception as e:
            if type(e).__name__ not in _UNSENDABLE_ERRORS:
                raise
            raise _make_unsendable_error(e) from None

    def _start(self, context: Any, setup: WorkerSetup, worker_end: Any, live: PackedObjects) -> Any:
        memory_fd = self._rendezvous.memory_fd
        memory = _SentDescriptor(memory_fd) if memory_fd >= 0 else -1
        is_spawned = system.START_METHOD == "spawn"
        process: Any = (context.Process if is_spawned else fork_server.ForkedProcess)(
            target=_serve_forked,
            args=(setup, worker_end, memory, live),
            name=f"manyhands-worker-{setup.rank}",
            daemon=True,
        )
        if is_spawned:  # it would create the process first, which then prints a traceback
            live.pack()
        with export_hash_seed(), fork_server.block_interrupts() if is_spawned else contextlib.nullcontext():
            process.start()
        return process

    def _stop_processes(self, timeout_s: float) -> None:
        super()._stop_processes(timeout_s)
        while self._processes:
            self._processes.pop().close()


def _make_unsendable_error(error: Exception) -> BadInput:
    return BadInput(
        f"the task or plan cannot be sent to another process ({type(error).__name__}: {error}). Workers can import "
        "only what a module defines, not what is defined in a notebook, on standard input or inside a function. "
        "Put the model and data factories into a module and name them as my_module:factory, or use "
        "transport='threads'."
    )


def _serve_forked(setup: WorkerSetup, connection: Connection, memory_fd: int, unpack: Callable[[bytes], Any]) -> None:
    try:
        text = connection.recv_bytes()
    except EOFError, OSError:
        raise SystemExit(ORPHAN_EXIT_CODE) from None
    live = unpack(text)
    del text
    serve(setup, connection, memory_fd, live)
