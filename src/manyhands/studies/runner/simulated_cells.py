"""Continues a study with more workers than this machine has, in virtual time.

``manyhands study scaling --simulate 2..1024``: for each grid that trains, `extended` adds one with more workers, whose
cells are simulated (`api.simulate`, sizes only) after the others are measured. The time of a step comes from the
study's own measured step of one worker on the same task. If a simulated worker has a smaller share of the batch, steps
on both shares are timed here for a quarter of a second each:

    compute(share) = compute measured of one worker · here(share) / here(its batch)

Approximation: workers of a node do not disturb each other, and all steps take equally long. Simulated rows are kept
apart (``measure = "simulate"``); no fit and no comparison of measured plans uses them.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from manyhands import api
from manyhands import data as data_sets
from manyhands._internal import timing
from manyhands._internal.grouping import all_but, group_by, varying_keys
from manyhands._internal.host import cpus
from manyhands._internal.limits import MAX_WORKERS
from manyhands.cluster import Cluster, Figure, load
from manyhands.errors import BadInput
from manyhands.plan import Plan
from manyhands.plan.engines import EAGER
from manyhands.reports.document import Chart, Point, Series
from manyhands.reports.formatting import in_ms
from manyhands.simulation import with_gradients
from manyhands.simulation.costs.compute import StepCost
from manyhands.simulation.scaling.sweep import list_doublings
from manyhands.studies.analysis.cell_summary import Line, summarize
from manyhands.studies.analysis.charts import SPEED_UP, scaling_note, slug, titled
from manyhands.studies.fits import Estimate
from manyhands.studies.grid import PER_WORKER, Cell, Grid, Study, Value
from manyhands.studies.runner.resolved_cells import Planned, decide
from manyhands.studies.runner.single_run import Outcome, record
from manyhands.studies.store import Row
from manyhands.task import Task

#: The default link between nodes like this machine.
BETWEEN = "ethernet_10g"
#: Factors of real workers that a simulated grid does not copy.
_PLACES = ("plan.workers", "plan.transport", "plan.threads")


def counts(text: str) -> tuple[int, ...]:
    """Parse a range of worker counts: ``2..1024`` gives 2, 4, 8 … 1024."""
    first, dots, last = text.partition("..")
    if last.isdecimal() and float(last) > MAX_WORKERS:  # `int` rejects more than 4,300 digits
        raise BadInput(f"simulate={text!r}: the limit is {MAX_WORKERS:,} workers. E.g. --simulate 2..1024.")
    if not (dots and first.isdecimal() and last.isdecimal() and 1 <= float(first) <= float(last)):
        raise BadInput(
            f"simulate={text!r}: it must be FIRST..LAST, for numbers of workers that double. E.g. --simulate 2..1024."
        )
    return list_doublings(int(first), int(last))


def extended(study: Study, workers: str, cluster: str = "") -> Study:
    """Return the study with simulated cells for the range ``workers``, replacing any existing ones."""
    if study.analysis not in ("general", "speedup"):
        raise BadInput(
            f"simulate={workers!r} for study {study.name}: its analysis {study.analysis} cannot show simulated plans. "
            "Use scaling, or a study of your own."
        )
    worker_counts = counts(workers)
    cluster_of(cluster).nodes_for(worker_counts[-1])
    measured = [grid for grid in study.grids or (Grid(),) if grid.measure != "simulate"]
    added: dict[str, Grid] = {}
    for grid in measured:
        if grid.measure == "train" and "plan.mesh" not in grid.factors:  # a mesh fixes the number of workers
            factors: dict[str, tuple[Value, ...]] = {k: v for k, v in grid.factors.items() if k not in _PLACES}
            if "task.seed" in factors:  # sizes do not depend on it
                factors["task.seed"] = factors["task.seed"][:1]
            if "transport" in study.plan:
                factors["plan.transport"] = ("auto",)
            simulated = Grid({**factors, "plan.workers": worker_counts}, grid.name, 1, "simulate", timed=False)
            added.setdefault(repr(simulated), simulated)
    return dataclasses.replace(study, grids=(*measured, *added.values()), cluster=cluster)


def cluster_of(name: str) -> Cluster:
    """Load a cluster by name or file; by default, build one of nodes like this machine, calibrated if possible."""
    if name:
        return load(name)
    from manyhands.prediction import calibration

    between, calibrated, cores = load(BETWEEN), calibration.cached(), cpus.cores()
    source = "this machine's"
    node_source = between if calibrated is None else calibrated
    outer = dataclasses.replace(between.link("between"), shared_by=Figure(cores, "count", "one port a node"))
    return dataclasses.replace(
        node_source,
        name=f"nodes of {cores} cores like this machine, {BETWEEN} between them",
        node=dataclasses.replace(
            node_source.node, devices=Figure(cores, "count", source), cores=Figure(cores, "count", source)
        ),
        links={"within": node_source.links.get("within", between.link("within")), "between": outer},
        nodes=None,
        measured=None,
    )


def rows(study: Study, measured: Iterable[Row], *, data_dir: str | os.PathLike[str] | None = None) -> Iterator[Row]:
    """Yield one row per simulated cell. Nothing is reused: simulation is cheap, and measured rows may be new."""
    cells = [cell for cell in study.cells() if cell.measure == "simulate"]
    if not cells:
        return
    simulator = Simulator(study, summarize(study.cells(), measured), data_dir)
    logger = logging.getLogger(api.__name__)
    level = logger.level
    logger.setLevel(logging.ERROR)  # notes on a plan were logged when it was measured
    try:
        cluster = cluster_of(study.cluster)
        for cell in cells:
            yield record(study, decide(cell, cluster), 1, simulator.run)
    finally:
        logger.setLevel(level)


class Simulator:
    """Simulates cells of a study from the measured ``lines`` of its other cells."""

    def __init__(self, study: Study, lines: Sequence[Line], data_dir: str | os.PathLike[str] | None) -> None:
        self._study, self._data_dir = study, data_dir
        self._lines = [line for line in lines if line.cell.measure == "train" and line.measured is not None]
        self._costs_here: dict[tuple[str, int, str], StepCost] = {}

    def run(self, planned: Planned) -> Outcome:
        """Simulate one cell; raise `BadInput` if it is invalid or has no measured single-worker baseline."""
        share = planned.share()
        task, plan = planned.cell.make()
        base = self._base(planned.cell)
        assert base.measured is not None
        assert base.step_s is not None
        assert base.parts_s is not None
        update_s = base.parts_s.update
        compute_s = max(base.step_s.median - update_s, 0.0)  # all else in a step counts as every worker's compute
        base_batch = base.measured.global_batch
        if share != base_batch:
            time_here = functools.partial(self._time_step, task, dataclasses.replace(plan, engine=base.engine or EAGER))
            compute_s *= time_here(share).compute_s / time_here(base_batch).compute_s
        cluster = cluster_of(self._study.cluster)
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
        source = f"{cluster.name}; a step of one worker, {in_ms(base.step_s.median)} ms measured"
        if share != base_batch:
            source += f", is {in_ms(compute_s + update_s)} ms on its share of {share}"
        source += "".join(f"; {text}" for text in simulation.approximations)
        # The engine is the one that the step was measured with.
        decided = dataclasses.replace(simulation.plan, engine=base.engine or EAGER)
        return decided, {"measurement": simulation.summary, "simulated_on": source}

    def _base(self, cell: Cell) -> Line:
        """Return the summary of the measured single-worker cell with the same task."""
        alone = [line for line in self._lines if line.workers == 1 and dict(line.cell.task) == dict(cell.task)]
        if not alone:
            raise BadInput(
                "a simulation needs the measured step of one worker on the same task, and there is none. "
                "Add plan.workers=1 to the grid."
            )
        return min(alone, key=lambda line: (line.strategy != cell.strategy, line.threads or 1))

    def _time_step(self, task: Task, plan: Plan, share: int) -> StepCost:
        """Time one worker's step on ``share`` samples in this process."""
        sized = dataclasses.replace(task, batch_size=share)
        key = str(sorted((k, str(v)) for k, v in sized.as_table().items())), share, plan.engine
        if key not in self._costs_here:
            settings = {name: getattr(plan, name) for name in ("threads", "precision", "engine")}
            single = api.resolved(sized, Plan(workers=1, **settings)).plan
            with timing.threads(single.threads or 1):
                splits = data_sets.load(sized.data, folder=None if self._data_dir is None else Path(self._data_dir))
                self._costs_here[key] = with_gradients.cost_here(sized, single, splits)
        return self._costs_here[key]


#: The smallest fraction of the ideal speed-up at which workers still count as worthwhile.
WORTH = 0.5


def simulated_charts(lines: Sequence[Line]) -> tuple[Chart, ...]:
    """Plot measured and simulated speed-up against workers, one chart per task."""
    return tuple(_simulated_chart(name, group) for name, group in _tasks(lines).items())


def simulated_sentences(lines: Sequence[Line]) -> tuple[str, ...]:
    """Describe the simulated speed-ups and compare them with the measured ones."""
    sentences = []
    for name, group in _tasks(lines).items():
        for strategy, simulated in _by_strategy(group, "simulate").items():
            line, knee = _largest(simulated), _knee(simulated)
            text = f"{titled('simulated', name)}: {strategy} with {line.workers:,} workers does {_times(line)} "
            text += "the work of one"
            if knee is not None:
                text += f", and up to {knee:,} workers at least half of the ideal"
            sentences.append(f"{text}. On {line.simulated_on}.")
            sentences += _comparisons(simulated, _by_strategy(group, "train").get(strategy, []))
    return tuple(sentences)


def _tasks(lines: Sequence[Line]) -> dict[str, list[Line]]:
    """Group the cells that have a speed-up by task name, for the tasks that were simulated."""
    groups = group_by((line for line in lines if line.speed_up is not None), lambda line: all_but(line.cell.task))
    simulated = [group for group in groups.values() if any(line.cell.measure == "simulate" for line in group)]
    tables = [dict(group[0].cell.task) for group in simulated]
    keys = varying_keys(tables)
    return {
        ", ".join(f"{k.replace('_', ' ')} {t[k]}" for k in keys if k in t): group
        for t, group in zip(tables, simulated, strict=True)
    }


def _simulated_chart(name: str, lines: Sequence[Line]) -> Chart:
    measured, simulated = _simulated_series(lines, "train"), _simulated_series(lines, "simulate")
    most = max(line.workers or 1 for line in lines)
    best = max(_by_strategy(lines, "simulate").values(), key=lambda group: _largest(group).speed_up or 0.0)
    line, knee = _largest(best), _knee(best)
    title = f"simulated, {line.workers:,} workers of {line.strategy} do {_times(line)} the work of one"
    if knee is not None and knee < most:
        title += f"; with more than {knee:,} it is less than half of the ideal"
    weak = any(PER_WORKER in any_line.cell.task for any_line in lines)
    return Chart(
        slug("speed-up-simulated", name),
        titled(title, name),
        "workers",
        SPEED_UP,
        (*measured, *simulated, Series("ideal", (Point(1, 1), Point(most, most)), "ideal")),
        log_x=True,
        log_y=True,
        note="Filled points are measured, with 95 % bootstrap intervals; hollow ones are simulated on "
        f"{line.simulated_on}. {scaling_note(weak)} Both axes are logarithmic. Fits use no simulated points.",
    )


def _simulated_series(lines: Sequence[Line], measure: str) -> list[Series]:
    """Build one series per strategy and transport; each includes its strategy's single-worker point."""
    selected = [line for line in lines if line.cell.measure == measure]
    parallel = [line for line in selected if measure == "simulate" or line.workers != 1]
    groups = group_by(parallel, lambda line: (line.strategy, line.transport or ""))
    several = len({transport for _, transport in groups}) > 1
    series = []
    for (strategy, transport), group in groups.items():
        alone = [line for line in selected if line.workers == 1 and line.strategy == strategy and line not in group]
        points = sorted((_speed_up_point(line) for line in (*alone, *group)), key=lambda p: float(p.x))
        if measure == "simulate":
            series.append(Series(f"{strategy}, simulated", tuple(points), "simulated"))
        else:
            series.append(Series(strategy + (f" on {transport}" if several else ""), tuple(points)))
    return series


def _speed_up_point(line: Line) -> Point:
    return Point.at(line.workers or 1, line.speed_up_interval or Estimate(line.speed_up or 0.0))


def _by_strategy(lines: Sequence[Line], measure: str) -> dict[str, list[Line]]:
    return group_by((line for line in lines if line.cell.measure == measure), lambda line: line.strategy)


def _largest(lines: Sequence[Line]) -> Line:
    """Return the cell with the most workers; the last one in case of a tie."""
    return max(reversed(lines), key=lambda line: line.workers or 1)


def _knee(lines: Sequence[Line]) -> int | None:
    """Return the largest number of workers that achieves at least half of the ideal speed-up."""
    worthwhile = [line for line in lines if (line.speed_up or 0.0) >= WORTH * (line.workers or 1)]
    return _largest(worthwhile).workers if worthwhile else None


def _comparisons(simulated: Sequence[Line], measured: Sequence[Line]) -> list[str]:
    """Compare the speed-ups for each number of workers that was both simulated and measured."""
    by_workers = {line.workers: line for line in measured if (line.workers or 1) > 1}
    return [
        f"With {line.workers} workers it is {_times(line)} simulated and {_times(real)} measured on {real.transport}."
        for line in simulated
        if (real := by_workers.get(line.workers))
    ]


def _times(line: Line) -> str:
    speed_up = line.speed_up or 0.0
    return f"{speed_up:,.0f}×" if speed_up >= 100 else f"{speed_up:.3g}×"
