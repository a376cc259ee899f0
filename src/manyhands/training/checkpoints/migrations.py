"""Version the files of a run, so that it resumes with its original option values even if the defaults have changed.

``plan.toml`` and a checkpoint's state have a ``format``, and ``defaults`` with each option that their specs leave out.

    1   no number and no defaults; ``[plan]`` has no ``shares``
    2   no number and no defaults
    3   both

To change a default, or to add an option whose default changes what is learned, add the earlier value to
`OLDER_DEFAULTS` under the current `FORMAT`, and raise that by one. ``tests/stored`` has a run of each format.
"""

import dataclasses
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from manyhands._internal import files
from manyhands._internal.grammar import format_description, format_value
from manyhands._internal.number_checks import is_int_at_least
from manyhands._internal.torch_compat.trees import tree_map
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Strategy
from manyhands.training.checkpoints.schema import StrategyEntries
from manyhands.training.plan import Plan
from manyhands.training.plan.defaults import (
    ROLES,
    Defaults,
    OptionKey,
    fill_defaults,
    format_defaults,
    iter_options,
    omit_defaults,
    parse_defaults,
)
from manyhands.training.plan.engines import AUTO, EAGER
from manyhands.training.task import Task

FORMAT = 3

#: The defaults that held up to and including a format. Fields of `Plan` have the role and name ``plan``.
OLDER_DEFAULTS: dict[int, dict[OptionKey, Any]] = {
    1: {
        OptionKey("plan", "plan", "buffers"): "average",
        OptionKey("strategy", "elastic", "centre_first"): False,
        OptionKey("compress", "strom", "threshold"): 0.001,
        OptionKey("compress", "strom_adaptive", "threshold"): 0.001,
        OptionKey("compress", "two_bit", "threshold"): 0.5,
        OptionKey("compress", "random_k", "ratio"): 0.01,
        OptionKey("compress", "dgc", "ratio"): 0.001,
    },
    3: {  # runs from before these options existed; later ones of this format record their own values
        OptionKey("optimizer", "muon", "embeddings"): "muon",
        OptionKey("optimizer", "muon", "ns_dtype"): "bfloat16",
    },
}

#: Where the modules went that a run can name: those of models, data, losses, optimizers and strategies. A run names one
#: if it was given our class or function instead of its short name, and always names the class of its optimizer.
#: The first pattern that matches the beginning of a path applies.
_MOVED_MODULES = {
    r"models\.(alexnet|cnn|factorisation|gpt|logistic|perceptron|sparse_logistic)$": r"tasks.models.architectures.\1",
    r"data\.(boolean_trees|digits|fashion_mnist|list_reduction|markov|mnist)$": r"tasks.data.built_in.\1",
    r"data\.(sparse|synthetic|tinyshakespeare)$": r"tasks.data.built_in.\1",
    r"(data|models|optim)\.": r"tasks.\1.",
    r"operators\.": "engine.operators.",
    r"(consistency|strategies)\.": "parallel.strategies.",
    r"(literature|partition)\.ampnet\.": "research.literature.ampnet.",
}
#: One of our modules in ``manyhands.module:name`` or ``manyhands.module.Class``, but not in the path of a file.
_OWN_MODULE = re.compile(r"(?<![\w./\\-])manyhands\.([a-z0-9_.]+)(?=:\w|\.[A-Z])")


def update_paths(text: str) -> str:
    """Return a stored spec or class name with today's paths of our modules.

    >>> update_paths("manyhands.models.cnn:cnn(width=8)")
    'manyhands.tasks.models.architectures.cnn:cnn(width=8)'
    """
    return _OWN_MODULE.sub(lambda match: f"manyhands.{_find_current_module(match[1])}", text)


def _find_current_module(module: str) -> str:
    for earlier, current in _MOVED_MODULES.items():
        if match := re.match(earlier, module):
            return match.expand(current) + module[match.end() :]
    return module


class RestoredPlan(Plan):
    """A plan for a resume, in which omitted options already have the defaults that the original run used.

    A `Plan` cannot tell an option that was left out from one that was set to the current default. The command line can.
    """


def check_format(number: object, source: Path) -> None:
    """Raise `BadInput` unless this version of manyhands can read run files with the format version ``number``."""
    if not isinstance(number, int) or not is_int_at_least(number, 1):
        raise BadInput(f"{source}: format is {number!r}, and must be an integer from 1 to {FORMAT}.")
    if number > FORMAT:
        raise BadInput(
            f"{source} has format {number}, and this manyhands reads formats up to {FORMAT}. Upgrade manyhands."
        )


def _get_older_defaults(number: int) -> dict[OptionKey, Any]:
    newest_first = sorted((last for last in OLDER_DEFAULTS if last >= number), reverse=True)
    return {key: value for last in newest_first for key, value in OLDER_DEFAULTS[last].items()}


# -- plan.toml ---------------------------------------------------------------------------------------------------------


def collect_defaults(tables: Mapping[str, Any], inherited: Defaults) -> dict[OptionKey, Any]:
    """Return the default value of every option that the task and plan tables of ``plan.toml`` omit.

    Defaults ``inherited`` from before a resume stay while they are in use, so that the next resume finds them, too.
    """
    asked = tables["asked"]
    plan_defaults = Plan().as_table()
    options = [
        (OptionKey("plan", "plan", name), value, name in asked) for name, value in (plan_defaults | asked).items()
    ]
    for table in (tables["task"], tables["plan"], plan_defaults | asked):
        options += iter_options(table)
    in_use = {key: value for key, value, _ in options if key in inherited and _is_inherited(value, inherited[key])}
    return in_use | {key: value for key, value, is_given in options if not is_given}


def _is_inherited(value: Any, default: Any) -> bool:
    return format_value(value) == format_value(default)


def migrate(tables: Mapping[str, Any], source: Path) -> tuple[dict[str, Any], dict[OptionKey, Any]]:
    """Return the tables of a TOML file in the current format, and the defaults of the run that wrote it.

    A file without ``[asked]`` and ``format`` was written by hand; the current defaults apply to it.
    """
    tables = dict(tables)
    number = tables.pop("format", None)
    if number is not None:
        check_format(number, source)
    for name, table in tables.items():
        if not isinstance(table, dict):
            raise BadInput(f"{source}: {name} is {table!r}, and must be a table of options, [{name}].")
    if "asked" in tables:
        tables = tree_map(lambda x: update_paths(x) if isinstance(x, str) else x, tables)
    recorded = parse_defaults(tables.pop("defaults", {}))
    if "asked" not in tables:
        return tables, recorded
    plan = tables.get("plan", {})
    older = _get_older_defaults(number or (2 if "shares" in plan else 1))
    tables["plan"] = {"engine": EAGER} | plan  # the only engine of runs that name none
    left_out = collect_defaults({"task": {}} | tables, {})
    return tables, {key: value for key, value in older.items() if key in left_out} | recorded


def read_run(folder: Path) -> tuple[dict[str, Any], dict[OptionKey, Any]]:
    """Read and `migrate` a run's ``plan.toml``; return empty tables and defaults if it cannot be read."""
    file = folder / "plan.toml"
    try:
        tables = files.parse_toml(files.read(file))
    except OSError, ValueError:
        return {}, {}
    return migrate(tables, file)


def restore_task(task: Mapping[str, Any], defaults: Defaults) -> dict[str, Any]:
    """Return the fields of a task, with omitted options set to the ``defaults`` recorded by the run being resumed."""
    # A checkpoint holds the schedule's options in its state, and rejects a schedule whose text has changed.
    return fill_defaults(task, {key: value for key, value in defaults.items() if key.role != "schedule"})


def restore_plan(plan: Mapping[str, Any], defaults: Defaults, decided: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a plan, with omitted options set to the ``defaults`` recorded by the run being resumed.

    ``decided`` is that run's resolved ``[plan]`` table.
    """
    current = Plan().as_table()
    fields = current | {key.option: v for key, v in defaults.items() if key.role == "plan" and key.option in current}
    restored = fill_defaults(fields | dict(plan), defaults)
    if restored.get("compress") == AUTO:
        chosen = fill_defaults(decided, defaults).get("compress")
        if chosen != decided.get("compress"):  # a resume would read the stored choice with the current defaults
            restored["compress"] = chosen
    return {name: value for name, value in restored.items() if name in plan or value != current[name]}


def restore_request(task: Task, plan: Plan, folder: Path) -> tuple[Task, Plan, Defaults]:
    """Return task and plan with the defaults of the run in ``folder`` filled in, and those defaults."""
    tables, defaults = read_run(folder)
    if isinstance(plan, RestoredPlan):
        return task, plan, defaults
    specs = {name: value for name, value in vars(task).items() if isinstance(value, str)}
    task_changes = dict(restore_task(specs, defaults).items() - specs.items())
    current = Plan().as_table()
    given = {name: value for name, value in plan.as_table().items() if value != current.get(name)}
    restored = restore_plan(given, defaults, tables.get("plan", {}))
    plan_changes = {name: value for name, value in restored.items() if value != given.get(name)}
    return dataclasses.replace(task, **task_changes), dataclasses.replace(plan, **plan_changes), defaults


def describe_restored(task: Task, plan: Plan, defaults: Defaults) -> list[str]:
    """Return a note for each spec that runs with one of a stored run's ``defaults`` instead of the current one."""
    notes = []
    for role, text in (task.as_table() | plan.as_table()).items():
        short = omit_defaults(role, text, defaults)
        if fill_defaults({role: short}, defaults)[role] != short:
            notes.append(f"the run continues with {role}={text}, which is what {short} meant when it began")
    return notes


# -- checkpoints -------------------------------------------------------------------------------------------------------


def describe_strategy(strategy: Strategy) -> StrategyEntries:
    """Return the entries of a checkpoint's state that identify its strategy."""
    left_out = {o.key: o.value for o in iter_options({"strategy": str(strategy)}) if not o.is_given}
    return {"format": FORMAT, "strategy": str(strategy), "defaults": format_defaults(left_out)}


def list_stored_strategies(state: Mapping[str, Any]) -> list[str]:
    """Return the spec of the strategy that wrote a checkpoint; without a format number, one per possible format."""
    # In older checkpoints workers call the main script ``__mp_main__``.
    table = {"strategy": state["strategy"].replace("__mp_main__:", "__main__:")}
    recorded = parse_defaults(state.get("defaults", {}))
    numbers = [state["format"]] if "format" in state else [1, 2]
    return [fill_defaults(table, _get_older_defaults(number) | recorded)["strategy"] for number in numbers]


def is_same_strategy(state: Mapping[str, Any], strategy: Strategy) -> bool:
    """Return whether a checkpoint was written by ``strategy``, with the same value for every option."""
    # In older checkpoints a user's own strategy has only its short name.
    names = {_normalize(str(strategy)), _normalize(format_description(strategy.name, strategy))}
    return any(_normalize(text) in names for text in list_stored_strategies(state))


def _normalize(strategy: str) -> tuple[str, frozenset[tuple[OptionKey, str]]]:
    """Return a strategy's spec in a form that does not depend on which options it names, or in which order."""
    options = list(iter_options({"strategy": strategy}))
    if not options:
        return strategy, frozenset()
    values = set()
    for key, value, _ in options:
        is_spec = key.option in ROLES[key.role].nested  # whose options are listed by themselves
        values.add((key, str(value).partition("(")[0] if is_spec else format_value(value)))
    return strategy.partition("(")[0], frozenset(values)
