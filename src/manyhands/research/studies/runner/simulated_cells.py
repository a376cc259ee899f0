"""Extends a study by simulation to more workers than this machine can run.

``manyhands study scaling --simulate 2..1024``: for each grid that trains, `add_simulated_cells` adds one with more
workers, whose cells are simulated (`api.simulate`, sizes only) after the others are measured. The time of a step comes
from the study's own measured step of one worker on the same task. If a simulated worker has a smaller share of the
batch, steps on both shares are timed here for a quarter of a second each:

    compute(share) = compute measured of one worker · here(share) / here(its batch)

Approximation: workers of a node do not disturb each other, and all steps take equally long. Simulated rows are kept
apart (``measure = "simulate"``); no fit and no comparison of measured plans uses them.
"""

import dataclasses
import functools
import logging
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from manyhands import api
from manyhands._internal import timing
from manyhands._internal.grouping import find_varying_keys, group_by, make_key_without
from manyhands._internal.host import cpus
from manyhands._internal.number_checks import MAX_WORKERS
from manyhands._internal.reports.document import Chart, Point, Series
from manyhands._internal.reports.formatting import format_ms
from manyhands.errors import BadInput
from manyhands.planning.cluster import Cluster, Quantity, load
from manyhands.planning.simulation import with_gradients
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.planning.simulation.scaling import list_doublings
from manyhands.research.studies.analysis.cell_summary import CellSummary, summarize
from manyhands.research.studies.analysis.charts import SPEED_UP_AXIS_LABEL, describe_scaling, format_title, slugify
from manyhands.research.studies.fits import Estimate
from manyhands.research.studies.grid import BATCH_PER_WORKER, Cell, FactorGrid, Study, Value
from manyhands.research.studies.runner.resolved_cells import ResolvedCell, resolve_cell
from manyhands.research.studies.runner.single_run import CellOutcome, record_run
from manyhands.research.studies.store import Row
from manyhands.tasks import data as data_sets
from manyhands.training.plan import Plan
from manyhands.training.plan.engines import EAGER
from manyhands.training.task import Task

#: The default link between nodes like this machine.
DEFAULT_INTER_NODE_LINK = "ethernet_10g"
#: Factors of real workers that a simulated grid does not copy.
_PLACEMENT_FACTORS = ("plan.workers", "plan.transport", "plan.threads")


def parse_worker_range(text: str) -> tuple[int, ...]:
    """Parse a range of worker counts: ``2..1024`` gives 2, 4, 8 … 1024."""
    first, dots, last = text.partition("..")
    if last.isdecimal() and float(last) > MAX_WORKERS:  # `int` rejects more than 4,300 digits
        raise BadInput(f"simulate={text!r}: the limit is {MAX_WORKERS:,} workers. E.g. --simulate 2..1024.")
    if not (dots and first.isdecimal() and last.isdecimal() and 1 <= float(first) <= float(last)):
        raise BadInput(
            f"simulate={text!r}: it must be FIRST..LAST, for numbers of workers that double. E.g. --simulate 2..1024."
        )
    return list_doublings(int(first), int(last))


def add_simulated_cells(study: Study, workers: str, cluster: str = "") -> Study:
    """Return the study with simulated cells for the range ``workers``, replacing any existing ones."""
    if study.analysis not in ("general", "speedup"):
        raise BadInput(
            f"simulate={workers!r} for study {study.name}: its analysis {study.analysis} cannot show simulated plans. "
            "Use scaling, or a study of your own."
        )
    worker_counts = parse_worker_range(workers)
    load_cluster(cluster).count_nodes(worker_counts[-1])
    measured = [grid for grid in study.grids or (FactorGrid(),) if grid.measure != "simulate"]
    added: dict[str, FactorGrid] = {}
    for grid in measured:
        if grid.measure == "train" and "plan.mesh" not in grid.factors:  # a mesh fixes the number of workers
            factors: dict[str, tuple[Value, ...]] = {
                k: v for k, v in grid.factors.items() if k not in _PLACEMENT_FACTORS
            }
            if "task.seed" in factors:  # sizes do not depend on it
                factors["task.seed"] = factors["task.seed"][:1]
            if "transport" in study.plan:
                factors["plan.transport"] = ("auto",)
            simulated = FactorGrid({**factors, "plan.workers": worker_counts}, grid.name, 1, "simulate", timed=False)
            added.setdefault(repr(simulated), simulated)
    return dataclasses.replace(study, grids=(*measured, *added.values()), cluster=cluster)


def load_cluster(name: str) -> Cluster:
    """Load a cluster by name or file; by default, build one of nodes like this machine, calibrated if possible."""
    if name:
        return load(name)
    from manyhands.planning.prediction import calibration

    between, calibrated, cores = (
        load(DEFAULT_INTER_NODE_LINK),
        calibration.load_cached_cluster(),
        cpus.count_usable_cores(),
    )
    source = "this machine's"
    node_source = between if calibrated is None else calibrated
    outer = dataclasses.replace(between.get_link("between"), shared_by=Quantity(cores, "count", "one port a node"))
    return dataclasses.replace(
        node_source,
        name=f"nodes of {cores} cores like this machine, {DEFAULT_INTER_NODE_LINK} between them",
        node=dataclasses.replace(
            node_source.node, devices=Quantity(cores, "count", source), cores=Quantity(cores, "count", source)
        ),
        links={"within": node_source.links.get("within", between.get_link("within")), "between": outer},
        nodes=None,
        measured=None,
    )


def simulate_rows(
    study: Study, measured: Iterable[Row], *, data_dir: str | os.PathLike[str] | None = None
) -> Iterator[Row]:
    """Simulate a study's simulated cells from its measured runs, and yield one result row for each.

    Nothing is reused: simulation is cheap, and measured rows may be new.
    """
    cells = [cell for cell in study.cells() if cell.measure == "simulate"]
    if not cells:
        return
    simulator = CellSimulator(study, summarize(study.cells(), measured), data_dir)
    logger = logging.getLogger(api.__name__)
    level = logger.level
    logger.setLevel(logging.ERROR)  # notes on a plan were logged when it was measured
    try:
        cluster = load_cluster(study.cluster)
        for cell in cells:
            yield record_run(study, resolve_cell(cell, cluster), 1, simulator.run)
    finally:
        logger.setLevel(level)


class CellSimulator:
    """Simulates the multi-worker cells of a study, using the step times of its measured single-worker cells."""

    def __init__(self, study: Study, lines: Sequence[CellSummary], data_dir: str | os.PathLike[str] | None) -> None:
        self._study, self._data_dir = study, data_dir
        self._lines = [line for line in lines if line.cell.measure == "train" and line.measured is not None]
        self._costs_here: dict[tuple[str, int, str], ComputeCost] = {}

    def run(self, planned: ResolvedCell) -> CellOutcome:
        """Simulate one cell; raise `BadInput` if it is invalid or has no measured single-worker baseline."""
        share = planned.get_local_batch_size()
        task, plan = planned.cell.make()
        base = self._find_baseline(planned.cell)
        assert base.measured is not None
        assert base.step_s is not None
        assert base.parts_s is not None
        update_s = base.parts_s.update
        compute_s = max(base.step_s.median - update_s, 0.0)  # all else in a step counts as every worker's compute
        base_batch = base.measured.global_batch
        if share != base_batch:
            time_here = functools.partial(self._time_step, task, dataclasses.replace(plan, engine=base.engine or EAGER))
            compute_s *= time_here(share).compute_s / time_here(base_batch).compute_s
        cluster = load_cluster(self._study.cluster)
        simulation = api.simulate(
            dataclasses.replace(task, target_accuracy=None),  # only the step is used, and sizes have no accuracy
            plan,
            cluster,
            compute_s=compute_s,
            update_s=update_s,
            sizes=True,
            evaluate="never",
            data_dir=self._data_dir,
        )
        source = f"{cluster.name}; a step of one worker, {format_ms(base.step_s.median)} ms measured"
        if share != base_batch:
            source += f", is {format_ms(compute_s + update_s)} ms on its share of {share}"
        source += "".join(f"; {text}" for text in simulation.approximations)
        # The engine is the one that the step was measured with.
        decided = dataclasses.replace(simulation.plan, engine=base.engine or EAGER)
        return decided, {"measurement": simulation.summary, "simulated_on": source}

    def _find_baseline(self, cell: Cell) -> CellSummary:
        """Return the summary of the measured single-worker cell with the same task."""
        alone = [line for line in self._lines if line.workers == 1 and dict(line.cell.task) == dict(cell.task)]
        if not alone:
            raise BadInput(
                "a simulation needs the measured step of one worker on the same task, and there is none. "
                "Add plan.workers=1 to the grid."
            )
        return min(alone, key=lambda line: (line.strategy != cell.strategy, line.threads or 1))

    def _time_step(self, task: Task, plan: Plan, share: int) -> ComputeCost:
        """Time one worker's training step in this process, with a local batch size of ``share``."""
        sized = dataclasses.replace(task, batch_size=share)
        key = str(sorted((k, str(v)) for k, v in sized.as_table().items())), share, plan.engine
        if key not in self._costs_here:
            settings = {name: getattr(plan, name) for name in ("threads", "precision", "engine")}
            single = api.resolve_for_machine(sized, Plan(workers=1, **settings)).plan
            with timing.use_torch_threads(single.threads or 1):
                folder = None if self._data_dir is None else Path(self._data_dir)
                splits = data_sets.load(sized.data, folder=folder, seed=task.seed)
                self._costs_here[key] = with_gradients.measure_compute_cost(sized, single, splits)
        return self._costs_here[key]


#: The smallest fraction of the ideal speed-up at which workers still count as worthwhile.
MIN_EFFICIENCY = 0.5


def plot_simulated_speed_ups(lines: Sequence[CellSummary]) -> tuple[Chart, ...]:
    """Plot measured and simulated speed-up against workers, one chart per task."""
    return tuple(_plot_task(name, group) for name, group in _group_by_task(lines).items())


def describe_simulations(lines: Sequence[CellSummary]) -> tuple[str, ...]:
    """Describe the simulated speed-ups and compare them with the measured ones."""
    sentences = []
    for name, group in _group_by_task(lines).items():
        for strategy, simulated in _group_by_strategy(group, "simulate").items():
            line, knee = _find_most_workers(simulated), _find_last_efficient(simulated)
            text = (
                f"{format_title('simulated', name)}: {strategy} with {line.workers:,} workers does "
                f"{_format_speed_up(line)} "
            )
            text += "the work of one"
            if knee is not None:
                text += f", and up to {knee:,} workers at least half of the ideal"
            sentences.append(f"{text}. On {line.simulated_on}.")
            sentences += _compare_with_measured(simulated, _group_by_strategy(group, "train").get(strategy, []))
    return tuple(sentences)


def _group_by_task(lines: Sequence[CellSummary]) -> dict[str, list[CellSummary]]:
    """Group the cells that have a speed-up by task name, for the tasks that were simulated."""
    groups = group_by(
        (line for line in lines if line.speed_up is not None), lambda line: make_key_without(line.cell.task)
    )
    simulated = [group for group in groups.values() if any(line.cell.measure == "simulate" for line in group)]
    tables = [dict(group[0].cell.task) for group in simulated]
    keys = find_varying_keys(tables)
    return {
        ", ".join(f"{k.replace('_', ' ')} {t[k]}" for k in keys if k in t): group
        for t, group in zip(tables, simulated, strict=True)
    }


def _plot_task(name: str, lines: Sequence[CellSummary]) -> Chart:
    measured, simulated = _build_series(lines, "train"), _build_series(lines, "simulate")
    most = max(line.workers or 1 for line in lines)
    best = max(
        _group_by_strategy(lines, "simulate").values(), key=lambda group: _find_most_workers(group).speed_up or 0.0
    )
    line, knee = _find_most_workers(best), _find_last_efficient(best)
    title = f"simulated, {line.workers:,} workers of {line.strategy} do {_format_speed_up(line)} the work of one"
    if knee is not None and knee < most:
        title += f"; with more than {knee:,} it is less than half of the ideal"
    weak = any(BATCH_PER_WORKER in any_line.cell.task for any_line in lines)
    return Chart(
        slugify("speed-up-simulated", name),
        format_title(title, name),
        "workers",
        SPEED_UP_AXIS_LABEL,
        (*measured, *simulated, Series("ideal", (Point(1, 1), Point(most, most)), "ideal")),
        log_x=True,
        log_y=True,
        note="Filled points are measured, with 95 % bootstrap intervals; hollow ones are simulated on "
        f"{line.simulated_on}. {describe_scaling(weak)} Both axes are logarithmic. Fits use no simulated points.",
    )


def _build_series(lines: Sequence[CellSummary], measure: str) -> list[Series]:
    """Build one series per strategy and transport; each includes its strategy's single-worker point."""
    selected = [line for line in lines if line.cell.measure == measure]
    parallel = [line for line in selected if measure == "simulate" or line.workers != 1]
    groups = group_by(parallel, lambda line: (line.strategy, line.transport or ""))
    several = len({transport for _, transport in groups}) > 1
    series = []
    for (strategy, transport), group in groups.items():
        alone = [line for line in selected if line.workers == 1 and line.strategy == strategy and line not in group]
        points = sorted((_make_speed_up_point(line) for line in (*alone, *group)), key=lambda p: float(p.x))
        if measure == "simulate":
            series.append(Series(f"{strategy}, simulated", tuple(points), "simulated"))
        else:
            series.append(Series(strategy + (f" on {transport}" if several else ""), tuple(points)))
    return series


def _make_speed_up_point(line: CellSummary) -> Point:
    return Point.at(line.workers or 1, line.speed_up_interval or Estimate(line.speed_up or 0.0))


def _group_by_strategy(lines: Sequence[CellSummary], measure: str) -> dict[str, list[CellSummary]]:
    return group_by((line for line in lines if line.cell.measure == measure), lambda line: line.strategy)


def _find_most_workers(lines: Sequence[CellSummary]) -> CellSummary:
    """Return the cell with the most workers; the last one in case of a tie."""
    return max(reversed(lines), key=lambda line: line.workers or 1)


def _find_last_efficient(lines: Sequence[CellSummary]) -> int | None:
    """Return the largest number of workers that achieves at least half of the ideal speed-up."""
    worthwhile = [line for line in lines if (line.speed_up or 0.0) >= MIN_EFFICIENCY * (line.workers or 1)]
    return _find_most_workers(worthwhile).workers if worthwhile else None


def _compare_with_measured(simulated: Sequence[CellSummary], measured: Sequence[CellSummary]) -> list[str]:
    """Compare the speed-ups for each number of workers that was both simulated and measured."""
    by_workers = {line.workers: line for line in measured if (line.workers or 1) > 1}
    return [
        f"With {line.workers} workers it is {_format_speed_up(line)} simulated and {_format_speed_up(real)} measured "
        f"on {real.transport}."
        for line in simulated
        if (real := by_workers.get(line.workers))
    ]


def _format_speed_up(line: CellSummary) -> str:
    speed_up = line.speed_up or 0.0
    return f"{speed_up:,.0f}×" if speed_up >= 100 else f"{speed_up:.3g}×"
