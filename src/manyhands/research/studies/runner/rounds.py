"""Runs a study in rounds: every cell once, then every cell again, until each has its repeats.

Rounds help on a noisy host: a disturbance of a minute then hits one repeat of every cell rather than every repeat of
one, and ratios within a round hardly change. A cell that is rejected or fails becomes a row with the reason and does
not stop the others. A run that other work disturbed is repeated once, and marked if that was no better
(`manyhands.research.studies.runner.machine_noise`).
"""

import contextlib
import dataclasses
import logging
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from rich.console import Console

from manyhands import api
from manyhands._internal.grouping import group_pairs
from manyhands._internal.host.cpus import get_processor_name
from manyhands.errors import BadInput
from manyhands.launch import environment
from manyhands.research.studies.grid import Cell, Study, Value
from manyhands.research.studies.lookup import find_study
from manyhands.research.studies.report.writing import estimate_report_s, write_page
from manyhands.research.studies.result import StudyResult, build_result, format_resume_command
from manyhands.research.studies.runner import simulated_cells
from manyhands.research.studies.runner.budget import OutOfTime, StudyBudget
from manyhands.research.studies.runner.machine_noise import NoiseMonitor, count_monitored_cores
from manyhands.research.studies.runner.progress import StudyProgress
from manyhands.research.studies.runner.resolved_cells import (
    ResolvedCell,
    format_cell_names,
    get_stored_predictions,
    predict_step,
    resolve_cell,
)
from manyhands.research.studies.runner.single_run import CellRunner
from manyhands.research.studies.store import Row, RowStore, find_finished_runs
from manyhands.tasks.data.user_files.reader import check_description, record_digest
from manyhands.tasks.data.user_files.spec import parse_file_spec
from manyhands.training.task import Task

log = logging.getLogger(__name__)

#: The default folder of studies; each start gets a folder in it.
DEFAULT_OUTPUT_DIR = "studies-out"


def run(
    name_or_file: str | os.PathLike[str] | Study | None = None,
    *,
    out: str | os.PathLike[str] | None = None,
    workers: int | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    repeats: int | None = None,
    quick: bool = False,
    task: Mapping[str, Value] | None = None,
    again: bool = False,
    console: Console | None = None,
    predict: bool = True,
    simulate: str | None = None,
    cluster: str | os.PathLike[str] | None = None,
    trace: bool = False,
    budget_s: float | None = None,
    spent_s: float = 0.0,
) -> StudyResult:
    """Run every plan of a study, and keep rows and report in a folder.

        result = manyhands.studies.run("default", out="studies-out/first")
        result.table, result.findings, result.report

    - ``name_or_file``: a built-in study, a TOML file or a `Study`; default: the study ``default``.
    - ``out``: the folder. If it has rows, the study continues: finished runs are not repeated.
    - ``again``: run everything again; a new row replaces the old one unless it failed.
    - ``workers``: the largest number of workers.
    - ``repeats``: replaces the study's own number; a grid that sets its own keeps that.
    - ``quick``: the short form of a built-in study, with a budget of 60 s.
    - ``task``: replaces the study's ``[task]``, key by key.
    - ``console``: gets a progress bar, or a line for each run if it is no terminal.
    - ``predict``: predict each plan's step before it runs (`resolved_cells`).
    - ``simulate``: e.g. ``"2..1024"``: also simulate these numbers of workers on ``cluster`` (`simulated_cells`).
    - ``trace``: write ``trace.json`` into each run's folder.
    - ``budget_s``: end in this time, with fewer cells if necessary (`budget`); ``spent_s`` of it are already used.

    Ctrl-C writes a report of the rows so far and passes through. Raises `BadInput` if the study cannot be read or its
    folder cannot be written.
    """
    began = time.monotonic() - spent_s
    study = find_study(
        name_or_file,
        workers=workers,
        repeats=repeats,
        quick=quick,
        task=task,
        simulate=simulate,
        cluster=cluster,
        budget_s=budget_s,
        data_dir=data_dir,
    )
    if trace and study.keep != "runs":
        raise BadInput(
            f'trace for study {study.name}: a trace is a file in the folder of its run, and keep = "{study.keep}" '
            'keeps none. Set keep = "runs" in [study], or trace one plan: manyhands train --trace FILE.json.'
        )
    launched = environment.detect_launcher()
    if launched is not None and launched.size > 1:
        raise BadInput(
            f"a study cannot run under {launched.launcher}: it starts the workers of each plan itself. Run it without "
            "a launcher; `manyhands train` can run under one."
        )
    folder = _choose_folder(study, out)
    if (file := parse_file_spec(study.task.get("data"))) is not None:
        check_description(folder, "study")
    with RowStore(folder, study) as rows:
        if file is not None:
            record_digest(folder, file[0], must_match=bool(rows.all()) and not again)
        try:
            with _deduplicate_logs():
                _run_cells(
                    rows,
                    CellRunner(study, folder, data_dir, trace),
                    again=again,
                    console=console,
                    predicts=predict,
                    began=began,
                )
            for row in simulated_cells.simulate_rows(study, rows.all(), data_dir=data_dir):
                rows.add(row)
        except KeyboardInterrupt:
            write_page(build_result(study, folder, rows.all()))
            log.warning(
                "the rows so far are kept in %s. To continue: %s", folder, format_resume_command(folder, data_dir)
            )
            raise
        result = dataclasses.replace(build_result(study, folder, rows.all()), data_dir=data_dir)
        write_page(result)
    return result


class RoundLimiter:
    """Enforces a study's time limit per round, in which every configuration is run once.

    The first round always runs, and later ones only if they would end in time.

    A round is expected to take as long as the longest so far. Rounds always finish: all cells are measured
    equally often.
    """

    def __init__(self, limit_s: float | None, clock: Callable[[], float] = time.monotonic) -> None:
        self._limit_s, self._clock = limit_s, clock
        self._began = self._round_began = clock()
        self._repeat: int | None = None
        self._longest_s = 0.0

    def may_run(self, repeat: int) -> bool:
        """Return whether a run of round ``repeat`` may start; call this before each run."""
        if repeat == self._repeat:
            return True
        now = self._clock()
        if self._repeat is not None:
            self._longest_s = max(self._longest_s, now - self._round_began)
            if self._limit_s is not None and now - self._began + self._longest_s > self._limit_s:
                return False
        self._repeat, self._round_began = repeat, now
        return True


def iter_runs(cells: Sequence[Cell]) -> Iterator[tuple[int, Cell]]:
    """Yield (repeat, cell) pairs in execution order: every cell once, then again those with more repeats."""
    most = max((cell.repeats for cell in cells), default=0)
    return ((repeat, cell) for repeat in range(1, most + 1) for cell in cells if repeat <= cell.repeats)


def _run_cells(
    rows: RowStore, runner: CellRunner, *, again: bool, console: Console | None, predicts: bool, began: float
) -> None:
    """Validate a study's cells, then predict the step time of and run those that are valid and not yet finished."""
    cells = [cell for cell in runner.study.cells() if cell.measure != "simulate"]
    decided = {cell.id: resolve_cell(cell, data_dir=runner.data_dir) for cell in cells}
    if refused := [runner.train(plan, 1) for plan in decided.values() if plan.refused]:
        rows.add(*refused)
    plan_names = format_cell_names(list(decided.values()))
    earlier_rows = [] if again else [row for row in rows.all() if row.cell in decided]
    measured, done = rows.done(), find_finished_runs(earlier_rows, cells)
    runs = iter_runs([cell for cell in cells if not decided[cell.id].refused])
    remaining = [(repeat, cell) for repeat, cell in runs if (cell.id, repeat) not in done]
    if not remaining:
        return
    predicted = get_stored_predictions(cells, earlier_rows) if predicts else {}
    data_before = group_pairs((_get_data_name(row), row.measurement.data) for row in earlier_rows if row.measurement)
    calibration_key = f"calibration loop on {count_monitored_cores()} cores of {get_processor_name()}, s"
    calibration = NoiseMonitor(quickest_s=rows.load_value(calibration_key))
    budget_s = runner.study.budget_s
    rounds = RoundLimiter(None if budget_s else runner.study.limit_s)
    left_s = None
    if budget_s is not None:
        left_s = budget_s - min(estimate_report_s(runner.study.analysis), budget_s / 3) - (time.monotonic() - began)
    budget = StudyBudget(left_s)
    with StudyProgress([cell.id for _, cell in remaining], console, left_s) as progress:
        for repeat, cell in budget.runs(remaining) if budget_s else remaining:
            if not rounds.may_run(repeat):
                log.warning(
                    "repeat %d would end after the study's limit of %g s and is left out. To measure it too: %s",
                    repeat,
                    runner.study.limit_s,
                    format_resume_command(rows.folder, runner.data_dir),
                )
                break
            run_name = f"{plan_names[cell.id]}, repeat {repeat}"
            progress.begin_run(run_name)
            planned = runner.with_data(decided[cell.id])
            if predicts and cell.measure == "train" and cell.timed and cell.plan_key not in predicted:
                predicted[cell.plan_key] = _predict_within_budget(planned, runner, budget)
            try:
                row = runner.run(planned, repeat, calibration, budget)
            except OutOfTime:
                log.warning("%s was stopped: it took too much of the study's budget.", run_name)
                continue
            row = dataclasses.replace(row, **predicted.get(cell.plan_key, {}))
            _check_data(row, data_before.get(_get_data_name(row), ()), rows.folder)
            rows.add(row)
            rows.store_value(calibration_key, calibration.quickest_s)
            progress.end_run(run_name, row)
            if row.status != "done" and (row.cell, row.repeat) in measured:
                log.warning("%s %s, and its earlier measurement is kept: %s", run_name, row.status, row.reason)


def _predict_within_budget(planned: ResolvedCell, runner: CellRunner, budget: StudyBudget) -> dict[str, Any]:
    if not budget.allows_extra("prediction", budget.expected_s(planned.cell)):
        return {"unpredicted": "the study's budget had no time for it"}
    with budget.extra("prediction"):
        return predict_step(planned, data_dir=runner.data_dir)


def _get_data_name(row: Row) -> str:
    return str(row.task.get("data", Task().data))


def _check_data(row: Row, data_before: Sequence[str], folder: Path) -> None:
    """Raise if a run loaded other data than earlier runs with the same setting: ``auto`` may be MNIST or digits."""
    if row.measurement is not None and (others := sorted(set(data_before) - {row.measurement.data})):
        raise BadInput(
            f"data={_get_data_name(row)} is {row.measurement.data} now, but the rows in {folder} were measured on "
            f"{' and '.join(others)}, so they cannot be compared. Give the folder of {others[0]} (--data-dir), repeat "
            "all runs (--again), or choose another folder with out= (--out)."
        )


def _choose_folder(study: Study, out: str | os.PathLike[str] | None) -> Path:
    """Return ``out``, or else a new timestamped folder, so that rows of an earlier invocation are not reused."""
    if out is not None:
        return Path(out)
    name = re.sub(r"[^A-Za-z0-9_.-]+", "-", study.name).strip("-.") or "study"
    return Path(DEFAULT_OUTPUT_DIR) / f"{name}-{datetime.now().strftime('%Y%m%d-%H%M%S')}"


@contextlib.contextmanager
def _deduplicate_logs() -> Iterator[None]:
    """Log each note that `api.train` makes about a plan once for the study, not for each run."""
    logged: set[str] = set()

    def is_first_occurrence(record: logging.LogRecord) -> bool:
        message = record.getMessage()
        is_known = message in logged
        logged.add(message)
        return not is_known

    logger = logging.getLogger(api.__name__)
    logger.addFilter(is_first_occurrence)
    try:
        yield
    finally:
        logger.removeFilter(is_first_occurrence)
