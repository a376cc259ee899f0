"""Reads all trials of a sweep's folder into rows, and writes them as ``results.csv`` and ``results.json``."""

import contextlib
import dataclasses
import json
import math
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, TextIO

from manyhands._internal import files
from manyhands._internal.records import format_json
from manyhands._internal.reports.csv import format_csv
from manyhands.errors import shorten
from manyhands.scripts.sweep.curves import UnpairedMetric, find_paired
from manyhands.scripts.sweep.folder import OUTPUT_FILE, SweepFolder, TrialRecord, read_record
from manyhands.scripts.sweep.inputs import CodeVersion
from manyhands.scripts.sweep.metrics import TrialMetric, parse_metrics
from manyhands.scripts.sweep.readings import MetricReading, iter_lines_backward
from manyhands.scripts.sweep.settings import Settings, name_trial
from manyhands.scripts.sweep.summary import SweepSummary, to_number
from manyhands.scripts.sweep.sweep import ScriptSweep

_FIELDS = "status", "seconds", "peak_memory_B", "threads", "host", "checksum", "reason"


def explain_failure(record: TrialRecord, trial: Path) -> str:
    """Return why a trial has failed, with the line of its output that most likely says more."""
    lines = list(islice(iter_lines_backward(trial / OUTPUT_FILE), 30)) if record.reason.startswith("exited") else []
    errors = filter(re.compile(r"[\w.]*(Error|Exception)\b").match, lines)
    return ": ".join([record.reason, *(shorten(line.strip(), 400) for line in [*errors, *lines][:1])])


@dataclasses.dataclass(slots=True)
class TrialRow:
    """A trial, whose record has lost its inputs since there may be 100,000."""

    name: str
    record: TrialRecord
    values: dict[str, float | None]
    #: The best value of the objective, if the trial has several.
    best: MetricReading | None = None
    #: As `CodeVersion.find_change` returns it.
    change: str | None = None
    #: For each metric that has no value from the best epoch, what it has instead, and why.
    remarks: tuple[str, ...] = ()
    #: False for an outdated trial beside trials of another version.
    is_comparable: bool = True

    @property
    def counts(self) -> bool:
        """Whether its values enter means and verdicts."""
        return self.is_comparable and self.record.status == "done"


class TrialReader:
    """Reads each trial that has ended once, so that a view of a running sweep only pays for the new ones."""

    def __init__(self, sweep: ScriptSweep) -> None:
        self._sweep = sweep
        self.metrics = parse_metrics(sweep.metrics)
        #: The folder of each trial, by its name.
        self.places: dict[str, str] = {}
        self._inodes: dict[str, int] = {}
        self._forget()

    def _forget(self) -> None:
        self._version = CodeVersion(self._sweep)
        self._rows: dict[str, TrialRow] = {}
        #: For each metric that a trial has, the first line or file that it was read from.
        self.sources: dict[str, str] = {}
        #: The files other than code that the first trial has read.
        self.first_inputs: list[str] = []
        self._outdated_inputs: dict[str, str] = {}
        self.has_several_versions = False

    def scan(self, *folders: Path) -> bool:
        """List the trials in some folders, of which the last counts. Return whether they are others than before."""
        earlier, self._inodes = self._inodes, {}
        self.places = {}
        for folder in folders:
            with contextlib.suppress(FileNotFoundError), os.scandir(folder) as entries:
                for entry in entries:
                    self.places[entry.name] = entry.path
                    self._inodes[entry.name] = entry.inode()
        if not earlier.items() <= self._inodes.items():  # a trial runs again
            self._forget()
        return earlier != self._inodes

    def read(self, name: str) -> TrialRow | None:
        """Return a trial of the last scan; None if it has no result."""
        if name not in self._rows and name in self.places and (record := read_record(trial := Path(self.places[name]))):
            row = self._read(trial, record)
            if not trial.exists():  # it was moved meanwhile
                return None
            self._rows[name] = row
        return self._rows.get(name)

    def _read(self, trial: Path, record: TrialRecord) -> TrialRow:
        reason = explain_failure(record, trial) if record.status == "failed" else record.reason
        row = TrialRow(trial.name, dataclasses.replace(record, reason=reason, inputs={}), {})
        has_values = record.status in ("done", "stopped")
        readings = {x.name: x.read(trial, record.settings) if has_values else None for x in self.metrics}
        if record.status == "done":
            row.change = self._version.find_change(record)
            known, inputs = self._outdated_inputs, {"": record.checksum.partition("-")[0], **record.inputs}
            if row.change is None or any(known.setdefault(name, x) != x for name, x in inputs.items()):
                self.has_several_versions = True
            self.first_inputs = self.first_inputs or [x for x in record.inputs if not x.endswith((".py", ".sh"))]
        for objective in (x for x in self.metrics if x.name == self._sweep.objective and readings[x.name]):
            readings |= self._read_best(trial, row, objective)
        for name, reading in readings.items():
            row.values[name] = None if reading is None else reading.value
            if reading is not None:
                self.sources.setdefault(name, reading.source)
        return row

    def _read_best(self, trial: Path, row: TrialRow, objective: TrialMetric) -> dict[str, MetricReading | None]:
        """Note a trial's best epoch. Return the readings at that, if the user has asked for them."""
        settings = row.record.settings
        course = objective.read_course(trial, settings)
        finite = [x for x in course.points if math.isfinite(x.value)]
        best = (max if self._sweep.is_maximized else min)(finite, key=lambda x: x.value, default=None)
        row.best = best if len(course.points) > 1 else None
        if best is None or not self._sweep.at_best_epoch:
            return {}
        readings: dict[str, MetricReading | None] = {objective.name: best}
        for metric in self.metrics:
            if metric is objective or not (own := metric.read_course(trial, settings)).points:
                continue
            try:
                readings[metric.name] = found = find_paired(own, course, best)
            except UnpairedMetric as reason:
                readings[metric.name] = None
                row.remarks += (f"{metric.name} is left empty at the best {objective.name}: {reason}.",)
            else:
                if row.best and len(own.readings) == 1 and found.axis != best.axis:
                    row.remarks += (f"{metric.name} has a single value, which need not be that of the best epoch.",)
        return readings


class SweepResults:
    """The trials that the command asks for, and those that earlier commands have left in the folder.

    A ``reader`` that is passed in has scanned the folder.
    """

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder, reader: TrialReader | None = None) -> None:
        self._sweep = sweep
        self._folder = folder
        if reader is None:
            (reader := TrialReader(sweep)).scan(folder.trials)
        self.reader = reader
        self.metrics = reader.metrics
        found = list(map(self._read, sweep.grid))
        self.is_complete = not sweep.count_planned() and all(sweep.has_finished(row.record.status) for _, row in found)
        others = filter(None, map(reader.read, sorted(reader.places.keys() - {row.name for _, row in found})))
        found += [(row.record.settings, row) for row in others if row.name == name_trial(row.record.settings)]
        self.names = list(dict.fromkeys([*sweep.grid.names, *(name for settings, _ in found for name in settings)]))
        self.rows = [self._align(settings, row) for settings, row in found]
        if len(self.rows) > sweep.grid.size:
            self.rows = self.sort_by_settings()

    def _read(self, settings: Settings) -> tuple[Settings, TrialRow]:
        if (row := self.reader.read(name := name_trial(settings))) is None:
            values = dict.fromkeys(metric.name for metric in self.metrics)
            row = TrialRow(name, TrialRecord(settings=settings, status="missing"), values)
        return settings, row

    def _align(self, settings: Settings, row: TrialRow) -> TrialRow:
        """Return a row with a value for each of the `names`, in their order."""
        row.is_comparable = row.change is None or not self.reader.has_several_versions
        if list(row.record.settings.items()) == (aligned := [(x, settings.get(x, "")) for x in self.names]):
            return row
        return dataclasses.replace(row, record=dataclasses.replace(row.record, settings=dict(aligned)))

    def sort_by_settings(self) -> list[TrialRow]:
        """Return the rows with numbers in rising order, and other values in the order in which they were given."""
        ranks: dict[str, dict[str, int]] = {}
        for name in self.names:
            values = list(dict.fromkeys(row.record.settings[name] for row in self.rows))
            if not any(math.isnan(to_number(x)) for x in values):
                values.sort(key=to_number)
            ranks[name] = {value: rank for rank, value in enumerate(values)}
        return sorted(self.rows, key=lambda row: [ranks[name][x] for name, x in row.record.settings.items()])

    def write(self, summary: SweepSummary | None, verdict: Mapping[str, Any]) -> None:
        """Write ``results.csv``, ``results.json`` with the keys of the ``verdict``, and any ``summary.csv``."""
        path, metrics, objective = self._folder.path, [x.name for x in self.metrics], self._sweep.objective
        extra = [f"best_{objective}", "best_at"] * bool(objective)
        head = _make_distinct(["trial", *self.names], {"metric": [*metrics, *extra], "trial": _FIELDS})
        with files.open_atomic(path / "results.csv") as table:
            table.write(format_csv(head, ()))
            for row in self.rows:
                peak = ([row.best.value, row.best.position] if row.best else [None, None]) * bool(objective)
                cells = [row.name, *map(restore_negative, row.record.settings.values()), *row.values.values(), *peak]
                table.write(format_csv([*cells, *(vars(row.record)[name] for name in _FIELDS)], ()))
        with files.open_atomic(path / "results.json") as document:
            document.write(f'{{"command": {json.dumps(self._sweep.words)}, "folder": {json.dumps(str(path))}')
            for key, value in verdict.items():
                if isinstance(value, list) and all(isinstance(x, dict) for x in value):
                    _write_list(document, key, value)
                else:
                    document.write(
                        f',\n"{key}": {format_json(value) if isinstance(value, dict) else json.dumps(value)}'
                    )
            _write_list(document, "trials", map(_describe, self.rows))
            _write_list(document, "summary", summary.iter_rows() if summary else ())
            document.write("}\n")
        (path / "summary.csv").unlink(missing_ok=True)
        if summary:
            parts = [f"{column}_{part}" for column in summary.columns for part in ("mean", "std", "count")]
            rows = (
                [
                    *map(restore_negative, x["settings"].values()),
                    x["trials"],
                    *(n for own in x["values"].values() for n in own.values()),
                ]
                for x in summary.iter_rows()
            )
            with files.open_atomic(path / "summary.csv") as table:
                table.write(format_csv(_make_distinct(summary.names, {"metric": ["trials", *parts]}), rows))


def _describe(row: TrialRow) -> dict[str, Any]:
    fields = {name: x for name, x in vars(row.record).items() if name not in ("inputs", "is_remote")}
    best = {"best": {"value": row.best.value, "axis": row.best.axis, "at": row.best.position}} if row.best else {}
    metrics = {"metrics": row.values, **best} | ({"remarks": row.remarks} if row.remarks else {})
    return {"trial": row.name, **fields, "is_outdated": row.change is not None, **metrics}


def _make_distinct(first: Sequence[str], groups: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the names of columns. One that is taken gets that of its group as a prefix."""
    head = list(first)
    for prefix, names in groups.items():
        for name in names:
            while name in head:
                name = f"{prefix}_{name}"
            head.append(name)
    return head


def _write_list(file: TextIO, key: str, rows: Iterable[Mapping[str, Any]]) -> None:
    file.write(f',\n"{key}": [')
    file.writelines(f"{',' * bool(index)}\n{format_json(row)}" for index, row in enumerate(rows))
    file.write("\n]")


def restore_negative(text: str) -> str | float:
    """Return a negative number as such, since CSV would guard its text as a formula."""
    return json.loads(text) if re.fullmatch(r"-(0|[1-9][0-9]{0,18})(\.[0-9]+)?([eE][-+]?[0-9]+)?", text) else text
