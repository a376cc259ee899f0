"""Evaluates expressions in sizes, and plans the rows that make tensors of those sizes."""

import functools
import operator
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from manyhands._internal.torch_compat.tensors import allocate_strided
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.memory import MAX_SERIAL_COPY_B, with_strides
from manyhands.engine.tape.ir.sizes import FUNCTIONS, Guard, Real, Size, find_last_symbol
from manyhands.engine.tape.ir.switches import CPU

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


# -- view rows ---------------------------------------------------------------------------------------------------------
# Plans the rows that make and check tensors with the layout of a `View`. ``sizes`` gives the values of the symbols.


def plan_empty(view: View, sizes: Any) -> WalkerRow:
    """Return the row that gives a new tensor without values."""
    if (device := view.buffer.device) != CPU:
        return w.call(functools.partial(torch.empty_strided, view.shape, view.stride, dtype=view.dtype, device=device))
    return w.apply(allocate_strided, plan_sizes((tuple(view.shape), tuple(view.stride), view.dtype), sizes))


def is_small_block(view: View) -> bool:
    """Return whether `plan_block_copy` takes a view."""
    is_plain = view.buffer.device == CPU and view.is_constant and view.is_dense(view.order)
    return is_plain and view.size * view.dtype.itemsize <= MAX_SERIAL_COPY_B


def plan_block_copy(view: View, address: Any) -> WalkerRow:
    """Return the row that gives a new tensor with the values at an address."""
    x = w.local("clone")
    return w.do(w.let(x, plan_empty(view, ())), plan_fill(view, x, address), x)


def plan_fill(view: View, x: WalkerRow, address: Any) -> WalkerRow:
    """Return the row that copies those values into ``x``."""
    return w.copy(w.call(Tensor.data_ptr, x), address, view.size * view.dtype.itemsize)


def plan_with_strides(view: View, x: WalkerRow, sizes: Any) -> WalkerRow:
    """Return the row that does what `with_strides` does."""
    form = plan_sizes((tuple(view.shape), tuple(view.stride), view.dtype), sizes)
    return w.call(_load_with_strides(view.buffer.device), x, form)


@functools.cache
def _load_with_strides(device: torch.device) -> Table:
    x, form = w.argument(0), w.argument(1)
    fits = w.all_of(
        w.equal(w.tuple_of(w.fields(x, Tensor).shape, w.call(Tensor.stride, x), w.fields(x, Tensor).dtype), form),
        w.fields(x, Tensor).is_cpu if device == CPU else w.equal(w.fields(x, Tensor).device, device),
        w.call(UntypedStorage.nbytes, w.call(Tensor.untyped_storage, x)),
    )
    convert = w.call(with_strides, x, *(w.item(form, n) for n in range(3)), device)
    return w.make_table("with_strides", ["x", "form"], w.choose(fits, x, convert))
