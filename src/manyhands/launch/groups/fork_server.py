"""Start the server that worker processes are forked from, before they are needed.

Importing torch takes two seconds. If the server starts early, it does so on another core, while its launcher imports
torch itself, loads the data and chooses the engine.

Workers are not forked from the launcher itself: such a child hangs once torch has a thread pool. Nor do they come from
multiprocessing's own server, which belongs to the user's program: it may be running already, with another hash seed.
"""

import contextlib
import multiprocessing
import signal
from collections.abc import Iterator
from multiprocessing import forkserver, resource_tracker
from multiprocessing.process import BaseProcess
from types import FunctionType, SimpleNamespace
from typing import Any

from manyhands._internal.host import placement, socket_paths, system
from manyhands.launch.hash_seed import export_hash_seed

#: The module that the server imports, so that its workers need not.
PRELOAD_MODULE = "manyhands.training.preload"
TRANSFORMERS_MODULE = "manyhands.training.preload_transformers"
#: What each worker with a model of transformers loads, from the server or by itself.
TRANSFORMERS_IMPORTS = "transformers.modeling_utils", "transformers.modeling_layers"
#: What the server of this process has imported; empty before it starts.
preloaded: list[str] = []
#: Modules that the server imports before those. Add to them before it starts.
first_modules: list[str] = []
server = forkserver.ForkServer()


class ForkedProcess(BaseProcess):
    """A process that `server` forks."""

    _start_method = "forkserver"

    @staticmethod
    def _Popen(process: BaseProcess) -> Any:
        from multiprocessing.popen_forkserver import Popen  # not on Windows

        # Python's own code, in which the name of its one server stands for ours.
        launch = vars(Popen)["_launch"]
        own = SimpleNamespace(**vars(forkserver) | {"connect_to_new_process": server.connect_to_new_process})
        methods = {"_launch": FunctionType(launch.__code__, launch.__globals__ | {"forkserver": own})}
        return type("Popen", (Popen,), methods)(process)


def start(*, with_transformers: bool = False) -> None:
    """Start the server if there is none, without waiting for it."""
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        # This process is a worker that runs the user's script again. The launcher reports the error.
        raise SystemExit(1)
    if system.START_METHOD != "forkserver":
        return
    socket_paths.shorten_for_multiprocessing()
    if not preloaded:
        preloaded.extend([PRELOAD_MODULE, TRANSFORMERS_MODULE] if with_transformers else [PRELOAD_MODULE])
    server.set_forkserver_preload([*first_modules, *preloaded])
    with export_hash_seed(), block_interrupts(), placement.hide_binding():
        server.ensure_running()


@contextlib.contextmanager
def block_interrupts() -> Iterator[None]:
    """Keep Ctrl-C from the interpreters that the block starts, except on Windows."""
    if system.IS_WINDOWS:
        yield
        return
    # Ctrl-C goes to the whole terminal group, but only this process may react. The resource tracker comes first,
    # because starting it unblocks the signal again.
    resource_tracker.ensure_running()
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
