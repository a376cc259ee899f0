"""Waits for a trial's script and its children to end, copies their output, and passes signals on to them."""

import contextlib
import errno
import math
import os
import re
import select
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import psutil

from manyhands.launch.supervision import processes
from manyhands.launch.supervision.signals import COMMAND_GRACE_S, FAILURE_GRACE_S, SCRIPT_GRACE_S
from manyhands.scripts.sweep.folder import OUTPUT_FILE
from manyhands.scripts.workspace.written import CONTROL, DENIED_WRITE

#: With these a scheduler warns of the end of a job.
WARNINGS = signal.SIGUSR1, signal.SIGUSR2
#: The runner's request to end a trial that a search has given up. It is no signal's number.
GIVE_UP = 255
#: The pause between two checks of the output and the disk.
CHECK_EVERY_S = 0.5
#: How long the children of a script that has succeeded may stay silent, before they count as servers and are killed.
QUIET_S = 10.0
#: File systems fail a little before they report no space, so one counts as full with less than this, or a hundredth.
MIN_FREE_B = 2**23
#: The most lines about rejected writes that are kept.
MAX_DENIALS = 20
#: A script that prints without a pause gets its lines copied in batches, since it shares its core with the keeper.
BATCH_S = 0.005
_BLOCK_B = 2**16

#: All have ``exited``; the attempt was ``stopped``, ``given up``, ``orphaned`` by its runner or is ``late``; or
#: children were left, ``silent`` or ``printing``.
type Ending = Literal["exited", "stopped", "given up", "orphaned", "late", "silent", "printing"]


class TrialOutput:
    """The script writes to the descriptor ``inlet``. It might swallow a failed write, so this raises OSError."""

    def __init__(self, attempt: Path) -> None:
        self._attempt = attempt
        self._file = open(attempt / OUTPUT_FILE, "ab")  # noqa: SIM115
        self.outlet, self.inlet = os.pipe()
        os.set_blocking(self.outlet, False)
        #: Whether a process still has the inlet.
        self.is_open = True
        #: The lines that may report a write which the workspace has rejected.
        self.denials: list[str] = []
        self._line = b""

    def copy(self) -> bool:
        """Copy some of what has arrived to the log, check the disk, and return whether there was anything."""
        if 0 < (size_B := self._copy_block()) < _BLOCK_B // 16:
            time.sleep(BATCH_S)
        space = os.statvfs(self._file.fileno())
        free_B = space.f_frsize * (space.f_bavail if os.geteuid() else space.f_bfree)
        if free_B < min(MIN_FREE_B, space.f_frsize * space.f_blocks // 100):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._attempt.parent.parent))
        return bool(size_B)

    def _copy_block(self) -> int:
        block = b""
        with contextlib.suppress(BlockingIOError):
            block = os.read(self.outlet, _BLOCK_B)
            self.is_open = bool(block)
        self._file.write(block)
        self._file.flush()
        whole, _, self._line = (self._line[-_BLOCK_B:] + block).rpartition(b"\n")
        if len(self.denials) < MAX_DENIALS and DENIED_WRITE.search(text := os.fsdecode(whole)):
            self.denials += [x[-1000:] for x in re.split(r"[\r\n]", text) if DENIED_WRITE.search(x)][:MAX_DENIALS]
        return len(block)

    def finish(self) -> None:
        """Copy the rest once the script has ended, and force it to the disk."""
        while self._copy_block():
            pass
        self.copy()
        (self._attempt / CONTROL / "probe").write_bytes(bytes(4096))  # a quota shows in no free space
        os.fsync(self._file.fileno())


class ScriptWatch:
    """Each byte from the ``runner`` is a signal for the script. From now on, the keeper survives those of its own."""

    def __init__(self, runner: socket.socket) -> None:
        self._runner = runner
        self._signals, writing = os.pipe()
        os.set_blocking(writing, False)
        signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
        for number in signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, *WARNINGS:
            signal.signal(number, lambda *_: None)
        self._is_stopped = self._is_late = False
        self._warned_at = -math.inf
        self._sent = 0  # the last signal

    def _read_stops(self) -> list[int]:
        """Return the signals that end the keeper's own job. A scheduler sends SIGTERM to each of its processes."""
        numbers = os.read(self._signals, 4096) if select.select([self._signals], [], [], 0)[0] else b""
        return [x for x in numbers if x in (signal.SIGTERM, signal.SIGINT)]

    def is_stopped(self) -> bool:
        """Return whether the script may have ended early. Many save and exit with 0, so their status does not tell."""
        return self._is_stopped or bool(self._read_stops()) or time.monotonic() - self._warned_at < COMMAND_GRACE_S

    def wait(
        self, script: subprocess.Popen[bytes], output: TrialOutput, timeout_s: float | None, tick: Callable[[], None]
    ) -> Ending:
        """Return once nothing is left to wait for, and call ``tick`` meanwhile. Raises OSError if the disk is full."""
        deadline = time.monotonic() + (timeout_s or math.inf)
        exited_at = quiet_since = patience_s = math.inf
        while True:
            watched = [self._runner.fileno(), self._signals, *[output.outlet] * output.is_open]
            ready = select.select(watched, [], [], min(max(deadline - time.monotonic(), 0), CHECK_EVERY_S))[0]
            has_printed, now = output.copy(), time.monotonic()
            if not (requests := self._receive() if self._runner.fileno() in ready else [0]):
                return "orphaned"
            is_over = script.poll() is not None and not _has_children(script.pid, output)
            if GIVE_UP in requests and not is_over:
                return self._choose("given up")
            for number in (x for x in requests if x in WARNINGS and not is_over):
                self._warned_at = now
                self._send(script, number)
            stops = self._read_stops() + [x for x in requests if x and x not in WARNINGS and not is_over]
            if not (self._is_stopped or self._is_late) and (stops or (now >= deadline and not is_over)):
                self._is_stopped, self._is_late, deadline = bool(stops), not stops, now + SCRIPT_GRACE_S
                self._send(script, stops[0] if stops else signal.SIGINT)
            if script.returncode is not None and exited_at == math.inf:
                exited_at, patience_s = now, self._choose_patience_s(script)
            quiet_since = now if has_printed or exited_at >= now else quiet_since
            if is_over or signal.SIGKILL in requests or now >= deadline:
                return self._choose("exited")
            if now - quiet_since >= patience_s or now - exited_at >= SCRIPT_GRACE_S:
                return self._choose("silent" if now - quiet_since >= patience_s else "printing")
            tick()

    def _receive(self) -> bytes:
        with contextlib.suppress(ConnectionResetError):
            return self._runner.recv(64)
        return b""

    def _choose(self, otherwise: Ending) -> Ending:
        return "late" if self._is_late else "stopped" if self.is_stopped() else otherwise

    def _send(self, script: subprocess.Popen[bytes], number: int) -> None:
        self._sent = number
        if script.returncode is None or number == signal.SIGINT:  # a loader's workers get only Ctrl-C
            processes.signal_workers([script.pid], signal.Signals(number).name)
        else:  # the children that this process has adopted
            processes.signal_processes([x.pid for x in psutil.Process().children()], signal.Signals(number).name)

    def _choose_patience_s(self, script: subprocess.Popen[bytes]) -> float:
        """Return how long the silent children of a script that has just exited get."""
        if self._sent and script.returncode == -self._sent:  # a shell has died of it, and its Python has yet to save
            if self._sent != signal.SIGINT:
                self._send(script, self._sent)
            return SCRIPT_GRACE_S
        return FAILURE_GRACE_S if script.returncode or self._is_stopped or self._is_late else QUIET_S


def _has_children(group: int, output: TrialOutput) -> bool:
    """Return whether a process is left of a script's group, or has its output. A daemon leaves both."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    with contextlib.suppress(OSError):
        os.killpg(group, 0)
        return True
    return output.is_open
