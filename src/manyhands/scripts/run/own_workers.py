"""`manyhands run` for a script that calls `mh.join`: start its workers, and report the cause of a failure once."""

import ast
import contextlib
import dataclasses
import logging
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from manyhands._internal.host import cpus
from manyhands._internal.host.process_memory import Allocator
from manyhands._internal.local_imports import MAX_MODULES, follow_imports, list_own_roots
from manyhands.errors import BadInput, WorkerFailed
from manyhands.launch.groups.scripts import ScriptStart
from manyhands.launch.supervision.output import StderrDeduplicator
from manyhands.launch.worker_group import start_script_group
from manyhands.scripts.run.progress import ErrorLine, ScriptProgress
from manyhands.scripts.run.source import OwnNames, ScriptSource, parse_file
from manyhands.scripts.user_loop import signals
from manyhands.scripts.user_loop.plan import resolve_loop_plan
from manyhands.scripts.user_loop.progress import check_loop_folder
from manyhands.training.machine_facts import collect_machine_environment
from manyhands.training.plan import PlanEnvironment, ResolvedPlan, count_server_ranks

log = logging.getLogger(__name__)

_MORE_WORKERS = "--workers N divides each batch among N processes"
_SIZE_OPTIONS = {"workers", "mesh"}
_DECIDING_OPTIONS = {*_SIZE_OPTIONS, "strategy", "compress", "shard", "shares", "transport"}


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


# -- named workers -----------------------------------------------------------------------------------------------------
# Read from a script how many workers its `mh.join` asks for, since they have to start before it runs.
#
# This only chooses a default. `mh.join` rejects workers that do not fit the plan that it really gets.


def add_named_workers(script: Path, options: Mapping[str, Any], facts: PlanEnvironment) -> dict[str, Any]:
    """Return a plan's options, with the workers that the script needs if they would give it only one."""
    if _SIZE_OPTIONS.isdisjoint(options) and resolve_loop_plan(options, facts).workers == 1:
        named: dict[str, Any] = {}
        for name, node in _read_arguments(script).items():
            if isinstance(node, ast.Constant):
                named[name] = node.value
            elif name == "shares" and isinstance(node, ast.List | ast.Tuple):
                named.setdefault("workers", len(node.elts))
            elif name in _SIZE_OPTIONS:  # computed, as a rule from the number of CPUs
                named.setdefault("workers", cpus.describe_machine().limit_to_quota(cpus.count_allowed_cores()))
        with contextlib.suppress(BadInput):  # `mh.join` reports it
            plan = resolve_loop_plan({**named, **options}, facts)
            if "transport" in named:
                return {**options, "workers": plan.workers, "transport": plan.transport}
            if plan.workers > 1:
                return {**options, "workers": plan.workers}
    return dict(options)


def _read_arguments(script: Path) -> dict[str, ast.expr]:
    """Return the deciding arguments of the calls of `mh.join` and `mh.Plan` that a script has or imports."""
    files = [script.resolve()]
    list(follow_imports(files, [files[0].parent, *list_own_roots()], MAX_MODULES))
    trees = list(map(parse_file, files))
    own = OwnNames(node for tree in trees for node in ast.walk(tree))
    callees = {f"{module}{name}" for module in ("", "manyhands.") for name in ("join", "Plan")}
    arguments: dict[str, ast.expr] = {}
    for nodes in _iter_used_code(*trees):
        found: dict[str, ast.expr] = {}
        for node in nodes:
            if isinstance(node, ast.Call) and not callees.isdisjoint((own.resolve(node.func), ast.unparse(node.func))):
                if node.args and isinstance(node.args[0], ast.Constant):
                    found["strategy"] = node.args[0]
                found |= {x.arg: x.value for x in node.keywords if x.arg and x.arg in _DECIDING_OPTIONS}
        arguments = found | arguments
    return arguments


def _iter_used_code(script: ast.Module, *modules: ast.Module) -> Iterator[list[ast.AST]]:
    """Yield the nodes of a script, and then of each definition in the user's modules whose name has come up."""
    definitions: dict[str, list[ast.AST]] = {}
    for statement in (statement for module in modules for statement in module.body):
        assigned = (x.id for x in ast.walk(statement) if isinstance(x, ast.Name) and isinstance(x.ctx, ast.Store))
        if "__main__" not in ast.unparse(getattr(statement, "test", ast.Pass())):
            for name in [statement.name] if isinstance(statement, ast.FunctionDef | ast.ClassDef) else assigned:
                definitions.setdefault(name, []).append(statement)
    used: list[ast.AST] = [script]
    for tree in used:  # which grows
        yield (nodes := list(ast.walk(tree)))
        for node in nodes:
            match node:
                case ast.Attribute(attr=name) | ast.alias(name=name):
                    used += definitions.pop(name, ())
                case ast.Name(id=name) if tree is not used[0]:
                    used += definitions.pop(name, ())
