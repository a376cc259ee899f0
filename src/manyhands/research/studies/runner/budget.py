"""Scheduling of a study's runs within ``budget_s``: the most informative cells run first, and the rest may be skipped.

1. Cells run once, in the order of `prioritize_cells`. If they are to be repeated, they get half of the time: a few
   plans with intervals say more than many without.
2. These cells are repeated, in rounds.
3. Any time that remains goes to the other cells.

A run starts only if it is expected to end in time. The first `MIN_RUNS` always run, as fewer compare nothing, so a task
whose runs take longer than half of the budget exceeds it.
"""

import contextlib
import math
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from manyhands._internal.grouping import group_by, make_key_without
from manyhands._internal.reports.formatting import format_count
from manyhands.research.studies.grid import Cell, Study
from manyhands.research.studies.store import Row

#: The budget of every short form, and of the default study, whose process then starts and ends within 90 s.
QUICK_BUDGET_S, DEFAULT_BUDGET_S = 60, 85
MIN_RUNS = 2
#: Kinds of optional work besides the runs.
ExtraWork = Literal["prediction", "retry"]
#: A run may take this many times as long as expected and still end in time.
DURATION_SAFETY_FACTOR = 1.5
#: Predictions may take this fraction of the budget.
MAX_PREDICTION_FRACTION = 1 / 3
#: Second attempts may take this fraction of the time so far.
MAX_RETRY_FRACTION = 0.1
#: Until the first runs are done, they also need this much time left: a first prediction took 20 s on busy cores.
MIN_TIME_LEFT_FOR_EXTRA_S = 40

#: Values that stand for different families, and so come before the other values of their factor.
REPRESENTATIVE_VALUES = {
    "plan.strategy": ("synchronous", "local", "hogwild", "asynchronous", "gossip", "ssp", "diloco"),
    "plan.compress": ("none", "top_k", "powersgd", "int8", "one_bit", "float16"),
    "plan.transport": ("auto",),
    "plan.mesh": ("",),
}


def prioritize_cells(cells: Sequence[Cell]) -> list[Cell]:
    """Sort a study's cells so that the most informative run first when time is limited.

    The order is by grid priority, then seed, with the fewest and most workers and `REPRESENTATIVE_VALUES` first.

    Among equals, one process and several workers alternate, task by task, so that the first two cells are a
    comparison.
    """
    seeds = list(dict.fromkeys(cell.task.get("seed", 0) for cell in cells))
    most = max(map(_get_workers, cells), default=1)

    penalties = {cell.id: _compute_penalty(cell, most) for cell in cells}
    for task_cells in group_by(cells, lambda cell: make_key_without(cell.task)).values():
        # One process is the base of all other plans of its task, under whatever strategy or transport it is listed.
        if singles := [cell.id for cell in task_cells if _get_workers(cell) == 1]:
            penalties[min(singles, key=penalties.__getitem__)] = min(penalties[cell.id] for cell in task_cells)

    def rank(cell: Cell) -> tuple[int, ...]:
        return -cell.priority, seeds.index(cell.task.get("seed", 0)), penalties[cell.id]

    equal_rank = group_by(cells, lambda cell: (rank(cell), make_key_without(cell.task), _get_workers(cell) == 1))
    position = {cell.id: i for group in equal_rank.values() for i, cell in enumerate(group)}
    tasks = {task: i for i, task in enumerate(group_by(cells, lambda cell: make_key_without(cell.task)))}
    return sorted(cells, key=lambda cell: (rank(cell), position[cell.id], tasks[make_key_without(cell.task)]))


def _compute_penalty(cell: Cell, most_workers: int) -> int:
    places = 0 if _get_workers(cell) in (1, most_workers) else 4
    for factor, values in REPRESENTATIVE_VALUES.items():
        name = str(cell.value(factor) or values[0]).partition("(")[0]
        places += values.index(name) if name in values else len(values) + 3
    return places


def _get_workers(cell: Cell) -> int:
    workers = cell.plan.get("workers", 1)
    return workers if isinstance(workers, int) else 1


class OutOfTime(Exception):
    """A run was ended at its deadline, and has no result."""


@dataclass(frozen=True)
class RunDeadline:
    """A training callback that stops a run once ``clock`` passes ``end_s``."""

    end_s: float
    clock: Callable[[], float]

    def passed(self, _: object = None) -> bool:
        """Return whether the deadline has passed."""
        return self.clock() > self.end_s

    on_step = passed


class StudyBudget:
    """A scheduler that selects the runs that fit into ``seconds`` from now; None means no limit."""

    def __init__(self, seconds: float | None, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._began = clock()
        self._end = math.inf if seconds is None else self._began + seconds
        self._took: list[tuple[Cell, float]] = []
        self._extras_s = {"prediction": 0.0, "retry": 0.0}

    def runs(self, remaining: Sequence[tuple[int, Cell]]) -> Iterator[tuple[int, Cell]]:
        """Yield the (repeat, cell) pairs that fit the budget. Each run is timed until the next one is requested."""
        by_cell = group_by(remaining, lambda run: run[1].id)
        cells = prioritize_cells([runs[0][1] for runs in by_cell.values()])
        queues = sorted((by_cell[cell.id] for cell in cells), key=lambda runs: runs[0][0])
        halfway = (self._began + self._end) / 2
        started = []
        for queue in queues:
            if not self._fits(queue[0][1], halfway if len(queue) > 1 else self._end):
                break
            started.append(queue)
            yield from self._time_run(queue.pop(0))
        for group in (started, queues[len(started) :]):
            yield from self._schedule_rounds(group)

    def _schedule_rounds(self, queues: Sequence[list[tuple[int, Cell]]]) -> Iterator[tuple[int, Cell]]:
        for _ in range(max(map(len, queues), default=0)):
            for queue in queues:
                if queue and self._fits(queue[0][1], self._end):
                    yield from self._time_run(queue.pop(0))

    def _time_run(self, run: tuple[int, Cell]) -> Iterator[tuple[int, Cell]]:
        start_s = self._clock() - sum(self._extras_s.values())
        yield run
        self._took.append((run[1], self._clock() - sum(self._extras_s.values()) - start_s))

    def _fits(self, cell: Cell, end_s: float) -> bool:
        return len(self._took) < MIN_RUNS or self._clock() + DURATION_SAFETY_FACTOR * self.expected_s(cell) <= end_s

    def expected_s(self, cell: Cell) -> float:
        """Estimate a run's duration: the cell's last run, else the median of the last five runs scaled by workers."""
        if own := [seconds for other, seconds in self._took if other.id == cell.id]:
            return own[-1]
        recent: list[float] = [
            seconds * max(1.0, _get_workers(cell) / _get_workers(other)) ** 0.5 for other, seconds in self._took[-5:]
        ]
        return statistics.median(recent or [0.0])

    def allows_extra(self, kind: ExtraWork, run_s: float) -> bool:
        """Return whether the budget leaves time for a step-time prediction or a retry, besides a run of ``run_s``
        seconds.
        """
        now = self._clock()
        limit_s = (
            MAX_RETRY_FRACTION * (now - self._began)
            if kind == "retry"
            else MAX_PREDICTION_FRACTION * (self._end - self._began)
        )
        needed_s = max(
            3 * DURATION_SAFETY_FACTOR * run_s, MIN_TIME_LEFT_FOR_EXTRA_S if len(self._took) < MIN_RUNS else 0
        )
        return math.isinf(self._end) or (self._extras_s[kind] <= limit_s and now + needed_s < self._end)

    @contextlib.contextmanager
    def extra(self, kind: ExtraWork) -> Iterator[None]:
        """Attribute the time in this context to predictions or retries instead of the current run."""
        start_s = self._clock()
        yield
        self._extras_s[kind] += self._clock() - start_s

    def deadline(self, cell: Cell) -> RunDeadline | None:
        """Return the deadline of the cell's next run, or None if it must run to completion.

        The run gets half of the remaining time, or its expected duration times `DURATION_SAFETY_FACTOR` if that is
        more.
        """
        if math.isinf(self._end) or len(self._took) < MIN_RUNS:
            return None
        now = self._clock()
        allowed_s = max((self._end - now) / 2, DURATION_SAFETY_FACTOR * self.expected_s(cell))
        return RunDeadline(min(now + allowed_s, self._end), self._clock)


def describe_skipped_runs(study: Study, rows: Sequence[Row]) -> str:
    """Describe the cells and repeats that were skipped to stay in budget; return an empty string if none were."""
    if study.budget_s is None:
        return ""
    by_cell = group_by(rows, lambda row: row.cell)
    cells = [cell for cell in study.cells() if cell.measure != "simulate"]
    missing = [cell for cell in cells if cell.id not in by_cell]
    begun = [cell for cell in cells if any(row.status != "refused" for row in by_cell.get(cell.id, ()))]
    parts = []
    if missing:
        names = dict.fromkeys(_describe_unmeasured_value(cell, begun) for cell in missing)
        parts.append(f"{len(missing)} of {format_count(len(cells), 'cell')} ({', '.join(names)})")
    if repeats := sum(cell.repeats - len(by_cell[cell.id]) for cell in begun):
        parts.append(format_count(repeats, "repeat"))
    return f"Left out within the budget of {study.budget_s:g} s: {' and '.join(parts)}." if parts else ""


def _describe_unmeasured_value(cell: Cell, measured: Sequence[Cell]) -> str:
    """Name a skipped study cell by its first varied setting whose value no measured cell has."""
    for factor in sorted(cell.factors, key=lambda factor: factor not in REPRESENTATIVE_VALUES):
        value = cell.value(factor)
        if all(other.value(factor) != value for other in measured):
            return str(value) if factor == "plan.strategy" else f"{factor.partition('.')[2]}={value}"
    return "further combinations"
