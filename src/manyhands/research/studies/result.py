"""The result of a study: its rows, one summary per cell, and the findings."""

import dataclasses
import os
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console

from manyhands._internal.records import to_plain
from manyhands._internal.reports.document import Analysis, CodeBlock, Document, Element, Remark
from manyhands._internal.reports.formatting import format_count
from manyhands._internal.reports.table import Table
from manyhands._internal.reports.terminal import format_blocks, print_styled, render_text
from manyhands.research.studies.analysis.cell_summary import CellSummary, summarize
from manyhands.research.studies.grid import Study
from manyhands.research.studies.registry import analyses
from manyhands.research.studies.report.cell_table import build_cell_table, convert_listing
from manyhands.research.studies.runner import resolved_cells
from manyhands.research.studies.runner.budget import describe_skipped_runs
from manyhands.research.studies.store import REPORT_FILE, STUDY_FILE, Row

#: A terminal shows no table with more rows than this, about a screen.
MAX_TERMINAL_ROWS = 40


@dataclass(frozen=True)
class StudyResult:
    """The rows, cell summaries and analysis of a study, and the folder that stores them."""

    study: Study
    folder: Path
    rows: tuple[Row, ...]
    summary: tuple[CellSummary, ...]
    analysis: Analysis
    drawn: Table
    data_dir: str | os.PathLike[str] | None = None  # as it was given to the study

    @property
    def findings(self) -> tuple[str, ...]:
        """The study's findings as sentences: those of the summary, then the detailed notes."""
        return (*self.analysis.sentences, *self.analysis.notes)

    @property
    def verdicts(self) -> tuple[str, ...]:
        """Each claim that the study tests, as text with its outcome and the reason."""
        return tuple(format_blocks([verdict]) for verdict in self.analysis.verdicts)

    @property
    def tables(self) -> tuple[Table, ...]:
        """The analysis's own tables, or the table of all cells if it has none."""
        own = [convert_listing(listing) for listing in self.analysis.tables]
        if self.analysis.brief:
            own = [dataclasses.replace(shown, remarks=()) for shown in own]
        return tuple(own) or (self.drawn,)

    @property
    def table(self) -> str:
        """The tables as plain text, and the findings."""
        return format_blocks(
            [*(block for table in self.tables for block in (table, "")), *_build_findings(self)]
        ).rstrip()

    @property
    def report(self) -> Path:
        """The path of ``report.html``."""
        return self.folder / REPORT_FILE

    @property
    def exit_code(self) -> int:
        """The process exit code: 1 if a run failed, else 0 if anything was measured, else 2 (no plan is valid)."""
        if any(line.failures for line in self.summary):
            return 1
        return 0 if any(line.status == "done" for line in self.summary) else 2

    def show(self, console: Console) -> None:
        """Print the tables, the findings and the HTML report's path: styled on a terminal, else as plain text."""
        print_styled(build_document(self), console)

    def lines(self) -> list[str]:
        """Return what `show` prints, as lines."""
        return render_text(build_document(self)).splitlines()

    def as_dict(self) -> dict[str, Any]:
        """Return the result as JSON-compatible values."""
        return {
            "study": self.study.name,
            "folder": str(self.folder),
            "report": str(self.report),
            "findings": list(self.findings),
            "sentences": list(self.analysis.sentences),
            "verdicts": to_plain(list(self.analysis.verdicts)),
            "command": self.analysis.command,
            "left_out": self.analysis.left_out,
            "tables": to_plain(list(self.analysis.tables)),
            "charts": [chart.name for chart in self.analysis.charts],
            "cells": [_convert_line(line) for line in self.summary],
            "rows": [row.as_dict() for row in self.rows],
        }


def build_document(result: StudyResult) -> Document:
    """Build what the commands ``study`` and ``report`` print: tables, findings and the HTML report's path."""
    blocks: list[Element] = []
    for shown in result.tables:
        if len(shown.body) > MAX_TERMINAL_ROWS:
            text = f"{format_count(len(shown.body), 'row')}: the table is in the report."
            blocks.append(f"{shown.title}, {text}" if shown.title else text)
        else:
            blocks.append(shown)
        blocks.append("")
    blocks += _build_findings(result)
    if not result.analysis.brief:
        blocks.append("")
    return Document([*blocks, f"Report: {result.report}"], result.as_dict(), styled=True)


def _build_findings(result: StudyResult) -> list[Element]:
    analysis = result.analysis
    if analysis.brief:
        return list(analysis.brief)
    blocks: list[Element] = [*result.findings, *analysis.verdicts]
    if engines := sorted({line.engine for line in result.summary if line.engine}):
        blocks.append(f"Engine: {', '.join(engines)}.")
    if analysis.left_out:
        blocks += [analysis.left_out, Remark("To continue:", format_resume_command(result.folder, result.data_dir))]
    if analysis.command:
        blocks.append(CodeBlock(analysis.command, title="Recommended"))
    return blocks


def build_result(study: Study, folder: Path, rows: Iterable[Row]) -> StudyResult:
    """Summarize and analyze the run results that belong to ``study``; others in ``rows`` are ignored."""
    cells = {cell.id: cell for cell in study.cells()}
    own = tuple(row for row in rows if row.cell in cells and row.repeat <= cells[row.cell].repeats)
    summary = summarize(list(cells.values()), own)
    analysis = analyses.load(study.analysis)(study, own, summary)
    trained = [line for line in summary if line.cell.measure == "train"]
    analysis = dataclasses.replace(
        analysis,
        charts=(*analysis.charts, *resolved_cells.plot_predictions(trained)),
        notes=(*analysis.notes, *resolved_cells.describe_predictions(trained)),
        left_out=describe_skipped_runs(study, own),
    )
    return StudyResult(study, folder, own, summary, analysis, build_cell_table(summary))


def format_resume_command(folder: Path, data_dir: str | os.PathLike[str] | None = None) -> str:
    """Format the shell command that resumes the study in ``folder``."""
    data = [] if data_dir is None else ["--data-dir", os.fspath(data_dir)]
    return shlex.join(["manyhands", "study", str(folder / STUDY_FILE), "--out", str(folder), *data])


def _convert_line(line: CellSummary) -> dict[str, Any]:
    return {
        "cell": line.cell.id,
        "measure": line.cell.measure,
        "status": line.status,
        "reason": line.reason,
        "strategy": line.strategy,
        "workers": line.workers,
        "threads": line.threads,
        "transport": line.transport,
        "engine": line.engine,
        "oversubscribed": line.oversubscribed,
        "repeats": line.repeats,
        "failures": line.failures,
        "step_s": to_plain(line.step_s),
        "predicted_step_s": line.predicted_step_s,
        "prediction_error": line.prediction_error,
        "prediction_off": line.prediction_off,
        "unpredicted": line.unpredicted,
        "simulated_on": line.simulated_on,
        "step_parts_s": to_plain(line.parts_s),
        "samples_per_s": line.samples_per_s,
        "speed_up": line.speed_up,
        "speed_up_against": line.base.cell.id if line.base else None,
        "efficiency": line.efficiency,
        "test_accuracy": line.accuracy,
        "metrics": dict(line.metrics),
        "sent_B_per_step": line.sent_B_per_step,
        "sent_B_per_sample": line.sent_B_per_sample,
        "wait_s": line.wait_s,
        "staleness_mean": line.staleness_mean,
        "staleness_max": line.staleness_max,
    }
