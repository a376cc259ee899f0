"""Converts the result rows of the Xin Ma study into trials, with helpers to filter them and compute statistics."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from manyhands._internal.statistics import estimate_student_mean
from manyhands.research.literature.xin_ma import SETTINGS, VARIANTS
from manyhands.research.studies.fits import Estimate, SlopeFit, bootstrap, slope
from manyhands.research.studies.grid import BATCH_PER_WORKER, Cell, Study
from manyhands.research.studies.store import Row


@dataclass(frozen=True)
class XinMaTrial:
    """One finished run, described by the factors that the slides use: network, update variant, nodes and batch size."""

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
        """The median step time in seconds."""
        assert self.row.measurement is not None
        return self.row.measurement.step_s.median

    @property
    def overhead(self) -> float:
        """The fraction of a step spent communicating and waiting."""
        assert self.row.measurement is not None
        parts = self.row.measurement.step_parts_s
        total = parts.compute + parts.communicate + parts.wait + parts.update
        return (parts.communicate + parts.wait) / total if total else 0.0

    @property
    def oversubscribed(self) -> bool:
        """Whether the run needs more cores than the machine has, which invalidates its times."""
        return self.nodes * (self.row.threads or 1) > self.row.cores


def collect_trials(study: Study, rows: Iterable[Row]) -> list[XinMaTrial]:
    """Return one trial per finished run."""
    cells = {cell.id: cell for cell in study.cells()}
    return [_make_trial(cells[row.cell], row) for row in rows if row.status == "done" and row.cell in cells]


def _make_trial(cell: Cell, row: Row) -> XinMaTrial:
    per_node = BATCH_PER_WORKER in cell.task
    batch = cell.task[BATCH_PER_WORKER] if per_node else cell.task.get("batch_size", 0)
    strategy = str(cell.plan.get("strategy"))
    variant = next((v.name for v in VARIANTS if v.strategy == strategy and v.own_batch == per_node), strategy)
    squared = str(cell.task.get("loss", "")).startswith("squared_error")
    setting = next((s.name for s in SETTINGS if s.model == cell.task.get("model") and s.squared == squared), "")
    nodes = int(cell.plan.get("workers", 1))
    return XinMaTrial(
        cell.grids, setting, variant, nodes, int(batch), row.transport or "", int(cell.task.get("seed", 0)), row
    )


def select_trials(runs: Iterable[XinMaTrial], grid: str, **filters: Any) -> list[XinMaTrial]:
    """Return the trials of the named experiment grid whose attributes equal the given keyword values."""
    return [t for t in runs if grid in t.grids and all(getattr(t, k) == v for k, v in filters.items())]


def list_settings(runs: Sequence[XinMaTrial], grid: str) -> list[str]:
    """Return the names of the network and loss settings that have trials in the named experiment grid."""
    return list(dict.fromkeys(t.setting for t in runs if grid in t.grids))


def estimate_median(values: Sequence[float]) -> Estimate:
    """Estimate the median over repeats with its 95 % bootstrap interval."""
    estimate = bootstrap(list(values))
    return estimate if isinstance(estimate, Estimate) else Estimate(statistics.median(values))


def estimate_ratio(pairs: Sequence[tuple[float, float]]) -> Estimate:
    """Estimate the geometric mean of the pairs' ratios, with a 95 % t-interval on logarithms from three pairs up."""
    ratio = estimate_student_mean([math.log(a / b) for a, b in pairs]).map(math.exp)
    return ratio if len(pairs) >= 3 else Estimate(ratio.value)


def fit_accuracy_per_doubling(runs: Iterable[XinMaTrial], factor: str) -> Estimate | None:
    """Fit the change in accuracy per doubling of ``factor`` (batch or nodes); return None if there are too few runs."""
    fit = slope((math.log2(getattr(t, factor)), t.accuracy) for t in runs if t.accuracy is not None)
    return fit.slope if isinstance(fit, SlopeFit) else None
