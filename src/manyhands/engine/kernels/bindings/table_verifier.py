"""Decodes, verifies and prints the tables of `walker`. The tests verify every table that they cause.

A row that is seldom walked would otherwise hide a wrong name until a user's step reaches it.
"""

import operator
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from manyhands.engine.kernels.bindings.walker import (
    CONSTANT,
    INTEGER,
    VARIABLE,
    Operation,
    Table,
    TableCode,
    local_numbers,
)

WIDTH = 110
#: Larger integers are taken for addresses.
MAX_NUMBER = 2**32


class InvalidTable(AssertionError):
    """Raised for a fault of the code that has planned a table."""


class DecodedRow(NamedTuple):
    """An operation with its operands: rows, variables and constants."""

    operation: Operation
    operands: list[Any]


class DecodedVariable(NamedTuple):
    """An argument or a local."""

    name: str


def find_code(x: Any) -> TableCode | None:
    """Return the code of a table; None for anything else."""
    return code if callable(x) and isinstance(code := getattr(x, "__self__", None), TableCode) else None


def decode(code: TableCode) -> list[Any]:
    """Return the rows of a table."""
    words = memoryview(code.words).cast("q")
    constants = {id(x): x for x in code.constants}
    names = {number: name for name, number in local_numbers.copy().items()} | dict(enumerate(code.arguments))

    return list(_iter_operands(words[2:], constants, names))


def _iter_operands(words: memoryview, constants: dict[int, Any], names: dict[int, str]) -> Iterator[Any]:
    start = 0
    while start < len(words):
        word, end = words[start], start + 1
        tag, number = word & 3, word >> 2
        if tag == CONSTANT:
            yield constants[word]
        elif tag == INTEGER:
            yield number
        elif tag == VARIABLE:
            yield DecodedVariable(names.get(number, f"argument {number}"))
        else:
            end = start + (word >> 8)
            yield DecodedRow(Operation(number & 63), list(_iter_operands(words[start + 1 : end], constants, names)))
        start = end


def verify(table: Table) -> None:
    """Check the variables, attributes and calls of a table. Raises `InvalidTable`."""
    code = find_code(table)
    assert code is not None
    for fault in _iter_faults(decode(code), set(code.arguments)):
        raise InvalidTable(f"The table {code.name} {fault}.")


def _iter_faults(operands: list[Any], assigned: set[str]) -> Iterator[str]:
    for x in operands:
        if type(x) is DecodedVariable and x.name not in assigned:
            yield f"reads {x.name} before it has a value"
        elif type(x) is DecodedRow and x.operation is Operation.LET:
            yield from _iter_faults(x.operands[1:], assigned)
            assigned.add(x.operands[0].name)
        elif type(x) is DecodedRow:
            yield from _iter_faults(x.operands, assigned)
            if x.operands and type(x.operands[0]) not in (DecodedRow, DecodedVariable):
                yield from _iter_faults_of_constant(x.operation, *x.operands)


def _iter_faults_of_constant(operation: Operation, first: Any, *others: Any) -> Iterator[str]:
    if operation in (Operation.GET, Operation.SET, Operation.ADD) and not hasattr(first, others[0]):
        yield f"uses the attribute {others[0]}, which a {type(first).__name__} lacks"
    if operation in (Operation.CALL, Operation.APPLY, Operation.EACH, Operation.YIELDS) and not callable(first):
        yield f"calls a {type(first).__name__}"
    if operation is Operation.CALL and (code := find_code(first)) and len(others) != len(code.arguments):
        yield f"passes {len(others)} arguments to {code.name}"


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
