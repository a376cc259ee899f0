"""Lookup of a study by name or TOML file, with the changes that its user asks for."""

import dataclasses
import inspect
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

from manyhands._internal import files
from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands._internal.reports.formatting import format_count
from manyhands.errors import BadInput, UnknownName
from manyhands.research.studies.grid import Study, Value, apply_overrides, expand_exclusive_keys, parse_study
from manyhands.research.studies.registry import studies
from manyhands.research.studies.runner.budget import QUICK_BUDGET_S
from manyhands.research.studies.runner.simulated_cells import add_simulated_cells
from manyhands.tasks.data.user_files.spec import complete_file_spec, parse_file_spec

#: For analyses that depend on what their own study varies: the only keys of the task that may be changed.
OVERRIDABLE_TASK_KEYS = {"xin-ma": ("data",)}


def find_study(
    name_or_file: str | os.PathLike[str] | Study | None = None,
    *,
    workers: int | None = None,
    quick: bool = False,
    task: Mapping[str, Value] | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    repeats: int | None = None,
    simulate: str | None = None,
    cluster: str | os.PathLike[str] | None = None,
    budget_s: float | None = None,
) -> Study:
    """Return the study with this name or in this TOML file; by default, the ``default`` study.

    ``workers``: the largest number of workers. ``quick``: the short form of a built-in study. ``task`` replaces the
    study's own, key by key, even where a grid varies it. ``data_dir``: where a built-in study may find its data.
    The other arguments are those of `rounds.run`, which executes this study.
    """
    if workers is not None and not is_int_at_least(workers, 1):
        raise BadInput(f"workers={workers!r}: the largest number of workers must be an integer of at least 1.")
    source = "default" if name_or_file is None else name_or_file
    if isinstance(source, str) and source in studies:
        study = _build_preset(source, workers, quick=quick, context={"task": task or {}, "data_dir": data_dir})
    else:
        study = _load(source, workers, quick=quick)
    study = _complete_data_path(_override_task(study, task) if task else study)
    if budget_s is not None:
        if not is_positive(budget_s):
            raise BadInput(f"budget_s={budget_s!r}: it must be a positive number of seconds. E.g. --time-limit 300.")
        study = dataclasses.replace(study, budget_s=budget_s, limit_s=None)
    if simulate is not None:
        study = add_simulated_cells(study, simulate, "" if cluster is None else os.fspath(cluster))
    elif cluster is not None:
        raise BadInput(
            f"cluster={os.fspath(cluster)!r} without simulate: it is where simulated workers run. Give "
            "their number, e.g. --simulate 2..1024."
        )
    return study if repeats is None else dataclasses.replace(study, repeats=repeats)


def _override_task(study: Study, task: Mapping[str, Value]) -> Study:
    changeable = OVERRIDABLE_TASK_KEYS.get(study.analysis)
    for key, value in task.items():
        if changeable is not None and key not in changeable:
            raise BadInput(
                f"{key}={value!r} for study {study.name}: its analysis {study.analysis} needs the models, batches, "
                f"lengths and seeds that the study sets. Only {', '.join(changeable)} can be changed. For a task of "
                "your own use manyhands study compare."
            )
    fixed_factors = {f"task.{key}" for key in expand_exclusive_keys(task)}
    grids = (
        dataclasses.replace(grid, factors={k: v for k, v in grid.factors.items() if k not in fixed_factors})
        for grid in study.grids
    )
    return dataclasses.replace(study, task=apply_overrides(study.task, task), grids=tuple(grids))


def _complete_data_path(study: Study) -> Study:
    """Make the path of the study's data absolute, so that the stored study continues from any directory."""
    if parse_file_spec(data := study.task.get("data")) is None:
        return study
    return dataclasses.replace(study, task={**study.task, "data": complete_file_spec(data)})


def _load(source: str | os.PathLike[str] | Study, workers: int | None, *, quick: bool) -> Study:
    if quick:
        name = f"study {source.name}" if isinstance(source, Study) else os.fspath(source)
        raise BadInput(f"quick with {name}: only built-in studies have a short form, e.g. default (--quick).")
    if isinstance(source, Study):
        return _limit_workers(source, workers)
    source = os.fspath(source)
    path = Path(source)
    if not (source.endswith(".toml") or os.path.isfile(path)):
        raise UnknownName(
            "study", source, studies, also="Your own study is a TOML file: manyhands study my_study.toml."
        )
    try:
        text = files.read(path)
    except (OSError, ValueError) as e:
        reason = e.strerror if isinstance(e, OSError) else e
        raise BadInput(f"study {source} cannot be read ({reason}). A study is a TOML file.") from e
    return _limit_workers(parse_study(text, name=path.stem, where=source), workers)


def _build_preset(name: str, workers: int | None, *, quick: bool, context: Mapping[str, object]) -> Study:
    """Build a built-in study, passing it the entries of ``context`` for which it has a parameter."""
    preset = studies.load(name)
    parameters = inspect.signature(preset).parameters
    if quick and "quick" not in parameters:
        raise BadInput(f"study {name} has no short form. Leave out quick (--quick).")
    arguments = ({"quick": True} if quick else {}) | {k: v for k, v in context.items() if k in parameters}
    study = preset(workers, **arguments)
    assert isinstance(study, Study)
    return dataclasses.replace(study, budget_s=QUICK_BUDGET_S, limit_s=None) if quick else study


def _limit_workers(study: Study, workers: int | None) -> Study:
    """Return the study without the plans that have more than ``workers`` workers."""
    if workers is None:
        return study
    grids = list(study.grids)
    for i, grid in enumerate(grids):
        if grid.measure != "simulate" and "plan.workers" in grid.factors:
            counts = _filter_worker_counts(grid.factors["plan.workers"], workers)
            grids[i] = dataclasses.replace(grid, factors={**grid.factors, "plan.workers": counts})
    # The plan's own number applies to grids that do not set workers.
    too_many = "workers" in study.plan and not _filter_worker_counts([study.plan["workers"]], workers)
    remaining = tuple(
        grid for grid in grids if all(grid.factors.values()) and ("plan.workers" in grid.factors or not too_many)
    )
    if not remaining and (study.grids or too_many):
        raise BadInput(
            f"study {study.name} has no plan of at most {format_count(workers, 'worker')}. Give a larger number."
        )
    return dataclasses.replace(study, grids=remaining)


def _filter_worker_counts(values: Iterable[Value], max_workers: int) -> tuple[Value, ...]:
    return tuple(v for v in values if not isinstance(v, int | float) or v <= max_workers)
