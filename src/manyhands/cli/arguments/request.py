"""Turn the command line's options and a TOML file into a task and a plan.

The file is ``--config``, or with ``--resume`` the ``plan.toml`` in the run's folder. Options override it. Its tables:

    [task], [plan]   fields of `Task` and `Plan`; a run writes the complete plan, including what it decided itself
    [asked]          only what the user asked for in the plan; a resumed run must keep this
    [run]            how the run was evaluated, logged and saved
    [defaults]       the value of every option that the other tables leave out (`training.checkpoints.migrations`)
    [machine]        where the run was; ignored

A resumed run also keeps its number of workers and its partitioning, unless other workers are requested. Everything
else comes from ``[asked]``, because what was decided for one mesh does not bind another.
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
from manyhands.training.task import Task, UnnamedOptimizer, from_table

if TYPE_CHECKING:
    from manyhands.training.plan import Plan

#: Keys of ``[run]``: how a run is evaluated, logged and saved.
RUN_KEYS = ("evaluate", "checkpoint", "keep", "keep_best", "patience", "log")
#: Fields of a saved plan that are decided again under a launcher, or for another number of workers or mesh.
PLACEMENT_FIELDS = ("workers", "mesh", "transport", "threads")
#: Fields that say how the model was split on the saved mesh.
PARTITION_FIELDS = ("tensor", "pipeline", "recompute")
#: An option on the left replaces the file's on the right: both set the length of a run, or the number of workers.
OVERRIDING_OPTIONS = (("steps", "epochs"), ("epochs", "steps"), ("workers", "mesh"))


def build_task_and_plan(args: argparse.Namespace) -> tuple[Task, Plan, dict[str, Any]]:
    """Build the `Task` and `Plan` from the options and any TOML file; also return that file's ``[run]`` table.

    Fields that neither sets keep their defaults.
    """
    from manyhands import api
    from manyhands.launch.hosts.events import read_attempt
    from manyhands.tasks.optim import optimizers
    from manyhands.training.checkpoints import migrations
    from manyhands.training.plan import Plan
    from manyhands.training.plan.placement import FIXED_WORKERS
    from manyhands.training.plan.shares import get_default_shares
    from manyhands.training.plan.validation import WORKER_STATISTICS, get_default_batch_norm
    from manyhands.training.remaining_ranks import count_workers

    options = vars(args)
    file, task_table, plan_table, run = _load_base_config(options)
    for table, kind in ((task_table, Task), (plan_table, Plan)):
        table |= {f.name: options[f.name] for f in dataclasses.fields(kind) if f.name in options}
    for option, replaced in OVERRIDING_OPTIONS:
        if option in options and replaced not in options:
            task_table.pop(replaced, None)
            plan_table.pop(replaced, None)
    if args.command == "train" and not (options.get("resume") and file.name == "plan.toml"):
        plan_table.setdefault("shares", get_default_shares())  # a resumed run keeps what it has asked for
    keeps_optimizer = bool(task_table.get("recipe")) and "optimizer" not in task_table
    if options.get("lr") is not None and not keeps_optimizer:
        default = Task(model=task_table.get("model", Task.model)).optimizer
        task_table["optimizer"] = optimizers.with_lr(task_table.get("optimizer", default), options["lr"])
    plan_class, batch_norm = Plan, get_default_batch_norm()
    if options.get("resume") and "out" in options:
        stored, defaults = migrations.read_run(options.get("stored", options["out"]))
        task_table = migrations.restore_task(task_table, defaults)
        plan_table = migrations.restore_plan(plan_table, defaults, stored.get("plan", {}))
        plan_class = migrations.RestoredPlan
        if stored:
            batch_norm = stored.get("plan", {}).get("batch_norm", WORKER_STATISTICS)
    if args.command == "train":
        plan_table.setdefault("batch_norm", batch_norm)
    task = from_table(Task, task_table, f"[task] of {file}")
    if options.get("lr") is not None and keeps_optimizer:
        if isinstance(task.optimizer, UnnamedOptimizer):
            task.optimizer.lr = options["lr"]
        else:
            task = dataclasses.replace(task, optimizer=optimizers.with_lr(task.optimizer, options["lr"]))
    plan = from_table(plan_class, plan_table, f"[plan] of {file}")
    per_worker = options.get("batch_per_worker")
    if per_worker is not None:
        if per_worker < 1:
            raise BadInput(
                f"--batch-per-worker {per_worker}: it must be a positive integer, e.g. --batch-per-worker 50."
            )
        # A simulated plan need not fit this machine, so that it is not resolved.
        workers = plan.workers
        if (attempt := read_attempt()) is not None:  # the global batch stays what it is on all hosts
            workers = count_workers(plan, attempt.full_size)
        elif args.command != "simulate":
            # The global batch must not depend on the cores.
            workers = api.resolve_for_machine(task, plan, starts=False, cores=FIXED_WORKERS).plan.workers
            plan = plan if environment.detect_launcher() else dataclasses.replace(plan, workers=workers)
        if workers is None or workers < 1:
            raise BadInput(
                "--batch-per-worker without --workers: a simulation needs the number of workers, e.g. --workers 64."
            )
        task = dataclasses.replace(task, batch_size=per_worker * workers)
    return task, plan, run


def _load_base_config(options: dict[str, Any]) -> tuple[Path, dict[str, Any], dict[str, Any], dict[str, Any]]:
    """Load the ``--config`` file or a resumed run's ``plan.toml``; return its path and task, plan and run tables.

    The tables are empty if there is no such file. Command-line options override them.
    """
    from manyhands.api.plans.resolve_plan import get_resumed_threads
    from manyhands.communication.transports.shared import Shared
    from manyhands.training.checkpoints import migrations

    file: Path | None = options.get("config")
    is_resumed = options.get("resume") and "out" in options
    saved = options.get("stored", options["out"]) / "plan.toml" if is_resumed else None
    if file is None and saved is not None and os.path.isfile(saved):  # False also without permission to read
        task, plan, asked, run = _read_config(saved)
        changed = any(options.get(name, plan.get(name)) != plan.get(name) for name in ("workers", "mesh"))
        decided = {key: plan[key] for key in (*PLACEMENT_FIELDS, *PARTITION_FIELDS) if key in plan}
        decided["threads"] = get_resumed_threads(migrations.read_run(saved.parent)[0])
        if decided.get("transport") == Shared.name and Shared.get_unavailable_reason():  # on another system
            del decided["transport"]
        asked = {key: value for key, value in asked.items() if key not in (*PLACEMENT_FIELDS, *PARTITION_FIELDS)}
        return saved, task, asked if changed or environment.detect_launcher() is not None else asked | decided, run
    if file is None:
        return Path("the command line"), {}, {}, {}
    task, plan, _, run = _read_config(file)
    return file, task, plan, run


def _read_config(file: Path) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any], dict[str, Any]]:
    """Read the ``[task]``, ``[plan]``, ``[asked]`` and ``[run]`` of a TOML file; reject unknown tables.

    Without ``[asked]`` no run wrote the file, and all of ``[plan]`` was asked for. ``[task]`` and ``[plan]`` come with
    the file's defaults filled in.
    """
    from manyhands.training.checkpoints import migrations
    from manyhands.training.plan.defaults import fill_defaults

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
        if key not in RUN_KEYS:
            raise UnknownName(f"key in [run] of {file}", key, RUN_KEYS)
    plan = fill_defaults(tables.get("plan", {}), defaults)
    return migrations.restore_task(tables.get("task", {}), defaults), plan, tables.get("asked", plan), run
