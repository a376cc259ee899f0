"""Summarizes each cell (task and plan) of a study: medians over its repeats, and its speed-up over one worker.

    step time     median over repeats of each run's median, tenth and ninetieth percentile
    samples/s     global batch / step time
    speed-up      samples/s over those of the base: the median of one ratio per repeat
    efficiency    speed-up / (cores used / cores used by the base),  cores used = workers × threads

The base is one worker with the same strategy, task and batch (the same batch per worker if the study fixes that: weak
scaling), and the fewest threads. One worker is plain SGD under every strategy, so that another strategy's will do if
its own is missing.

Each repeat runs all cells in turn, so that two runs of one repeat are close in time, and their ratio is steadier than
either time on a machine whose speed drifts. A repeat that other work disturbed (`Row.noisy`) is left out of the ratios
if two quiet ones remain.

The speed-up has a 95 % bootstrap interval over repeats (`manyhands.research.studies.fits`) from two repeats on.
A cell that measures its update's noise has that instead of times.

A plan that uses more cores than there are is oversubscribed: its results are right, but say nothing about speed.
"""

import dataclasses
import math
import statistics
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from manyhands._internal.grouping import group_by
from manyhands._internal.reports.formatting import format_count
from manyhands.communication.transports import SINGLE_WORKER
from manyhands.parallel.interfaces import Measurement, Spread, StepParts
from manyhands.research.studies.analysis.primary_metric import MetricName, get_final_value, select_final_metric
from manyhands.research.studies.fits import CannotFit, Estimate, bootstrap_ratio
from manyhands.research.studies.grid import BATCH_PER_WORKER, Cell
from manyhands.research.studies.store import Row, Status

#: Fields in which a plan may differ from its base: they are what is compared.
_COMPARED_PLAN_FIELDS = ("strategy", "workers", "threads", "transport", "mesh", "shard")


@dataclass(frozen=True)
class CellSummary:
    """The measurements of one study cell, aggregated over its repeats."""

    cell: Cell
    status: Status  # done if any repeat is
    strategy: str
    workers: int | None
    threads: int | None
    transport: str | None
    cores: int
    repeats: int  # finished ones
    failures: int
    reason: str = ""
    noisy: int = 0  # runs disturbed beyond the bound, even after a second attempt
    noisy_repeats: frozenset[int] = frozenset()  # their repeats
    disturbance: float | None = None  # the highest of the finished runs
    measured: Measurement | None = None  # the first repeat's, for what never varies: data, parameters, global batch
    step_s: Spread | None = None
    medians_s: tuple[tuple[int, float], ...] = ()  # (repeat, median step)
    parts_s: StepParts | None = None
    accuracy: float | None = None
    metrics: Mapping[str, float] = field(default_factory=dict)  # other metrics of the test set, where known
    sent_B_per_step: float | None = None
    moved_B_per_step: float | None = None  # None if the transport does not count it
    peak_memory_B: float | None = None  # of the largest worker
    staleness_mean: float | None = None
    staleness_max: int | None = None
    compression_ratio: float | None = None  # see `Measurement`; None where nothing was compressed
    compression_error: float | None = None
    compression_kept: float | None = None
    compression_s: float | None = None
    wait_s: float | None = None  # per step, for the worker that waits longest
    predicted_step_s: float | None = None  # predicted before the run
    prediction_error: float | None = None  # its relative error bar
    unpredicted: str = ""  # why there is no prediction
    simulated_on: str = ""
    engine: str | None = None  # what computed the gradients, as decided
    base: CellSummary | None = None
    speed_up: float | None = None
    speed_up_interval: Estimate | None = None
    noise: tuple[Mapping[str, float], ...] = ()  # for a noise cell: a `gradient_noise.UpdateNoise` per repeat
    scale: MetricName | None = None  # the primary metric
    result: float | None = None  # the final value of that metric

    @property
    def cores_used(self) -> int:
        """The number of cores that the plan uses: workers × threads."""
        return (self.workers or 1) * (self.threads or 1)

    @property
    def oversubscribed(self) -> bool:
        """Whether the plan uses more cores than the machine has; never true for simulated workers."""
        return self.cores_used > self.cores and self.cell.measure != "simulate"

    @property
    def samples_per_s(self) -> float | None:
        """Samples per second at the median step."""
        return _compute_throughput(self, self.step_s.median) if self.step_s else None

    @property
    def sent_B_per_sample(self) -> float | None:
        """Bytes that all workers together send, per sample."""
        if self.measured is None or self.sent_B_per_step is None:
            return None
        return self.sent_B_per_step * self.measured.workers / self.measured.global_batch

    @property
    def efficiency(self) -> float | None:
        """The parallel efficiency: the speed-up divided by the ratio of cores used to the baseline's."""
        if self.speed_up is None or self.base is None:
            return None
        return self.speed_up * self.base.cores_used / self.cores_used

    @property
    def prediction_off(self) -> float | None:
        """The signed relative error of the predicted step time: predicted / measured − 1."""
        if self.predicted_step_s is None or self.step_s is None or not self.step_s.median:
            return None
        return self.predicted_step_s / self.step_s.median - 1

    @property
    def name(self) -> str:
        """The cell's display name."""
        return format_cell_name(self.cell, self.workers, self.threads, self.transport)


def format_cell_name(cell: Cell, workers: int | None, threads: int | None, transport: str | None) -> str:
    """Format a cell's display name from its strategy and its resolved workers, threads and transport."""
    text = cell.strategy
    if workers is not None:
        text += f" with {format_count(workers, 'worker')}"
    if (threads or 1) > 1:
        text += f" of {threads} threads"
    if transport not in (None, SINGLE_WORKER):
        text += f" on {transport}"
    return text


def summarize(cells: Sequence[Cell], rows: Iterable[Row]) -> tuple[CellSummary, ...]:
    """Aggregate run results into one summary per study cell that has any, in the order of ``cells``."""
    by_cell = group_by(rows, lambda row: row.cell)
    lines = [_summarize_cell(cell, by_cell[cell.id]) for cell in cells if cell.id in by_cell]
    trained = [line for line in lines if line.measured is not None and line.cell.measure == "train"]
    bases = group_by((line for line in trained if line.workers == 1 and not line.oversubscribed), _task_key)
    return tuple(_with_speed_up(line, bases.get(_task_key(line), ())) for line in lines)


def _summarize_cell(cell: Cell, rows: list[Row]) -> CellSummary:
    done = sorted((r for r in rows if r.status == "done"), key=lambda r: r.repeat)
    unfinished = [r for r in rows if r.status != "done"]
    last = (done or rows)[-1]
    line = CellSummary(
        cell=cell,
        status="done" if done else last.status,
        strategy=cell.strategy,
        workers=last.workers,
        threads=last.threads,
        transport=last.transport,
        cores=last.cores,
        repeats=len(done),
        failures=sum(r.status == "failed" for r in unfinished),
        reason=unfinished[-1].reason if unfinished else "",
        noisy=sum(r.noisy for r in done),
        noisy_repeats=frozenset(r.repeat for r in done if r.noisy),
        disturbance=max((r.disturbance for r in done if r.disturbance is not None), default=None),
        noise=tuple(r.noise for r in done if r.noise is not None),
        predicted_step_s=_median(r.predicted_step_s for r in rows),
        prediction_error=_median(r.prediction_error for r in rows),
        unpredicted=last.unpredicted,
        simulated_on=last.simulated_on,
        engine=last.engine,
    )
    measured = [(r.repeat, r.measurement) for r in done if r.measurement is not None]
    if not measured:
        return line
    runs = [m for _, m in measured]
    scale = select_final_metric(done)
    return dataclasses.replace(
        line,
        scale=scale,
        result=_median(get_final_value(row, scale) for row in done) if scale else None,
        measured=runs[0],
        step_s=compute_field_medians([m.step_s for m in runs]),
        medians_s=tuple((repeat, m.step_s.median) for repeat, m in measured),
        parts_s=compute_field_medians([m.step_parts_s for m in runs]),
        accuracy=_median(m.test_accuracy for m in runs),
        metrics=_compute_metric_medians([m.metrics for m in runs]),
        sent_B_per_step=statistics.median(m.sent_B_per_step for m in runs),
        moved_B_per_step=_median(m.moved_B_per_step for m in runs),
        staleness_mean=_median(m.staleness_mean for m in runs),
        staleness_max=max((m.staleness_max for m in runs if m.staleness_max is not None), default=None),
        compression_ratio=_median(m.compression_ratio for m in runs),
        compression_error=_median(m.compression_error for m in runs),
        compression_kept=_median(m.compression_kept for m in runs),
        compression_s=_median(m.compression_s for m in runs),
        wait_s=_median(max(m.wait_s_by_worker, default=None) for m in runs),
        peak_memory_B=statistics.median(m.peak_memory_B for m in runs),
    )


def _with_speed_up(line: CellSummary, bases: Sequence[CellSummary]) -> CellSummary:
    base = _find_baseline(line, bases)
    if base is None or line.oversubscribed:
        return line
    if line.cell.measure == "simulate":  # its costs are medians over the base's runs
        return dataclasses.replace(line, base=base, speed_up=(line.samples_per_s or 0) / (base.samples_per_s or 1))
    ratio = bootstrap_ratio(
        (_compute_throughput(line, own), _compute_throughput(base, its)) for own, its in pair_step_times(line, base)
    )
    if isinstance(ratio, CannotFit):
        return dataclasses.replace(line, base=base)
    return dataclasses.replace(line, base=base, speed_up=ratio.value, speed_up_interval=ratio)


def _find_baseline(line: CellSummary, bases: Sequence[CellSummary]) -> CellSummary | None:
    if line.measured is None:
        return None
    if BATCH_PER_WORKER not in line.cell.task:
        bases = [base for base in bases if base.measured and base.measured.global_batch == line.measured.global_batch]
    return min(bases, key=lambda base: _compute_plan_distance(line, base), default=None)


def _task_key(line: CellSummary) -> frozenset[tuple[str, object]]:
    return frozenset((k, v) for k, v in line.cell.task.items() if k != "batch_size")


def _compute_plan_distance(line: CellSummary, other: CellSummary) -> tuple[int, bool, bool, int]:
    keys = (line.cell.plan.keys() | other.cell.plan.keys()) - set(_COMPARED_PLAN_FIELDS)
    differ = sum(line.cell.plan.get(k) != other.cell.plan.get(k) for k in keys)
    return (
        differ,
        other.strategy != line.strategy,
        get_strategy_name(other) != get_strategy_name(line),
        other.threads or 1,
    )


def get_strategy_name(line: CellSummary) -> str:
    """Return the strategy name without its options."""
    return line.strategy.partition("(")[0]


def _compute_throughput(line: CellSummary, step_s: float) -> float:
    assert line.measured is not None
    return line.measured.global_batch / step_s if step_s > 0 else 0.0


def pair_step_times(line: CellSummary, base: CellSummary) -> list[tuple[float, float]]:
    """Return the median step times of a study cell and of its baseline cell, paired by repeat."""
    line_s, base_s = dict(line.medians_s), dict(base.medians_s)
    both = [n for n, step_s in line_s.items() if n in base_s and min(step_s, base_s[n]) > 0]
    return [(line_s[n], base_s[n]) for n in prefer_undisturbed(both, line.noisy_repeats | base.noisy_repeats)]


def prefer_undisturbed[K](runs: Sequence[K], noisy: Collection[K]) -> list[K]:
    """Drop the runs that background load slowed (``noisy``), unless fewer than two would remain."""
    undisturbed = [run for run in runs if run not in noisy]
    return undisturbed if len(undisturbed) >= 2 else list(runs)


def _median(values: Iterable[float | None]) -> float | None:
    """Return the median of the values that are not None, or NaN if any is NaN (which cannot be sorted)."""
    known = [value for value in values if value is not None]
    if any(map(math.isnan, known)):
        return math.nan
    return statistics.median(known) if known else None


def compute_field_medians[Times: (Spread, StepParts)](records: Sequence[Times]) -> Times:
    """Combine timing dataclasses into one that holds the median of each field."""
    columns = zip(*map(dataclasses.astuple, records), strict=True)
    return type(records[0])(*map(statistics.median, columns))


def _compute_metric_medians(tables: Sequence[Mapping[str, float | None]]) -> dict[str, float]:
    """Return the median of each metric that appears in any of the tables."""
    medians = {name: _median(metrics.get(name) for metrics in tables) for metrics in tables for name in metrics}
    return {name: value for name, value in medians.items() if value is not None}
