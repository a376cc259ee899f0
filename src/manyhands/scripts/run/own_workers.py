"""`manyhands run` for a script that calls `mh.join`: start its workers, and report the cause of a failure once."""

import dataclasses
import logging
from collections.abc import Mapping
from typing import Any, cast

from manyhands._internal.host.process_memory import Allocator
from manyhands.errors import BadInput, WorkerFailed
from manyhands.launch.groups.scripts import ScriptStart
from manyhands.launch.script.launcher import list_python_words
from manyhands.launch.supervision.output import StderrDeduplicator
from manyhands.launch.worker_group import start_script_group
from manyhands.scripts.run import torchrun
from manyhands.scripts.run.plan import decide_plan
from manyhands.scripts.run.progress import ErrorLine, ScriptProgress
from manyhands.scripts.run.request import ScriptRequest
from manyhands.scripts.user_loop import signals
from manyhands.training.plan import ResolvedPlan, count_server_ranks

log = logging.getLogger(__name__)


def launch(request: ScriptRequest) -> None:
    """Run the script on workers of our own. On Windows, that may be one worker of a script for torchrun."""
    source, options = request.source, request.options
    if request.flags:
        raise BadInput("torchrun's flags need Linux, macOS or WSL 2. On Windows, use manyhands accelerate torchrun.")
    plan = decide_plan(source, options)
    record, variables = dataclasses.replace(request.record, threads=str(plan.threads)), {}
    if source.is_for_torchrun:
        if plan.workers > 1:  # torch's store would listen on all addresses
            raise BadInput(
                f"{source.name} does not import manyhands, and on Windows only scripts that call mh.join() can run."
            )
        record = dataclasses.replace(record, prints="after_work", engine=options.get("engine", ""))
        variables = torchrun.make_variables(0, 1) | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    start = ScriptStart(list_python_words(request.command, is_module=request.is_module), record, variables)
    if _run_workers(start, plan, options, all_output=request.all_output):
        log.warning("%s never called mh.join(), so each of %d workers did all of its work", source.name, plan.workers)


def _run_workers(start: ScriptStart, plan: ResolvedPlan, options: Mapping[str, Any], *, all_output: bool) -> bool:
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
