"""Writes the tables and the page of a sweep. Trials are read one at a time, since there may be 100,000."""

from __future__ import annotations

import dataclasses
import json
import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, TextIO

from manyhands._internal import files
from manyhands.errors import shorten
from manyhands.reports.csv import format_csv
from manyhands.reports.document import CodeBlock, Document, Element, Section, Sentences
from manyhands.reports.formatting import MISSING_VALUE, format_bytes, format_count, format_number, format_seconds
from manyhands.reports.table import Table
from manyhands.sweeps.folder import OUTPUT_FILE, SweepFolder, TrialRecord
from manyhands.sweeps.metrics import TrialMetric, iter_lines_backward
from manyhands.sweeps.settings import format_settings, name_trial
from manyhands.sweeps.summary import SweepSummary
from manyhands.sweeps.sweep import ScriptSweep
from manyhands.training.logging.run_log import format_json

MAX_TERMINAL_ROWS, MAX_PAGE_ROWS, MAX_FINDINGS = 50, 1000, 5
_FIELDS = "status", "seconds", "peak_memory_B", "threads", "host", "checksum", "reason"


def explain_failure(record: TrialRecord, trial: Path) -> str:
    """Return why a trial has failed, with the line of its output that most likely says more."""
    lines = list(islice(iter_lines_backward(trial / OUTPUT_FILE), 30)) if record.reason.startswith("exited") else []
    errors = filter(re.compile(r"[\w.]*(Error|Exception)\b").match, lines)
    return ": ".join([record.reason, *(shorten(line.strip(), 400) for line in [*errors, *lines][:1])])


class SweepReport:
    """What the folder has of the sweep's grid. `write` fills it."""

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder) -> None:
        self.statuses: Counter[str] = Counter()
        self._sweep = sweep
        self._folder = folder
        self._metrics = list(map(TrialMetric.parse, sweep.metrics))
        self._names = [metric.name for metric in self._metrics]
        self._summary = SweepSummary([x for x in sweep.grid.names if x not in sweep.mean_over], self._names)
        self._first = SweepSummary(sweep.grid.names, self._names)  # the trials of the page, each by itself
        self._rows: list[list[str]] = []
        self._failures: list[str] = []
        self._notes: dict[str, None] = {}
        self._sources: dict[str, str] = {}
        self._threads: set[int | None] = set()
        self._outdated = 0

    def write(self, *, with_data: bool = False) -> Document:
        """Write ``results.csv``, ``summary.csv``, ``results.json`` and ``report.html``; return the terminal's text."""
        path, summary = self._folder.path, self._summary
        with files.open_atomic(path / "results.csv") as table, files.open_atomic(path / "results.json") as document:
            document.write(f'{{"command": {json.dumps(self._sweep.words)}, "folder": {json.dumps(str(path))}')
            _write_list(document, "trials", self._read_trials(table))
            _write_list(document, "summary", summary.iter_rows() if self._sweep.mean_over else ())
            document.write("}\n")
        (path / "summary.csv").unlink(missing_ok=True)
        if self._sweep.mean_over:
            head = [f"{column}_{part}" for column in summary.columns for part in ("mean", "std", "count")]
            rows = (
                [
                    *map(_unquote, row["settings"].values()),
                    row["trials"],
                    *(x for own in row["values"].values() for x in own.values()),
                ]
                for row in summary.iter_rows()
            )
            with files.open_atomic(path / "summary.csv") as table:
                table.write(format_csv([*summary.names, "trials", *head], rows))
        self._write_page()
        blocks: list[Element] = [x for table in self._format_tables(MAX_TERMINAL_ROWS) for x in (table, "")]
        blocks += [self._count_trials(), *self._list_findings()]
        blocks.append(
            f"{self._folder.shown} has report.html, results.csv, and each trial's output and files in trials/."
        )
        return Document(blocks, json.loads((path / "results.json").read_bytes()) if with_data else {}, styled=True)

    def _read_trials(self, table: TextIO) -> Iterator[Mapping[str, Any]]:
        table.write(format_csv(["trial", *self._sweep.grid.names, *self._names, *_FIELDS], ()))
        for settings in self._sweep.grid:
            trial = self._folder.trials / name_trial(settings)
            record = dataclasses.replace(self._folder.get_record(settings), settings=settings)
            if record.status == "failed":
                record = dataclasses.replace(record, reason=explain_failure(record, trial))
            values: dict[str, float | None] = dict.fromkeys(self._names)
            for metric in self._metrics if record.status == "done" else ():
                if found := metric.read(trial):
                    values[metric.name] = found.value
                    self._sources.setdefault(metric.name, found.source)
            self._add(record, list(values.values()))
            row = [
                trial.name,
                *map(_unquote, settings.values()),
                *values.values(),
                *(vars(record)[name] for name in _FIELDS),
            ]
            table.write(format_csv(row, ()))
            yield {"trial": trial.name, **vars(record), "metrics": values}

    def _add(self, record: TrialRecord, values: Sequence[float | None]) -> None:
        self.statuses[record.status] += 1
        is_done = record.status == "done"
        is_outdated = is_done and record.checksum != self._sweep.hash_trial(record.settings)
        self._outdated += is_outdated
        self._threads.update([record.threads] * is_done)
        self._notes |= dict.fromkeys(record.notes[: MAX_FINDINGS - len(self._notes)])
        if record.status == "failed" and len(self._failures) < MAX_FINDINGS:
            self._failures.append(f"{format_settings(record.settings)} {record.reason}")
        if self._sweep.mean_over:
            self._summary.add(record.settings, [*values, record.seconds] * is_done)
        if len(self._rows) < MAX_PAGE_ROWS:
            self._first.add(record.settings, [*values, record.seconds] * is_done)
            cells = [MISSING_VALUE if value is None else format_number(value, 5) for value in values]
            cells.append(MISSING_VALUE if record.seconds is None else format_seconds(record.seconds))
            status = "outdated" if is_outdated else record.status
            self._rows.append([*record.settings.values(), status, *cells, format_bytes(record.peak_memory_B)])

    def _format_tables(self, max_rows: int) -> list[Table]:
        grid, rows = self._sweep.grid, self._rows[:max_rows]
        trials = Table(
            [*grid.names, "status", *self._names, "time", "memory"],
            rows,
            left=frozenset(range(len(grid.names) + 1)),
            remarks=(f"results.csv has all {grid.size:,} trials.",) * (grid.size > max_rows),
            optional_columns=("memory",),
            row_statuses=tuple(row[len(grid.names)] for row in rows),
        )
        title = f"Mean ± standard deviation over {' and '.join(self._sweep.mean_over)}"
        return [trials, self._summary.format_table(title, max_rows)] if self._sweep.mean_over else [trials]

    def _count_trials(self) -> str:
        counts = ", ".join(f"{count:,} {status}" for status, count in sorted(self.statuses.items()))
        is_complete = self.statuses["done"] == self._sweep.grid.size
        advice = "" if is_complete else " The same sweep command runs those that are not done."
        return f"{format_count(self._sweep.grid.size, 'trial')}: {counts}.{advice}"

    def _list_findings(self) -> list[str]:
        findings = [*self._failures, *self._notes]
        if self._outdated:
            findings.append(
                f"The code or its configuration has changed: {format_count(self._outdated, 'trial')} ran before that, "
                "and the tables include them. Add --again to run the outdated trials anew."
            )
        if len(self._threads) > 1:
            findings.append("The trials ran with different numbers of threads, which changes their rounding.")
        for metric in self._metrics if self.statuses["done"] else ():
            if source := self._sources.get(metric.name):
                findings.append(
                    f"{metric.name} is read from {'' if metric.file else 'lines like '}“{shorten(source)}”."
                )
            else:
                findings.append(f"No trial has a number for {metric.name} in {metric.file or 'its output'}.")
        if self.statuses["done"] and not self._metrics:
            findings.append("To see a number that the script prints, repeat the command with --metric NAME.")
        return findings

    def _write_page(self) -> None:
        from manyhands.reports.html import PageFrame, render_page  # imports NumPy, which starts threads

        sweep, plotted = self._sweep, self._summary if self._sweep.mean_over and self._summary.names else self._first
        columns = [index for index, name in enumerate(self._names) if name in self._sources] or [-1]
        charts = list(map(plotted.plot, columns)) if self.statuses["done"] else []
        if plotted is self._first and sweep.grid.size > MAX_PAGE_ROWS:
            charts = [dataclasses.replace(x, title=f"{x.title}, in the first {MAX_PAGE_ROWS:,} trials") for x in charts]
        trials, *summary = self._format_tables(MAX_PAGE_ROWS)
        command = CodeBlock(shlex.join(["-m"] * sweep.is_module + list(sweep.words)), "Each trial runs")
        blocks = [
            Section("Summary", [Sentences(self._list_findings()), command], "summary"),
            *[Section("Means", summary, "means")] * bool(summary),
            *[Section("Plots", charts, "plots")] * bool(charts),
            Section("Trials", [trials], "trials"),
        ]
        frame = PageFrame(f"{sweep.words[0]}: a sweep", "manyhands sweep", sweep.words[0], self._count_trials())
        with files.open_atomic(self._folder.path / "report.html") as file:
            file.write(render_page(Document(blocks), frame).text)


def _write_list(file: TextIO, key: str, rows: Iterable[Mapping[str, Any]]) -> None:
    file.write(f',\n"{key}": [')
    file.writelines(f"{',' * bool(index)}\n{format_json(row)}" for index, row in enumerate(rows))
    file.write("\n]")


def _unquote(text: str) -> str | float:
    """Return a negative number as such, since CSV would guard its text as a formula."""
    return json.loads(text) if re.fullmatch(r"-(0|[1-9][0-9]{0,18})(\.[0-9]+)?([eE][-+]?[0-9]+)?", text) else text
