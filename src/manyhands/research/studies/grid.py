"""The definition of a study, as read from TOML: shared task and plan settings, and grids of settings to vary.

    [study]
    name = "scaling"
    repeats = 3
    limit_s = 600                           # start no further round of repeats that would end later
    budget_s = 60                           # instead: end in this time, with fewer cells if necessary (see budget)

    [task]                                  # fields of Task; batch_per_worker instead of batch_size: weak scaling
    model = "cnn"
    data = "auto(limit=4000)"
    epochs = 2

    [plan]                                  # fields of Plan
    threads = 1

    [grid]                                  # every combination of these is a cell
    plan.strategy = ["synchronous", "replica_average"]
    plan.workers = [1, 2]
    task.batch_per_worker = [50, 100]

Several ``[[grid]]`` tables make several grids, one after the other. A grid overrides ``[task]`` and ``[plan]``; a
single value needs no list. Cells keep the order of the file, the last factor changing fastest, and a cell that appears
twice counts once. A grid also takes

    name = "time against nodes"             # by which an analysis finds its cells
    repeats = 1                             # instead of the study's
    evaluate = "epoch"                      # instead of the study's
    priority = 1                            # within a budget, higher ones run first; default: 0
    timed = false                           # its times are not used: a disturbed run is not repeated
    measure = "noise"                       # measure the noise of the update instead of training (see gradient_noise)
    measure = "simulate"                    # train in virtual time, on the study's ``cluster`` (see simulated_cells)

and ``[study]`` also takes

    evaluate = "end"                        # when to evaluate: end (default), epoch, never, or a number of steps
    analysis = "general"                    # the report: general (default), speedup, compare, compression, xin-ma
    keep = "rows"                           # do not keep the runs' folders (runs/, a checkpoint each); default: runs
    cluster = "ethernet_1g"                 # where to simulate: a name or a file; default: as many nodes like this
                                            # machine as needed, over 10 Gbit/s Ethernet
"""

import dataclasses
import functools
import hashlib
import itertools
import json
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

from manyhands._internal import files
from manyhands._internal.number_checks import MAX_CELLS, MAX_REPEATS, is_int_at_least, is_positive
from manyhands.communication.topology import Mesh
from manyhands.errors import BadInput, UnknownName
from manyhands.research.studies.registry import analyses
from manyhands.training.plan import Plan
from manyhands.training.task import Task, from_table

Value = str | int | float | bool
#: What a cell does: train, measure the noise of its plan's update, or train in virtual time.
Measure = Literal["train", "noise", "simulate"]
MEASURES: tuple[str, ...] = get_args(Measure)

#: Not a field of `Task`: a cell turns it into ``batch_size`` = batch_per_worker × workers.
BATCH_PER_WORKER = "batch_per_worker"

TASK_KEYS = (*(f.name for f in dataclasses.fields(Task) if f.name != "recipe"), BATCH_PER_WORKER)
PLAN_KEYS = tuple(f.name for f in dataclasses.fields(Plan))
STUDY_KEYS = ("name", "repeats", "limit_s", "evaluate", "analysis", "keep", "cluster", "budget_s")
#: What is kept of a run beside its row: its folder with the trained model, or nothing.
KEEP_CHOICES = ("runs", "rows")
GRID_KEYS = ("name", "repeats", "measure", "evaluate", "timed", "priority")
FACTORS = (*(f"plan.{k}" for k in PLAN_KEYS), *(f"task.{k}" for k in TASK_KEYS))

#: Keys that set the same thing: a factor of one replaces the other in ``[task]``.
EXCLUSIVE_KEYS = ({"batch_size", BATCH_PER_WORKER}, {"epochs", "steps"})


@dataclass(frozen=True)
class FactorGrid:
    """The task and plan settings that a study varies, with their values; every combination is one cell of the study."""

    factors: Mapping[str, tuple[Value, ...]] = field(default_factory=dict)
    name: str = ""  # by which an analysis finds its cells; several grids may share one
    repeats: int | None = None  # None: the study's
    measure: Measure = "train"
    evaluate: str | int | None = None  # None: the study's
    timed: bool = True  # whether its times are used
    priority: int = 0  # within a budget, higher ones run first


@dataclass(frozen=True)
class Cell:
    """One configuration of a study: a task and a plan, as tables of plain values."""

    task: Mapping[str, Value]
    plan: Mapping[str, Value]
    factors: tuple[str, ...] = field(default=(), compare=False)  # what its grid varies, e.g. "plan.workers"
    measure: Measure = "train"
    repeats: int = field(default=1, compare=False)
    grids: tuple[str, ...] = field(default=(), compare=False)  # names of the grids it belongs to
    evaluate: str | int = field(default="end", compare=False)
    timed: bool = field(default=True, compare=False)
    priority: int = field(default=0, compare=False)

    @functools.cached_property
    def id(self) -> str:
        """The cell's identifier and folder name: strategy, workers and transport, then a hash of task and plan.

        Equal cells of two studies have equal ids.
        """
        kind = [] if self.measure == "train" else [self.measure]
        text = json.dumps([dict(self.task), dict(self.plan), *kind], sort_keys=True)
        parts = [*kind, *(str(self.plan[k]) for k in ("strategy", "workers", "transport") if k in self.plan)]
        words = re.sub(r"[^A-Za-z0-9_]+", "-", "-".join(parts)).strip("-")[:60]
        return f"{words or 'cell'}-{hashlib.sha256(text.encode()).hexdigest()[:8]}"

    @functools.cached_property
    def plan_key(self) -> str:
        """An id that cells share if they differ only in the seed."""
        return dataclasses.replace(self, task={k: v for k, v in self.task.items() if k != "seed"}).id

    @property
    def strategy(self) -> str:
        """The strategy with its options."""
        return str(self.plan.get("strategy", "synchronous"))

    def value(self, factor: str) -> Value | None:
        """Return the cell's value for a setting such as ``plan.workers``, or None if the cell does not set it."""
        kind, _, key = factor.partition(".")
        return (self.task if kind == "task" else self.plan).get(key)

    def factors_text(self) -> str:
        """Format the settings that the cell's grid varies, e.g. ``strategy=local, workers=2``."""
        return ", ".join(f"{factor.partition('.')[2]}={self.value(factor)}" for factor in self.factors)

    def make(self) -> tuple[Task, Plan]:
        """Build the task and the plan; raise `BadInput` if they are invalid."""
        plan = from_table(Plan, self.plan, "[plan]")
        table = dict(self.task)
        per_worker = table.pop(BATCH_PER_WORKER, None)
        if per_worker is not None:
            table["batch_size"] = _compute_global_batch(per_worker, plan, table)
        return from_table(Task, table, "[task]").without_recipe(), plan


def _compute_global_batch(per_worker: Value, plan: Plan, table: Mapping[str, Value]) -> int:
    if "batch_size" in table:
        raise BadInput(
            f"batch_size={table['batch_size']!r} and {BATCH_PER_WORKER}={per_worker!r}: both set the global batch. "
            "Give one of them."
        )
    if not isinstance(per_worker, int) or not is_int_at_least(per_worker, 1):
        raise BadInput(
            f"{BATCH_PER_WORKER}={per_worker!r}: it must be an integer of at least 1. E.g. {BATCH_PER_WORKER}=50."
        )
    workers = plan.mesh.size if isinstance(plan.mesh, Mesh) and plan.workers is None else plan.workers
    if not isinstance(workers, int):
        raise BadInput(
            f"{BATCH_PER_WORKER}={per_worker} without workers: the global batch is their product. Give plan.workers "
            "too."
        )
    return per_worker * workers


@dataclass(frozen=True)
class Study:
    """A named set of grids of tasks and plans, with the repeat count. `parse_study` reads what `to_toml` writes."""

    name: str
    task: Mapping[str, Value] = field(default_factory=dict)
    plan: Mapping[str, Value] = field(default_factory=dict)
    grids: tuple[FactorGrid, ...] = ()
    repeats: int = 3
    limit_s: float | None = None  # start no further round of repeats that would end later
    evaluate: str | int = "end"
    analysis: str = "general"
    keep: str = "runs"
    cluster: str = ""  # where simulated cells run
    budget_s: float | None = None  # end in this time, with fewer cells if necessary; replaces limit_s

    def __post_init__(self) -> None:
        if not str(self.name).strip() or type(self.name) is not str:
            raise BadInput(f'name={self.name!r} in [study]: it must be a text. E.g. name = "scaling".')
        _check_repeats("[study]", self.repeats)
        _check_seconds("limit_s", self.limit_s)
        _check_seconds("budget_s", self.budget_s)
        _check_table("[task]", self.task, TASK_KEYS, self.task.values())
        _check_table("[plan]", self.plan, PLAN_KEYS, self.plan.values())
        _check_evaluate("[study]", self.evaluate)
        if self.analysis not in analyses:
            raise UnknownName("analysis", str(self.analysis), analyses)
        if self.keep not in KEEP_CHOICES:
            raise UnknownName("keep in [study]", str(self.keep), KEEP_CHOICES)
        if type(self.cluster) is not str:
            raise BadInput(
                f'cluster={self.cluster!r} in [study]: it must be a name or a file. E.g. cluster = "ethernet_1g".'
            )
        for grid in self.grids:
            if grid.repeats is not None:
                _check_repeats("[grid]", grid.repeats)
            if type(grid.priority) is not int:
                raise BadInput(f"priority={grid.priority!r} in [grid]: it must be an integer. E.g. priority = 1.")
            if type(grid.timed) is not bool:
                raise BadInput(f"timed={grid.timed!r} in [grid]: it must be true or false.")
            if grid.evaluate is not None:
                _check_evaluate("[grid]", grid.evaluate)
            if type(grid.name) is not str:
                raise BadInput(f'name={grid.name!r} in [grid]: it must be a text. E.g. name = "speed".')
            if grid.measure not in MEASURES:
                raise UnknownName("measure in [grid]", str(grid.measure), MEASURES)
            _check_table("[grid]", grid.factors, FACTORS, itertools.chain.from_iterable(grid.factors.values()))
            for factor, values in grid.factors.items():
                if not values:
                    raise BadInput(
                        f"{factor} = [] in [grid]: a factor needs at least one value. Give one, or leave {factor} out."
                    )
        count = sum(math.prod(map(len, grid.factors.values())) for grid in self.grids)
        if count > MAX_CELLS:
            raise BadInput(
                f"study {self.name} has {count:,} cells, one for each combination of a grid's lists; the limit is "
                f"{MAX_CELLS:,}. Shorten the lists, or vary the factors in separate [[grid]] tables."
            )

    def cells(self) -> list[Cell]:
        """Return every distinct combination of task and plan in the study's grids, in the order of definition."""
        cells: dict[str, Cell] = {}
        for grid in self.grids or (FactorGrid(),):
            names = (grid.name,) if grid.name else ()
            for values in itertools.product(*grid.factors.values()):
                settings = dict(zip(grid.factors, values, strict=True))
                task = {k.removeprefix("task."): v for k, v in settings.items() if k.startswith("task.")}
                plan = {k.removeprefix("plan."): v for k, v in settings.items() if k.startswith("plan.")}
                cell = Cell(
                    apply_overrides(self.task, task),
                    apply_overrides(self.plan, plan),
                    tuple(grid.factors),
                    grid.measure,
                    self.repeats if grid.repeats is None else grid.repeats,
                    names,
                    self.evaluate if grid.evaluate is None else grid.evaluate,
                    grid.timed,
                    grid.priority,
                )
                cells[cell.id] = _merge_cells(cells[cell.id], cell) if cell.id in cells else cell
        return list(cells.values())

    def to_toml(self) -> str:
        """Serialize the study as TOML."""
        import tomli_w

        head = {"name": self.name, "repeats": self.repeats} | _get_non_default_fields(self, STUDY_KEYS)
        grids = [_get_non_default_fields(grid, GRID_KEYS) | dict(grid.factors) for grid in self.grids]
        tables = {"study": head, "task": dict(self.task), "plan": dict(self.plan), "grid": grids}
        return tomli_w.dumps({k: v for k, v in tables.items() if v})


def _check_repeats(where: str, repeats: object) -> None:
    if not is_int_at_least(repeats, 1):
        raise BadInput(f"repeats={repeats!r} in {where}: it must be an integer of at least 1. E.g. repeats = 3.")
    if is_int_at_least(repeats, MAX_REPEATS + 1):
        raise BadInput(f"repeats={repeats} in {where}: the limit is {MAX_REPEATS:,}. E.g. repeats = 3.")


def _check_seconds(key: str, seconds: float | None) -> None:
    if seconds is not None and not is_positive(seconds):
        raise BadInput(f"{key}={seconds!r} in [study]: it must be a positive number of seconds. E.g. {key} = 600.")


def _check_evaluate(where: str, evaluate: object) -> None:
    if evaluate not in ("end", "epoch", "never") and not is_int_at_least(evaluate, 1):
        raise BadInput(
            f"evaluate={evaluate!r} in {where}: it must be end, epoch, never, or a positive integer number of steps."
        )


def _evaluation_sort_key(evaluate: str | int) -> tuple[int, int]:
    """Return a sort key for evaluation frequency: never < end < epoch < every n steps."""
    return (3, -evaluate) if isinstance(evaluate, int) else (("never", "end", "epoch").index(evaluate), 0)


def _merge_cells(first: Cell, second: Cell) -> Cell:
    """Merge a cell that occurs in two grids, keeping the higher repeat count and evaluation frequency."""
    return dataclasses.replace(
        first,
        factors=tuple(dict.fromkeys((*first.factors, *second.factors))),
        repeats=max(first.repeats, second.repeats),
        grids=tuple(dict.fromkeys((*first.grids, *second.grids))),
        evaluate=max(first.evaluate, second.evaluate, key=_evaluation_sort_key),
        timed=first.timed or second.timed,
        priority=max(first.priority, second.priority),
    )


def _get_non_default_fields(record: Study | FactorGrid, keys: tuple[str, ...]) -> dict[str, Any]:
    fields = [f for f in dataclasses.fields(record) if f.name in keys]
    return {f.name: getattr(record, f.name) for f in fields if getattr(record, f.name) != f.default}


def apply_overrides(base: Mapping[str, Value], changes: Mapping[str, Value]) -> dict[str, Value]:
    """Return ``base`` updated with ``changes``, without the keys that are mutually exclusive with a changed key."""
    replaced = expand_exclusive_keys(changes)
    return {k: v for k, v in base.items() if k not in replaced} | dict(changes)


def expand_exclusive_keys(changes: Iterable[str]) -> set[str]:
    """Return the given ``[task]`` keys together with the keys that are mutually exclusive with them."""
    keys = set(changes)
    return keys.union(*(pair for pair in EXCLUSIVE_KEYS if pair & keys))


def _check_table(where: str, table: Mapping[str, Any], known: Iterable[str], values: Iterable[Any]) -> None:
    for key in table:
        if key not in known:
            also = f"A grid also takes {', '.join(GRID_KEYS)}." if where == "[grid]" else ""
            raise UnknownName(f"factor in {where}" if where == "[grid]" else f"key in {where}", key, known, also=also)
    for value in values:
        if not isinstance(value, str | int | float):
            raise BadInput(f"{where} has the value {value!r}: it must be a text, a number, true or false.")


def parse_study(text: str, *, name: str = "study", where: str = "the study") -> Study:
    """Read a study from TOML; ``name`` is used if the text has none."""
    try:
        table = files.parse_toml(text)
    except ValueError as e:
        raise BadInput(f"{where} is not TOML: {e}.") from None
    for key in table:
        if key not in ("study", "task", "plan", "grid"):
            raise UnknownName(f"table in {where}", key, ("study", "task", "plan", "grid"))
    grids = table.pop("grid", [])
    grids = grids if isinstance(grids, list) else [grids]
    for part in [*table.values(), *grids]:
        if not isinstance(part, dict):
            raise BadInput(f"{where} has {part!r} where a table must be: [study], [task], [plan] or [grid].")
    head = {"name": name} | table.get("study", {})
    for key in head:
        if key not in STUDY_KEYS:
            raise UnknownName("key in [study]", key, STUDY_KEYS)
    return Study(task=table.get("task", {}), plan=table.get("plan", {}), grids=tuple(map(_parse_grid, grids)), **head)


def _parse_grid(table: Mapping[str, Any]) -> FactorGrid:
    head = {k: v for k, v in table.items() if k in GRID_KEYS}
    return FactorGrid(_parse_factors({k: v for k, v in table.items() if k not in GRID_KEYS}), **head)


def _parse_factors(grid: Mapping[str, Any]) -> dict[str, tuple[Value, ...]]:
    """Read factors such as ``plan.workers = [1, 2]``, with or without quotes around the key, in the file's order."""
    factors: dict[str, tuple[Value, ...]] = {}
    for key, value in grid.items():
        inner = {f"{key}.{k}": v for k, v in value.items()} if isinstance(value, dict) else {key: value}
        for factor, values in inner.items():
            if factor in factors:
                raise BadInput(f"{factor} appears twice in one [grid]. Join the two lists.")
            factors[factor] = tuple(values) if isinstance(values, list) else (values,)
    return factors
