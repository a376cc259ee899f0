"""The process around one trial: it starts the script, waits for it, and stores the result of its `attempt`.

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
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from manyhands._internal.host import placement
from manyhands.launch.hash_seed import add_hash_seed
from manyhands.launch.script import launcher
from manyhands.launch.script.record import StartRecord
from manyhands.launch.supervision import processes
from manyhands.scripts.sweep.attempt import REPORT_FILE, TrialAttempt
from manyhands.scripts.sweep.ending import ScriptWatch, TrialOutput
from manyhands.scripts.sweep.folder import UNFINISHED_FILE, SweepFolder
from manyhands.scripts.sweep.opens import OpenWatch, choose_watched
from manyhands.scripts.sweep.settings import PORT, SLOT
from manyhands.scripts.sweep.slots import TrialSlot
from manyhands.scripts.sweep.sweep import ScriptSweep, hash_code, read_code
from manyhands.scripts.sweep.trial_files import SNAPSHOT_FILE, TrialFiles, localize_word, take_snapshot
from manyhands.scripts.workspace.plan import Workspace
from manyhands.scripts.workspace.written import CONTROL

log = logging.getLogger(__name__)

#: Has the trial's name, for scripts and their trackers.
TRIAL_VARIABLE = "MANYHANDS_TRIAL"
_REPORTS = "reports"


class TrialKeeper:
    """Starts the trials of a sweep with the code as it is now, or as it was submitted if this ``is_task`` of Slurm."""

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder, *, is_task: bool = False) -> None:
        snapshot = take_snapshot(sweep, folder)
        if is_task and (folder.path / SNAPSHOT_FILE).exists():
            snapshot.load_files(folder.path / SNAPSHOT_FILE)
        frozen = {x: file.content for x in sweep.code if (file := snapshot.files.get(os.path.realpath(x)))}
        code = frozen | read_code(x for x in sweep.code if x not in frozen)
        self._sweep = dataclasses.replace(sweep, checksum=hash_code(code))
        self._folder = folder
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

    def _keep(self, number: int, folder: Path, slot: TrialSlot, runner: socket.socket) -> None:
        watch, sweep = ScriptWatch(runner), self._sweep
        attempt = TrialAttempt(sweep, sweep.grid[number], self._files, folder=self._folder, path=folder)
        with contextlib.closing(attempt.workspace):
            attempt.build(self._watched)
            output = TrialOutput(folder)
            script, attempt.is_python = self._start_script(number, attempt.workspace, slot, output.inlet, attempt.opens)
            os.close(output.inlet)
            try:
                ending = watch.wait(script, output, sweep.timeout_s, attempt.renew_note)
            except OSError:  # a script may have swallowed a failed write, so its files are not to be trusted
                (folder / UNFINISHED_FILE).unlink(missing_ok=True)
                raise
            finally:
                processes.signal_workers([script.pid], "SIGKILL")
                script.wait()
                # It adopts orphans, so without a child there is nothing to search for.
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(-1, os.WNOHANG)
                    processes.kill_descendants()
        output.finish()
        if ending == "orphaned":  # the next command may already have moved the folder, and collects the files
            attempt.note()
            return
        is_killed = ending not in ("late", "given up") and script.returncode in (-signal.SIGKILL, 128 + signal.SIGKILL)
        # A scheduler may reach the script first.
        is_interrupted = ending == "stopped" or is_killed or watch.is_stopped()
        if is_interrupted or (script.returncode and slot.gpus):  # the runner may blame the others on its GPU
            attempt.note()
        if is_interrupted:
            attempt.collect()
        else:
            attempt.conclude(ending, script.returncode, output.denials, slot.gpus).store(folder)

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
            report=os.path.join(workspace.locate("control"), REPORT_FILE) * is_python,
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
