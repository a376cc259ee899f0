"""The process around one trial: it builds the workspace, starts the script, and stores the result.

It is forked from the runner. When that dies, however it does, the keeper kills all that the script has started.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

from manyhands._internal.host import placement, system
from manyhands._internal.host.exit_codes import describe_exit_code
from manyhands.autostart import launcher
from manyhands.autostart.file_functions import is_within
from manyhands.autostart.record import StartRecord
from manyhands.autostart.startup.sitecustomize import remove_folder
from manyhands.launch.hash_seed import add_hash_seed
from manyhands.launch.hosts.attempt import SCRIPT_GRACE_S
from manyhands.launch.hosts.files.names import format_names
from manyhands.launch.hosts.job import iter_path_candidates, replace_paths
from manyhands.launch.hosts.remote import process_tree
from manyhands.sweeps.folder import OUTPUT_FILE, SweepFolder, TrialRecord
from manyhands.sweeps.settings import fill_words
from manyhands.sweeps.sweep import ScriptSweep, hash_code, read_code
from manyhands.sweeps.workspace import WorkspacePlan, collect_files

#: What the runner sends to interrupt the script, or to kill it.
INTERRUPT, KILL = b"i", b"k"
#: Has the trial's name, for scripts and their trackers.
TRIAL_VARIABLE = "MANYHANDS_TRIAL"
_NOTES, _REPORTS = ".notes", ".reports"


class TrialKeeper:
    """Starts the trials of a sweep with the code as it is now, each on one of so many ``slots`` of the cores."""

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder, slots: int) -> None:
        code = read_code(sweep.code)
        self._sweep = dataclasses.replace(sweep, checksum=hash_code(code))
        self._folder = folder
        self._slots = slots
        self._plan = WorkspacePlan(code, sweep.words, shared=sweep.shared, out=str(folder.path))

    def start(self, number: int, attempt: Path, slot: int) -> tuple[int, socket.socket]:
        """Fork a keeper. Return its process id, and a socket that it closes at its end, after naming any OSError.

        It stores no result if the script was interrupted, or killed by SIGKILL.
        """
        near, far = socket.socketpair()
        if (pid := os.fork()) == 0:
            self._become_keeper(number, attempt, slot, far)
        far.close()
        return pid, near

    def _become_keeper(self, number: int, attempt: Path, slot: int, runner: socket.socket) -> NoReturn:
        try:
            os.setsid()
            for descriptor in set(map(int, os.listdir("/dev/fd"))) - {0, 1, 2, runner.fileno()}:
                with contextlib.suppress(OSError):
                    os.close(descriptor)  # the folder's lock, and the sockets of other keepers
            output = os.open(attempt / OUTPUT_FILE, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
            for stream, descriptor in enumerate([os.open(os.devnull, os.O_RDONLY), output, output]):
                os.dup2(descriptor, stream)
            process_tree.adopt_orphans()
            placement.take_share(placement.read_allowed_cpus(), slot, self._slots, self._sweep.threads)
            self._keep(number, attempt, runner)
        except BaseException as e:
            runner.send(os.fsencode(str(e) if isinstance(e, OSError) else traceback.format_exc()))
        finally:
            os._exit(0)

    def _keep(self, number: int, attempt: Path, runner: socket.socket) -> None:
        signals = _catch_signals()
        before, root = self._plan.stamp_originals(), self._plan.build(attempt)
        began = time.monotonic()
        script = self._start_script(number, attempt, root)
        try:
            ending = _wait(script, runner, signals, began + (self._sweep.timeout_s or math.inf))
        finally:
            system.signal_group(script.pid, "SIGKILL")
            script.wait()
            process_tree.kill_descendants()
        seconds = time.monotonic() - began
        remove_folder(str(attempt / _REPORTS))
        notes = self._list_notes(attempt, before, has_run=not script.returncode)
        collect_files(attempt, self._plan.stamp_copies())
        is_killed = ending == "exited" and script.returncode in (-signal.SIGKILL, 128 + signal.SIGKILL)
        if ending == "stopped" or is_killed or _is_signaled(signals):  # a scheduler may reach the script first
            return
        reason = f"ran for more than {self._sweep.timeout_s:g} s" if ending == "late" else ""
        reason = reason or describe_exit_code(script.returncode) * bool(script.returncode)
        os.fsync(1)
        TrialRecord(
            settings=self._sweep.grid[number],
            status="failed" if reason else "done",
            reason=reason,
            exit_code=script.returncode,
            seconds=round(seconds, 3),
            peak_memory_B=system.read_peak_memory_B(of_children=True),
            threads=self._sweep.threads,
            host=os.environ.get("MANYHANDS_HOST") or socket.gethostname(),
            checksum=self._sweep.hash_trial(self._sweep.grid[number]),
            notes=notes,
        ).store(attempt)

    def _list_notes(self, attempt: Path, before: Mapping[str, object], *, has_run: bool) -> list[str]:
        """Return the warnings about files that may not be the trial's own, given the originals' earlier stamps."""
        try:
            notes = sorted(set(os.fsdecode((attempt / _NOTES).read_bytes()).split("\0")[:-1]))
            (attempt / _NOTES).unlink()
        except FileNotFoundError:
            notes = has_run * [
                "The command has started no Python with manyhands, so it had no engine, and its writes to large files "
                "were not kept apart. If it sets PYTHONPATH, let that keep the present value."
            ]
        if changed := [os.path.relpath(x) for x, stamp in self._plan.stamp_originals().items() if stamp != before[x]]:
            notes.append(
                f"{format_names(changed)} has changed while trials ran. If compiled code or another program of theirs "
                "writes there, they overwrite each other's files: put {trial} into that path."
            )
        return notes

    def _place_word(self, word: str, root: str) -> str:
        """Return an argument whose absolute paths into the current folder lead into the workspace."""
        plan = self._plan
        own = [x for x in iter_path_candidates(word) if is_within(x, plan.current) or plan.has_copy(x)]
        word = replace_paths(word, {x: root + x for x in own if not is_within(x, plan.out)})
        if word.startswith("PYTHONPATH="):  # for env, which would otherwise drop the hook
            return f"PYTHONPATH={StartRecord().export({'PYTHONPATH': word.partition('=')[2]})['PYTHONPATH']}"
        return word

    def _start_script(self, number: int, attempt: Path, root: str) -> subprocess.Popen[bytes]:
        sweep, plan = self._sweep, self._plan
        words = [replace_paths(word, sweep.relocated) for word in fill_words(sweep.words, sweep.grid[number])]
        words[1:] = [self._place_word(word, root) for word in words[1:]]
        words[0], is_python = (words[0], True) if sweep.is_module else launcher.find_program(words[0])
        if not sweep.is_module and plan.has_copy(path := os.path.realpath(words[0])):
            words[0] = root + path
        if is_python:
            words = [sys.executable, *launcher.list_python_words(words, is_module=sweep.is_module)]
        (attempt / _REPORTS).mkdir()
        places = {"root": root, "out": plan.out, "claims": str(self._folder.claims), "notes": str(attempt / _NOTES)}
        record = StartRecord(
            prints="never" * is_python,
            report=str(attempt / "acceleration.json") * is_python,
            folder=str(attempt / _REPORTS),
            threads=str(sweep.threads),
            trial=json.dumps({"trial": sweep.name(number), "current": plan.current, "shared": plan.shared, **places}),
        )
        variables = add_hash_seed(os.environ)
        variables |= {"PYTHONUNBUFFERED": "1", "PWD": root + plan.current, TRIAL_VARIABLE: sweep.name(number)}
        return subprocess.Popen(
            words,
            cwd=root + plan.current,
            env=record.export(variables),
            process_group=0,
            preexec_fn=functools.partial(process_tree.set_killed_with_parent, True),
        )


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


def _wait(script: subprocess.Popen[bytes], runner: socket.socket, signals: int, deadline: float) -> str:
    """Return once the script has ``exited``, was ``stopped`` or is ``late``. Raises OSError if the runner has died.

    Many scripts catch Ctrl-C and exit with 0, so their status does not tell.
    """
    ending = "exited"
    while True:
        ready = select.select([runner.fileno(), signals], [], [], min(max(deadline - time.monotonic(), 0), 60))[0]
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
