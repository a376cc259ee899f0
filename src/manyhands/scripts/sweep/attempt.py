"""One attempt of a trial, in its keeper: the files that it begins with, and the record that it leaves."""

import contextlib
import dataclasses
import json
import os
import time
from pathlib import Path
from typing import Literal

from manyhands._internal.host import pages
from manyhands._internal.host.exit_codes import describe_exit_code
from manyhands._internal.host.identity import get_host_name
from manyhands.launch.supervision.signals import SCRIPT_GRACE_S
from manyhands.scripts.sweep.ending import QUIET_S, Ending
from manyhands.scripts.sweep.folder import STAMPS_FILE, SweepFolder, TrialRecord, read_record
from manyhands.scripts.sweep.gpus import GPU_VARIABLE
from manyhands.scripts.sweep.inputs import CodeVersion
from manyhands.scripts.sweep.metrics import EPOCH, parse_metrics
from manyhands.scripts.sweep.opens import OpenWatch
from manyhands.scripts.sweep.readings import is_metric_file
from manyhands.scripts.sweep.resuming import AttemptRestorer, find_false_resume, iter_new_folders, read_resumable
from manyhands.scripts.sweep.settings import Settings, name_trial
from manyhands.scripts.sweep.sweep import ScriptSweep
from manyhands.scripts.sweep.trial_files import TrialFiles
from manyhands.scripts.sweep.trial_log import TrialLog
from manyhands.scripts.workspace import audit
from manyhands.scripts.workspace.paths import iter_entries
from manyhands.scripts.workspace.plan import LOG_FILE, Workspace
from manyhands.scripts.workspace.written import CONTROL, collect_files, iter_written, read_stamp

REPORT_FILE = "acceleration.json"
#: The note for the next attempt is renewed after the shorter pause if Python has opened more files, and otherwise
#: ever more rarely, up to the longer one. It takes at most this fraction of the time.
MIN_NOTE_PAUSE_S, MAX_NOTE_PAUSE_S, NOTE_LOAD = 1.0, 60.0, 0.01


class TrialAttempt:
    """It builds a workspace at ``path`` in the sweep's ``folder``, with the files of an interrupted attempt if any."""

    def __init__(
        self, sweep: ScriptSweep, settings: Settings, files: TrialFiles, *, folder: SweepFolder, path: Path
    ) -> None:
        self._sweep = sweep
        self._settings = settings
        self._files = files
        self._folder = folder
        self._paused = folder.paused / name_trial(settings)
        self._earlier = read_resumable(self._paused, sweep, settings, CodeVersion(sweep, files.plan.snapshot))
        self._edited = files.edit_configurations(sweep, settings)
        self._resumes = 0
        self._restored: dict[str, int] = {}
        self.workspace = Workspace(files.plan, path, trial=name_trial(settings))
        #: Whether the script is a Python.
        self.is_python = True
        self.opens = OpenWatch([])
        self._began = self._noted_at = time.monotonic()
        self._note_cost_s = 0.0
        self._logged: object = None

    def build(self, watched: list[str]) -> None:
        """Make the workspace, in which the script's opens of the ``watched`` files are noticed."""
        workspace, earlier = self.workspace, self._earlier
        workspace.build()
        restorer = AttemptRestorer(self._paused, earlier, workspace, self._settings)
        self._restored = restorer.restore(is_remote=self._sweep.is_remote) if earlier.seconds else {}
        if self._restored:
            self._resumes = earlier.resumes + 1
        else:
            self._earlier = dataclasses.replace(earlier, inputs={}, seconds=0.0, appended={})
        self.opens = OpenWatch([workspace.prefix * (x in workspace.stamps) + x for x in watched])
        self._began = self._noted_at = time.monotonic()

    @property
    def _seconds(self) -> float:
        return round(self._earlier.seconds + time.monotonic() - self._began, 3)

    def _read_log(self) -> tuple[TrialLog, dict[str, str]]:
        """Return the log, and the inputs of this attempt and of those that it has resumed from."""
        workspace = self.workspace
        trial_log = TrialLog(workspace, set(iter_written(workspace.root, workspace.stamps)), self._edited)
        opened = [path.removeprefix(workspace.prefix) for path in self.opens.list_opened()]
        return trial_log, {
            **self._earlier.inputs,
            **trial_log.hash_inputs(self._sweep, opened, is_python=self.is_python),
        }

    def renew_note(self) -> None:
        """Call `note` if it is due."""
        now = time.monotonic()
        if (pause_s := now - self._noted_at) < max(MIN_NOTE_PAUSE_S, self._note_cost_s / NOTE_LOAD):
            return
        logged = read_stamp(str(self.workspace.folder / CONTROL / LOG_FILE))
        if logged != self._logged or pause_s > min(self._noted_at - self._began, MAX_NOTE_PAUSE_S):
            began_s = time.process_time()
            self.note()
            self._logged = logged
            self._noted_at = now
            self._note_cost_s = time.process_time() - began_s

    def note(self) -> None:
        """Store what the next attempt needs to resume from this one."""
        workspace = self.workspace
        if not (stamps := workspace.folder / STAMPS_FILE).exists():
            stamps.write_text(json.dumps(workspace.stamps))
        trial_log, inputs = self._read_log()
        dataclasses.replace(
            self._earlier,
            inputs=inputs,
            is_remote=self._sweep.is_remote,
            seconds=self._seconds,
            resumes=self._resumes,
            folders=list(map(os.path.relpath, iter_new_folders(workspace.root))),
            appended={**trial_log.entries[audit.APPENDED], **self._earlier.appended},
        ).store(workspace.folder)

    def conclude(self, ending: Ending, exit_code: int, denials: list[str], gpus: str) -> TrialRecord:
        """Keep what the script has written, and return its record. ``denials`` are lines about rejected writes."""
        workspace, sweep, seconds = self.workspace, self._sweep, self._seconds
        trial_log, inputs = self._read_log()
        reason, notes = ("", []) if ending == "given up" else self._judge(ending, exit_code, denials, trial_log)
        trial_log.keep_originals()
        notes += self._files.explain_copies(workspace, trial_log.written)
        self._files.keep_bytecode(workspace, trial_log.written)
        with contextlib.suppress(FileNotFoundError):
            (workspace.folder / CONTROL / REPORT_FILE).rename(workspace.folder / REPORT_FILE)
        self.collect()
        if self._resumes and not reason and ending != "given up":
            reason = self._check_resume(trial_log)
        status: Literal["done", "stopped", "failed"] = "failed" if reason else "done"
        status = "stopped" if ending == "given up" else status
        appended = {**trial_log.entries[audit.APPENDED], **self._earlier.appended}
        outputs = self._files.list_outputs(workspace.folder, appended, trial_log.entries[audit.REPLACED])
        if status == "done" and not sweep.is_remote:
            outputs.store()
        tables = [path for path, file in outputs.files.items() if not file.checksum]
        notes += trial_log.list_notes(tables, has_run=not exit_code)
        if has_own_gpus := trial_log.has_own_gpus(gpus):
            notes.append(f"The script sets {GPU_VARIABLE} itself, so all trials take the same GPUs. Remove that line.")
        uses = trial_log.entries[audit.USED_GPU]
        return TrialRecord(
            settings=self._settings,
            status=status,
            reason=reason,
            exit_code=exit_code,
            seconds=seconds,
            peak_memory_B=pages.read_peak_memory_B(of_children=True),
            threads=sweep.threads,
            host=get_host_name(),
            checksum=sweep.hash_trial(self._settings),
            notes=notes,
            inputs={name: x for name, x in inputs.items() if name not in tables},  # which change with each trial
            is_remote=sweep.is_remote,
            gpus=gpus,
            has_used_gpu="True" in uses if uses else None,
            has_own_gpus=has_own_gpus,
            resumes=self._resumes,
        )

    def _check_resume(self, trial_log: TrialLog) -> str:
        read, folder = trial_log.entries[audit.READ], self.workspace.folder
        states = {path: x for path, x in self._restored.items() if path in read and not is_metric_file(path)}
        has_read = any(abs(read[path] - x) < 1000 for path, x in states.items())  # a copy's disk may round it
        metrics = [*parse_metrics(self._sweep.metrics), EPOCH]
        own = [x.read_course(folder, self._settings).readings for x in metrics]
        others = ((Path(x), read_record(Path(x))) for x in iter_entries(str(self._folder.trials)))
        done = next(((trial, x.settings) for trial, x in others if x and x.status == "done"), None)
        courses = [
            (readings, x.read_course(*done).readings if done else []) for readings, x in zip(own, metrics, strict=True)
        ]
        is_stated = any(x.axis for readings in own[:-1] for x in readings)
        return find_false_resume(courses[:-1] if is_stated else courses, self._resumes, has_read_files=has_read)

    def collect(self) -> None:
        """Reduce the workspace to what the script has written."""
        collect_files(self.workspace.folder, self.workspace.stamps, self.workspace.plan.snapshot.links)

    def _judge(self, ending: Ending, exit_code: int, denials: list[str], trial_log: TrialLog) -> tuple[str, list[str]]:
        """Return why the trial has failed, if it has, and the notes on its end."""
        reason = f"ran for more than {self._sweep.timeout_s:g} s" if ending == "late" else ""
        reason = reason or self._files.find_rejected(self.workspace, denials, has_failed=bool(exit_code))
        notes = self._files.explain_denial(denials) if denials and exit_code and not reason else []
        reason = reason or describe_exit_code(exit_code) * bool(exit_code)
        reason = reason or trial_log.find_missed_edit(is_python=self.is_python)
        if not reason and ending == "printing":
            reason = f"has left a process that still printed {SCRIPT_GRACE_S:g} s after the script's end"
        elif not reason and ending == "silent":
            notes.append(
                f"Trials leave processes behind, which are killed after {QUIET_S:g} s without output. Let the script "
                "wait for them, or end them."
            )
        return reason, notes
