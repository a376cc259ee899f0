"""Prints the tables of `walker`."""

from __future__ import annotations

import operator
from collections.abc import Mapping
from typing import Any, NamedTuple

from manyhands.operators.bindings.walker import CONSTANT, INTEGER, VARIABLE, Operation, Table, TableCode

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
    code: TableCode = table.__self__  # type: ignore[attr-defined]
    words = memoryview(code.words).cast("q")
    constants = {id(x): _name_constant(x) for x in code.constants} | dict(names or {})

    def decode(start: int, stop: int) -> list[_PrintedRow]:
        nodes = []
        while start < stop:
            word, end = words[start], start + 1
            tag, number = word & 3, word >> 2
            if tag == CONSTANT:
                nodes.append(_PrintedRow(constants[word]))
            elif tag == INTEGER:
                nodes.append(_PrintedRow(str(number) if number < MAX_NUMBER else "address"))
            elif tag == VARIABLE:
                nodes.append(_PrintedRow(code.arguments[number] if number < len(code.arguments) else f"v{number}"))
            else:
                end = start + (word >> 8)
                nodes.append(_describe(Operation(number & 63), decode(start + 1, end)))
            start = end
        return nodes

    lines = [line for node in decode(2, len(words)) for line in node.format_lines("  ")]
    return "\n".join([f"{code.name}({', '.join(code.arguments)}):", *lines])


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
    if isinstance(code := getattr(x, "__self__", None), TableCode):
        return code.name
    if isinstance(x, operator.attrgetter):
        return "+".join(x.__reduce__()[1])
    if x is None or isinstance(x, bool | int | float | str):
        return str(x)
    return str(getattr(getattr(x, "func", x), "__name__", f"<{type(x).__name__}>"))
