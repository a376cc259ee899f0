"""Reads the state of a sweep that may be running, for ``watch``, ``report`` and the page. It changes nothing."""

import dataclasses
import math
import shlex
import statistics
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from manyhands._internal.reports.formatting import MISSING_VALUE, choose_column_format, format_duration
from manyhands._internal.reports.table import Table
from manyhands.errors import BadInput, ManyhandsError, shorten
from manyhands.launch.hosts.detached import DetachedRun
from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.presence import CommandState, estimate_left_s, find_command, has_left
from manyhands.scripts.sweep.results import SweepResults, TrialReader
from manyhands.scripts.sweep.settings import Settings, name_trial
from manyhands.scripts.sweep.standings import SweepStandings
from manyhands.scripts.sweep.sweep import ScriptSweep
from manyhands.scripts.sweep.tails import AttemptTail, LiveTrial
from manyhands.scripts.workspace.snapshot import SWEEP_FILE

#: The largest share of the time that goes into ranking the trials anew.
RANKING_LOAD = 0.02

#: A command is ``running`` it; hosts or Slurm have it ``detached``; or nothing does, with or without missing trials.
type SweepState = Literal["running", "detached", "interrupted", "finished"]


@dataclasses.dataclass(frozen=True, kw_only=True)
class SweepSnapshot:
    """A sweep at one moment. Its counts are of the trials that the last command has asked for."""

    folder: SweepFolder
    sweep: ScriptSweep
    state: SweepState
    #: How many trials have ended with each status.
    ended: Counter[str]
    #: Those of the ``running_count`` trials that are known by name.
    running: Sequence[LiveTrial]
    running_count: int
    left_s: float | None
    failures: Sequence[TrialRecord]
    #: What the state means, and what cannot be seen from here.
    remarks: Sequence[str]
    #: None without an objective, or before a trial has ended.
    standings: SweepStandings | None
    reader: TrialReader

    @property
    def is_over(self) -> bool:
        """Whether nothing runs the sweep any more."""
        return self.state in ("interrupted", "finished")

    @property
    def total(self) -> int:
        """The number of trials, with those that a search has yet to draw."""
        return self.sweep.grid.size + self.sweep.count_planned()

    def count_trials(self) -> dict[str, int]:
        """Return how many trials have each status. Those of a detached sweep may have ended elsewhere."""
        rest = max(self.total - self.ended.total() - self.running_count, 0)
        others = {"running": self.running_count, "waiting" if self.state == "running" else "missing": rest}
        return {"done": 0, **dict(sorted(self.ended.items())), **others}

    def format_progress(self) -> str:
        """Format the counts and the time left."""
        parts = [f"{count:,} {status}" for status, count in self.count_trials().items() if count or status == "done"]
        return ", ".join(parts if self.left_s is None else [*parts, f"about {format_duration(self.left_s)} left"])

    def format_running(self, max_rows: int) -> Table:
        """Format the first running trials. Without metrics, each shows its last line."""
        trials, names = self.running[:max_rows], self.sweep.grid.names
        metrics = sorted((x.name for x in self.reader.metrics), key=lambda name: name != self.sweep.objective)
        formats = [choose_column_format(x.values.get(name) for x in trials) for name in metrics]
        axes = list(dict.fromkeys(x.axis for x in trials if x.axis))
        body = [
            [
                *(x.settings[name] for name in names),
                *(f"{x.position:.10g}" if x.axis == axis else MISSING_VALUE for axis in axes),
                *(own(x.values.get(name)) for name, own in zip(metrics, formats, strict=True)),
                *(MISSING_VALUE if time_s is None else format_duration(time_s) for time_s in (x.elapsed_s, x.silent_s)),
                *[shorten(x.last_line, 100)] * (not metrics),
            ]
            for x in trials
        ]
        head = [*names, *axes, *metrics, "time", "silent", *["output"] * (not metrics)]
        left = frozenset([*range(len(names)), *[len(head) - 1] * (not metrics)])
        constant = [name for name in names if len(self.sweep.outline.list_values(name)) == 1]
        optional = ("silent", *constant, *metrics[:0:-1], "time", *names[:0:-1])
        remarks = (f"{len(self.running) - max_rows:,} more are running.",) * (len(self.running) > max_rows)
        return Table(head, body, left, remarks, optional_columns=optional)

    def as_dict(self) -> dict[str, Any]:
        """Return the document of ``watch --json``."""
        return {
            "folder": str(self.folder.shown),
            "state": self.state,
            "total_trials": self.total,
            "counts": self.count_trials(),
            "left_s": self.left_s,
            "remarks": self.remarks,
            "running": [trial._asdict() for trial in self.running],
            "failures": [{"settings": x.settings, "reason": x.reason} for x in self.failures],
            **(self.standings.as_dict() if self.standings else {"best": None, "verdict": []}),
        }


class SweepMonitor:
    """Keeps what it has read, so that a refresh costs little more than a listing of the trials."""

    def __init__(self, path: Path) -> None:
        self._folder = SweepFolder(path)
        self._stamp: tuple[int, int] | None = None
        self._options: dict[str, Any] = {}
        self._tails: dict[Path, AttemptTail] = {}
        self._standings: SweepStandings | None = None
        self._is_ranked = False
        self._rank_at_s = self._query_at_s = -math.inf
        self._tasks: list[str] | None = None

    def read(self, now_s: float) -> SweepSnapshot:
        """Return the state at the time ``now_s`` of this machine. Raises `BadInput`."""
        try:
            return self._read(now_s)
        except OSError as e:
            raise BadInput(f"The sweep in {self._folder.shown} cannot be read ({e}).") from None

    def _read(self, now_s: float) -> SweepSnapshot:
        folder = self._folder
        command = find_command(folder, now_s)  # first, so that the results of a command that ends now are seen
        self._load_sweep()
        sweep, reader = self._sweep, self._reader
        is_detached, remarks = (False, []) if command else self._find_detached(now_s)
        # The hosts that are this machine keep their attempts in the sweep's folder, until a command takes them.
        spools = [SweepFolder(x) for x in folder.path.glob(f".manyhands-sweep-{sweep.id}-*")]
        self._is_ranked &= not reader.scan(*(x.trials for x in (*spools, folder)))
        records = [row.record for row in map(reader.read, self._grid) if row]
        missing = sweep.grid.size + sweep.count_planned() - len(records)
        state: SweepState = "running" if command else "interrupted" if missing else "finished"
        running: list[LiveTrial] = []
        count = 0
        if is_detached:
            state = "detached" if missing else "finished"
        if state in ("running", "detached"):
            attempts = self._read_attempts([*(x for x in spools if not has_left(x, now_s)), folder], now_s)
            running, count = self._find_running(attempts, command)
        if state == "interrupted":
            remarks.append(
                "No command is running this sweep. The same sweep command runs the trials that are not done."
            )
        elif count > len(self._tails) and not sweep.is_on_slurm:
            remarks.append("Trials without values are starting, or run on other hosts and bring them when they end.")
        times_s = [x.seconds for x in records if x.seconds is not None]
        elapsed_s = [*(x.elapsed_s for x in running), *[None] * (count - len(running))]
        is_timed = bool(times_s and count)
        return SweepSnapshot(
            folder=folder,
            sweep=sweep,
            state=state,
            ended=Counter(record.status for record in records),
            running=running,
            running_count=count,
            left_s=estimate_left_s(statistics.fmean(times_s), elapsed_s, missing - count) if is_timed else None,
            failures=[record for record in records if record.status == "failed"],
            remarks=remarks,
            standings=self._rank(now_s, is_final=state in ("interrupted", "finished")),
            reader=reader,
        )

    def _load_sweep(self) -> None:
        """Read ``sweep.json`` if it is new. The trials are read again only if more than its grid has changed."""
        status = (self._folder.path / SWEEP_FILE).stat()
        if (stamp := (status.st_ino, status.st_mtime_ns)) == self._stamp:
            return
        self._sweep = self._folder.read()
        self._grid: dict[str, Settings] = {name_trial(settings): settings for settings in self._sweep.grid}
        self._stamp = stamp
        self._is_ranked = False
        if (options := vars(self._sweep) | {"grid": None, "search": None}) != self._options:
            self._options = options
            self._reader = TrialReader(self._sweep)
            self._tails = {}
            self._standings = None

    def _find_detached(self, now_s: float) -> tuple[bool, list[str]]:
        """Return whether hosts or Slurm may still have trials of a sweep that no command follows, and a remark."""
        attach = f"`manyhands attach {shlex.quote(str(self._folder.shown))}`"
        if self._sweep.is_on_slurm:
            self._query_slurm(now_s)
            if self._tasks is None:
                return True, [f"Slurm cannot be asked whether it still runs the trials. Try {attach} on a login node."]
            return bool(self._tasks), [f"Slurm has the trials, and {attach} follows them."] * bool(self._tasks)
        run = DetachedRun(self._folder.path, "attach")
        try:
            is_open = run.has_record() and "status" not in run.read()
        except BadInput:  # only its owner can read the record of an open one
            is_open = run.has_record()
        remark = f"No command follows the hosts, so only trials on this machine are seen. {attach} fetches all results."
        return is_open, [remark] * is_open

    def _query_slurm(self, now_s: float) -> None:
        from manyhands.scripts.sweep.slurm import MAX_QUERY_INTERVAL_S, JobArray  # its signals do not exist on Windows

        if now_s >= self._query_at_s:
            self._query_at_s = now_s + MAX_QUERY_INTERVAL_S
            try:
                self._tasks = JobArray(self._sweep, self._folder).list_states()
            except ManyhandsError:
                self._tasks = None

    def _read_attempts(self, folders: Sequence[SweepFolder], now_s: float) -> list[LiveTrial]:
        """Return the attempts that can be seen here, with the most recent output first."""
        paths = (path for folder in folders for path in folder.running.glob("*"))
        metrics = sorted(self._reader.metrics, key=lambda metric: metric.name != self._sweep.objective)
        self._tails = {
            path: self._tails.get(path) or AttemptTail(path, self._grid[path.stem], metrics)
            for path in paths
            if path.stem in self._grid and path.stem not in self._reader.places
        }
        return sorted((tail.read(now_s) for tail in self._tails.values()), key=lambda trial: trial.silent_s or 0.0)

    def _find_running(self, attempts: list[LiveTrial], command: CommandState | None) -> tuple[list[LiveTrial], int]:
        """Return the running trials that are known by name, and the number of all."""
        trials = {trial.name: trial for trial in reversed(attempts)}
        count = command.running if command else len(trials)
        if self._sweep.is_on_slurm and (command or self._tasks is not None):
            count = count if command else (self._tasks or []).count("RUNNING")
            trials = dict(list(reversed(trials.items()))[:count])  # the others are left from killed tasks
        elif command and command.held:
            held = {self._sweep.name(n) for n in command.held if n < self._sweep.grid.size} - self._reader.places.keys()
            trials = {name: LiveTrial(name, self._grid[name], {}) for name in held} | trials
            count = len(trials)
        count = min(max(count, len(trials)), len(self._grid.keys() - self._reader.places.keys()))
        return [trials[name] for name in self._grid if name in trials], count

    def _rank(self, now_s: float, *, is_final: bool) -> SweepStandings | None:
        if not (self._sweep.objective and self._reader.places):
            return None
        is_due = not self._is_ranked and (is_final or now_s >= self._rank_at_s)
        if self._standings is None or is_due or self._standings.has_ended != is_final:
            began_s = time.process_time()
            results = SweepResults(self._sweep, self._folder, self._reader)
            self._standings = SweepStandings(self._sweep, results.names, results.sort_by_settings(), is_final=is_final)
            self._is_ranked = True
            self._rank_at_s = now_s + (time.process_time() - began_s) / RANKING_LOAD
        return self._standings
