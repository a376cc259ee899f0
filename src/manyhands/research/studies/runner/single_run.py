"""Executes one training run of a study, and records its outcome as a `Row` even if it fails."""

import contextlib
import dataclasses
import functools
import logging
import os
import shutil
import socket
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from manyhands import api
from manyhands._internal.host import cpus, file_system
from manyhands._internal.host.cpus import get_processor_name
from manyhands.api.tasks.resumed_data import restore_file_version
from manyhands.communication.transports import SINGLE_WORKER
from manyhands.errors import BadInput, ManyhandsError, WorkerFailed
from manyhands.research.studies.analysis.primary_metric import get_metric_directions
from manyhands.research.studies.grid import Study
from manyhands.research.studies.runner import gradient_noise
from manyhands.research.studies.runner.budget import OutOfTime, StudyBudget
from manyhands.research.studies.runner.machine_noise import MAX_CONTENTION, MAX_DISTURBANCE, NoiseMonitor
from manyhands.research.studies.runner.resolved_cells import ResolvedCell
from manyhands.research.studies.store import Row, make_write_error
from manyhands.tasks.data.loading import preload
from manyhands.training.plan import Plan
from manyhands.training.plan.engines import AUTO

log = logging.getLogger(__name__)

RUNS_DIR = "runs"
#: The file in a run's folder that records what each worker did when.
TRACE_FILE = "trace.json"

#: The plan as a run finally decided it, and the fields of `Row` that it measured.
CellOutcome = tuple[Plan, dict[str, Any]]


def record_run(study: Study, planned: ResolvedCell, repeat: int, work: Callable[[ResolvedCell], CellOutcome]) -> Row:
    """Run ``work`` on a study cell; return a `Row` with status ``done``, ``refused`` (bad input) or ``failed``."""
    started_at = datetime.now(UTC).isoformat(timespec="seconds")
    load = cpus.get_load_average()
    start_s = time.monotonic()
    plan: Plan | None = planned.plan
    try:
        plan, measured = work(planned)
        outcome = {"status": "done", **measured}
    except BadInput as e:
        outcome = {"status": "refused", "reason": str(e)}
    except Exception as e:
        text = (e.traceback if isinstance(e, WorkerFailed) else "") or traceback.format_exc()
        outcome = {"status": "failed", "reason": str(e) or type(e).__name__, "traceback": text}
    return Row(
        study=study.name,
        cell=planned.cell.id,
        repeat=repeat,
        task=dict(planned.cell.task),
        plan=dict(planned.cell.plan),
        workers=plan.workers if plan else None,
        threads=plan.threads if plan else None,
        transport=plan.transport if plan else None,
        engine=plan.engine if plan and plan.engine != AUTO else None,  # auto: no run has decided it
        cores=cpus.count_physical_cores(),
        host=socket.gethostname(),
        processor=get_processor_name(),
        started_at=started_at,
        seconds=time.monotonic() - start_s,
        load_average=load,
        measure=planned.cell.measure,
        **outcome,
    )


@dataclass(frozen=True)
class CellRunner:
    """Executes the individual training runs of one study."""

    study: Study
    folder: Path
    data_dir: str | os.PathLike[str] | None
    trace: bool
    _data: dict[str, str] = dataclasses.field(default_factory=dict, init=False, repr=False)

    def with_data(self, planned: ResolvedCell) -> ResolvedCell:
        """Return the cell with its data loaded; successive cells of the same data share it."""
        if planned.task is None or not isinstance(planned.task.data, str):
            return planned
        spec = restore_file_version(planned.task, self.folder).data
        if spec not in self._data:
            self._data.clear()
            try:
                self._data[spec] = preload(spec, folder=None if self.data_dir is None else Path(self.data_dir))
            except ManyhandsError:  # the run raises it again, and stores it as the row's reason
                return planned
        return dataclasses.replace(planned, task=dataclasses.replace(planned.task, data=self._data[spec]))

    def run(
        self, planned: ResolvedCell, repeat: int, calibration: NoiseMonitor, budget: StudyBudget | None = None
    ) -> Row:
        """Run a study cell while monitoring background load; if it was disturbed, retry once and keep the quieter run.

        Runs whose times are not used, and measurements of noise, are not calibrated. A second attempt needs time in the
        ``budget``. Raises `OutOfTime` if the budget ended the run.
        """
        budget = budget or StudyBudget(None)
        if planned.cell.measure == "noise":
            return record_run(self.study, planned, repeat, self._measure_noise)

        def once(out: Path | None) -> Row:
            calibration.begin_run()
            # Threads that wait for each other on busy cores can be many times slower than any run before. Only one
            # process is watched: a callback would make several workers synchronize, and change their times.
            _, plan = planned.get_task_and_plan()
            watched = plan.workers == 1 and plan.threads > 1 and plan.transport == SINGLE_WORKER
            deadline = budget.deadline(planned.cell) if watched else None
            row = self.train(planned, repeat, out, [deadline] if deadline else [])
            if deadline and deadline.passed():
                raise OutOfTime
            row = dataclasses.replace(row, disturbance=calibration.end_run(), contention=calibration.contention)
            return dataclasses.replace(row, noisy=row.status == "done" and _compute_disturbance_score(row) > 1)

        run_folder = RunFolder(self.folder, f"{planned.cell.id}-{repeat}") if self.study.keep == "runs" else None
        out = run_folder.begin() if run_folder else None
        first = once(out) if planned.cell.timed else self.train(planned, repeat, out)
        if not first.noisy or not budget.allows_extra("retry", first.seconds):
            return first
        attempts = [first]
        with budget.extra("retry"), contextlib.suppress(OutOfTime):
            attempts.append(once(run_folder.begin_retry() if run_folder else None))
        done = [row for row in attempts if row.status == "done"]
        better = min(done, key=_compute_disturbance_score)
        if run_folder:
            run_folder.keep(first=better is first)
        return dataclasses.replace(better, attempts=2)

    def train(self, planned: ResolvedCell, repeat: int, out: Path | None = None, callbacks: Sequence[Any] = ()) -> Row:
        """Train a study cell once and return its result row; a rejected cell returns a ``refused`` row without
        training.
        """
        return record_run(self.study, planned, repeat, functools.partial(self._train, out=out, callbacks=callbacks))

    def _train(self, planned: ResolvedCell, out: Path | None, callbacks: Sequence[Any]) -> CellOutcome:
        try:
            result = api.train(
                *planned.get_task_and_plan(),
                out=out,
                data_dir=self.data_dir,
                evaluate=planned.cell.evaluate,
                checkpoint="end",
                keep=1,
                progress=False,
                callbacks=callbacks,
                trace=out / TRACE_FILE if self.trace and out is not None else None,
            )
        except api.LastCheckpointNotWritten as e:
            log.warning("%s", e)
            result = e.result
        higher = get_metric_directions(
            planned.get_task_and_plan()[0].metrics, result.summary.metrics if result.summary else ()
        )
        return result.plan, {"measurement": result.summary, "history": result.history, "higher_is_better": higher}

    def _measure_noise(self, planned: ResolvedCell) -> CellOutcome:
        task, plan = planned.get_task_and_plan()
        return plan, {"noise": gradient_noise.measure(task, plan, data_dir=self.data_dir).as_dict()}


def _compute_disturbance_score(row: Row) -> float:
    """Score the background load around a run: the larger of CPU contention and slowdown, each relative to its limit."""
    return max((row.contention or 0.0) / MAX_CONTENTION, (row.disturbance or 0.0) / MAX_DISTURBANCE)


@dataclass(frozen=True)
class RunFolder:
    """The output folder of one repeat of a study cell, which can set a first attempt aside during a retry."""

    study: Path
    name: str

    @property
    def path(self) -> Path:
        """The folder that `train` writes to."""
        return self.study / RUNS_DIR / self.name

    @property
    def _first(self) -> Path:
        return self.study / RUNS_DIR / f".{self.name}-first"

    def begin(self) -> Path:
        """Return the folder, emptied of what an earlier or interrupted run left."""
        with self._writable():
            for leftover in (self.path, self._first):
                if leftover.exists():
                    shutil.rmtree(leftover)
            self.path.mkdir(parents=True)
        return self.path

    def begin_retry(self) -> Path:
        """Set the first attempt aside and return an empty folder for the second."""
        with self._writable():
            file_system.retry_while_open(self.path.rename, self._first)
            self.path.mkdir()
        return self.path

    def keep(self, *, first: bool) -> None:
        """Keep the folder of the first or the second attempt, and delete the other."""
        with self._writable():
            if first:
                shutil.rmtree(self.path)
                file_system.retry_while_open(self._first.rename, self.path)
            else:
                shutil.rmtree(self._first)

    @contextlib.contextmanager
    def _writable(self) -> Iterator[None]:
        try:
            yield
        except OSError as e:
            raise make_write_error(self.study, e) from e
