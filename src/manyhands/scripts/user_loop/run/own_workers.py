"""`manyhands run` for a script that calls `mh.join`: start its workers, and report the cause of a failure once."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

from manyhands._internal.host.process_memory import Allocator
from manyhands.errors import WorkerFailed
from manyhands.launch.groups.scripts import ScriptStart
from manyhands.launch.supervision.output import StderrDeduplicator
from manyhands.launch.worker_group import start_script_group
from manyhands.scripts.user_loop.plan import resolve_loop_plan
from manyhands.scripts.user_loop.progress import check_loop_folder
from manyhands.scripts.user_loop.run import signals
from manyhands.scripts.user_loop.run.named_workers import add_named_workers
from manyhands.scripts.user_loop.run.progress import ErrorLine, ScriptProgress
from manyhands.scripts.user_loop.run.source import ScriptSource
from manyhands.training.machine_facts import collect_machine_environment
from manyhands.training.plan import ResolvedPlan, count_server_ranks

log = logging.getLogger(__name__)

_MORE_WORKERS = "--workers N divides each batch among N processes"


def decide_plan(source: ScriptSource, options: Mapping[str, Any]) -> ResolvedPlan:
    """Check the options, and return the plan by which the workers start."""
    if options.get("out") is not None:
        check_loop_folder(Path(options["out"]))
    facts = dataclasses.replace(collect_machine_environment(), launched=None, launcher=None)
    named = {name: value for name, value in options.items() if name != "out"}
    plan = resolve_loop_plan(add_named_workers(source.mains[-1], named, facts) if source.mains else named, facts)
    if plan.workers == 1 < plan.threads and plan.device == "cpu" and options.keys().isdisjoint(("workers", "mesh")):
        more = "manyhands advise says whether more would help" if source.is_for_torchrun else _MORE_WORKERS
        log.warning("one worker with %d threads; %s", plan.threads, more)
    return plan


def run_workers(start: ScriptStart, plan: ResolvedPlan, options: Mapping[str, Any], *, all_output: bool) -> bool:
    """Run the script on the plan's workers; return whether they have all done the same work, without joining."""
    size, progress = plan.workers + count_server_ranks(plan), ScriptProgress()
    allocator = cast(Allocator, plan.allocator)
    with (
        StderrDeduplicator() as held_lines,
        start_script_group(
            start, plan.transport, size, threads=plan.threads, timeout_s=plan.timeout_s, allocator=allocator
        ) as workers,
        signals.forward_signals(workers, plan.workers, lambda: len(progress.joins) == plan.workers),
    ):

        def report(rank: int, value: Any) -> None:
            held_lines.add(rank, value.text) if isinstance(value, ErrorLine) else progress.note(rank, value)

        try:
            workers.run_script(f"{__package__}.job:work", dict(options), plan.workers, all_output, report=report)
        except WorkerFailed as e:
            if progress.first_failure is not None and e.rank in progress.stranded:
                raise progress.first_failure from None
            raise
    return plan.workers > 1 and not (progress.joins.get(0) or progress.has_exited)
