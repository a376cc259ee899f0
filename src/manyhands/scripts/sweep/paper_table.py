"""The table for a paper, as Markdown, LaTeX and CSV: a row for each setting, and columns for each contest."""

import contextlib
import itertools
import json
import math
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from manyhands._internal import files
from manyhands._internal.reports.csv import escape_surrogates, format_csv
from manyhands._internal.reports.formatting import MISSING_VALUE
from manyhands._internal.reports.table import Table
from manyhands.errors import escape_controls
from manyhands.scripts.sweep.metrics import TrialMetric
from manyhands.scripts.sweep.publication import hash_content
from manyhands.scripts.sweep.ranking import RankedSetting, SweepRanking
from manyhands.scripts.sweep.results import restore_negative
from manyhands.scripts.sweep.settings import format_settings
from manyhands.scripts.sweep.standings import RANK_RULE, SweepContest, SweepStandings, identify
from manyhands.scripts.sweep.summary import MetricMoments, choose_mean_format
from manyhands.scripts.sweep.sweep import ScriptSweep

_CHECKSUMS_FILE = ".manyhands-tables.json"
#: Braces also keep a row's first sign from becoming an argument of the line break before it.
_LATEX = str.maketrans(
    {sign: f"\\{sign}" for sign in "&%$#_{}"}
    | {sign: f"{{{sign}}}" for sign in "[]*"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "`": r"\textasciigrave{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", "'": r"\textquotesingle{}", '"': r'\texttt{"}'}
    | {"±": r"$\pm$", "−": "$-$", MISSING_VALUE: r"\textendash{}", "†": r"$^\dagger$"}
)


class PaperCell(NamedTuple):
    """A winner ``is_apart`` if the seeds tell it from the runner-up."""

    text: str
    is_winner: bool = False
    is_apart: bool = False

    def format_plain(self) -> str:
        """Format it for a place without bold type."""
        return self.text + " *" * self.is_winner + "†" * self.is_apart

    def format_markdown(self) -> str:
        """Format it so that no sign of its text is markup."""
        text = re.sub(r"[\\`*_\[\]<>|~$&]", r"\\\g<0>", _flatten(self.text))
        return (f"**{text}**" if self.is_winner else text) + "†" * self.is_apart

    def format_latex(self) -> str:
        """Format it so that no sign of its text is a command, and two hyphens make no dash."""
        text = re.sub(r"([-,])(?=\1)", r"\1{}", _flatten(self.text).translate(_LATEX))
        return (rf"\textbf{{{text}}}" if self.is_winner else text) + "†".translate(_LATEX) * self.is_apart


class PaperTable:
    """The settings are in the order of their mean ranks, or else of the only ranking."""

    def __init__(self, sweep: ScriptSweep, standings: SweepStandings, metrics: Sequence[TrialMetric]) -> None:
        self._sweep = sweep
        self._standings = standings
        self._names = standings.compared or ["script"]
        contests = standings.contests
        if not (sweep.per or standings.compared):  # the verdict is on single seeds, but a paper wants their mean
            ranking = SweepRanking(sweep, standings.names, contests[0].rows, always_averaged=True)
            contests = [contests[0]._replace(ranking=ranking)]
        self._contenders = list(standings.mean_ranks or standings.contenders)
        if not sweep.per:
            self._contenders = list(map(identify, contests[0].ranking.settings))
        self._metrics = sorted((metric.name for metric in metrics), key=lambda name: name != sweep.objective)
        #: The name of each contest.
        self._groups = [self._name(contest) for contest in contests]
        columns = [self._make_column(contest, name) for contest in contests for name in self._metrics]
        self._head = [*self._names, *(self._title(group, name) for group in self._groups for name in self._metrics)]
        if ranks := standings.mean_ranks:
            lowest = min(ranks.values())
            columns.append([PaperCell(f"{rank:.2f}", rank == lowest) for rank in ranks.values()])
            self._head.append("mean rank")
        self._body = [
            [*map(PaperCell, contender or sweep.words[:1]), *cells]
            for contender, *cells in zip(self._contenders, *columns, strict=True)
        ]

    def _name(self, contest: SweepContest) -> str:
        values = list(contest.settings.values())
        return values[0] if len(values) == 1 and values[0][:1].isalpha() else format_settings(contest.settings)

    def _title(self, group: str, metric: str) -> str:
        return f"{group}: {metric}" if group and len(self._metrics) > 1 else group or metric

    def _make_column(self, contest: SweepContest, metric: str) -> list[PaperCell]:
        settings = {identify(x): x for x in contest.ranking.settings}
        moments = {contender: _average(setting, metric) for contender, setting in settings.items()}
        format_value = choose_mean_format(list(moments.values()))
        is_judged = metric == self._sweep.objective and len(self._contenders) > 1
        winners = set(contest.ranking.list_winners()) if is_judged else set()
        cells = {}
        for contender, setting in settings.items():
            if not (own := moments[contender]).count:
                text = "failed" if any(row.record.status == "failed" for row in setting.rows) else MISSING_VALUE
            else:
                text = own.format(own.count, format_value) if math.isfinite(own.mean) else "diverged"
                text += f" ({own.count} of {len(setting.rows)})" * (own.count < len(setting.rows))
            is_winner = setting in winners
            cells[contender] = PaperCell(text, is_winner, is_winner and bool(contest.ranking.are_apart))
        return [cells.get(contender, PaperCell(MISSING_VALUE)) for contender in self._contenders]

    def _explain(self, mark: str) -> str:
        sweep, cells = self._sweep, [cell for row in self._body for cell in row[len(self._names) :]]
        repeats = " and ".join(sweep.mean_over)
        best_epoch = f" at the epoch of the best {sweep.objective}" * sweep.at_best_epoch
        spread = f", as mean ± standard deviation over {repeats}" * bool(repeats)
        sentences = [f"Values of {', '.join(self._metrics)}{best_epoch}{spread}."]
        if any(cell.is_winner for cell in cells):
            paired = f", where two settings are compared on the {repeats} values that both have" * bool(repeats)
            sentences.append(
                f"{mark} marks the {'highest' if sweep.is_maximized else 'lowest'} {sweep.objective}{paired}."
            )
        if any(cell.is_apart for cell in cells):
            sentences.append("† marks a lead over the runner-up whose paired 95 % interval excludes zero.")
        if any(cell.text.endswith(")") for cell in cells):
            sentences.append("Parentheses count the trials that have a value.")
        if self._standings.mean_ranks:
            sentences += [RANK_RULE, *self._standings.list_gaps()]
        if not self._standings.has_ended:
            sentences.append("The sweep has not ended.")
        if sweep.search and not self._standings.is_confirmed:
            sentences.append("A search has chosen these settings by these values, which are therefore too good.")
        return " ".join(sentences)

    def format_tables(self, max_rows: int) -> list[Table]:
        """Format the first rows for the page, where each metric has its own table. The first has the mean ranks."""
        first, span = len(self._names), len(self._metrics)
        end = first + span * len(self._groups)
        remarks = (self._explain("*"), *[f"table.csv has all {len(self._body):,} rows."] * (len(self._body) > max_rows))
        tables = []
        for index, metric in enumerate(self._metrics):
            last = [] if index else list(range(end, len(self._head)))
            columns = [*range(first), *range(first + index, end, span), *last]
            head = [*self._names, *self._groups, *(self._head[column] for column in last)]
            body = [[row[column].format_plain() for column in columns] for row in self._body[:max_rows]]
            tables.append(Table(head, body, frozenset(range(first)), () if index else remarks, metric))
        return tables

    def format_files(self) -> dict[str, str]:
        """Return the text of each format, by its suffix."""
        rows = ([restore_negative(cell.format_plain()) for cell in row] for row in self._body)
        return {".md": self._format_markdown(), ".tex": self._format_latex(), ".csv": format_csv(self._head, rows)}

    def _format_markdown(self) -> str:
        head, *body = ([cell.format_markdown() for cell in row] for row in (map(PaperCell, self._head), *self._body))
        rule = [":--" if index < len(self._names) else "--:" for index in range(len(head))]
        lines = [f"| {' | '.join(row)} |" for row in (head, rule, *body)]
        return "\n".join([*lines, "", PaperCell(self._explain("Bold")).format_markdown(), ""])

    def _format_latex(self) -> str:
        first, span = len(self._names), len(self._metrics)
        lines = [
            r"% Needs \usepackage{booktabs}. For the caption:",
            f"% {PaperCell(self._explain('Bold')).format_latex()}",
            rf"\begin{{tabular}}{{{'l' * first}{'r' * (len(self._head) - first)}}}",
            r"\toprule",
        ]
        head = list(self._head)
        if self._sweep.per and span > 1:
            groups = [rf"\multicolumn{{{span}}}{{c}}{{{PaperCell(x).format_latex()}}}" for x in self._groups]
            starts = range(first + 1, first + 1 + span * len(groups), span)
            lines.append(_join_latex([*[""] * first, *groups]))
            lines.append(" ".join(rf"\cmidrule(lr){{{start}-{start + span - 1}}}" for start in starts))
            head[first : first + span * len(groups)] = self._metrics * len(groups)
        lines += [_join_latex([PaperCell(title).format_latex() for title in head]), r"\midrule"]
        lines += [_join_latex([cell.format_latex() for cell in row]) for row in self._body]
        return "\n".join([*lines, r"\bottomrule", r"\end{tabular}", ""])


def store_tables(folder: Path, texts: Mapping[str, str]) -> list[str]:
    """Replace the tables of the last report by these, and return their names.

    People edit such tables, and keep their own beside the results. Those stay, and ours takes the next free name.
    """
    earlier: dict[str, str] = {}
    with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
        earlier = dict(json.loads((folder / _CHECKSUMS_FILE).read_bytes()))
    own = {x.name for x in folder.glob("table*") if x.is_file() and earlier.get(x.name) == hash_content(str(x))}
    checksums = {}
    for suffix, text in texts.items():
        names = (f"table{f'-{n}' * (n > 1)}{suffix}" for n in itertools.count(1))
        name = next(x for x in names if x in own or not os.path.lexists(folder / x))
        with files.open_atomic(folder / name) as file:
            file.write(escape_surrogates(text))
        checksums[name] = hash_content(str(folder / name))
    for name in own - checksums.keys():
        (folder / name).unlink(missing_ok=True)
    if checksums != earlier:
        with files.open_atomic(folder / _CHECKSUMS_FILE) as file:
            json.dump(checksums, file)
    return list(checksums)


def _average(setting: RankedSetting, metric: str) -> MetricMoments:
    moments = MetricMoments()
    for row in setting.rows:
        if row.counts and (value := row.values[metric]) is not None:
            moments.add(value)
    return moments


def _flatten(text: str) -> str:
    return re.sub(r"\s", " ", escape_controls(text))


def _join_latex(cells: Sequence[str]) -> str:
    return " & ".join(cells) + r" \\"
