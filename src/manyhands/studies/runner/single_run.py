"""Execution of one run of a study, which always produces a row, even if it fails."""

from __future__ import annotations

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
from manyhands._internal.host import cpus
from manyhands._internal.host.processor import processor
from manyhands.communication.transports import ALONE
from manyhands.data.loading import preload
from manyhands.errors import BadInput, ManyhandsError, WorkerFailed
from manyhands.plan import Plan
from manyhands.plan.engines import AUTO
from manyhands.studies.analysis.primary_metric import directions
from manyhands.studies.grid import Study
from manyhands.studies.runner import gradient_noise
from manyhands.studies.runner.budget import Budget, OutOfTime
from manyhands.studies.runner.machine_noise import BOUND, SLOWEST, Calibration
from manyhands.studies.runner.resolved_cells import Planned
from manyhands.studies.store import Row, lost

log = logging.getLogger(__name__)

RUNS = "runs"
#: The file in a run's folder that records what each worker did when.
TRACE = "trace.json"

#: The plan as a run finally decided it, and the fields of `Row` that it measured.
Outcome = tuple[Plan, dict[str, Any]]


def record(study: Study, planned: Planned, repeat: int, work: Callable[[Planned], Outcome]) -> Row:
    """Call ``work`` for a cell and return its row, with status ``done``, ``refused`` (bad input) or ``failed``."""
    started_at = datetime.now(UTC).isoformat(timespec="seconds")
    load = cpus.load_average()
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
        cores=cpus.cores(),
        host=socket.gethostname(),
        processor=processor(),
        started_at=started_at,
        seconds=time.monotonic() - start_s,
        load_average=load,
        measure=planned.cell.measure,
        **outcome,
    )


@dataclass(frozen=True)
class Runner:
    """Runs the cells of one study."""

    study: Study
    folder: Path
    data_dir: str | os.PathLike[str] | None
    trace: bool
    _data: dict[str, str] = dataclasses.field(default_factory=dict, init=False, repr=False)

    def with_data(self, planned: Planned) -> Planned:
        """Return the cell with its data loaded; successive cells of the same data share it."""
        if planned.task is None or not isinstance(planned.task.data, str):
            return planned
        spec = planned.task.data
        if spec not in self._data:
            self._data.clear()
            try:
                self._data[spec] = preload(spec, folder=None if self.data_dir is None else Path(self.data_dir))
            except ManyhandsError:  # the run raises it again, and stores it as the row's reason
                return planned
        return dataclasses.replace(planned, task=dataclasses.replace(planned.task, data=self._data[spec]))

    def run(self, planned: Planned, repeat: int, calibration: Calibration, budget: Budget | None = None) -> Row:
        """Run a cell between two calibrations. After a disturbance, run it again and keep the less disturbed row.

        Runs whose times are not used, and measurements of noise, are not calibrated. A second attempt needs time in the
        ``budget``. Raises `OutOfTime` if the budget ended the run.
        """
        budget = budget or Budget(None)
        if planned.cell.measure == "noise":
            return record(self.study, planned, repeat, self._measure_noise)

        def once(out: Path | None) -> Row:
            calibration.begins()
            # Threads that wait for each other on busy cores can be many times slower than any run before. Only one
            # process is watched: a callback would make several workers synchronize, and change their times.
            _, plan = planned.decided()
            watched = plan.workers == 1 and plan.threads > 1 and plan.transport == ALONE
            deadline = budget.deadline(planned.cell) if watched else None
            row = self.train(planned, repeat, out, [deadline] if deadline else [])
            if deadline and deadline.passed():
                raise OutOfTime
            row = dataclasses.replace(row, disturbance=calibration.ends(), contention=calibration.contention)
            return dataclasses.replace(row, noisy=row.status == "done" and _disturbance(row) > 1)

        run_folder = RunFolder(self.folder, f"{planned.cell.id}-{repeat}") if self.study.keep == "runs" else None
        out = run_folder.begin() if run_folder else None
        first = once(out) if planned.cell.timed else self.train(planned, repeat, out)
        if not first.noisy or not budget.allows_extra("retry", first.seconds):
            return first
        attempts = [first]
        with budget.extra("retry"), contextlib.suppress(OutOfTime):
            attempts.append(once(run_folder.again() if run_folder else None))
        done = [row for row in attempts if row.status == "done"]
        better = min(done, key=_disturbance)
        if run_folder:
            run_folder.keep(first=better is first)
        return dataclasses.replace(better, attempts=2)

    def train(self, planned: Planned, repeat: int, out: Path | None = None, callbacks: Sequence[Any] = ()) -> Row:
        """Train once. A cell that is rejected gives its row at once."""
        return record(self.study, planned, repeat, functools.partial(self._train, out=out, callbacks=callbacks))

    def _train(self, planned: Planned, out: Path | None, callbacks: Sequence[Any]) -> Outcome:
        try:
            result = api.train(
                *planned.decided(),
                out=out,
                data_dir=self.data_dir,
                evaluate=planned.cell.evaluate,
                checkpoint="end",
                keep=1,
                progress=False,
                callbacks=callbacks,
                trace=out / TRACE if self.trace and out is not None else None,
            )
        except api.LastCheckpointNotWritten as e:
            log.warning("%s", e)
            result = e.result
        higher = directions(planned.decided()[0].metrics, result.summary.metrics if result.summary else ())
        return result.plan, {"measurement": result.summary, "history": result.history, "higher_is_better": higher}

    def _measure_noise(self, planned: Planned) -> Outcome:
        task, plan = planned.decided()
        return plan, {"noise": gradient_noise.measure(task, plan, data_dir=self.data_dir).as_dict()}


def _disturbance(row: Row) -> float:
    """Return the larger of contention and disturbance, each divided by its limit."""
    return max((row.contention or 0.0) / BOUND, (row.disturbance or 0.0) / SLOWEST)


@dataclass(frozen=True)
class RunFolder:
    """The folder of one run: a cell and a repeat."""

    study: Path
    name: str

    @property
    def path(self) -> Path:
        """The folder that `train` writes to."""
        return self.study / RUNS / self.name

    @property
    def _first(self) -> Path:
        return self.study / RUNS / f".{self.name}-first"

    def begin(self) -> Path:
        """Return the folder, emptied of what an earlier or interrupted run left."""
        with self._writable():
            for leftover in (self.path, self._first):
                if leftover.exists():
                    shutil.rmtree(leftover)
            self.path.mkdir(parents=True)
        return self.path

    def again(self) -> Path:
        """Set the first attempt aside and return an empty folder for the second."""
        with self._writable():
            self.path.rename(self._first)
            self.path.mkdir()
        return self.path

    def keep(self, *, first: bool) -> None:
        """Keep the folder of the first or the second attempt, and delete the other."""
        with self._writable():
            if first:
                shutil.rmtree(self.path)
                self._first.rename(self.path)
            else:
                shutil.rmtree(self._first)

    @contextlib.contextmanager
    def _writable(self) -> Iterator[None]:
        try:
            yield
        except OSError as e:
            raise lost(self.study, e) from e
