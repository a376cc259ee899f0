"""The process around one trial: it builds the workspace, starts the script, and stores the result.

It is forked from the runner. When that dies, however it does, the keeper kills all that the script has started.
"""

import contextlib
import dataclasses
import errno
import functools
import logging
import math
import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from manyhands._internal.host import placement, system
from manyhands._internal.host.exit_codes import describe_exit_code
from manyhands._internal.host.identity import get_host_name
from manyhands.engine.autostart import launcher
from manyhands.engine.autostart.record import StartRecord
from manyhands.engine.autostart.workspace import audit
from manyhands.engine.autostart.workspace.plan import Workspace
from manyhands.engine.autostart.workspace.written import CONTROL, DENIED_WRITE, collect_files, iter_written
from manyhands.launch.hash_seed import add_hash_seed
from manyhands.launch.supervision import processes
from manyhands.launch.supervision.signals import SCRIPT_GRACE_S
from manyhands.scripts.sweeps.folder import OUTPUT_FILE, SweepFolder, TrialRecord
from manyhands.scripts.sweeps.inputs import TrialLog
from manyhands.scripts.sweeps.settings import PORT, SLOT
from manyhands.scripts.sweeps.slots import TrialSlot
from manyhands.scripts.sweeps.sweep import ScriptSweep, hash_code, read_code
from manyhands.scripts.sweeps.trial_files import SNAPSHOT_FILE, TrialFiles, localize_word, take_snapshot

log = logging.getLogger(__name__)

#: What the runner sends to interrupt the script, or to kill it.
INTERRUPT, KILL = b"i", b"k"
#: Has the trial's name, for scripts and their trackers.
TRIAL_VARIABLE = "MANYHANDS_TRIAL"
#: The pause between two checks of the free space on the disk.
CHECK_EVERY_S = 0.5
_REPORT_FILE, _REPORTS = "acceleration.json", "reports"
#: File systems fail a little before they report no space, so one counts as full with less than this, or a hundredth.
MIN_FREE_B = 2**23
#: The most lines about rejected writes that are kept.
MAX_DENIALS = 20
#: A script that prints without a pause gets its lines copied in batches, since it shares its core with the keeper.
BATCH_S = 0.005
_BLOCK_B = 2**16


class TrialKeeper:
    """Starts the trials of a sweep with the code as it is now, or as it was submitted if this ``is_task`` of Slurm."""

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder, *, is_task: bool = False) -> None:
        snapshot = take_snapshot(sweep, folder)
        if is_task and (folder.path / SNAPSHOT_FILE).exists():
            snapshot.load_files(folder.path / SNAPSHOT_FILE)
        frozen = {x: file.content for x in sweep.code if (file := snapshot.files.get(os.path.realpath(x)))}
        code = frozen | read_code(x for x in sweep.code if x not in frozen)
        self._sweep = dataclasses.replace(sweep, checksum=hash_code(code))
        self._files = TrialFiles(sweep, folder, snapshot)
        for warning in self._files.list_warnings():
            log.warning("%s", warning)

    def start(self, number: int, attempt: Path, slot: TrialSlot, share: tuple[int, int]) -> tuple[int, socket.socket]:
        """Fork a keeper. Return its process id, and a socket that it closes at its end, after naming any OSError.

        ``share`` is the index of its part of the cores, and the number of parts. It stores no result if the script was
        interrupted, or killed by SIGKILL.
        """
        near, far = socket.socketpair()
        if (pid := os.fork()) == 0:
            self._become_keeper(functools.partial(self._keep, number, attempt, slot, far), share, far)
        far.close()
        return pid, near

    def _become_keeper(self, keep: Callable[[], None], share: tuple[int, int], runner: socket.socket) -> NoReturn:
        try:
            os.setsid()
            for descriptor in set(map(int, os.listdir("/dev/fd"))) - {0, 1, 2, runner.fileno()}:
                with contextlib.suppress(OSError):
                    os.close(descriptor)  # the folder's lock, and the sockets of other keepers
            nothing = os.open(os.devnull, os.O_RDWR)
            for stream in range(3):
                os.dup2(nothing, stream)
            processes.adopt_orphans()
            placement.take_share(placement.read_allowed_cpus(), *share, self._sweep.threads)
            keep()
        except BaseException as e:
            runner.send((str(e) if isinstance(e, OSError) else traceback.format_exc()).encode(errors="replace"))
        finally:
            os._exit(0)

    def _keep(self, number: int, attempt: Path, slot: TrialSlot, runner: socket.socket) -> None:
        signals, sweep = _catch_signals(), self._sweep
        workspace = Workspace(self._files.plan, attempt, trial=sweep.name(number))
        with contextlib.closing(workspace):
            workspace.build()
            output, began = TrialOutput(attempt), time.monotonic()
            script, is_python = self._start_script(number, workspace, slot, output.inlet)
            try:
                ending = _wait(script, runner, signals, output, began + (sweep.timeout_s or math.inf))
            finally:
                processes.signal_workers([script.pid], "SIGKILL")
                script.wait()
                # It adopts orphans, so without a child there is nothing to search for.
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(-1, os.WNOHANG)
                    processes.kill_descendants()
        seconds = time.monotonic() - began
        output.finish()
        is_killed = ending == "exited" and script.returncode in (-signal.SIGKILL, 128 + signal.SIGKILL)
        if ending == "stopped" or is_killed or _is_signaled(signals):  # a scheduler may reach the script first
            collect_files(attempt, workspace.stamps, workspace.plan.snapshot.links)
            return
        reason = f"ran for more than {sweep.timeout_s:g} s" if ending == "late" else ""
        reason = reason or self._files.find_rejected(workspace, output.denials, has_failed=bool(script.returncode))
        notes = (
            self._files.explain_denial(output.denials) if output.denials and script.returncode and not reason else []
        )
        reason = reason or describe_exit_code(script.returncode) * bool(script.returncode)
        record = TrialRecord(
            settings=sweep.grid[number],
            status="failed" if reason else "done",
            reason=reason,
            exit_code=script.returncode,
            seconds=round(seconds, 3),
            peak_memory_B=system.read_peak_memory_B(of_children=True),
            threads=sweep.threads,
            host=get_host_name(),
            checksum=sweep.hash_trial(sweep.grid[number]),
            notes=notes,
            is_remote=sweep.is_remote,
            gpus=slot.gpus,
        )
        self._collect(workspace, record, is_python=is_python).store(attempt)

    def _collect(self, workspace: Workspace, record: TrialRecord, *, is_python: bool) -> TrialRecord:
        """Keep what a trial has written, and return its record with what it has read."""
        written = set(iter_written(workspace.root, workspace.stamps))
        trial_log = TrialLog(workspace, written)
        inputs = trial_log.hash_inputs(is_python=is_python, is_remote=record.is_remote)
        trial_log.keep_originals()
        notes = [*record.notes, *self._files.explain_copies(workspace, written)]
        self._files.keep_bytecode(workspace, written)
        with contextlib.suppress(FileNotFoundError):
            (workspace.folder / CONTROL / _REPORT_FILE).rename(workspace.folder / _REPORT_FILE)
        collect_files(workspace.folder, workspace.stamps, workspace.plan.snapshot.links)
        outputs = self._files.list_outputs(
            workspace.folder, trial_log.entries[audit.APPENDED], trial_log.entries[audit.REPLACED]
        )
        if outputs.files and record.status == "done" and not record.is_remote:
            outputs.store()
        tables = [path for path, file in outputs.files.items() if not file.checksum]
        inputs = {name: x for name, x in inputs.items() if name not in tables}  # which change with each trial
        notes += trial_log.list_notes(tables, has_run=not record.exit_code)
        uses = trial_log.entries[audit.USED_GPU]
        return dataclasses.replace(record, notes=notes, inputs=inputs, has_used_gpu="True" in uses if uses else None)

    def _start_script(
        self, number: int, workspace: Workspace, slot: TrialSlot, output: int
    ) -> tuple[subprocess.Popen[bytes], bool]:
        """Return the script's process, and whether that is a Python."""
        sweep = self._sweep
        filled = sweep.fill(sweep.grid[number], **{SLOT: str(slot.number), PORT: str(slot.port)})
        words = [localize_word(word, sweep) for word in filled]
        words[0], is_python = (words[0], True) if sweep.is_module else launcher.find_program(words[0])
        words = [_keep_hook(workspace.lead(word)) for word in words]
        if is_python:
            words = [sys.executable, *launcher.list_python_words(words, is_module=sweep.is_module)]
        (workspace.folder / CONTROL / _REPORTS).mkdir()
        record = StartRecord(
            prints="never" * is_python,
            report=os.path.join(workspace.locate("control"), _REPORT_FILE) * is_python,
            folder=os.path.join(workspace.locate("control"), _REPORTS),
            threads=str(sweep.threads),
            workspace=workspace.describe(),
        )
        variables = {**add_hash_seed(os.environ), **workspace.list_variables(), **slot.list_variables()}
        variables |= {"PYTHONUNBUFFERED": "1", TRIAL_VARIABLE: sweep.name(number)}

        def confine() -> None:
            try:
                workspace.enter()
            except OSError as e:
                os.write(2, os.fsencode(f"manyhands: the trial's workspace cannot be entered ({e}).\n"))
                os._exit(1)
            processes.set_killed_with_parent(True)

        options: dict[str, Any] = {"stdout": output, "stderr": output, "process_group": 0, "preexec_fn": confine}
        return subprocess.Popen(words, env=record.export(variables), **options), is_python


def _keep_hook(word: str) -> str:
    """Return an argument with which ``env`` does not drop the start-up hook from the import path."""
    if word.startswith("PYTHONPATH="):
        return f"PYTHONPATH={StartRecord().export({'PYTHONPATH': word.partition('=')[2]})['PYTHONPATH']}"
    return word


def _catch_signals() -> int:
    """Return a pipe that gets the numbers of signals. A scheduler sends SIGTERM to every process of a job."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    for number in signal.SIGCHLD, signal.SIGTERM, signal.SIGINT:
        signal.signal(number, lambda *_: None)
    return reading


def _is_signaled(signals: int) -> bool:
    return bool(select.select([signals], [], [], 0)[0]) and set(os.read(signals, 4096)) != {signal.SIGCHLD}


def _wait(
    script: subprocess.Popen[bytes], runner: socket.socket, signals: int, output: TrialOutput, deadline: float
) -> str:
    """Return once the script has ``exited``, was ``stopped`` or is ``late``.

    Raises OSError if the runner has died or the disk is full. Many scripts catch Ctrl-C and exit with 0, so their
    status does not tell.
    """
    ending = "exited"
    while True:
        pause_s = min(max(deadline - time.monotonic(), 0), CHECK_EVERY_S)
        ready = select.select([runner.fileno(), signals, output.outlet], [], [], pause_s)[0]
        output.copy()
        request = runner.recv(1) if runner.fileno() in ready else None
        if request == b"":
            raise ConnectionAbortedError
        is_signaled = _is_signaled(signals)
        is_late = time.monotonic() >= deadline
        if ending == "exited" and (is_signaled or ((request or is_late) and script.poll() is None)):
            ending = "late" if is_late else "stopped"
            deadline = time.monotonic() + SCRIPT_GRACE_S
            system.signal_group(script.pid, "SIGINT")
        if request == KILL or time.monotonic() >= deadline or script.poll() is not None:
            return ending


# -- output ------------------------------------------------------------------------------------------------------------
# Copies a trial's output to its log, and watches the disk. Scripts swallow failed writes, so the keeper does them.


class TrialOutput:
    """The script writes to the descriptor ``inlet``. Its methods raise OSError if the disk is full."""

    def __init__(self, attempt: Path) -> None:
        self._attempt = attempt
        self._file = open(attempt / OUTPUT_FILE, "ab")  # noqa: SIM115
        self.outlet, self.inlet = os.pipe()
        os.set_blocking(self.outlet, False)
        #: The lines that may report a write which the workspace has rejected.
        self.denials: list[str] = []
        self._line = b""

    def copy(self) -> None:
        """Copy some of what has arrived."""
        if 0 < self._copy_block() < _BLOCK_B // 16:
            time.sleep(BATCH_S)
        space = os.statvfs(self._file.fileno())
        free_B = space.f_frsize * (space.f_bavail if os.geteuid() else space.f_bfree)
        if free_B < min(MIN_FREE_B, space.f_frsize * space.f_blocks // 100):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._attempt.parent.parent))

    def _copy_block(self) -> int:
        block = b""
        with contextlib.suppress(BlockingIOError):
            block = os.read(self.outlet, _BLOCK_B)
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
