"""Prints the tables of `walker`."""

from __future__ import annotations

import operator
from collections.abc import Mapping
from typing import Any, NamedTuple

from manyhands.engine.operators.bindings.table_verifier import DecodedRow, DecodedVariable, decode, find_code
from manyhands.engine.operators.bindings.walker import Operation, Table

WIDTH = 110
#: Larger integers are taken for addresses.
MAX_NUMBER = 2**32


class _PrintedRow(NamedTuple):
    head: str
    operands: list[_PrintedRow] | None = None

    def __str__(self) -> str:
        return self.head if self.operands is None else f"{self.head}({', '.join(map(str, self.operands))})"

    def format_lines(self, indent: str) -> list[str]:
        if len(line := f"{indent}{self}") <= WIDTH or not self.operands:
            return [line]
        return [f"{indent}{self.head}", *(line for x in self.operands for line in x.format_lines(indent + "  "))]


def format_table(table: Table, names: Mapping[int, str] | None = None) -> str:
    """Return a table as text. ``names`` has those of constants, by `id`."""
    code = find_code(table)
    assert code is not None
    lines = [line for row in decode(code) for line in _convert(row, names or {}).format_lines("  ")]
    return "\n".join([f"{code.name}({', '.join(code.arguments)}):", *lines])


def _convert(x: Any, names: Mapping[int, str]) -> _PrintedRow:
    if type(x) is DecodedRow:
        return _describe(x.operation, [_convert(operand, names) for operand in x.operands])
    return _PrintedRow(x.name if type(x) is DecodedVariable else names.get(id(x)) or _name_constant(x))


def _describe(operation: Operation, operands: list[_PrintedRow]) -> _PrintedRow:
    match operation, operands:
        case Operation.CALL, [function, *arguments]:
            return _PrintedRow(str(function), arguments)
        case Operation.GET, [owner, name]:
            return _PrintedRow(f"{owner}.{name}")
        case Operation.ITEM, [container, key]:
            return _PrintedRow(f"{container}[{key}]")
        case Operation.CHOOSE, [condition, row, _PrintedRow("None")]:
            return _PrintedRow("when", [condition, row])
        case Operation.FITS, [container, _, *pairs]:
            numbers = [None if x.head == "None" else int(x.head) for x in pairs[1::2]]
            return _PrintedRow(
                "fits", [container, *(_PrintedRow("_" if n is None else f"${max(n, ~n)}") for n in numbers)]
            )
        case Operation.HOLDS, [mapping, *pairs]:
            return _PrintedRow("holds", [mapping, _PrintedRow(f"{len(pairs) // 2} items")])
    return _PrintedRow(operation.name.lower(), operands)


def _name_constant(x: Any) -> str:
    if type(x) is int and x >= MAX_NUMBER:
        return "address"
    if code := find_code(x):
        return code.name
    if isinstance(x, operator.attrgetter):
        return "+".join(x.__reduce__()[1])
    if x is None or isinstance(x, bool | int | float | str):
        return str(x)
    return str(getattr(getattr(x, "func", x), "__name__", f"<{type(x).__name__}>"))
