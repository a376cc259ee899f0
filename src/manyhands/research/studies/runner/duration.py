"""Estimates what a study would run and how long it would take: ``manyhands study --dry-run``.

    run   = start of the workers + preparation + steps · step + evaluations · evaluation / min(workers, cores)
    step  = one process's step on a worker's local batch · max(1, workers · threads / cores)

Each kind of step is timed by two short trainings in this process, on the smallest and the largest share of a batch that
the study's workers have; between the two it is interpolated linearly. The workers of each transport are started to see
how long that takes. The study's time limit and finished rows are taken into account.

`predict` is not asked: it measures each plan by itself, which made the estimate of the built-in studies four times
slower on 2 cores, and it models neither the start of workers nor evaluations.

Assumed: communication and predictions take no time, cores do not slow each other down, no run is repeated after a
disturbance, and none ends early at its target.
"""

import dataclasses
import itertools
import os
import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from manyhands import api
from manyhands._internal.grouping import group_by, group_pairs
from manyhands._internal.host import cpus
from manyhands._internal.host.cpus import get_load_average
from manyhands._internal.reports.formatting import format_count
from manyhands.communication.transports import SINGLE_WORKER
from manyhands.errors import BadInput, ManyhandsError
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import SUM_RANKS
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.research.studies.grid import Cell, Study
from manyhands.research.studies.runner import gradient_noise, simulated_cells
from manyhands.research.studies.runner.budget import StudyBudget
from manyhands.research.studies.runner.resolved_cells import ResolvedCell, format_cell_names, resolve_cell
from manyhands.research.studies.runner.rounds import RoundLimiter, iter_runs
from manyhands.training.plan import Plan
from manyhands.training.sampling.sampler import steps_per_epoch

#: A short training ends after this time or number of steps.
PROBE_SECONDS = 0.25
PROBE_STEPS = 20
#: Time to simulate a cell: it builds the model and times steps for a quarter of a second.
SIMULATED_CELL_S = 1.0
#: Fields of a plan on which the step of one process depends.
_STEP_PLAN_FIELDS = ("threads", "precision", "micro_batches", "device", "engine")

ASSUMPTIONS_TEXT = (
    "This assumes that communication takes no time, that cores do not slow each other down, and that no run is "
    "repeated."
)


@dataclass(frozen=True)
class ProbeTiming:
    """The preparation, step and evaluation times measured by short single-process trial runs."""

    samples: int  # in the training data
    prepare_s: float
    step: ComputeCost  # its ``compute`` is the whole step, with the update
    evaluate_s: float  # the whole test set


@dataclass(frozen=True)
class CellEstimate:
    """A study cell with the expected seconds of one run, which are None if it was rejected or could not be timed."""

    planned: ResolvedCell
    seconds: float | None = None
    refused: str = ""
    untimed: str = ""  # why there is no time

    @property
    def cell(self) -> Cell:
        """The study cell (task and plan) whose duration is estimated."""
        return self.planned.cell

    def __str__(self) -> str:
        if self.refused:
            return f"refused: {' '.join(self.refused.split())}"
        repeats = f"{self.cell.repeats} × " if self.cell.repeats > 1 else ""
        return repeats + (f"not timed: {self.untimed}" if self.seconds is None else f"{self.seconds:,.1f} s")


@dataclass(frozen=True)
class StudyEstimate:
    """The runs that a study would perform, and their estimated duration."""

    study: Study
    cells: tuple[CellEstimate, ...]
    runs: int  # runs to do within the limit
    left_out: int  # runs that would end after the limit
    done: int  # runs that have a finished row
    seconds: float
    first_round_s: float  # the first round ignores the limit
    cores: int
    load_average: float  # in the minute before

    @property
    def exit_code(self) -> int:
        """The process exit code: 0 if any configuration of the study is valid, else 2."""
        return 0 if any(not cell.refused for cell in self.cells) else 2

    def as_dict(self) -> dict[str, Any]:
        """Return the estimate as JSON-compatible values."""
        return {
            "study": self.study.name,
            "runs": self.runs,
            "left_out": self.left_out,
            "done": self.done,
            "refused": sum(bool(expected.refused) for expected in self.cells),
            "seconds": self.seconds,
            "minutes": self.seconds / 60,
            "first_round_s": self.first_round_s,
            "assumed": ASSUMPTIONS_TEXT,
            "cores": self.cores,
            "load_average": self.load_average,
            "cells": [
                {
                    "cell": expected.cell.id,
                    "grids": list(expected.cell.grids),
                    "measure": expected.cell.measure,
                    "task": dict(expected.cell.task),
                    "plan": dict(expected.cell.plan),
                    "repeats": expected.cell.repeats,
                    "run_s": expected.seconds,
                    "refused": expected.refused,
                    "untimed": expected.untimed,
                }
                for expected in self.cells
            ],
        }

    def lines(self) -> list[str]:
        """Format one line per cell, grouped by grid, followed by the total."""
        lines = [f"Study {self.study.name}: {format_count(len(self.cells), 'cell')}"]
        cell_names = format_cell_names([expected.planned for expected in self.cells])
        grids = group_by(self.cells, lambda expected: (expected.cell.grids or ("",))[0])
        for name, cells in grids.items():
            width = max(len(cell_names[expected.cell.id]) for expected in cells)
            lines += ["", f"{name}:"] if name else [""]
            lines += [f"  {cell_names[expected.cell.id]:<{width}}  {expected}" for expected in cells]
        refused = sum(bool(expected.refused) for expected in self.cells)
        untimed = sum(bool(expected.untimed) for expected in self.cells)
        limit = f"the study's limit of {self.study.budget_s or self.study.limit_s or 0:g} s"
        notes = {
            f"{format_count(refused, 'cell')} refused, for the reason beside the name.": refused,
            f"{format_count(self.done, 'run')} done already.": self.done,
            f"{format_count(self.left_out, 'run')} left out, as they would end after {limit}.": self.left_out,
            f"The first round alone takes {_format_duration(self.first_round_s)}, longer than {limit}: every plan is "
            "measured "
            "once, whatever the limit.": not self.study.budget_s and 0 < (self.study.limit_s or 0) < self.first_round_s,
            f"{format_count(untimed, 'cell')} could not be timed and counted as 0 s.": untimed,
            f"The machine is busy: load average {self.load_average:.1f} on {format_count(self.cores, 'core')}. "
            "Disturbed runs are repeated, so the study may take twice as long.": self.load_average > self.cores,
        }
        total = f"{format_count(self.runs, 'run')}, {_format_duration(self.seconds)} on this machine."
        return [*lines, "", total, *(note for note, applies in notes.items() if applies), ASSUMPTIONS_TEXT]


def estimate_study(
    study: Study, *, data_dir: str | os.PathLike[str] | None = None, done: Collection[tuple[str, int]] = ()
) -> StudyEstimate:
    """Estimate which runs a study would perform and for how long; the (cell, repeat) pairs in ``done`` are skipped."""
    decided = [
        resolve_cell(
            cell, simulated_cells.load_cluster(study.cluster) if cell.measure == "simulate" else None, data_dir
        )
        for cell in study.cells()
    ]
    timings = _ProbeCache([plan for plan in decided if not plan.refused and plan.cell.measure != "simulate"], data_dir)
    cells = tuple(_estimate_cell(plan, timings) for plan in decided)
    seconds = {expected.cell.id: expected.seconds or 0.0 for expected in cells}
    all_runs = list(iter_runs([expected.cell for expected in cells if not expected.refused]))
    todo = [(repeat, cell) for repeat, cell in all_runs if (cell.id, repeat) not in done]
    clock = timings.first_start_s if todo else 0.0
    rounds, runs, first_round_s = RoundLimiter(None if study.budget_s else study.limit_s, lambda: clock), 0, 0.0
    chosen: Iterable[tuple[int, Cell]] = todo
    if study.budget_s:
        simulated = [run for run in todo if run[1].measure == "simulate"]
        budget = StudyBudget(study.budget_s - clock, lambda: clock)
        chosen = itertools.chain(budget.runs([run for run in todo if run not in simulated]), simulated)
    for repeat, cell in chosen:
        if not rounds.may_run(repeat):
            break
        clock += seconds[cell.id]
        runs += 1
        if repeat == todo[0][0]:
            first_round_s = clock
    left_out, n_done = len(todo) - runs, len(all_runs) - len(todo)
    return StudyEstimate(
        study, cells, runs, left_out, n_done, clock, first_round_s, cpus.count_usable_cores(), get_load_average()
    )


def _estimate_cell(planned: ResolvedCell, timings: _ProbeCache) -> CellEstimate:
    if planned.refused:
        return CellEstimate(planned, refused=planned.refused)
    if planned.cell.measure == "simulate":
        return CellEstimate(planned, SIMULATED_CELL_S)
    try:
        return CellEstimate(planned, timings.run_s(planned))
    except BadInput as e:
        return CellEstimate(planned, refused=str(e))
    except Exception as e:  # a model that fails does not stop the study, nor its estimate
        return CellEstimate(planned, untimed=f"{type(e).__name__}: {e}")


class _ProbeCache:
    """A cache of worker start-up times, and of trial-run timings that cells with equal step settings share."""

    def __init__(self, cells: Sequence[ResolvedCell], data_dir: str | os.PathLike[str] | None) -> None:
        self._data_dir = data_dir
        self._shares = group_pairs((_probe_key(cell), cell.get_local_batch_size()) for cell in cells)
        self._timings: dict[tuple[Any, ...], ProbeTiming | Exception] = {}
        self._starts: dict[str, tuple[int, float]] = {}  # by transport: workers, and seconds to start them
        self.first_start_s = 0.0  # once per study: starting the processes that fork workers
        plans = [cell.plan for cell in cells if cell.plan and cell.plan.workers > 1 and cell.cell.measure == "train"]
        for transport, workers in group_pairs((plan.transport, plan.workers) for plan in plans).items():
            first, second = (_time_worker_start(transport, min(workers)) for _ in range(2))
            self._starts[transport] = min(workers), second
            self.first_start_s += max(0.0, first - second)

    def get_timing(self, planned: ResolvedCell) -> ProbeTiming:
        """Return the cached or newly measured trial-run timing for a cell; re-raise the error if the trial failed."""
        kind = _probe_key(planned)
        if kind not in self._timings:
            try:
                self._timings[kind] = _run_probes(planned, sorted(set(self._shares[kind])), self._data_dir)
            except Exception as e:
                self._timings[kind] = e
        timing = self._timings[kind]
        if isinstance(timing, Exception):
            raise timing
        return timing

    def run_s(self, planned: ResolvedCell) -> float:
        """Estimate the seconds of one training run, including worker start-up, preparation and evaluations."""
        task, plan = planned.get_task_and_plan()
        timing, workers, cores = self.get_timing(planned), plan.workers, cpus.count_usable_cores()
        step_s: float = timing.step.compute(planned.get_local_batch_size())
        if planned.cell.measure == "noise":
            # Workers compute one after the other. The training before it is short and shared by many cells: left out.
            return workers * (gradient_noise.NUM_DRAWS * step_s + timing.prepare_s)
        per_epoch = steps_per_epoch(timing.samples, task.batch_size)
        steps = task.steps if task.steps is not None else (task.length["epochs"] or 1) * per_epoch
        trained_s = steps * step_s * max(1.0, workers * plan.threads / cores)
        if task.seconds is not None:
            trained_s = min(trained_s, task.seconds)
        evaluations = {"end": 1, "never": 0, "epoch": max(1, steps // per_epoch)}
        evaluate = planned.cell.evaluate
        n_evaluations = evaluations[evaluate] if isinstance(evaluate, str) else -(-steps // evaluate)
        started, start_s = self._starts.get(plan.transport, (1, 0.0))
        return (
            start_s * max(1.0, workers / started)
            + timing.prepare_s * (1 + max(1.0, workers / cores))
            + trained_s
            + n_evaluations * timing.evaluate_s / min(workers, cores)
        )


def _probe_key(planned: ResolvedCell) -> tuple[Any, ...]:
    """Return the settings, other than the local batch size, that determine a single-process step time."""
    task, plan = planned.get_task_and_plan()
    loss, optimizer = (str(part).partition("(")[0] for part in (task.loss, task.optimizer))
    return (
        task.model,
        task.data,
        loss,
        optimizer,
        task.clip is None,
        *(getattr(plan, name) for name in _STEP_PLAN_FIELDS),
    )


def _time_worker_start(transport: str, workers: int) -> float:
    """Time the start of the workers; return 0 if it fails, as the study's runs will report the reason."""
    start_time = time.perf_counter()
    try:
        with start_worker_group(transport, workers, threads=1) as group:
            group.run(SUM_RANKS)
    except ManyhandsError:
        return 0.0
    return time.perf_counter() - start_time


def _run_probes(planned: ResolvedCell, shares: Sequence[int], data_dir: str | os.PathLike[str] | None) -> ProbeTiming:
    """Time two short single-worker runs: with the smallest local batch, and with the largest plus an evaluation."""
    task, plan = planned.get_task_and_plan()
    single = Plan(
        workers=1,
        transport=SINGLE_WORKER,
        allocator="plain",
        **{name: getattr(plan, name) for name in _STEP_PLAN_FIELDS},
    )
    limits: Any = {
        "steps": PROBE_STEPS,
        "epochs": None,
        "seconds": PROBE_SECONDS,
        "target_accuracy": None,
        "schedule": None,
    }
    step_s: dict[int, float] = {}
    others_s = []
    samples = 0
    for share, evaluate in ((shares[0], "never"), (shares[-1], "end")):
        start_time = time.perf_counter()
        task = dataclasses.replace(task, batch_size=share, **limits)
        summary = api.train(task, single, data_dir=data_dir, evaluate=evaluate, progress=False).summary
        assert summary is not None
        step_s.setdefault(share, summary.step_s.median)
        others_s.append(
            time.perf_counter() - start_time - summary.steps * sum(dataclasses.astuple(summary.step_parts_s))
        )
        samples = round(summary.steps * summary.global_batch / summary.epochs)
    prepare_s, with_evaluation_s = others_s
    return ProbeTiming(
        samples, max(0.0, prepare_s), ComputeCost.from_points(step_s), max(0.0, with_evaluation_s - prepare_s)
    )


def _format_duration(seconds: float) -> str:
    return f"about {seconds / 60:.1f} minutes" if seconds >= 6 else "a few seconds"
