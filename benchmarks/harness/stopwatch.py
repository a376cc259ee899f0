"""Times commands in alternating slices, so that all of them meet the same host.

A shared host changes its speed within seconds, and two runs in a row can differ by a third. Here one command runs while
the others are stopped. It is only for work that keeps the processor busy: sleeps, timeouts and reads from a disk go on
during a pause, and so do processes that leave the command's process group, except its descendants on Linux.

A command times its own parts with `read_clock`, which stands still in its pauses.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import mmap
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

SLICE_S = 0.15
#: The running time after which a command is killed.
TIMEOUT_S = 3600.0
#: A command has lost once it has run so many times as long as its rival took.
LOSING_FACTOR = 1.1
#: Names the file that a command shares with the stopwatch. It has two numbers.
_VARIABLE = "MANYHANDS_STOPWATCH"
_PAUSED_S, _STAGE = range(2)


class Command(NamedTuple):
    """A command line. After `wait_for_rivals` its slices are in proportion to ``expected_s``, so all end together."""

    words: Sequence[str | os.PathLike[str]]
    variables: Mapping[str, str] = {}
    expected_s: float = 1.0
    folder: str | os.PathLike[str] | None = None
    #: If it loses to the command of this name, it is killed and has no timing.
    rival: str | None = None


class Timing(NamedTuple):
    """The exit status of a command, its time from start to exit without the pauses, and what it has printed."""

    status: int
    command_s: float
    output: str


def _map_numbers(path: str) -> memoryview:
    with open(path, "r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("d")


@functools.cache
def _find_own_numbers() -> memoryview | list[float]:
    return _map_numbers(os.environ[_VARIABLE]) if _VARIABLE in os.environ else [0.0, 0.0]


def read_clock() -> float:
    """Return `time.perf_counter` less the pauses of this command."""
    numbers = _find_own_numbers()
    while True:
        paused_s, now_s = numbers[_PAUSED_S], time.perf_counter()
        if paused_s == numbers[_PAUSED_S]:
            return now_s - paused_s


def wait_for_rivals() -> None:
    """Give this command no further slice until the others have called this as often, or have ended."""
    _find_own_numbers()[_STAGE] += 1
    # The engine's report leaves pauses out of torch's time, but not out of its kernels', which would skew its shares.
    if _VARIABLE in os.environ and (ledger := sys.modules.get("manyhands.engine.tape.policy.ledger")):
        ledger.MAX_IDLE_S = TIMEOUT_S


class _Runner:
    """One command, whose first slice starts it. Closing ``stack`` kills what is left of it."""

    def __init__(self, command: Command, stack: contextlib.ExitStack) -> None:
        self.command = command
        self.status: int | None = None
        self._stack = stack
        self._folder = stack.enter_context(tempfile.TemporaryDirectory())
        self._path = os.path.join(self._folder, "numbers")
        with open(self._path, "wb") as file:
            file.write(bytes(16))
        self.numbers = _map_numbers(self._path)
        self._process: subprocess.Popen[bytes] | None = None
        self.running_s = 0.0
        self._stopped_s = time.perf_counter()

    def _start(self) -> subprocess.Popen[bytes]:
        self._ended, held = os.pipe()  # it becomes readable when the command exits
        self._stack.callback(os.close, self._ended)
        with open(os.path.join(self._folder, "output"), "wb") as log, open(held, "wb"):
            process = subprocess.Popen(
                self.command.words,
                cwd=self.command.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**os.environ, **self.command.variables, _VARIABLE: self._path},
                pass_fds=[held],
                process_group=0,  # unlike a session, this gets SIGHUP if the stopwatch is killed during its pause
            )
        self._stack.callback(process.wait)
        self._stack.callback(_signal_group, process, signal.SIGKILL)
        return process

    def run_slice(self, slice_s: float, timeout_s: float) -> None:
        began_s = time.perf_counter()
        self.numbers[_PAUSED_S] += began_s - self._stopped_s
        process = self._process = self._process or self._start()
        _signal_group(process, signal.SIGCONT)
        if select.select([self._ended], [], [], slice_s)[0]:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(slice_s)
        _signal_group(process, signal.SIGSTOP if self.running_s < timeout_s else signal.SIGKILL)
        self._stopped_s = time.perf_counter()
        self.running_s += self._stopped_s - began_s
        self.status = process.poll()

    def has_lost(self, rival: _Runner | None) -> bool:
        is_behind = self.status is None and rival is not None and rival.status is not None
        return is_behind and self.running_s > LOSING_FACTOR * rival.running_s

    def finish(self) -> Timing:
        assert self.status is not None
        with open(os.path.join(self._folder, "output"), encoding="utf-8", errors="replace") as log:
            return Timing(self.status, self.running_s, log.read())


def _signal_group(process: subprocess.Popen[bytes], number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS has the second for one that has ended
        os.killpg(process.pid, number)
    if process.returncode is None:
        for pid in _iter_descendants(process.pid):  # torchrun gives each rank a session of its own
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)


def _iter_descendants(pid: int) -> Iterator[int]:
    for path in glob.glob(f"/proc/{pid}/task/*/children"):
        with contextlib.suppress(OSError), open(path) as file:
            for child in map(int, file.read().split()):
                yield from (child, *_iter_descendants(child))


def alternate(
    commands: Mapping[str, Command], *, timeout_s: float = TIMEOUT_S, waits: bool = True, slice_s: float = SLICE_S
) -> dict[str, Timing]:
    """Run the commands in turns until all have ended. Without ``waits``, they do not call `wait_for_rivals`."""
    with contextlib.ExitStack() as stack:
        runners = {name: _Runner(command, stack) for name, command in commands.items()}
        while running := [runner for runner in runners.values() if runner.status is None]:
            stage = min(runner.numbers[_STAGE] for runner in running)
            shortest_s = min(runner.command.expected_s for runner in running)
            for runner in running:
                if runner.numbers[_STAGE] == stage:
                    factor = runner.command.expected_s / shortest_s if stage or not waits else 1
                    runner.run_slice(slice_s * factor, timeout_s)
            runners = {name: x for name, x in runners.items() if not x.has_lost(runners.get(x.command.rival))}
        return {name: runner.finish() for name, runner in runners.items()}
