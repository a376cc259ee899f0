"""Read from a script how many workers its `mh.join` asks for, since they have to start before it runs.

This only chooses a default. `mh.join` rejects workers that do not fit the plan that it really gets.
"""

from __future__ import annotations

import ast
import contextlib
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from manyhands._internal.host import cpus
from manyhands.errors import BadInput
from manyhands.plan import PlanEnvironment
from manyhands.user_loop.plan import resolve_loop_plan

_SIZE_OPTIONS = {"workers", "mesh"}
_DECIDING_OPTIONS = {*_SIZE_OPTIONS, "strategy", "compress", "shard", "shares", "transport"}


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
    """Return the deciding arguments of the script's calls of `mh.join` and `mh.Plan`."""
    with warnings.catch_warnings(action="ignore"):  # they come again when it runs
        tree = ast.parse(script.read_bytes())
    callees = {f"{module}{name}" for module in ("", "mh.", "manyhands.") for name in ("join", "Plan")}
    arguments: dict[str, ast.expr] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func) in callees:
            if node.args:
                arguments["strategy"] = node.args[0]
            arguments |= {x.arg: x.value for x in node.keywords if x.arg and x.arg in _DECIDING_OPTIONS}
    return arguments
