"""The first step of `train`: complete the request with all that a resumed run keeps."""

import contextlib
import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.api.train.stored_run import open_stored_run
from manyhands.launch import environment
from manyhands.launch.hosts.events import is_restart_of
from manyhands.training.checkpoints import migrations
from manyhands.training.plan import Plan
from manyhands.training.plan.defaults import Defaults, format_defaults
from manyhands.training.run import RunOptions
from manyhands.training.task import Task


@dataclass(frozen=True)
class RestoredRequest:
    """What `train` is asked for. The ``decision`` knows task and machine, but neither model nor data."""

    decision: PlanResolver
    options: RunOptions
    callbacks: Sequence[Any]
    folder: Path | None
    #: The defaults with which a resumed run began.
    inherited: Defaults
    #: Whether this process is one of several ranks of a launcher.
    is_launched: bool


def restore(
    task: Task, plan: Plan, options: RunOptions, callbacks: Sequence[Any], cleanup: contextlib.ExitStack
) -> RestoredRequest:
    """Return the request, or raise `InvalidPlan`. A restart resumes if it can. Collective under a launcher.

    ``cleanup`` removes the files that another host has sent.
    """
    folder, stored = None if options.out is None else Path(options.out), None
    if folder is not None and (options.resume or is_restart_of(folder)):
        stored = cleanup.enter_context(
            open_stored_run(folder, transport=plan.transport, timeout_s=plan.timeout_s, missing_ok=not options.resume)
        )
    inherited: Defaults = {}
    if stored is not None:
        task, plan, inherited = migrations.restore_request(task, plan, stored)
    is_launched = (launcher := environment.detect_launcher()) is not None and launcher.size > 1
    decision = PlanResolver(task, plan, resumed=stored, tries_recipe=not is_launched, trains=True)
    options = dataclasses.replace(options, resume=stored is not None, inherited=format_defaults(inherited))
    return RestoredRequest(decision, options, callbacks, folder, inherited, is_launched)
