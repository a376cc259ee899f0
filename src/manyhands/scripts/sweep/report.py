"""Presents the results of a sweep, in the terminal and as a page."""

import dataclasses
import json
import re
import shlex
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from manyhands._internal import files
from manyhands._internal.reports.document import Chart, CodeBlock, Definitions, Document, Element, Section, Sentences
from manyhands._internal.reports.formatting import MISSING_VALUE, choose_column_format, format_count
from manyhands._internal.reports.table import Table
from manyhands.errors import shorten
from manyhands.launch.hosts.files.names import format_names
from manyhands.scripts.sweep.folder import SweepFolder
from manyhands.scripts.sweep.live import SweepSnapshot
from manyhands.scripts.sweep.metrics import TrialMetric
from manyhands.scripts.sweep.paper_table import PaperTable, store_tables
from manyhands.scripts.sweep.ranking import rank_value
from manyhands.scripts.sweep.results import SweepResults, TrialRow
from manyhands.scripts.sweep.settings import format_settings
from manyhands.scripts.sweep.standings import SweepStandings
from manyhands.scripts.sweep.summary import MAX_CHART_SERIES, SweepSummary, plot_curves
from manyhands.scripts.sweep.sweep import ScriptSweep

MAX_TERMINAL_ROWS, MAX_PAGE_ROWS, MAX_FINDINGS = 50, 1000, 5
#: The most trials of which a curve is the mean.
MAX_CURVE_TRIALS = 20
#: With more values of ``--per``, they share one chart.
MAX_CONTEST_CHARTS = 8
_PORT_IN_USE = re.compile(r"(?i)EADDRINUSE|address already in use")
_DATA_SET = re.compile(r"(?i)(.*[_.-])?(data.?set|data|benchmark|corpus|task|env|horizon)([_.-]?(name|id|path|dir))?")
PAGE_FILE = "report.html"
#: How often a browser loads the page of a running sweep.
RELOAD_EVERY_S = 10


class SweepReport:
    """All trials of the folder, sorted by the objective or else by their settings.

    With a ``live`` snapshot it also says whether the sweep goes on, and shows the trials that run.
    """

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder, live: SweepSnapshot | None = None) -> None:
        self._sweep = sweep
        self._folder = folder
        self._live = live if live and not live.is_over else None
        self._remarks = live.remarks if live else ()
        self._results = results = SweepResults(sweep, folder, live.reader if live else None)
        #: Whether the trials that the command asks for are done.
        self.is_complete = results.is_complete
        self._rows = results.sort_by_settings()
        self._standings = standings = SweepStandings(sweep, results.names, self._rows, is_final=self._live is None)
        self._compared = [name for name in results.names if name not in sweep.mean_over]
        self._paper_table = PaperTable(sweep, standings, results.metrics) if sweep.objective else None
        if sweep.objective:
            parts = {key: n for n, key in enumerate(dict.fromkeys(map(self._get_part, self._rows)))}
            results.rows = self._rows = sorted(
                self._rows,
                key=lambda x: (
                    parts[self._get_part(x)],
                    not x.is_comparable,
                    x.record.status == "stopped",
                    rank_value(sweep, x.values[sweep.objective]),
                ),
            )
        self._done = [row for row in self._rows if row.record.status == "done"]
        ranked = [row for contest in standings.contests for x in contest.ranking.settings for row in x.rows]
        self._summary = self._summarize(self._compared, ranked)

    def _get_part(self, row: TrialRow) -> tuple[str, ...]:
        return tuple(row.record.settings[name] for name in self._sweep.per)

    def _summarize(self, names: Sequence[str], rows: Sequence[TrialRow]) -> SweepSummary:
        summary = SweepSummary(names, [metric.name for metric in self._results.metrics])
        for row in rows:
            summary.add(row.record.settings, [*row.values.values(), row.record.seconds] * row.counts)
        return summary

    def write(self, *, with_data: bool = False) -> Document:
        """Write the results, the paper's table and the page; return the terminal's text."""
        # Without an objective the files keep the order of the command line, on which programs may rely.
        stored = self._summary if self._sweep.objective else self._summarize(self._compared, self._results.rows)
        self._results.write(stored if self._sweep.mean_over else None, self._standings.as_dict())
        written = store_tables(self._folder.path, self._paper_table.format_files() if self._paper_table else {})
        self.store_page(self.render_page())
        blocks: list[Element] = [*self._standings.explain(MAX_TERMINAL_ROWS), *[""] * bool(self._sweep.objective)]
        tables = [self._standings.format_ranks(MAX_TERMINAL_ROWS), *self._format_tables(MAX_TERMINAL_ROWS)]
        blocks += [x for table in tables if table for x in (table, "")]
        blocks += [self._count_trials(), *self._remarks, *self._list_findings()]
        paper = f"the paper's {', '.join(written)}, " * bool(written)
        blocks.append(
            f"{self._folder.shown} has report.html, results.csv, {paper}and each trial's output and files in trials/."
        )
        data = json.loads((self._folder.path / "results.json").read_bytes()) if with_data else {}
        return Document(blocks, data, styled=True)

    def _format_tables(self, max_rows: int) -> list[Table]:
        names, rows = self._results.names, self._rows[:max_rows]
        has_best = any(row.best for row in rows)
        formats = {x: choose_column_format((row.values[x] for row in rows), digits=5) for x in rows[0].values}
        format_best = choose_column_format((row.best.value for row in rows if row.best), digits=5)
        format_time = choose_column_format((row.record.seconds for row in rows), digits=3)
        running = {trial.name for trial in self._live.running} if self._live else set()
        body = []
        for row in rows:
            record, peak = row.record, row.best
            cells = [formats[name](value) for name, value in row.values.items()]
            if has_best:
                cells.append(
                    f"{format_best(peak.value)} at {peak.axis} {peak.position:.10g}" if peak else MISSING_VALUE
                )
            cells.append(MISSING_VALUE if record.seconds is None else f"{format_time(record.seconds)} s")
            cells.append(MISSING_VALUE if record.peak_memory_B is None else f"{record.peak_memory_B / 1e6:,.0f} MB")
            status = "running" if row.name in running else record.status if row.change is None else "outdated"
            body.append([*record.settings.values(), status, *cells])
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
        is_repeated = not self._sweep.search or any(x.trials > 1 for x in self._summary.groups.values())
        return (
            [trials, self._summary.format_table(title, max_rows)] if self._sweep.mean_over and is_repeated else [trials]
        )

    def _count_trials(self) -> str:
        if self._live:
            return f"{format_count(self._live.total, 'trial')}: {self._live.format_progress()}."
        statuses = Counter(row.record.status for row in self._rows)
        counts = ", ".join(f"{count:,} {status}" for status, count in sorted(statuses.items()))
        earlier = len(self._rows) - self._sweep.grid.size
        text = f"{format_count(len(self._rows), 'trial')}: {counts}."
        text += f" The tables include {format_count(earlier, 'trial')} of earlier commands." * bool(earlier)
        return text + " The same sweep command runs those that are not done." * (
            not (self.is_complete or self._remarks)
        )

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
        if resumed := sum(bool(row.record.resumes) for row in self._rows):
            findings.append(
                f"{format_count(resumed, 'trial')} went on from the files of an interrupted attempt. If the script "
                "takes such files for a finished training, use --rerun."
            )
        if len({row.record.threads for row in self._done}) > 1:
            findings.append("The trials ran with different numbers of threads, which changes their rounding.")
        return [*findings, *self._check_spread(), *(self._describe_metrics() if self._done else ())]

    def _check_spread(self) -> Iterator[str]:
        """Yield a warning if no setting, or no seed, has changed any number."""
        values = {tuple(row.values.values()) for row in self._done}
        read = f" They have read {format_names(names)}." if (names := self._results.reader.first_inputs) else ""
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
            if source := self._results.reader.sources.get(metric.name):
                yield f"{metric.name} is read from {'' if metric.file else 'lines like '}“{shorten(source)}”."
            else:
                place = f"a file {metric.file} of its own" if metric.file else "its output"
                epoch = " at its best epoch" * self._sweep.at_best_epoch
                yield f"No trial has a number for {metric.name}{epoch} in {place}."
        if not self._results.metrics:
            yield "To see a number that the script prints, repeat the command with --metric NAME."
        elif not self._sweep.objective and len(self._summary.groups) > 1:
            yield "To rank the settings, repeat the command with --maximize NAME or --minimize NAME."
        elif self._sweep.objective and not self._sweep.per:
            varied = [x for x in self._compared if len({row.record.settings[x] for row in self._rows}) > 1]
            if (names := list(filter(_DATA_SET.fullmatch, varied))) and names != varied:
                yield (
                    f"The ranking compares values across {' and '.join(names)}. For a best setting on each, repeat the "
                    f"command with --per {','.join(names)}."
                )

    def _plot_curves(self, metric: TrialMetric) -> Chart | None:
        contests, places = self._standings.contests, self._results.reader.places
        settings = [(contest.settings, x) for contest in contests for x in contest.ranking.settings]
        kind = "best" if self._sweep.objective else "first"
        if (count := len(settings)) > MAX_CHART_SERIES and len(contests) > 1:
            settings = [(contest.settings, contest.ranking.settings[0]) for contest in contests]
            settings = [(part, x) for part, x in settings if x.values]
            kind = "leading"
        curves = {
            format_settings({**part, **ranked.settings}): [
                metric.read_curve(Path(places[row.name]), row.record.settings)
                for row in ranked.rows[:MAX_CURVE_TRIALS]
                if row.counts
            ]
            for part, ranked in settings[:MAX_CHART_SERIES]
        }
        choice = f"These are the {kind} {len(curves)} of {count:,} settings"
        choice += f", one for each {' and '.join(self._sweep.per)}." if kind == "leading" else "."
        return plot_curves(metric.name, curves, choice * (count > len(curves)))

    def _plot_settings(self, columns: Sequence[int]) -> list[Chart]:
        if space := self._sweep.search:
            candidates = self._summarize(self._compared, self._done)  # the summary may have only the leaders
            return [chart for column in columns for chart in candidates.plot_search(column, space)]
        has_means = bool(self._sweep.mean_over and self._compared)
        plotted = self._summary if has_means else self._summarize(self._results.names, self._rows[:MAX_PAGE_ROWS])
        charts = list(map(plotted.plot, columns))
        if not has_means and len(self._rows) > MAX_PAGE_ROWS:
            charts = [dataclasses.replace(x, title=f"{x.title}, in the first {MAX_PAGE_ROWS:,} trials") for x in charts]
        if self._standings.mean_ranks and columns != [-1] and len(self._standings.contests) <= MAX_CONTEST_CHARTS:
            charts[:1] = self._plot_contests(columns[0])
        return charts

    def _plot_contests(self, column: int) -> Iterator[Chart]:
        """Yield a chart for each contest, since on one scale the differences between those would hide all others."""
        for contest in (x for x in self._standings.contests if x.ranking.settings[0].values):
            chart = self._summarize(self._standings.compared, contest.rows).plot(column)
            yield dataclasses.replace(chart, title=f"{chart.title}, for {format_settings(contest.settings)}")

    def store_page(self, text: str) -> None:
        """Replace ``report.html``."""
        with files.open_atomic(self._folder.path / PAGE_FILE) as file:
            file.write(text)

    def render_page(self) -> str:
        """Return the text of ``report.html``, which reloads itself if a command runs the sweep."""
        from manyhands._internal.reports.html import PageFrame, render_page  # imports NumPy, which starts threads

        sweep, results = self._sweep, self._results
        found = [metric for metric in results.metrics if metric.name in results.reader.sources]
        found.sort(key=lambda metric: metric.name != sweep.objective)
        columns = [results.metrics.index(metric) for metric in found] or [-1]
        charts = self._plot_settings(columns) if self._done else []
        curves = list(filter(None, map(self._plot_curves, found)))
        trials, *summary = self._format_tables(MAX_PAGE_ROWS)
        command = CodeBlock(shlex.join(["-m"] * sweep.is_module + list(sweep.words)), "Each trial runs")
        live, verdicts = self._live, self._standings.list_verdicts(MAX_PAGE_ROWS)
        answer: list[Element] = [Sentences(self._standings.conclude(), lead=True)] * bool(sweep.objective)
        findings = [*self._remarks, *self._list_findings()]
        running = [live.format_running(MAX_PAGE_ROWS)] if live and live.running else []
        paper = self._paper_table.format_tables(MAX_PAGE_ROWS) if self._paper_table and sweep.per else []
        blocks = [
            Section("Summary", [*answer, Sentences(findings), command], "summary"),
            *[Section("Running", running, "running")] * bool(running),
            *[Section(f"By {' and '.join(sweep.per)}", [Definitions(verdicts), *paper], "per")] * bool(paper),
            *[Section("Means", summary, "means")] * bool(summary),
            *[Section("Plots", charts, "plots")] * bool(charts),
            *[Section("Curves", curves, "curves")] * bool(curves),
            Section("Trials", [trials], "trials"),
        ]
        subtitle = self._count_trials() + time.strftime(" As of %Y-%m-%d %H:%M:%S.") * bool(live)
        reload_s = RELOAD_EVERY_S if live and live.state == "running" else 0
        frame = PageFrame(f"{sweep.words[0]}: a sweep", "manyhands sweep", sweep.words[0], subtitle, reload_s=reload_s)
        return render_page(Document(blocks), frame).text
