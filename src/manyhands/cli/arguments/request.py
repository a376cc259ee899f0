"""Turns the command line's options and a TOML file into a task and a plan.

The file is ``--config``, or with ``--resume`` the ``plan.toml`` in the run's folder. Options override it. Its tables:

    [task], [plan]   fields of `Task` and `Plan`; a run writes the complete plan, including what it decided itself
    [asked]          only what the user asked for in the plan; a resumed run must keep this
    [run]            how the run was evaluated, logged and saved
    [defaults]       the value of every option that the other tables leave out (`training.checkpoints.migrations`)
    [machine]        where the run was; ignored

A resumed run also keeps its number of workers and its cuts, unless other workers are asked for.

All else comes from what was asked, because what was decided for one mesh does not bind another.
"""

from __future__ import annotations

import argparse
import dataclasses
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from manyhands._internal import files
from manyhands.errors import BadInput, UnknownName
from manyhands.launch import environment
from manyhands.task import Task, from_table

if TYPE_CHECKING:
    from manyhands.plan import Plan

#: Keys of ``[run]``: how a run is evaluated, logged and saved.
RUN = ("evaluate", "checkpoint", "keep", "keep_best", "patience", "log")
#: Fields of a saved plan that are decided again under a launcher, or for another number of workers or mesh.
LAUNCHERS = ("workers", "mesh", "transport", "threads")
#: Fields that say how the model was split on the saved mesh.
CUTS = ("tensor", "pipeline", "recompute")
#: An option on the left replaces the file's on the right: both set the length of a run, or the number of workers.
REPLACES = (("steps", "epochs"), ("epochs", "steps"), ("workers", "mesh"))


def requested(args: argparse.Namespace) -> tuple[Task, Plan, dict[str, Any]]:
    """The `Task`, the `Plan`, and the file's ``[run]``; options that are not given have their defaults."""
    from manyhands import api
    from manyhands.optim import optimizers
    from manyhands.plan import Plan
    from manyhands.training.checkpoints import migrations

    given = vars(args)
    file, task, plan, run = _base(given)
    for table, kind in ((task, Task), (plan, Plan)):
        table |= {f.name: given[f.name] for f in dataclasses.fields(kind) if f.name in given}
    for option, replaced in REPLACES:
        if option in given and replaced not in given:
            task.pop(replaced, None)
            plan.pop(replaced, None)
    if given.get("lr") is not None:
        task["optimizer"] = optimizers.with_lr(task.get("optimizer", Task().optimizer), given["lr"])
    plan_class = Plan
    if given.get("resume") and "out" in given:
        stored, defaults = migrations.read_run(given["out"])
        task = migrations.restore_task(task, defaults)
        plan = migrations.restore_plan(plan, defaults, stored.get("plan", {}))
        plan_class = migrations.RestoredPlan
    request, split = from_table(Task, task, f"[task] of {file}"), from_table(plan_class, plan, f"[plan] of {file}")
    per_worker = given.get("batch_per_worker")
    if per_worker is not None:
        if per_worker < 1:
            raise BadInput(
                f"--batch-per-worker {per_worker}: it must be a whole number from 1, e.g. --batch-per-worker 50."
            )
        # A simulated plan need not fit this machine, so that it is not resolved.
        workers = split.workers
        if args.command != "simulate":
            workers = api.resolved(request, split, starts=False).plan.workers
        if workers is None or workers < 1:
            raise BadInput(
                "--batch-per-worker without --workers: a simulation needs the number of workers, e.g. --workers 64."
            )
        request = dataclasses.replace(request, batch_size=per_worker * workers)
    return request, split, run


def _base(given: dict[str, Any]) -> tuple[Path, dict[str, Any], dict[str, Any], dict[str, Any]]:
    """The file that the options build on, if there is one, and its tables."""
    file: Path | None = given.get("config")
    saved = given["out"] / "plan.toml" if given.get("resume") and "out" in given else None
    if file is None and saved is not None and os.path.isfile(saved):  # False also without permission to read
        task, plan, asked, run = _read(saved)
        changed = any(given.get(name, plan.get(name)) != plan.get(name) for name in ("workers", "mesh"))
        decided = {key: plan[key] for key in (*LAUNCHERS, *CUTS) if key in plan}
        asked = {key: value for key, value in asked.items() if key not in (*LAUNCHERS, *CUTS)}
        return saved, task, asked if changed or environment.launched() is not None else asked | decided, run
    if file is None:
        return Path("the command line"), {}, {}, {}
    task, plan, _, run = _read(file)
    return file, task, plan, run


def _read(file: Path) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any], dict[str, Any]]:
    """The ``[task]``, ``[plan]``, ``[asked]`` and ``[run]`` of a TOML file; unknown tables are refused.

    Without ``[asked]`` no run wrote the file, and all of ``[plan]`` was asked for. ``[task]`` and ``[plan]`` come with
    the file's defaults filled in.
    """
    from manyhands.plan.defaults import fill_defaults
    from manyhands.training.checkpoints import migrations

    try:
        text = files.read(file)
    except (OSError, ValueError) as e:
        raise BadInput(f"--config {file} cannot be read: {getattr(e, 'strerror', None) or e}.") from None
    try:
        tables = files.parse_toml(text)
    except ValueError as e:
        raise BadInput(f"{file} is not TOML: {e}.") from None
    tables, defaults = migrations.migrate(tables, file)
    for name in tables:
        if name not in ("task", "plan", "asked", "run", "machine"):
            raise UnknownName(f"table in {file}", name, ("task", "plan", "run"))
    run = tables.get("run", {})
    for key in run:
        if key not in RUN:
            raise UnknownName(f"key in [run] of {file}", key, RUN)
    plan = fill_defaults(tables.get("plan", {}), defaults)
    return migrations.restore_task(tables.get("task", {}), defaults), plan, tables.get("asked", plan), run
