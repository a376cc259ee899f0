"""Turns the study's rows into trials, and selects those that answer a question."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from manyhands._internal.statistics import student_mean
from manyhands.literature.xin_ma import SETTINGS, VARIANTS
from manyhands.studies.fits import Estimate, SlopeFit, bootstrap, slope
from manyhands.studies.grid import PER_WORKER, Cell, Study
from manyhands.studies.store import Row


@dataclass(frozen=True)
class Trial:
    """One finished run in the slides' terms."""

    grids: tuple[str, ...]
    setting: str  # a Setting's name
    variant: str  # a Variant's name, else the strategy
    nodes: int
    batch: int  # per node if each has its own, else the common one
    transport: str
    seed: int
    row: Row

    @property
    def accuracy(self) -> float | None:
        """Final accuracy on the test set."""
        return self.row.measurement.test_accuracy if self.row.measurement else None

    @property
    def step_s(self) -> float:
        """The median step."""
        assert self.row.measurement is not None
        return self.row.measurement.step_s.median

    @property
    def overhead(self) -> float:
        """The share of a step spent communicating and waiting."""
        assert self.row.measurement is not None
        parts = self.row.measurement.step_parts_s
        total = parts.compute + parts.communicate + parts.wait + parts.update
        return (parts.communicate + parts.wait) / total if total else 0.0

    @property
    def oversubscribed(self) -> bool:
        """Whether it uses more cores than there are, so that its times say nothing."""
        return self.nodes * (self.row.threads or 1) > self.row.cores


def trials(study: Study, rows: Iterable[Row]) -> list[Trial]:
    """A trial for every finished run."""
    cells = {cell.id: cell for cell in study.cells()}
    return [_trial(cells[row.cell], row) for row in rows if row.status == "done" and row.cell in cells]


def _trial(cell: Cell, row: Row) -> Trial:
    per_node = PER_WORKER in cell.task
    batch = cell.task[PER_WORKER] if per_node else cell.task.get("batch_size", 0)
    strategy = str(cell.plan.get("strategy"))
    variant = next((v.name for v in VARIANTS if v.strategy == strategy and v.own_batch == per_node), strategy)
    squared = str(cell.task.get("loss", "")).startswith("squared_error")
    setting = next((s.name for s in SETTINGS if s.model == cell.task.get("model") and s.squared == squared), "")
    nodes = int(cell.plan.get("workers", 1))
    return Trial(
        cell.grids, setting, variant, nodes, int(batch), row.transport or "", int(cell.task.get("seed", 0)), row
    )


def of(runs: Iterable[Trial], grid: str, **wanted: Any) -> list[Trial]:
    """The trials of ``grid`` whose fields have the ``wanted`` values."""
    return [t for t in runs if grid in t.grids and all(getattr(t, k) == v for k, v in wanted.items())]


def settings(runs: Sequence[Trial], grid: str) -> list[str]:
    """The names of the settings that ran in ``grid``."""
    return list(dict.fromkeys(t.setting for t in runs if grid in t.grids))


def median(values: Sequence[float]) -> Estimate:
    """The median over repeats with its 95 % bootstrap interval."""
    estimate = bootstrap(list(values))
    return estimate if isinstance(estimate, Estimate) else Estimate(statistics.median(values))


def ratio_of(pairs: Sequence[tuple[float, float]]) -> Estimate:
    """The geometric mean of a/b with Student's 95 % interval on logarithms; no interval for fewer than three pairs."""
    ratio = student_mean([math.log(a / b) for a, b in pairs]).map(math.exp)
    return ratio if len(pairs) >= 3 else Estimate(ratio.value)


def per_doubling(runs: Iterable[Trial], factor: str) -> Estimate | None:
    """The change of accuracy for each doubling of ``factor``, batch or nodes; None if there are too few runs."""
    fit = slope((math.log2(getattr(t, factor)), t.accuracy) for t in runs if t.accuracy is not None)
    return fit.slope if isinstance(fit, SlopeFit) else None
