"""A process with two GPUs, real ones or fakes, in which the bodies of tests run.

The fakes change torch for good, so pytest's own process never installs them. The workers that a test starts are
forked as usual, from a server that has the fakes too.
"""

import contextlib
import importlib
import json
import os
import signal
import socket
import subprocess
import sys
import traceback
from pathlib import Path

#: For one test; below pytest's own deadline.
DEADLINE_S = 55
#: Imported once by the fork server, instead of by each worker.
WORKERS_IMPORT = (
    "manyhands.communication.transports.nccl.communicator",
    "manyhands.parallel.partitions.pipeline.cut",
    "manyhands.parallel.partitions.tensor.cut",
    "tests.devices.runs",
)


class Machine:
    """pytest's end. The process starts at the first call, and again after a call that got no answer."""

    def __init__(self, kind, folder):
        self._kind, self._folder, self._process = kind, folder, None

    def call(self, function, arguments):
        """Call ``function`` there; return its traceback, or "" if it raised nothing."""
        if self._process is None:
            self._start()
        try:
            request = json.dumps([function.__module__, function.__name__, arguments], default=str)
            self._socket.sendall(f"{request}\n".encode())
            with self._socket.makefile() as answers:
                return json.loads(answers.readline())
        except BaseException:
            os.killpg(self._process.pid, signal.SIGKILL)
            self.close()
            raise

    def close(self):
        """End the process and all that it has started."""
        if self._process is None:
            return
        process, self._process = self._process, None
        self._socket.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(10)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(10)

    def _start(self):
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(DEADLINE_S)
        own = {"XDG_CACHE_HOME": self._folder, "MANYHANDS_DATA": self._folder}  # no measurement may reach other tests
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-c", f"from {__name__} import serve; serve({self._kind!r}, {theirs.fileno()})"],
                cwd=Path(__file__).parents[2],
                env=os.environ | own | {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"},
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )


def serve(kind, descriptor):
    """The process's end: answer calls until the socket closes."""
    from manyhands.launch.groups import fork_server

    modules = ["pytest", "manyhands.api.train", *(["tests.devices.installed"] if kind == "stand-in" else [])]
    fork_server.first_modules += [*modules, *WORKERS_IMPORT]
    fork_server.start()
    for module in modules:
        importlib.import_module(module)
    with socket.socket(fileno=descriptor) as connection, connection.makefile() as requests:
        for module, name, arguments in map(json.loads, requests):
            failure = ""
            try:
                getattr(importlib.import_module(module), name)(**arguments)
            except BaseException as e:  # pytest's failures are no `Exception`
                failure = f"{getattr(e, 'traceback', '')}\n{traceback.format_exc()}"
            connection.sendall(f"{json.dumps(failure)}\n".encode())
