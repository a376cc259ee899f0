"""Presents the results of a sweep, in the terminal and as a page."""

import dataclasses
import json
import re
import shlex
from collections import Counter
from collections.abc import Iterator, Sequence

from manyhands._internal import files
from manyhands._internal.reports.document import Chart, CodeBlock, Document, Element, Section, Sentences
from manyhands._internal.reports.formatting import (
    MISSING_VALUE,
    format_bytes,
    format_count,
    format_number,
    format_seconds,
)
from manyhands._internal.reports.table import Table
from manyhands.errors import shorten
from manyhands.launch.hosts.files.names import format_names
from manyhands.scripts.sweep.folder import SweepFolder
from manyhands.scripts.sweep.metrics import TrialMetric
from manyhands.scripts.sweep.ranking import SweepRanking
from manyhands.scripts.sweep.results import SweepResults, TrialRow
from manyhands.scripts.sweep.settings import format_settings
from manyhands.scripts.sweep.summary import MAX_CHART_SERIES, SweepSummary, plot_curves
from manyhands.scripts.sweep.sweep import ScriptSweep

MAX_TERMINAL_ROWS, MAX_PAGE_ROWS, MAX_FINDINGS = 50, 1000, 5
#: The most trials of which a curve is the mean.
MAX_CURVE_TRIALS = 20
_PORT_IN_USE = re.compile(r"(?i)EADDRINUSE|address already in use")


class SweepReport:
    """All trials of the folder, sorted by the objective or else by their settings."""

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder) -> None:
        self._sweep = sweep
        self._folder = folder
        self._results = results = SweepResults(sweep, folder)
        #: Whether the trials that the command asks for are done.
        self.is_complete = results.is_complete
        self._rows = results.sort_by_settings()
        self._ranking = SweepRanking(sweep, results.names, self._rows)
        self._compared = [name for name in results.names if name not in sweep.mean_over]
        if sweep.objective:
            results.rows = self._rows = sorted(
                self._rows, key=lambda x: (not x.is_comparable, self._ranking.rank(x.values[sweep.objective]))
            )
        self._done = [row for row in self._rows if row.record.status == "done"]
        self._summary = self._summarize(self._compared, [row for x in self._ranking.settings for row in x.rows])

    def _summarize(self, names: Sequence[str], rows: Sequence[TrialRow]) -> SweepSummary:
        summary = SweepSummary(names, [metric.name for metric in self._results.metrics])
        for row in rows:
            summary.add(row.record.settings, [*row.values.values(), row.record.seconds] * row.counts)
        return summary

    def write(self, *, with_data: bool = False) -> Document:
        """Write ``results.csv``, ``summary.csv``, ``results.json`` and ``report.html``; return the terminal's text."""
        # Without an objective the files keep the order of the command line, on which programs may rely.
        stored = self._summary if self._sweep.objective else self._summarize(self._compared, self._results.rows)
        self._results.write(stored if self._sweep.mean_over else None, self._ranking.as_dict(), self._ranking.explain())
        self._write_page()
        blocks: list[Element] = [*self._ranking.explain(), *[""] * bool(self._sweep.objective)]
        blocks += [x for table in self._format_tables(MAX_TERMINAL_ROWS) for x in (table, "")]
        blocks += [self._count_trials(), *self._list_findings()]
        blocks.append(
            f"{self._folder.shown} has report.html, results.csv, and each trial's output and files in trials/."
        )
        data = json.loads((self._folder.path / "results.json").read_bytes()) if with_data else {}
        return Document(blocks, data, styled=True)

    def _format_tables(self, max_rows: int) -> list[Table]:
        names, rows = self._results.names, self._rows[:max_rows]
        has_best = any(row.best for row in rows)
        body = []
        for row in rows:
            record = row.record
            cells = [MISSING_VALUE if value is None else format_number(value, 5) for value in row.values.values()]
            cells += [_format_best(row)] * has_best
            cells.append(MISSING_VALUE if record.seconds is None else format_seconds(record.seconds))
            status = record.status if row.change is None else "outdated"
            body.append([*record.settings.values(), status, *cells, format_bytes(record.peak_memory_B)])
        best = [f"best {self._sweep.objective}"] * has_best
        trials = Table(
            [*names, "status", *self._summary.columns[:-1], *best, "time", "memory"],
            body,
            left=frozenset(range(len(names) + 1)),
            remarks=(f"results.csv has all {len(self._rows):,} trials.",) * (len(self._rows) > max_rows),
            optional_columns=("memory",),
            row_statuses=tuple(row[len(names)] for row in body),
        )
        title = f"Mean ± standard deviation over {' and '.join(self._sweep.mean_over)}"
        return [trials, self._summary.format_table(title, max_rows)] if self._sweep.mean_over else [trials]

    def _count_trials(self) -> str:
        statuses = Counter(row.record.status for row in self._rows)
        counts = ", ".join(f"{count:,} {status}" for status, count in sorted(statuses.items()))
        earlier = len(self._rows) - self._sweep.grid.size
        text = f"{format_count(len(self._rows), 'trial')}: {counts}."
        text += f" The tables include {format_count(earlier, 'trial')} of earlier commands." * bool(earlier)
        return text + " The same sweep command runs those that are not done." * (not self.is_complete)

    def _list_findings(self) -> list[str]:
        failed = [row.record for row in self._rows if row.record.status == "failed"]
        findings = [f"{format_settings(record.settings)} {record.reason}" for record in failed[:MAX_FINDINGS]]
        if any(_PORT_IN_USE.search(record.reason) for record in failed):
            findings.append(
                "Trials that run together need different ports. Each has a free one in MASTER_PORT and as {port}. If "
                "the script insists on its own, add --at-once 1."
            )
        findings += list(dict.fromkeys(note for row in self._rows for note in row.record.notes))[:MAX_FINDINGS]
        remarks = Counter(remark for row in self._rows for remark in row.remarks)
        findings += [f"In {format_count(count, 'trial')}, {remark}" for remark, count in remarks.items()]
        if changes := [row.change for row in self._done if row.change is not None]:
            names = f" ({format_names(filter(None, changes))})" * any(changes)
            left_out = ", so the means and the verdict leave them out" * any(not x.is_comparable for x in self._done)
            findings.append(
                f"The code or its configuration has changed{names}: {format_count(len(changes), 'trial')} ran before "
                f"that{left_out}. Add --again to run the outdated trials anew."
            )
        if len({row.record.threads for row in self._done}) > 1:
            findings.append("The trials ran with different numbers of threads, which changes their rounding.")
        return [*findings, *self._check_spread(), *(self._describe_metrics() if self._done else ())]

    def _check_spread(self) -> Iterator[str]:
        """Yield a warning if no setting, or no seed, has changed any number."""
        values = {tuple(row.values.values()) for row in self._done}
        read = f" They have read {format_names(names)}." if (names := self._results.first_inputs) else ""
        if len(self._summary.groups) > 1 and len(self._done) > 1 and len(values) == 1 and set(*values) - {None}:
            yield (
                "All trials have identical values. Either the script ignores the settings, or all take a result or a "
                f"checkpoint of yours: move it away, and add --rerun all.{read}"
            )
            return
        moments = [x for group in self._summary.groups.values() for x in group.moments[:-1] if x.count > 1]
        if self._sweep.mean_over and moments and not any(x.squares for x in moments):
            yield (
                f"Trials that differ in {' and '.join(self._sweep.mean_over)} have identical values. Either the script "
                f"ignores that, or all resume from a checkpoint of yours: move it away, and add --rerun all.{read}"
            )

    def _describe_metrics(self) -> Iterator[str]:
        for metric in self._results.metrics:
            if source := self._results.sources.get(metric.name):
                yield f"{metric.name} is read from {'' if metric.file else 'lines like '}“{shorten(source)}”."
            else:
                place = f"a file {metric.file} of its own" if metric.file else "its output"
                epoch = " at its best epoch" * self._sweep.at_best_epoch
                yield f"No trial has a number for {metric.name}{epoch} in {place}."
        if not self._results.metrics:
            yield "To see a number that the script prints, repeat the command with --metric NAME."
        elif not self._sweep.objective and len(self._summary.groups) > 1:
            yield "To rank the settings, repeat the command with --maximize NAME or --minimize NAME."

    def _plot_curves(self, metric: TrialMetric) -> Chart | None:
        curves = {
            format_settings(ranked.settings): [
                metric.read_curve(self._folder.trials / row.name, row.record.settings)
                for row in ranked.rows[:MAX_CURVE_TRIALS]
                if row.counts
            ]
            for ranked in self._ranking.settings[:MAX_CHART_SERIES]
        }
        count = len(self._ranking.settings)
        choice = f"These are the {'best' if self._sweep.objective else 'first'} {len(curves)} of {count:,} settings."
        return plot_curves(metric.name, curves, choice * (count > len(curves)))

    def _write_page(self) -> None:
        from manyhands._internal.reports.html import PageFrame, render_page  # imports NumPy, which starts threads

        sweep, results = self._sweep, self._results
        has_means = bool(sweep.mean_over and self._compared)
        plotted = self._summary if has_means else self._summarize(results.names, self._rows[:MAX_PAGE_ROWS])
        found = [metric for metric in results.metrics if metric.name in results.sources]
        found.sort(key=lambda metric: metric.name != sweep.objective)
        columns = [results.metrics.index(metric) for metric in found] or [-1]
        charts = list(map(plotted.plot, columns)) if self._done else []
        if not has_means and len(self._rows) > MAX_PAGE_ROWS:
            charts = [dataclasses.replace(x, title=f"{x.title}, in the first {MAX_PAGE_ROWS:,} trials") for x in charts]
        curves = list(filter(None, map(self._plot_curves, found)))
        trials, *summary = self._format_tables(MAX_PAGE_ROWS)
        command = CodeBlock(shlex.join(["-m"] * sweep.is_module + list(sweep.words)), "Each trial runs")
        answer = [Sentences(self._ranking.explain(), lead=True)] * bool(sweep.objective)
        blocks = [
            Section("Summary", [*answer, Sentences(self._list_findings()), command], "summary"),
            *[Section("Means", summary, "means")] * bool(summary),
            *[Section("Plots", charts, "plots")] * bool(charts),
            *[Section("Curves", curves, "curves")] * bool(curves),
            Section("Trials", [trials], "trials"),
        ]
        frame = PageFrame(f"{sweep.words[0]}: a sweep", "manyhands sweep", sweep.words[0], self._count_trials())
        with files.open_atomic(self._folder.path / "report.html") as file:
            file.write(render_page(Document(blocks), frame).text)


def _format_best(row: TrialRow) -> str:
    if row.best is None:
        return MISSING_VALUE
    return f"{format_number(row.best.value, 5)} at {row.best.axis} {row.best.position:.10g}"
