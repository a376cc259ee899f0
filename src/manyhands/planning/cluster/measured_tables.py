"""Read, validate and write the calibration timings in the ``[measured]`` section of a cluster file.

    [measured]
    when = "2026-11-21T19:00:00Z"
    [measured.host]                   # plain values
    cores = 2
    [measured.curves]                 # by transport, operation and ranks
    shared.all_reduce.2 = { unit = "s", sizes_B = [64, 4096], times = [1.1e-05, 1.5e-05], spread = [0.02, 0.01] }
    [measured.operators]
    unit = "s"
    columns = ["name", "phase", …]
    rows = [
      ["addmm", "forward", …],
    ]

Times may be in any unit of time. A time that implies a rate above `MAX_RATE_BPS` is rejected, because its unit must be
wrong.
"""

from __future__ import annotations

import dataclasses
import datetime
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import tomli_w

from manyhands._internal.number_checks import is_int_at_least
from manyhands._internal.quantity import UNITS, PlausibleRange
from manyhands.communication import transports
from manyhands.planning.cluster.file_location import EntryLocation
from manyhands.planning.cluster.measured import (
    COMMON_GATHER,
    OPERATIONS,
    REREAD,
    Measurements,
    OperationCurve,
    OperatorTime,
)

_TIME_RANGE = PlausibleRange("the time of an operation", "time", 1e-9, 1e4, "12 us")
_SIZE_RANGE = PlausibleRange("the size of a tensor", "size", 0, 1e13, "4096 B")
#: Ten times the bandwidth of the fastest accelerator memory.
MAX_RATE_BPS = 1e14
#: The shortest time used for that check. With a few bytes, a rank may have all its data before the last rank arrives,
#: when the measured time begins.
MIN_TIME_S = 1e-8
#: Operations whose time does not follow from the bytes: they may move nothing, or cost nothing extra.
_OPERATIONS_WITHOUT_RATE = ("barrier", COMMON_GATHER, REREAD)
_CURVE_KEYS = ("unit", "sizes_B", "times", "spread", "oversubscribed", "probe")
_CURVES_RULE = "it must be a table by transport, operation and ranks, e.g. shared.all_reduce.2 = { … }."
_COLUMNS = tuple(f.name for f in dataclasses.fields(OperatorTime))


def format_measurements(measured: Measurements) -> str:
    """Format measurements as TOML that `parse_measurements` reads back unchanged."""
    head: dict[str, Any] = {"when": measured.when}
    if measured.notes:
        head["notes"] = list(measured.notes)
    if measured.host:
        head["host"] = dict(measured.host)
    text = tomli_w.dumps({"measured": head})
    if measured.curves:
        text += "\n# Median from the arrival of the last rank, by the bytes of one rank's tensor; relative spread.\n"
        text += "[measured.curves]\n" + "".join(map(_format_curve, measured.curves))
    if measured.operators:
        columns = ", ".join(map(_format_toml_value, _COLUMNS))
        text += f'\n[measured.operators]\nunit = "s"\ncolumns = [{columns}]\nrows = [\n'
        text += (
            "".join(f"  {_format_toml_value([getattr(o, c) for c in _COLUMNS])},\n" for o in measured.operators) + "]\n"
        )
    return text


def _format_curve(curve: OperationCurve) -> str:
    entry: dict[str, Any] = {"unit": "s", "sizes_B": curve.sizes_B, "times": curve.seconds, "spread": curve.spread}
    if curve.oversubscribed:
        entry["oversubscribed"] = True
    if curve.probe_s:
        entry["probe"] = curve.probe_s
    inside = ", ".join(f"{name} = {_format_toml_value(value)}" for name, value in entry.items())
    return f"{curve.transport}.{curve.operation}.{curve.ranks} = {{ {inside} }}\n"


def _format_toml_value(value: Any) -> str:
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format_toml_value, value))}]"
    return tomli_w.dumps({"v": value}).removeprefix("v = ").rstrip("\n")


def parse_measurements(entry: Any, location: EntryLocation) -> Measurements:
    """Parse and validate the ``[measured]`` section of a cluster file, which holds calibration timings."""
    table = location.check_table(entry, ("when", "notes", "host", "curves", "operators"))
    when = table.get("when")
    try:
        datetime.datetime.fromisoformat(when)  # type: ignore[arg-type]
    except (TypeError, ValueError):
        (location / "when").reject('it is missing or is not a time; write e.g. when = "2026-11-21T19:00:00Z".')
    notes = table.get("notes", [])
    if not isinstance(notes, list) or not all(isinstance(n, str) for n in notes):
        (location / "notes").reject("it must be a list of texts.")
    host = (location / "host").check_table(table.get("host", {}))
    for name, value in host.items():
        if not _is_plain_value(value):
            (location / "host" / name).reject("it must be a number, a text, or a list or table of these.")
    return Measurements(
        when=str(when),
        curves=tuple(_parse_curves(table.get("curves", {}), location / "curves")),
        operators=tuple(_parse_operators(table.get("operators", {}), location / "operators")),
        host=dict(host),
        notes=tuple(notes),
    )


def _is_plain_value(value: Any) -> bool:
    if isinstance(value, list):
        return all(map(_is_plain_value, value))
    if isinstance(value, dict):
        return all(map(_is_plain_value, value.values()))
    return isinstance(value, str | bool | int) or (isinstance(value, float) and math.isfinite(value))


def _parse_curves(table: Any, location: EntryLocation) -> Iterator[OperationCurve]:
    for transport, operations in location.check_table(table, transports).items():
        for operation, curves in (location / transport).check_table(operations, OPERATIONS, rule=_CURVES_RULE).items():
            for ranks, entry in (location / transport / operation).check_table(curves, rule=_CURVES_RULE).items():
                yield _parse_curve(transport, operation, ranks, entry, location / transport / operation / ranks)


def _parse_curve(transport: str, operation: str, ranks: str, entry: Any, location: EntryLocation) -> OperationCurve:
    if not (ranks.isascii() and ranks.isdigit() and 2 <= int(ranks) <= 1_000_000):
        location.reject(f"{ranks!r} is not a number of ranks from 2, e.g. {transport}.{operation}.2.")
    location.check_table(entry, _CURVE_KEYS, rule=_CURVES_RULE)
    for name in _CURVE_KEYS[:4]:
        if name not in entry:
            location.reject(f'{name} is missing; a curve is {{ unit = "s", sizes_B = …, times = …, spread = … }}.')
    unit = entry["unit"]
    sizes = entry["sizes_B"]
    spread = _check_numbers(entry["spread"], "spread", location)
    times = [_parse_seconds(t, unit, location) for t in _check_numbers(entry["times"], "times", location)]
    for size in _check_numbers(sizes, "sizes_B", location):
        if error := _SIZE_RANGE.find_error(size, "B"):
            location.reject(error)
        if not isinstance(size, int):
            location.reject(f"a size of {size} B: a size must be an integer number of bytes.")
    if not len(sizes) == len(times) == len(spread) > 0:
        location.reject(f"{len(sizes)} sizes, {len(times)} times, {len(spread)} spreads; each size needs one of each.")
    if any(b <= a for a, b in itertools.pairwise(sizes)):
        location.reject("the sizes must increase from left to right.")
    for value in spread:
        location.check_spread(value)
    oversubscribed, probe = entry.get("oversubscribed", False), entry.get("probe", [])
    if not isinstance(oversubscribed, bool):
        location.reject("oversubscribed must be true or false.")
    for size, time, written in zip(sizes, times, entry["times"], strict=True):
        if operation not in _OPERATIONS_WITHOUT_RATE and size > MAX_RATE_BPS * max(time, MIN_TIME_S):
            location.reject(
                f"{size} B in {written:g} {unit} cannot be right: no memory is that fast. Is the unit right?"
            )
    probes = tuple(_parse_seconds(t, unit, location) for t in _check_numbers(probe, "probe", location))
    return OperationCurve(
        transport=transport,
        operation=operation,
        ranks=int(ranks),
        sizes_B=tuple(sizes),
        seconds=tuple(times),
        spread=tuple(map(float, spread)),
        oversubscribed=oversubscribed,
        probe_s=probes,
    )


def _parse_operators(table: Any, location: EntryLocation) -> list[OperatorTime]:
    if not location.check_table(table, ("unit", "columns", "rows")):
        return []
    columns = table.get("columns")
    rows = table.get("rows")
    unit = table.get("unit")
    if not isinstance(columns, list) or sorted(map(str, columns)) != sorted(_COLUMNS):
        (location / "columns").reject(f"the columns must be {', '.join(_COLUMNS)}.")
    if not isinstance(rows, list):
        (location / "rows").reject("it must be a list with one row for each operator.")
    return [_parse_operator(columns, row, unit, location / "rows" / str(i)) for i, row in enumerate(rows)]


def _parse_operator(columns: Sequence[str], row: Any, unit: Any, location: EntryLocation) -> OperatorTime:
    if not isinstance(row, list) or len(row) != len(columns):
        location.reject(f"a row must have {len(columns)} values, one for each column.")
    values = dict(zip(columns, row, strict=True))
    for name in ("name", "phase", "options", "dtype", "layout"):
        if not isinstance(values[name], str):
            location.reject(f"{name} must be text, not {values[name]!r}.")
    for name in ("operands", "results"):
        if not _is_shape_list(values[name]):
            location.reject(f"{name} must be shapes, e.g. [[64, 784], [784, 50]], not {values[name]!r}.")
    for name, minimum in (("threads", 1), ("co_runners", 1), ("flops", 0), ("moved_B", 0)):
        if not is_int_at_least(values[name], minimum):
            location.reject(f"{name} must be an integer of at least {minimum}, not {values[name]!r}.")
    time, spread = (_check_numbers([values[name]], name, location)[0] for name in ("seconds", "spread"))
    location.check_spread(spread)
    shapes = {name: tuple(tuple(shape) for shape in values[name]) for name in ("operands", "results")}
    return OperatorTime(
        **{**values, **shapes, "seconds": _parse_seconds(time, unit, location), "spread": float(spread)}
    )


def _parse_seconds(value: float, unit: Any, location: EntryLocation) -> float:
    if value == 0 and unit in _TIME_RANGE.units:  # too short to be measured
        return 0.0
    if error := _TIME_RANGE.find_error(value, unit):
        location.reject(error)
    return value * UNITS[unit][1]


def _check_numbers(values: Any, name: str, location: EntryLocation) -> list[float]:
    if not isinstance(values, list):
        location.reject(f"{name} must be a list of numbers.")
    for value in values:
        if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
            location.reject(f"{name}: {value!r} is not a finite number.")
    return values


def _is_shape_list(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(s, list) and all(is_int_at_least(n, 0) for n in s) for s in value)
