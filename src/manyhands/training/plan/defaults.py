"""Record the option defaults of specs (text such as ``top_k(ratio=0.01)``) in a task or plan, and restore them later.

A spec such as ``dgc(warmup=5)`` means something else once a default changes. With the recorded `Defaults` it keeps its
meaning. A spec is identified by its role: the field of `Task` or `Plan`, or the option of a strategy, that holds it.
"""

import inspect
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from manyhands._internal.grammar import ParsedCall, format_call, format_value, parse_call
from manyhands._internal.registry import Registry
from manyhands.communication.compression import compressors
from manyhands.errors import BadInput
from manyhands.parallel.partitions import cut_strategies
from manyhands.parallel.partitions.pipeline import schedules
from manyhands.parallel.partitions.tensor import schemes
from manyhands.parallel.strategies import strategies
from manyhands.parallel.strategies.robust import aggregations
from manyhands.tasks.data import datasets
from manyhands.tasks.models import loss_functions, models
from manyhands.tasks.optim import optimizer_classes, schedule_classes


class OptionKey(NamedTuple):
    """One option of one spec, e.g. ``OptionKey("compress", "dgc", "ratio")``."""

    role: str
    name: str
    option: str


Defaults = Mapping[OptionKey, Any]


class SpecRole(NamedTuple):
    """How one kind of spec, such as a model's or an optimizer's, maps to a registry and to its factory's arguments."""

    registry: Registry
    leading: tuple[str, ...] = ()  # parameters that the caller passes before the spec's own positional values
    offered: tuple[str, ...] = ()  # parameters that the caller fills in unless the spec names them
    nested: Mapping[str, str] = {}  # options that hold specs themselves, and their roles


ROLES = {
    "model": SpecRole(models, offered=("inputs", "classes")),
    "data": SpecRole(datasets, offered=("folder",)),
    "loss": SpecRole(loss_functions),
    "optimizer": SpecRole(optimizer_classes, leading=("params",), offered=("named_parameters",)),
    "schedule": SpecRole(schedule_classes, leading=("optimizer",), offered=("T_max", "total_steps")),
    "strategy": SpecRole(
        Registry("strategy", {**strategies, **cut_strategies}),
        nested={"compress": "compress", "aggregate": "aggregate", "server": "server"},
    ),
    "compress": SpecRole(compressors, nested={"of": "compress"}),
    "aggregate": SpecRole(aggregations),
    "server": SpecRole(optimizer_classes, leading=("params",)),
    "pipeline": SpecRole(schedules, leading=("ranks", "micro_batches")),
    "tensor": SpecRole(schemes, leading=("asked", "model", "group", "inputs")),
}


class SpecOption(NamedTuple):
    """The value of one option of a spec, and whether it was given explicitly or is the default."""

    key: OptionKey
    value: Any
    is_given: bool


def iter_options(table: Mapping[str, Any]) -> Iterator[SpecOption]:
    """Yield every option of the specs in a task's or plan's fields, nested ones too; omitted ones have
    their defaults.
    """
    for role, text in table.items():
        if (call := _parse(role, text)) is None:
            continue
        given, left_out = _split_options(role, call)
        for option, value in (given | left_out).items():
            yield SpecOption(OptionKey(role, call.name, option), value, option in given)
            if option in ROLES[role].nested:
                yield from iter_options({ROLES[role].nested[option]: value})


def fill_defaults(table: Mapping[str, Any], defaults: Defaults) -> dict[str, Any]:
    """Return a task's or plan's fields with recorded defaults written into the specs, where today's defaults differ.

    >>> fill_defaults({"compress": "entropy", "workers": 2}, {OptionKey("compress", "strom", "threshold"): 0.5})
    {'compress': "entropy(of='strom(threshold=0.5)')", 'workers': 2}
    """
    return {role: _fill_spec(role, text, defaults) for role, text in table.items()}


def _fill_spec(role: str, text: Any, defaults: Defaults) -> Any:
    if not defaults or (call := _parse(role, text)) is None:
        return text
    given, left_out = _split_options(role, call)
    changed = {}
    for option, current in (given | left_out).items():
        value = current if option in given else defaults.get(OptionKey(role, call.name, option), current)
        if option in ROLES[role].nested:
            value = _fill_spec(ROLES[role].nested[option], value, defaults)
        if format_value(value) != format_value(current):  # as text, because NaN differs from itself
            changed[option] = value
    if not changed:
        return text
    if changed.keys() & (given.keys() - call.kwargs.keys()):  # a nested spec that was given by position
        return format_call(call.name, **given | changed)
    return format_call(call.name, *call.args, **call.kwargs | changed)


def omit_defaults(role: str, text: Any, defaults: Defaults) -> Any:
    """Remove from a spec's text the options that `fill_defaults` would write back from the recorded defaults.

    >>> defaults = {OptionKey("compress", "strom", "threshold"): 0.5}
    >>> omit_defaults("compress", "entropy(of='strom(threshold=0.5)')", defaults)
    'entropy'
    """
    if not defaults or (call := _parse(role, text)) is None:
        return text
    _, current = _split_options(role, ParsedCall(call.name))
    kept = {}
    for option, given in call.kwargs.items():
        nested = ROLES[role].nested.get(option)
        value = given if nested is None else omit_defaults(nested, given, defaults)
        key = OptionKey(role, call.name, option)
        is_restored = key in defaults or value is not given
        if not is_restored or format_value(value) != format_value(defaults.get(key, current.get(option))):
            kept[option] = value
    return text if kept == call.kwargs else format_call(call.name, *call.args, **kept)


def format_defaults(defaults: Defaults) -> dict[str, list[str]]:
    """Format recorded defaults as lists of spec strings by field, since TOML cannot hold values such as None."""
    grouped: dict[str, dict[str, dict[str, Any]]] = {}
    for key, value in defaults.items():
        grouped.setdefault(key.role, {}).setdefault(key.name, {})[key.option] = value
    return {
        role: [str(ParsedCall(name, (), options)) for name, options in specs.items()] for role, specs in grouped.items()
    }


def parse_defaults(table: Mapping[str, Any]) -> dict[OptionKey, Any]:
    """Parse recorded option defaults from the spec strings that `format_defaults` returns."""
    defaults: dict[OptionKey, Any] = {}
    for role, texts in table.items():
        if not isinstance(texts, list) or not all(isinstance(text, str) for text in texts):
            raise BadInput(f"defaults of {role}: {texts!r} must be a list of texts such as 'top_k(ratio=0.01)'.")
        for call in (parse_call(text, kind=f"defaults of {role}") for text in texts):
            defaults |= {OptionKey(role, call.name, option): value for option, value in call.kwargs.items()}
    return defaults


def _parse(role: str, text: Any) -> ParsedCall | None:
    """Return the parsed spec; None for anything else, such as a number, a live object or tensor-parallel rules."""
    if role not in ROLES or not isinstance(text, str | ParsedCall):
        return None
    try:
        return parse_call(str(text))
    except BadInput:
        return None


def _split_options(role: str, call: ParsedCall) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the options that ``call`` gives, and the literal defaults of those that it leaves out."""
    rules = ROLES[role]
    try:
        parameters = list(inspect.signature(rules.registry.load(call.name)).parameters.values())
    except BadInput, TypeError, ValueError:  # ``auto``, or a wrong name, which is reported where the spec is built
        return dict(call.kwargs), {}
    own = [p for p in parameters if p.name not in rules.leading]
    given = dict(zip((p.name for p in own), call.args, strict=False)) | call.kwargs
    left_out = [p for p in own if p.name not in given and p.name not in rules.offered]
    return given, {p.name: p.default for p in left_out if p.kind is not p.POSITIONAL_ONLY and _is_literal(p.default)}


def _is_literal(value: Any) -> bool:
    if type(value) in (tuple, list):
        return all(map(_is_literal, value))
    return value is None or type(value) in (bool, int, float, str)
