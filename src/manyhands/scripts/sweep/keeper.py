"""The process around one trial: it builds the workspace, starts the script, and stores the result.

It is forked from the runner. When that dies, however it does, the keeper kills all that the script has started.
"""

import contextlib
import dataclasses
import functools
import logging
import os
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from manyhands._internal.host import pages, placement
from manyhands._internal.host.exit_codes import describe_exit_code
from manyhands._internal.host.identity import get_host_name
from manyhands.launch.hash_seed import add_hash_seed
from manyhands.launch.script import launcher
from manyhands.launch.script.record import StartRecord
from manyhands.launch.supervision import processes
from manyhands.launch.supervision.signals import SCRIPT_GRACE_S
from manyhands.scripts.sweep.ending import QUIET_S, ScriptWatch, TrialOutput
from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.opens import OpenWatch, choose_watched
from manyhands.scripts.sweep.settings import PORT, SLOT
from manyhands.scripts.sweep.slots import TrialSlot
from manyhands.scripts.sweep.sweep import ScriptSweep, hash_code, read_code
from manyhands.scripts.sweep.trial_files import SNAPSHOT_FILE, TrialFiles, localize_word, take_snapshot
from manyhands.scripts.sweep.trial_log import TrialLog
from manyhands.scripts.workspace import audit
from manyhands.scripts.workspace.plan import Workspace
from manyhands.scripts.workspace.written import CONTROL, collect_files, iter_written

log = logging.getLogger(__name__)

#: Has the trial's name, for scripts and their trackers.
TRIAL_VARIABLE = "MANYHANDS_TRIAL"
_REPORT_FILE, _REPORTS = "acceleration.json", "reports"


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
        self._watched = choose_watched(self._files.plan, sweep.shared)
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
        watch, sweep = ScriptWatch(runner), self._sweep
        workspace = Workspace(self._files.plan, attempt, trial=sweep.name(number))
        with contextlib.closing(workspace):
            workspace.build()
            output, began = TrialOutput(attempt), time.monotonic()
            opens = OpenWatch([workspace.prefix * (x in workspace.stamps) + x for x in self._watched])
            script, is_python = self._start_script(number, workspace, slot, output.inlet, opens)
            os.close(output.inlet)
            try:
                ending = watch.wait(script, output, sweep.timeout_s)
            finally:
                processes.signal_workers([script.pid], "SIGKILL")
                script.wait()
                # It adopts orphans, so without a child there is nothing to search for.
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(-1, os.WNOHANG)
                    processes.kill_descendants()
        seconds = time.monotonic() - began
        output.finish()
        is_killed = ending != "late" and script.returncode in (-signal.SIGKILL, 128 + signal.SIGKILL)
        if ending == "stopped" or is_killed or watch.is_stopped():  # a scheduler may reach the script first
            collect_files(attempt, workspace.stamps, workspace.plan.snapshot.links)
            return
        reason = f"ran for more than {sweep.timeout_s:g} s" if ending == "late" else ""
        reason = reason or self._files.find_rejected(workspace, output.denials, has_failed=bool(script.returncode))
        notes = (
            self._files.explain_denial(output.denials) if output.denials and script.returncode and not reason else []
        )
        reason = reason or describe_exit_code(script.returncode) * bool(script.returncode)
        if not reason and ending == "printing":
            reason = f"has left a process that still printed {SCRIPT_GRACE_S:g} s after the script's end"
        elif not reason and ending == "silent":
            notes.append(
                f"Trials leave processes behind, which are killed after {QUIET_S:g} s without output. Let the script "
                "wait for them, or end them."
            )
        record = TrialRecord(
            settings=sweep.grid[number],
            status="failed" if reason else "done",
            reason=reason,
            exit_code=script.returncode,
            seconds=round(seconds, 3),
            peak_memory_B=pages.read_peak_memory_B(of_children=True),
            threads=sweep.threads,
            host=get_host_name(),
            checksum=sweep.hash_trial(sweep.grid[number]),
            notes=notes,
            is_remote=sweep.is_remote,
            gpus=slot.gpus,
        )
        opened = [path.removeprefix(workspace.prefix) for path in opens.list_opened()]
        self._collect(workspace, record, opened, is_python=is_python).store(attempt)

    def _collect(self, workspace: Workspace, record: TrialRecord, opened: list[str], *, is_python: bool) -> TrialRecord:
        """Keep what a trial has written, and return its record with what it has read."""
        written = set(iter_written(workspace.root, workspace.stamps))
        trial_log = TrialLog(workspace, written)
        inputs = trial_log.hash_inputs(self._sweep, opened, is_python=is_python)
        trial_log.keep_originals()
        notes = [*record.notes, *self._files.explain_copies(workspace, written)]
        self._files.keep_bytecode(workspace, written)
        with contextlib.suppress(FileNotFoundError):
            (workspace.folder / CONTROL / _REPORT_FILE).rename(workspace.folder / _REPORT_FILE)
        collect_files(workspace.folder, workspace.stamps, workspace.plan.snapshot.links)
        outputs = self._files.list_outputs(
            workspace.folder, trial_log.entries[audit.APPENDED], trial_log.entries[audit.REPLACED]
        )
        if record.status == "done" and not record.is_remote:
            outputs.store()
        tables = [path for path, file in outputs.files.items() if not file.checksum]
        inputs = {name: x for name, x in inputs.items() if name not in tables}  # which change with each trial
        notes += trial_log.list_notes(tables, has_run=not record.exit_code)
        uses = trial_log.entries[audit.USED_GPU]
        return dataclasses.replace(record, notes=notes, inputs=inputs, has_used_gpu="True" in uses if uses else None)

    def _start_script(
        self, number: int, workspace: Workspace, slot: TrialSlot, output: int, opens: OpenWatch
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
            opens.begin()
            processes.set_killed_with_parent(True)

        options: dict[str, Any] = {"stdout": output, "stderr": output, "process_group": 0, "preexec_fn": confine}
        return subprocess.Popen(words, env=record.export(variables), **options), is_python


def _keep_hook(word: str) -> str:
    """Return an argument with which ``env`` does not drop the start-up hook from the import path."""
    if word.startswith("PYTHONPATH="):
        return f"PYTHONPATH={StartRecord().export({'PYTHONPATH': word.partition('=')[2]})['PYTHONPATH']}"
    return word
