"""The objects behind `torch.SymInt`, `torch.SymFloat` and `torch.SymBool`; torch calls their methods by name."""

import functools
import math
import operator
from collections.abc import Callable
from typing import Any

import torch

from manyhands._internal.torch_compat.tensors import SymNodeBase
from manyhands.engine.tape.ir.sizes import MAX_SIZE, Real, Size, decide_equal, get_lowest, maximum, minimum

SYMBOLIC_TYPES = (torch.SymInt, torch.SymFloat, torch.SymBool)
# Torch asks several such questions for each addition, and built-in methods answer fastest.
_YES = True.__bool__
_NO = False.__bool__


class _Node(SymNodeBase):
    is_int = is_float = is_bool = is_nested_int = is_constant = _NO
    has_hint = is_symbolic = _YES

    @staticmethod
    @functools.lru_cache(maxsize=1024)
    def wrap_int(value: int) -> _IntNode:
        return _IntNode(value)

    def wrap_float(self, value: float) -> _Node:
        return _FloatNode(value)

    def wrap_bool(self, value: bool) -> _Node:
        return _TRUE if value else _FALSE

    def clone(self) -> _Node:
        return self


class _BoolNode(_Node):
    """A condition, which leaves its guard only when somebody asks for its value."""

    is_bool = _YES

    def __init__(self, decide: Callable[[], bool]) -> None:
        self.bool_ = decide

    @property
    def value(self) -> bool:
        return self.bool_()

    def guard_bool(self, file: str, line: int) -> bool:
        return self.bool_()

    # These choose between a view and a copy, among other things, so they need the true answer.
    expect_true = guard_size_oblivious = guard_or_false = guard_or_true = guard_bool

    def statically_known_true(self, file: str, line: int) -> bool:
        return self is _TRUE

    def sym_not(self) -> _BoolNode:
        return _FALSE if self is _TRUE else _TRUE if self is _FALSE else _BoolNode(lambda: not self.bool_())

    def sym_and(self, other: _BoolNode) -> _BoolNode:
        if self is _FALSE or other is _TRUE:
            return self
        return other if self is _TRUE or other is _FALSE else _BoolNode(lambda: self.bool_() and other.bool_())

    def sym_or(self, other: _BoolNode) -> _BoolNode:
        return self.sym_not().sym_and(other.sym_not()).sym_not()

    def sym_ite(self, then: _Node, otherwise: _Node) -> _Node:
        return then if self.bool_() else otherwise


_TRUE = _BoolNode(_YES)
_FALSE = _BoolNode(_NO)


def _lift(function: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    return lambda a, b: _to_node(function(a.value, b.value))


class _NumberNode(_Node):
    def __init__(self, value: Any) -> None:
        self.value = value

    def __repr__(self) -> str:
        return repr(self.value)

    add = _lift(operator.add)
    sub = _lift(operator.sub)
    mul = _lift(operator.mul)
    truediv = _lift(lambda a, b: a / b if b else a * math.inf)  # as in C++
    int_truediv = float_truediv = _lift(operator.truediv)
    pow = float_pow = pow_by_natural = _lift(operator.pow)

    def neg(self) -> Any:
        return _to_node(-self.value)

    def sym_float(self) -> _Node:
        return _FloatNode(self.value * 1.0)

    def guard_float(self, file: str, line: int) -> float:
        return float(self.value)

    def eq(self, other: _NumberNode) -> _BoolNode:
        return self.ge(other).sym_and(other.ge(self))

    def ne(self, other: _NumberNode) -> _BoolNode:
        return self.eq(other).sym_not()

    def ge(self, other: _NumberNode) -> _BoolNode:
        return _BoolNode(lambda: self.value >= other.value)

    def le(self, other: _NumberNode) -> _BoolNode:
        return other.ge(self)

    def gt(self, other: _NumberNode) -> _BoolNode:
        return other.ge(self).sym_not()

    def lt(self, other: _NumberNode) -> _BoolNode:
        return self.ge(other).sym_not()


class _IntNode(_NumberNode):
    is_int = _YES
    floordiv = int_floordiv = _lift(operator.floordiv)
    mod = _lift(operator.mod)
    sym_min = _lift(minimum)
    sym_max = _lift(maximum)

    def __init__(self, value: Any) -> None:
        self.value = value
        self.maybe_as_int = type(None) if type(value) is Size else value.__int__

    def guard_int(self, *_: object) -> int:
        return int(self.value)

    int_ = guard_int

    def eq(self, other: _NumberNode) -> _BoolNode:
        a, b = self.value, other.value
        if a is b:
            return _TRUE
        if (type(b) is int and get_lowest(a) > b) or get_lowest(a - b) > 0 or get_lowest(b - a) > 0:
            return _FALSE
        return _BoolNode(lambda: decide_equal(a, b))

    def ge(self, other: _NumberNode) -> _BoolNode:
        a, b = self.value, other.value
        if (type(a) is int and a >= MAX_SIZE and type(b) is Size) or get_lowest(a - b) >= 0:
            return _TRUE
        return _FALSE if get_lowest(b - a) > 0 else super().ge(other)


class _FloatNode(_NumberNode):
    is_float = _YES
    sym_min = _lift(min)
    sym_max = _lift(max)

    def bool_(self) -> bool:
        return bool(self.value)

    def floor(self) -> Any:
        return _to_node(math.floor(self.value))

    def ceil(self) -> Any:
        return _to_node(-math.floor(-self.value))

    def trunc(self) -> Any:
        return self.floor() if self.value >= 0 else self.ceil()


def _to_node(x: Any) -> Any:
    if type(x) is Size:
        return to_torch(x).node
    return _Node.wrap_int(x) if type(x) is int else _FloatNode(x)


def to_torch(x: Any) -> Any:
    """Return a `Size` as a `torch.SymInt`, a `Real` as a `torch.SymFloat`, and other values as they are."""
    if type(x) is Size:
        if x.in_torch is None:
            x.in_torch = torch.SymInt(_IntNode(x))  # type: ignore[arg-type]
        return x.in_torch
    return torch.SymFloat(_FloatNode(x)) if type(x) is Real else x  # type: ignore[arg-type]


def from_torch(x: Any) -> Any:
    """Undo `to_torch`. A `torch.SymBool` is decided."""
    return x.node.value if type(x) in SYMBOLIC_TYPES else x
