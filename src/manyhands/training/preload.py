"""Import torch and the training code in the fork server, so that workers forked from it need not import them.

The server may be started before its launcher knows whether the request can work. If the launcher ends meanwhile, the
server exits at once, because it holds its launcher's output open.

When nobody is left who could ask it for workers, the server ends. Python would first take down all of these libraries,
which takes 0.6 s of processor time, or ten seconds on a busy machine, so the server exits at once here, too. Its
workers never get here: a forked process ends by `os._exit` anyway.

The server listens on a Unix socket in a private folder, which its launcher removes at its end. If the launcher was
killed, the server removes it.
"""

import atexit
import contextlib
import os
import sys
import threading
from collections.abc import Iterator
from multiprocessing import forkserver

from manyhands._internal.fast_import import paused_gc
from manyhands._internal.host import system

IS_FORK_SERVER = any("multiprocessing.forkserver" in word for word in sys.orig_argv)


def _watch_launcher(launcher: int, imported: threading.Event) -> None:
    while not imported.wait(0.02):
        if os.getppid() != launcher:
            _exit()


def _clean_up_and_exit() -> None:
    address = forkserver._forkserver._forkserver_address  # type: ignore[attr-defined]
    if address:
        with contextlib.suppress(OSError):  # the launcher has removed them
            os.unlink(address)
            os.rmdir(os.path.dirname(address))
    _exit()


def _exit() -> None:
    system.remove_openmp_file(os.getpid())
    os._exit(0)


@contextlib.contextmanager
def import_for_workers() -> Iterator[None]:
    """Pause garbage collection for the block, and end the fork server if its launcher ends meanwhile."""
    imported = threading.Event()
    watch = threading.Thread(target=_watch_launcher, args=(os.getppid(), imported), daemon=True)
    if IS_FORK_SERVER:
        watch.start()
    try:
        with paused_gc():
            yield
    finally:
        if IS_FORK_SERVER:  # a process that forks should have no other thread
            imported.set()
            watch.join()


if IS_FORK_SERVER:
    atexit.register(_clean_up_and_exit)

with import_for_workers():
    # With the default transport and strategy, which each worker of each group would otherwise import for itself.
    import manyhands.communication.transports.shared.communicator
    import manyhands.launch.groups.forked
    import manyhands.parallel.partitions.data_parallel
    import manyhands.parallel.strategies.synchronous
    import manyhands.training.job  # noqa: F401
