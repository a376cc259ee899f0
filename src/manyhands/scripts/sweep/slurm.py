"""Runs a sweep's trials as a job array of Slurm, whose nodes see the current folder and the sweep's.

The array is named after the sweep, so any later command finds it, also if the one that has submitted it was killed.
As a program, this module is one task of the array.
"""

import dataclasses
import json
import logging
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Sequence

from manyhands._internal import files
from manyhands.errors import BadInput, ManyhandsError
from manyhands.launch.supervision.signals import catch_stop
from manyhands.scripts.sweep.folder import SweepFolder
from manyhands.scripts.sweep.progress import SweepProgress
from manyhands.scripts.sweep.runner import TICK_S, TrialQueue, TrialRunner
from manyhands.scripts.sweep.sweep import ScriptSweep
from manyhands.scripts.sweep.trial_files import SNAPSHOT_FILE, take_snapshot

log = logging.getLogger(__name__)

#: Clusters limit a user's jobs. With more trials than this, each task runs several in turn.
MAX_TASKS = 1000
#: Administrators ask that scripts query the controller rarely, so the pause grows to this.
MAX_QUERY_INTERVAL_S = 30.0
COMMAND_TIMEOUT_S = 120.0
#: The controller may restart, so only this many failed queries in a row end the command.
MAX_FAILED_QUERIES = 10
_TASKS_FILE = "slurm/tasks.json"
#: How sbatch rejects more tasks than ``MaxSubmitJobs`` or ``max_array_tasks`` allow.
_TOO_MANY = re.compile(r"MaxSubmit|Invalid job array specification")


def _call(*words: str, text: str = "") -> str:
    # The user's default filters would hide the array.
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("SQUEUE_", "SCANCEL_"))}
    try:
        done = subprocess.run(
            words,
            input=os.fsencode(text),
            env=variables,
            capture_output=True,
            timeout=COMMAND_TIMEOUT_S,
            start_new_session=True,
        )
    except OSError as e:
        raise BadInput(f"{words[0]} cannot be run ({e.strerror}). A sweep on Slurm needs its login node.") from None
    except subprocess.TimeoutExpired:
        raise ManyhandsError(f"{words[0]} has not answered in {COMMAND_TIMEOUT_S:.0f} s.") from None
    if done.returncode:
        raise BadInput(f"{words[0]} has failed: {os.fsdecode(done.stderr).strip()}")
    return os.fsdecode(done.stdout)


class JobArray:
    """The array of one sweep."""

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder) -> None:
        self._sweep = sweep
        self._folder = folder
        self._name = f"manyhands-{sweep.id}"

    def list_states(self) -> list[str]:
        """Return the states of the tasks that have not ended. All that wait count as one."""
        lines = _call("squeue", "--noheader", "--all", "--format=%T", *self._select()).splitlines()
        return [line.strip() for line in lines if line.strip() and not line.startswith("CLUSTER:")]

    def _select(self) -> list[str]:
        cluster = self._folder.read().cluster
        return [f"--name={self._name}", *[f"--clusters={cluster}"] * bool(cluster)]

    def _store_cluster(self, cluster: str) -> None:
        self._folder.store(dataclasses.replace(self._folder.read(), cluster=cluster))

    def submit(self, numbers: Sequence[int], options: Sequence[str]) -> None:
        """Submit trials, with further ``options`` for sbatch."""
        allowed = re.search(r"MaxArraySize\s*=\s*([1-9]\d*)", _call("scontrol", "show", "config"))
        count = min(len(numbers), MAX_TASKS, int(allowed[1]) if allowed else MAX_TASKS)
        (self._folder.path / _TASKS_FILE).parent.mkdir(exist_ok=True)
        with files.atomic_path(self._folder.path / SNAPSHOT_FILE) as path, open(path, "wb") as file:
            take_snapshot(self._sweep, self._folder).store_files(file)
        # In case this command is killed before sbatch has named the cluster.
        named = re.findall(r"(?:^| )(?:--clusters?|-M)[= ]?(\S+)", " ".join(options))
        self._store_cluster(named[-1] if named else os.environ.get("SBATCH_CLUSTERS", ""))
        while True:
            try:
                job, _, cluster = self._submit_tasks(numbers, count, options).strip().partition(";")
                break
            except BadInput as e:
                if count == 1 or not _TOO_MANY.search(str(e)):
                    raise
                count //= 2
        self._store_cluster(cluster)
        turns = f", in which each task runs up to {-(-len(numbers) // count)} in turn" * (count < len(numbers))
        log.warning("Slurm schedules the trials as the job array %s%s", job, turns)

    def _submit_tasks(self, numbers: Sequence[int], count: int, options: Sequence[str]) -> str:
        sweep, tasks = self._sweep, self._folder.path / _TASKS_FILE
        with files.open_atomic(tasks) as file:
            json.dump([numbers[index::count] for index in range(count)], file)
        task = shlex.join([sys.executable, "-P", "-m", __name__, str(self._folder.path)])
        is_placed = "SLURM_HINT" in os.environ or any(
            x.startswith(("--hint", "--ntasks-per-core", "-B")) for x in options
        )
        return _call(
            *("sbatch", f"--cpus-per-task={sweep.threads}", "--open-mode=append"),
            *["--threads-per-core=1"] * (sweep.threads > 1 and not is_placed),  # a CPU may be a hyper-thread
            *[f"--gres=gpu:{sweep.gpus}"] * bool(sweep.gpus),
            f"--output={str(tasks.parent).replace('%', '%%')}/%A_%a.log",
            *options,
            *("--parsable", "--ntasks=1", f"--job-name={self._name}"),
            f"--array=0-{count - 1}" + f"%{sweep.at_once}" * bool(sweep.at_once),
            text=f"#!/bin/sh\ncd {shlex.quote(os.getcwd())} && exec {task}\n",
        )

    def cancel(self) -> None:
        """End all tasks."""
        _call("scancel", *self._select())

    def follow(self, progress: SweepProgress, should_stop: Callable[[], bool]) -> None:
        """Show the results until all tasks have ended."""
        missing = {self._sweep.name(number): number for number in progress.missing}
        states, pause_s, failures, is_canceled = ["PENDING"], TICK_S, 0, False
        while states:
            query_at = time.monotonic() + pause_s
            pause_s = min(1.1 * pause_s + TICK_S, MAX_QUERY_INTERVAL_S)
            while time.monotonic() < query_at and should_stop() == is_canceled:
                progress.show(states.count("RUNNING"))
                time.sleep(TICK_S)
            if should_stop() and not is_canceled:
                self.cancel()
                is_canceled = True
                pause_s = TICK_S
            try:
                states = self.list_states()
                failures = 0
            except ManyhandsError as e:
                if (failures := failures + 1) == MAX_FAILED_QUERIES:
                    raise ManyhandsError(f"{e}\nThe job array may go on, and the same command follows it.") from None
            for number in sorted(map(missing.pop, missing.keys() & os.listdir(self._folder.trials))):
                progress.note_result(self._folder.get_record(self._sweep.grid[number]))
        if missing and not is_canceled:
            log.warning("tasks have ended without a result, as at a time limit; see %s", self._folder.shown / "slurm")

    def close(self) -> None:
        """Settle what killed tasks have left, unless a new array has begun. The caller holds the folder's lock."""
        if not self.list_states():
            self._folder.settle_leftovers()
            self._folder.store(dataclasses.replace(self._folder.read(), is_on_slurm=False))


def run_task(path: str) -> None:
    """Run those trials of this task that have no result. Slurm starts a task again if its node fails."""
    logging.getLogger("manyhands").addHandler(logging.StreamHandler())
    folder = SweepFolder(path)
    sweep = dataclasses.replace(folder.read(), at_once=1)
    os.environ.update(sweep.variables)
    task = int(os.environ["SLURM_ARRAY_TASK_ID"])
    numbers = json.loads((folder.path / _TASKS_FILE).read_bytes())[task]
    folder.settle_leftovers(set(map(sweep.name, numbers)))
    queue = TrialQueue([n for n in numbers if folder.get_record(sweep.grid[n]).status == "missing"])
    with catch_stop() as should_stop:
        TrialRunner(sweep, folder, queue, task=task).run(should_stop)


if __name__ == "__main__":
    run_task(sys.argv[1])
