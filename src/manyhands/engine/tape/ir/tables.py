"""Evaluates expressions in sizes, as a list of binary operations in which none is repeated."""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from manyhands.engine.operators.bindings import walker as w
from manyhands.engine.tape.ir.sizes import FUNCTIONS, Guard, Real, Size, find_last_symbol

_OPERATIONS = FUNCTIONS | {">=": operator.ge, "==": operator.eq, "!=": operator.ne}
#: The first two registers hold the values of the symbols, and the list of registers itself.
_SYMBOLS, _REGISTERS = 0, 1


def compile_table(entries: Iterable[Any]) -> Callable[[Sequence[int]], tuple[Any, ...]]:
    """Return a function from the values of the symbols to those of numbers, guards and nested tuples of them."""
    compiler = _Compiler()
    result = compiler.add(tuple(entries))
    initial, steps = compiler.registers, [(target, *step) for step, target in compiler.steps.items()]

    def evaluate(symbols: Sequence[int]) -> Any:
        registers = initial.copy()
        registers[_SYMBOLS], registers[_REGISTERS] = symbols, registers
        for target, function, a, b in steps:
            registers[target] = function(registers[a], registers[b])
        registers[_REGISTERS] = None  # no cycle is left to the garbage collector
        return registers[result]

    return evaluate if steps else lambda _: initial[result]


def plan_sizes(tree: Any, symbols: Any) -> Any:
    """Return a size or nested tuples of sizes as an operand of a row, given that for the values of the symbols."""
    return tree if find_last_symbol(tree) < 0 else w.item(w.call(compile_table([tree]), symbols), 0)


def _gather(registers: list[Any], numbers: tuple[int, ...]) -> tuple[Any, ...]:
    return tuple(map(registers.__getitem__, numbers))


class _Compiler:
    """Each of its methods returns the number of the register that has the result."""

    def __init__(self) -> None:
        self.registers: list[Any] = [None, None]  # None for all but constants
        self.steps: dict[tuple[Any, int, int], int] = {}
        self._constants: dict[str, int] = {}
        self._sizes: dict[Size, int] = {}

    def add(self, x: Any) -> int:
        if isinstance(x, Size):
            if x not in self._sizes:
                terms = [self._add_term(x, product, factor) for product, factor in x.terms.items()]
                self._sizes[x] = functools.reduce(functools.partial(self._apply, operator.add), terms)
            return self._sizes[x]
        if isinstance(x, Guard):
            return self._apply(_OPERATIONS[x.relation], self.add(x.size), self.add(0))
        if isinstance(x, Real):
            return self._apply(_OPERATIONS[x.function], *map(self.add, x.operands))
        if isinstance(x, tuple) and None in _gather(self.registers, items := tuple(map(self.add, x))):
            return self._apply(_gather, _REGISTERS, self._add_constant(items))
        return self._add_constant(x)

    def _add_term(self, x: Size, product: Sequence[int], factor: int) -> int:
        factors = [
            self._apply(_OPERATIONS[atom.function], *map(self.add, atom.operands))
            if atom.function
            else self._apply(operator.getitem, _SYMBOLS, self.add(atom.last_symbol))
            for atom in map(x.space.atoms.__getitem__, product)
        ]
        factors += [self.add(factor)] if factor != 1 or not factors else []
        return functools.reduce(functools.partial(self._apply, operator.mul), factors)

    def _add_constant(self, x: Any) -> int:
        return self._find_register(self._constants, repr(x), x)

    def _apply(self, function: Any, a: int, b: int) -> int:
        return self._find_register(self.steps, (function, a, b), None)

    def _find_register(self, known: dict[Any, int], key: Any, value: Any) -> int:
        if key not in known:
            known[key] = len(self.registers)
            self.registers.append(value)
        return known[key]
