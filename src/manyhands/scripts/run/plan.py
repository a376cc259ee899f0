"""The plan by which `manyhands run` starts its workers.

They have to start before the script runs, so the number that its `mh.join` asks for is read from its text. That only
chooses a default: `mh.join` rejects workers that do not fit the plan that it really gets.
"""

import ast
import contextlib
import dataclasses
import logging
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from manyhands._internal.host import cpus
from manyhands._internal.local_imports import MAX_MODULES, follow_imports, list_own_roots
from manyhands.errors import BadInput
from manyhands.scripts.run.source import OwnNames, ScriptSource, parse_file
from manyhands.scripts.user_loop.plan import resolve_loop_plan
from manyhands.scripts.user_loop.progress import check_loop_folder
from manyhands.training.machine_facts import collect_machine_environment
from manyhands.training.plan import PlanEnvironment, ResolvedPlan

log = logging.getLogger(__name__)

_MORE_WORKERS = "--workers N divides each batch among N processes"
_SIZE_OPTIONS = {"workers", "mesh"}
_DECIDING_OPTIONS = {*_SIZE_OPTIONS, "strategy", "compress", "shard", "shares", "transport"}


def decide_plan(source: ScriptSource, options: Mapping[str, Any]) -> ResolvedPlan:
    """Check the options, and return the plan by which the workers start."""
    if options.get("out") is not None:
        check_loop_folder(Path(options["out"]))
    facts = dataclasses.replace(collect_machine_environment(), launched=None, launcher=None)
    given = {name: value for name, value in options.items() if name != "out"}
    plan = resolve_loop_plan(given, facts)
    if plan.workers > 1 or not _SIZE_OPTIONS.isdisjoint(given):
        return plan
    if source.mains and (named := _read_named_workers(source.mains[-1], given, facts)):
        plan = resolve_loop_plan(given | named, facts)
    if plan.workers == 1 < plan.threads and plan.device == "cpu":
        more = "manyhands advise says whether more would help" if source.is_for_torchrun else _MORE_WORKERS
        log.warning("one worker with %d threads; %s", plan.threads, more)
    return plan


def _read_named_workers(script: Path, options: Mapping[str, Any], facts: PlanEnvironment) -> dict[str, Any]:
    """Return the options for the workers that the script's own plan needs; none if the default will do."""
    named: dict[str, Any] = {}
    for name, node in _read_arguments(script).items():
        if isinstance(node, ast.Constant):
            named[name] = node.value
        elif name == "shares" and isinstance(node, ast.List | ast.Tuple):
            named.setdefault("workers", len(node.elts))
        elif name in _SIZE_OPTIONS:  # computed, as a rule from the number of CPUs
            named.setdefault("workers", cpus.describe_machine().limit_to_quota(cpus.count_allowed_cores()))
    if not named:
        return {}
    with contextlib.suppress(BadInput):  # `mh.join` reports it
        plan = resolve_loop_plan({**named, **options}, facts)
        if "transport" in named:
            return {"workers": plan.workers, "transport": plan.transport}
        if plan.workers > 1:
            return {"workers": plan.workers}
    return {}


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
