"""Import torch once, fork the ranks of each attempt, and forward their output, notices and exit statuses.

This process has one thread and never computes or touches a GPU, so forking it is safe, and a restart costs no import.
On macOS it is safe only without torch (`system.CAN_FORK`), so there each rank imports that itself. A rank that
runs a script replaces itself by a new Python.
"""

import atexit
import contextlib
import faulthandler
import importlib
import json
import os
import select
import signal
import socket
import sys
import tempfile
import threading
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import ModuleType
from typing import Any, NoReturn

from manyhands._internal.fast_import import paused_gc
from manyhands._internal.host import system
from manyhands._internal.host.exit_codes import EXIT_INTERRUPTED
from manyhands._internal.host.placement import hide_binding
from manyhands.launch.hosts.channel import Channel, HostMessage, answer_request
from manyhands.launch.hosts.events import NOTICE_VARIABLE
from manyhands.launch.hosts.files.originals import import_originals
from manyhands.launch.hosts.job import REPORTS_VARIABLE, TORCHRUN_VARIABLE
from manyhands.launch.supervision import processes

#: The number of a rank's third pipe, after standard output and standard error.
_NOTICES = 3
#: The pause between two looks for ranks that have ended.
POLL_INTERVAL_S = 0.05
_READ_B = 2**16
#: How many reads empty the pipe of a rank that has ended, however much its children go on writing.
_MAX_LAST_READS = 64


@dataclass
class _RankProcess:
    rank: int
    pid: int
    pipes: dict[int, int]  # the stream of each open descriptor
    unfinished_notice: bytes = b""


def serve(descriptor: int, entry: str, command: str) -> NoReturn:
    """Serve the agent at the other end of a socket until it closes; then kill all descendants and exit."""
    starter = RankStarter(descriptor)
    try:
        os.setsid()  # a signal to the agent's process group must leave one of the two to clean up
        processes.adopt_orphans()
        processes.set_killed_with_parent(True)
        starter.preload(entry, command)
        processes.set_killed_with_parent(False)
        starter.run()
    except OSError, EOFError:
        pass
    except BaseException:
        traceback.print_exc()
    finally:
        starter.kill_ranks()
        os._exit(0)


class RankStarter:
    """The ranks of one host. Its public methods, except `preload` and `run`, are the supervisor's requests.

    So is ``ask_entry``, which calls the function ``answer`` of the entry module.
    """

    _entry: ModuleType

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._agent = Channel(descriptor, descriptor)
        self._ranks: dict[int, _RankProcess] = {}
        self._groups: list[int] = []
        self._import_problem = ""
        self._folders = contextlib.ExitStack()

    def preload(self, entry: str, command: str) -> None:
        """Import what the ranks need. After a failure, every request is answered with it."""
        try:
            with paused_gc(), hide_binding():
                self._entry = importlib.import_module(entry)
                if system.CAN_FORK:
                    self._entry.preload(command)
        except Exception as e:
            self._import_problem = f"{sys.executable} cannot import torch and manyhands: {type(e).__name__}: {e}"

    def run(self) -> None:
        """Answer requests and watch the ranks, until the agent has gone."""
        while True:
            owners = {pipe: process for process in self._ranks.values() for pipe in process.pipes}
            timeout_s = 0 if self._agent.has_unread_bytes() else POLL_INTERVAL_S if self._ranks else None
            ready = select.select([self._descriptor, *owners], [], [], timeout_s)[0]
            for pipe in owners.keys() & ready:
                self._forward(owners[pipe], pipe)
            self._reap()
            if self._descriptor in ready or self._agent.has_unread_bytes():
                self._answer(self._agent.receive(None))

    def _answer(self, request: HostMessage) -> None:
        if request["kind"] == "ask_entry" and not self._import_problem:
            self._agent.send(answer_request(self._entry.answer, request))
            return
        answer: HostMessage = {"kind": "answer", "number": request.pop("number")}
        function = getattr(self, request.pop("kind"))
        del request["data"]
        try:
            answer |= {"problem": self._import_problem} if self._import_problem else {"value": function(**request)}
        except OSError as e:
            answer["problem"] = f"its workers cannot be started: {e}"
        self._agent.send(answer)

    def count_gpus(self) -> int:
        """Return the number of GPUs. A child counts them, because CUDA does not survive a fork."""
        torch = sys.modules.get("torch")
        if torch is None or not torch.backends.cuda.is_built():
            return 0
        if (pid := os.fork()) == 0:
            count = 0
            with contextlib.suppress(BaseException):
                count = torch.cuda.device_count() if torch.cuda.is_available() else 0
            os._exit(count)
        return max(0, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))

    def count_ranks(self) -> int:
        """Return how many ranks have not ended."""
        return len(self._ranks)

    def find_free_port(self, address: str) -> int:
        """Return a TCP port on which rank 0 can serve the rendezvous."""
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
            return int(probe.getsockname()[1])

    def start_ranks(self, ranks: Sequence[Mapping[str, Any]], **shared: Any) -> None:
        """Fork a process for each of ``ranks``.

        Each has its ``rank``, its ``variables``, and ``streams``: for standard output and standard error ``"pipe"``,
        None to discard it, or the size of a terminal. ``shared`` goes to `_run_rank`.
        """
        if TORCHRUN_VARIABLE in os.environ:
            folder = tempfile.TemporaryDirectory(prefix="mh-reports-", ignore_cleanup_errors=True)
            os.environ[REPORTS_VARIABLE] = self._folders.enter_context(folder)
        for settings in ranks:
            ends = dict(enumerate(map(_open_stream, [*settings["streams"], "pipe"]), 1))
            pipes = {reading: stream for stream, (reading, _) in ends.items() if reading is not None}
            held = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGTERM])
            if (pid := os.fork()) == 0:
                others = [pipe for process in self._ranks.values() for pipe in process.pipes]
                writing = {stream: end for stream, (_, end) in ends.items()}
                self._become_rank(writing, [self._descriptor, *pipes, *others], settings["variables"], shared)
            signal.pthread_sigmask(signal.SIG_SETMASK, held)
            with contextlib.suppress(OSError):  # the child does the same, and either may come first
                os.setpgid(pid, pid)
            for _, end in ends.values():
                os.close(end)
            self._ranks[pid] = _RankProcess(settings["rank"], pid, pipes)
            self._groups.append(pid)

    def signal_ranks(self, name: str) -> None:
        """Send a signal to each rank; SIGINT and SIGKILL also to its children."""
        processes.signal_workers(self._ranks, name)

    def kill_ranks(self) -> None:
        """Kill the ranks and all that they have started, without reporting their exits."""
        processes.signal_workers(self._ranks if sys.platform == "linux" else self._groups, "SIGKILL")
        processes.kill_descendants()
        for process in self._ranks.values():
            for pipe in process.pipes:
                os.close(pipe)
        self._ranks.clear()
        self._groups.clear()
        self._folders.close()

    def _forward(self, process: _RankProcess, pipe: int) -> None:
        """Send on what one read of a pipe yields, and close the pipe at its end."""
        stream, data = process.pipes[pipe], b""
        with contextlib.suppress(OSError):  # how a terminal ends
            data = os.read(pipe, _READ_B)
        if not data:
            os.close(pipe)
            del process.pipes[pipe]
        elif stream != _NOTICES:
            self._agent.send({"kind": "output", "rank": process.rank, "stream": stream, "data": data})
        else:
            *lines, process.unfinished_notice = (process.unfinished_notice + data).split(b"\n")
            for line in lines:
                with contextlib.suppress(ValueError, LookupError, TypeError):
                    notice = json.loads(line)
                    named = {"name": notice["kind"], "values": notice["values"]}
                    self._agent.send({"kind": "notice", "rank": process.rank, **named})

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                pid, status = ended
                if (process := self._ranks.pop(pid, None)) is None:  # an adopted orphan
                    continue
                for _ in range(_MAX_LAST_READS):
                    for pipe in select.select(list(process.pipes), [], [], 0)[0]:
                        self._forward(process, pipe)
                for pipe in process.pipes:
                    os.close(pipe)
                self._agent.send({"kind": "exit", "rank": process.rank, "status": os.waitstatus_to_exitcode(status)})

    def _become_rank(
        self, streams: dict[int, int], inherited: list[int], variables: Mapping[str, str], shared: Mapping[str, Any]
    ) -> NoReturn:
        """Run a rank in a forked child, and end as Python would, but without taking torch down, which is slow."""
        status = 1
        try:
            os.setpgid(0, 0)
            processes.set_killed_with_parent(True)
            for descriptor in inherited:
                os.close(descriptor)
            for stream in (1, 2):
                os.dup2(streams[stream], stream)
                os.close(streams[stream])
            os.environ.update(variables)
            os.environ[NOTICE_VARIABLE] = f"{streams[_NOTICES]}:{os.getpid()}"
            status = self._run_rank(**shared)
            threading._shutdown()  # type: ignore[attr-defined]
            atexit._run_exitfuncs()
        except KeyboardInterrupt:
            status = EXIT_INTERRUPTED
        except BaseException:
            traceback.print_exc()
        finally:
            with contextlib.suppress(BaseException):
                sys.stdout.flush()
                sys.stderr.flush()
            os._exit(status)

    def _run_rank(self, arguments: list[str], folder: str, import_paths: list[str], defaults: dict[str, str]) -> int:
        """Call the entry module in ``folder``; ``defaults`` are variables that the host's own override."""
        os.chdir(folder)
        paths = [os.path.abspath(path) for path in import_paths]
        sys.path[:0] = paths
        if paths:
            os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*paths, os.environ.get("PYTHONPATH")]))
        importlib.invalidate_caches()
        import_originals()
        os.environ.update({name: value for name, value in defaults.items() if name not in os.environ})
        for stream in (sys.stdout, sys.stderr):
            stream.reconfigure(line_buffering=True)  # type: ignore[union-attr]
        faulthandler.enable()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        return int(self._entry.main(arguments))


def _open_stream(kind: str | list[int] | None) -> tuple[int | None, int]:
    """Return the reading and the writing end of a rank's stream."""
    if kind is None:
        return None, os.open(os.devnull, os.O_WRONLY)
    if isinstance(kind, list):
        import termios  # Windows has neither
        import tty

        with contextlib.suppress(OSError):  # the host has no terminals left
            reading, writing = os.openpty()
            tty.setraw(writing)
            termios.tcsetwinsize(writing, (kind[0], kind[1]))
            return reading, writing
    return os.pipe()
