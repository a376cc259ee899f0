"""Decodes the tables of `walker`, and verifies them. The tests verify every table that they cause.

A row that is seldom walked would otherwise hide a wrong name until a user's step reaches it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from manyhands.engine.operators.bindings.walker import (
    CONSTANT,
    INTEGER,
    VARIABLE,
    Operation,
    Table,
    TableCode,
    local_numbers,
)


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
