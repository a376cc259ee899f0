"""Sizes that change from step to step, as expressions in a few symbols.

A `Size` computes like an integer and knows its value in the recorded step. Code that branches on one gets the answer
for that step and leaves a *guard*, a condition that later sizes must meet to use the program. The exception is ``==``,
which says whether two sizes are *always* equal, so that sizes which are equal by chance restrict nothing.
"""

import functools
import math
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

#: Torch treats sizes of 0 and 1 in ways of their own, so those are constants.
MIN_SYMBOL = 2
#: No size comes near this, so a comparison with the end of an open slice needs no guard.
MAX_SIZE = 2**61

#: A polynomial: the coefficient of each product of atoms, which are given by their sorted numbers.
Terms = Mapping[tuple[int, ...], int]
FUNCTIONS: dict[str, Callable[..., Any]] = {
    "+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv, "**": operator.pow,
    "//": operator.floordiv, "%": operator.mod, "min": min, "max": max,
}  # fmt: skip


@dataclass
class _Atom:
    """A symbol, or a function of two sizes that is no polynomial."""

    function: str  # empty for a symbol
    operands: tuple[Any, ...]
    value: int
    lowest: float
    last_symbol: int


class Guard(NamedTuple):
    """The condition ``size <relation> 0``."""

    size: Size
    relation: str


class SizeSpace:
    """The symbols and guards of one program. Symbols are numbered in the order in which a step binds them."""

    def __init__(self) -> None:
        self.symbols: list[Size] = []
        self.guards: dict[Guard, None] = {}
        self.atoms: list[_Atom] = []
        #: Increases whenever `simplify` may give other results.
        self.version = 0
        #: Once the program is complete, the values of the symbols in the present step.
        self.bound: list[int] | None = None
        self._opaque: set[int] = set()  # atoms that replace their own operands, as in ``s = 2 * (s // 2)``
        self._applied: dict[tuple[Any, ...], Size] = {}
        self._sizes: dict[frozenset[Any], Size] = {}
        self._replacements: dict[int, int | Size] = {}  # by atom
        self._simplified: dict[Size, int | Size] = {}

    def add_symbol(self, value: int) -> Size:
        """Return a new symbol with this value in the recorded step. It stands for any integer from `MIN_SYMBOL` on."""
        assert value >= MIN_SYMBOL
        self.symbols.append(self._add_atom(_Atom("", (), value, MIN_SYMBOL, len(self.symbols))))
        return self.symbols[-1]

    def _add_atom(self, atom: _Atom) -> Any:
        self.atoms.append(atom)
        return self.make({(len(self.atoms) - 1,): 1})

    def make(self, terms: Terms) -> Any:
        """Return the size with these terms, or an integer if it is constant. Equal sizes are the same object."""
        terms = {product: factor for product, factor in terms.items() if factor}
        if not any(terms):
            return terms.get((), 0)
        if (size := self._sizes.get(key := frozenset(terms.items()))) is None:
            size = self._sizes[key] = Size(self, terms)
        return size

    def apply(self, function: str, a: int | Size, b: int | Size, lowest: float) -> Any:
        """Return ``function(a, b)``, which is never below ``lowest``, as an atom."""
        if (key := (function, a, b)) not in self._applied:
            value = FUNCTIONS[function](get_hint(a), get_hint(b))
            self._applied[key] = self._add_atom(_Atom(function, (a, b), value, lowest, find_last_symbol((a, b))))
        return self._applied[key]

    def decide_nonnegative(self, x: int | Size) -> bool:
        """Return whether ``x >= 0`` in the recorded step, and guard that."""
        x = self.simplify(x)
        if not isinstance(x, Size):
            return bool(x >= 0)
        guarded = x if x.value >= 0 else -1 - x
        if guarded.lowest < 0 and guarded.terms.get((), 0) < MAX_SIZE:
            self.guards[Guard(guarded, ">=")] = None
            self._raise_bound(guarded)
        return x.value >= 0

    def _raise_bound(self, nonnegative: Size) -> None:
        """Note a guard that bounds a single atom from below, since it implies many later ones."""
        product, *others = filter(None, nonnegative.terms)
        if not others and len(product) == 1 and (factor := nonnegative.terms[product]) > 0:
            lowest = -(nonnegative.terms.get((), 0) // factor)
            self.atoms[product[0]].lowest = lowest
            for size in self._sizes.values():
                vars(size).pop("lowest", None)

    def decide_zero(self, x: int | Size) -> bool:
        """Return whether ``x == 0`` in the recorded step, and guard that. If so, `simplify` may drop a symbol."""
        x = self.simplify(x)
        if not isinstance(x, Size):
            return bool(x == 0)
        if not x.value:
            self.guards[Guard(x, "==")] = None
            self._solve(x)
        elif x.lowest <= 0 and (-x).lowest <= 0:
            self.guards[Guard(x, "!=")] = None
        return not x.value

    def pin(self, x: Any) -> None:
        """Guard the exact values of all atoms of a number, so that `simplify` makes it a constant."""
        for operand in x.operands if isinstance(x, Real) else ():
            self.pin(operand)
        while isinstance(x := self.simplify(x), Size):
            int(self.make({max(x.terms)[:1]: 1}))

    def _solve(self, zero: Size) -> None:
        """Express an atom of an equation by the others, but never by a symbol that is bound later."""
        for atom in set.intersection(*map(set, zero.terms)):
            if self.atoms[atom].lowest > 0:
                self.decide_zero(zero // self.make({(atom,): 1}))  # this guard may be checked at an earlier call
                return None
        zero //= math.gcd(*zero.terms.values())
        atoms = [atom for product in zero.terms for atom in product]
        newest = [n for n in atoms if self.atoms[n].last_symbol == zero.last_symbol]
        linear = [n for n in newest if (n,) in zero.terms and atoms.count(n) == 1]
        atom = max((n for n in linear if abs(zero.terms[n,]) == 1 or len(newest) == 1), default=-1)
        if atom >= 0:
            factor = zero.terms[atom,]
            rest = self.make({(atom,): factor}) - zero
            self._opaque.update(n for n in atoms if self._depends_on(n, atom))
            self._replacements[atom] = (rest if factor > 0 else -rest) // abs(factor)
            self._simplified.clear()
            self.version += 1
            self.decide_zero(zero)  # what remains of it says that the division is exact
        return None

    def evaluate_atom(self, number: int) -> int:
        """Return the value of an atom for the `bound` symbols."""
        atom = self.atoms[number]
        assert self.bound is not None
        return (
            int(FUNCTIONS[atom.function](*map(int, atom.operands))) if atom.function else self.bound[atom.last_symbol]
        )

    def _depends_on(self, atom: int, other: int) -> bool:
        inner = {n for x in self.atoms[atom].operands for product in _get_terms(x) for n in product}
        return other in inner or any(self._depends_on(n, other) for n in inner)

    def simplify(self, x: Any) -> Any:
        """Return a size or a `Real` without the symbols that guards have tied to others; other values as they are."""
        if type(x) is not Size or not self.version:
            return FUNCTIONS[x.function](*map(self.simplify, x.operands)) if type(x) is Real else x
        if x not in self._simplified:
            products = (math.prod(map(self._simplify_atom, atoms), start=factor) for atoms, factor in x.terms.items())
            self._simplified[x] = sum(products)
        return self._simplified[x]

    def _simplify_atom(self, number: int) -> Any:
        if number in self._replacements:
            return self.simplify(self._replacements[number])
        atom = self.atoms[number]
        operands = () if number in self._opaque else tuple(map(self.simplify, atom.operands))
        if all(a is b or type(b) is int for a, b in zip(operands, atom.operands, strict=False)):
            return self.make({(number,): 1})
        return self.simplify((FUNCTIONS | {"min": minimum, "max": maximum})[atom.function](*operands))


class _Number:
    """The arithmetic of sizes that gives floats."""

    __slots__ = ()

    def __truediv__(self, other: Any) -> Any:
        return Real.of("/", self, other)

    def __rtruediv__(self, other: Any) -> Any:
        return Real.of("/", other, self)

    def __pow__(self, other: Any) -> Any:
        is_whole = isinstance(self, Size) and isinstance(other, int) and other >= 0
        return math.prod([self] * other) if is_whole else Real.of("**", self, other)

    def __add__(self, other: Any) -> Any:
        return Real.of("+", self, other)

    def __mul__(self, other: Any) -> Any:
        return Real.of("*", self, other)

    __radd__ = __add__
    __rmul__ = __mul__

    def __neg__(self) -> Any:
        return self * -1

    def __sub__(self, other: Any) -> Any:
        return self + -other if isinstance(other, (int, float, _Number)) else NotImplemented

    def __rsub__(self, other: Any) -> Any:
        return -self + other

    def __ge__(self, other: Any) -> bool:
        return _decide_at_least(self, other)

    def __le__(self, other: Any) -> bool:
        return _decide_at_least(other, self)

    def __gt__(self, other: Any) -> bool:
        return not _decide_at_least(other, self)

    def __lt__(self, other: Any) -> bool:
        return not _decide_at_least(self, other)

    def __abs__(self) -> Any:
        return self if self >= 0 else -self

    def __repr__(self) -> str:
        return _format(self)


class Size(_Number):
    """An integer that depends on symbols. Using it where Python needs a real integer guards its exact value."""

    __slots__ = ("__dict__", "_products", "_sums", "in_torch", "space", "terms", "value")

    def __init__(self, space: SizeSpace, terms: Terms) -> None:
        self.space = space
        self.terms = terms
        #: Its `torch.SymInt`, once there is one.
        self.in_torch: Any = None
        self._sums: dict[Any, Any] = {}
        self._products: dict[Any, Any] = {}
        self.value: int = sum(math.prod((space.atoms[n].value for n in atoms), start=f) for atoms, f in terms.items())

    @functools.cached_property
    def lowest(self) -> float:
        """A bound that it never falls below."""
        shifted: dict[tuple[int, ...], float] = {}  # as a polynomial in each atom's excess over its own bound
        for product, factor in self.terms.items():
            parts: list[tuple[tuple[int, ...], float]] = [((), factor)]
            for n in product:
                if (low := self.space.atoms[n].lowest) == -math.inf:
                    return low
                parts = [part for atoms, f in parts for part in ((atoms, f * low), ((*atoms, n), f))]
            for atoms, f in parts:
                shifted[atoms] = shifted.get(atoms, 0) + f
        return shifted[()] if all(f >= 0 for atoms, f in shifted.items() if atoms) else -math.inf

    @functools.cached_property
    def last_symbol(self) -> int:
        """The highest number of a symbol that it depends on."""
        return max(self.space.atoms[n].last_symbol for product in self.terms for n in product)

    def __add__(self, other: Any) -> Any:
        if not isinstance(other, (int, Size)):
            return super().__add__(other)
        if other not in self._sums:
            terms = dict(self.terms)
            for product, factor in _get_terms(other).items():
                terms[product] = terms.get(product, 0) + factor
            self._sums[other] = self.space.make(terms)
        return self._sums[other]

    def __mul__(self, other: Any) -> Any:
        if not isinstance(other, (int, Size)):
            return super().__mul__(other)
        if other not in self._products:
            terms: dict[tuple[int, ...], int] = {}
            for theirs, their_factor in _get_terms(other).items():
                for ours, factor in self.terms.items():
                    product = tuple(sorted(ours + theirs))
                    terms[product] = terms.get(product, 0) + factor * their_factor
            self._products[other] = self.space.make(terms)
        return self._products[other]

    __radd__ = __add__
    __rmul__ = __mul__

    def __floordiv__(self, other: Any) -> Any:
        return _divide(self.space, self, other)[0]

    def __rfloordiv__(self, other: Any) -> Any:
        return _divide(self.space, other, self)[0]

    def __mod__(self, other: Any) -> Any:
        return _divide(self.space, self, other)[1]

    def __rmod__(self, other: Any) -> Any:
        return _divide(self.space, other, self)[1]

    def __divmod__(self, other: Any) -> tuple[Any, Any]:
        return _divide(self.space, self, other)

    def __rdivmod__(self, other: Any) -> tuple[Any, Any]:
        return _divide(self.space, other, self)

    def __eq__(self, other: object) -> bool:
        if type(other) is int and 0 <= other < MIN_SYMBOL:
            return self.lowest <= other and self.space.decide_zero(self - other)
        return self is other

    __hash__ = object.__hash__

    def __bool__(self) -> bool:
        return self != 0

    def __index__(self) -> int:
        if self.space.bound is not None:  # somebody reads the recorded autograd graph
            return sum(math.prod(map(self.space.evaluate_atom, atoms), start=f) for atoms, f in self.terms.items())
        self.space.decide_zero(self - self.value)
        return self.value


class Real(_Number):
    """A float that depends on sizes, such as the factor of a mean. `float` guards the exact values of those."""

    __slots__ = ("function", "operands", "value")

    def __init__(self, function: str, a: Any, b: Any) -> None:
        self.function = function
        self.operands = a, b
        self.value: float = FUNCTIONS[function](get_hint(a), get_hint(b))

    @staticmethod
    def of(function: str, a: Any, b: Any) -> Any:
        """Return ``a <function> b``, or `NotImplemented` unless both are numbers."""
        if not all(isinstance(x, int | float | _Number) for x in (a, b)):
            return NotImplemented
        if (function == "/" and not b) or (function == "**" and not a > 0):  # so evaluating never raises an error
            return FUNCTIONS[function](float(a), float(b))
        return Real(function, a, b)

    def __float__(self) -> float:
        return float(FUNCTIONS[self.function](*map(float, self.operands)))

    def __bool__(self) -> bool:
        if self.function in ("*", "/", "**"):
            return bool(self.operands[0] and (self.function == "**" or self.operands[1]))
        return self > 0 or self < 0

    def __floor__(self) -> Any:
        ratio = _to_ratio(self)
        return math.floor(float(self)) if ratio is None else ratio[0] // ratio[1]


def _to_ratio(x: Any) -> tuple[Any, int] | None:
    """Return a number as a size over a small power of two, with which floats compute exactly; None if it is not."""
    if isinstance(x, int | Size):
        return x, 1
    if not isinstance(x, Real):
        return x.as_integer_ratio() if abs(x) < 2**16 and (x * 256).is_integer() else None
    first, second = map(_to_ratio, x.operands)
    if first is None or second is None or x.function not in ("+", "*"):
        return None
    (a, b), (c, d) = first, second
    return (a * d + c * b if x.function == "+" else a * c, b * d) if b * d <= 256 else None


def _decide_at_least(a: Any, b: Any) -> bool:
    difference = a - b
    if type(difference) is Real:
        if (ratio := _to_ratio(difference)) is None:
            return float(a) >= float(b)
        difference = ratio[0]
    return get_lowest(difference) >= 0 or (type(difference) is Size and difference.space.decide_nonnegative(difference))


def _get_terms(x: int | Size) -> Terms:
    return x.terms if isinstance(x, Size) else {(): x}


def get_lowest(x: int | Size) -> float:
    """Return a bound that a size never falls below."""
    return x.lowest if isinstance(x, Size) else x


def _divide(space: SizeSpace, a: int | Size, b: int | Size) -> tuple[Any, Any]:
    """Return `divmod`. The multiples of ``b`` among the terms of ``a`` are divided exactly."""
    if isinstance(a, float | Real) or isinstance(b, float | Real):
        return divmod(float(a), float(b))
    if not b > 0:
        return divmod(int(a), int(b))
    leading, divisor = max(_get_terms(b).items(), key=lambda term: (len(term[0]), term[0]))
    quotient: Any = 0
    while True:
        for product, factor in _get_terms(a).items():
            if factor and not factor % divisor and all(product.count(n) >= leading.count(n) for n in leading):
                rest = list(product)
                for n in leading:
                    rest.remove(n)
                part = space.make({tuple(rest): factor // divisor})
                quotient, a = quotient + part, a - part * b
                break
        else:
            break
    if isinstance(a, int) and isinstance(b, int):
        return quotient + a // b, a % b
    if isinstance(b, int):  # one form for ``(s - 1) // 2 + 1`` and ``(2 * s + 2) // 4``
        whole, constant = divmod(_get_terms(a).get((), 0), b)
        quotient, a = quotient + whole, a - whole * b
        if (common := math.gcd(b, *_get_terms(a - constant).values())) > 1:
            part, remainder = _divide(space, (a - constant) // common + constant // common, b // common)
            return quotient + part, remainder * common + constant % common
    low = get_lowest(a)
    if low >= 0 and get_lowest(b - a) > 0:
        return quotient, a
    low = low // b if isinstance(b, int) and low > -math.inf else 0 if low >= 0 else -math.inf
    return quotient + space.apply("//", a, b, low), space.apply("%", a, b, 0)


def get_hint(x: Any) -> Any:
    """Return the value in the recorded step without a guard, for a choice that is right for any size."""
    return x.value if isinstance(x, (Size, Real)) else x


def decide_equal(a: Any, b: Any) -> bool:
    """Return whether two sizes are equal in the recorded step, and guard that."""
    difference = 0 if a is b else a - b
    return difference.space.decide_zero(difference) if isinstance(difference, Size) else not difference


def minimum(a: Any, b: Any) -> Any:
    """Return the smaller of two sizes, without a guard."""
    if get_lowest(a - b) >= 0 or get_lowest(b - a) >= 0:
        return b if get_lowest(a - b) >= 0 else a
    return (a - b).space.apply("min", a, b, min(get_lowest(a), get_lowest(b)))


def maximum(a: Any, b: Any) -> Any:
    """Return the larger of two sizes, without a guard."""
    if get_lowest(a - b) >= 0 or get_lowest(b - a) >= 0:
        return a if get_lowest(a - b) >= 0 else b
    return (a - b).space.apply("max", a, b, max(get_lowest(a), get_lowest(b)))


def find_last_symbol(tree: Any) -> int:
    """Return the highest number of a symbol in nested lists and tuples, or -1 if they are constant."""
    if isinstance(tree, Size):
        return tree.last_symbol
    parts = tree.operands if isinstance(tree, Real) else tree if isinstance(tree, list | tuple) else ()
    return max(map(find_last_symbol, parts), default=-1)


def _format(x: Any) -> str:
    """Return a number as an expression, in which ``s`` has the symbols."""
    if isinstance(x, Real):
        return _format_function(x.function, x.operands)
    if not isinstance(x, Size):
        return f"({x:+})" if x < 0 else str(x + 0)
    terms = []
    for product, factor in x.terms.items():
        atoms = [x.space.atoms[n] for n in product]
        names = [_format_function(a.function, a.operands) if a.function else f"s[{a.last_symbol}]" for a in atoms]
        terms.append("*".join([str(factor)] * (factor != 1 or not names) + names))
    return f"({' + '.join(terms)})"


def _format_function(function: str, operands: Iterable[Any]) -> str:
    a, b = map(_format, operands)
    return f"{function}({a}, {b})" if function.isalpha() else f"({a} {function} {b})"


# -- shapes ------------------------------------------------------------------------------------------------------------
# Arithmetic and tests for lowering that take integers or `Size` expressions, and leave as few guards as they can.
#
# A test's "yes" holds for all sizes that meet the guards. Its "no" promises nothing, so it must lead to code that is
# right in either case.


def is_symbolic(*numbers: object) -> bool:
    """Return whether any of the numbers depends on symbols."""
    return not {Size, Real}.isdisjoint(map(type, numbers))


def is_at_most(a: int, b: int) -> bool:
    """Return whether ``a <= b``."""
    return get_hint(a) <= get_hint(b) and a <= b


def is_multiple(a: int, b: int) -> bool:
    """Return whether ``b`` divides ``a``, without a guard."""
    return not get_hint(a) % get_hint(b) and isinstance(a % b, int)


def is_same_shape(a: Sequence[int], b: Sequence[int]) -> bool:
    """Return whether shapes that an operator needs to be equal are so. Their expressions may differ all the same."""
    return a == b or (list(map(get_hint, a)) == list(map(get_hint, b)) and all(map(decide_equal, a, b)))


def can_broadcast(shape: Sequence[int], to: Sequence[int]) -> bool:
    """Return whether a shape can be expanded to another."""
    pairs = zip(reversed(shape), reversed(to), strict=False)
    return len(shape) <= len(to) and all(own in (1, size) or is_same_shape([own], [size]) for own, size in pairs)


def count_threads(work: int, threshold: int) -> int:
    """Return how many threads some work pays for, if two pay from ``threshold`` on."""
    return 2 * work // max(threshold, 1)


def divide_up(a: int, b: int) -> int:
    """Return the quotient, rounded up. Unlike ``-(-a // b)``, it is known to be positive."""
    return (a - 1) // b + 1


def round_up(size: int, unit: int) -> int:
    """Return the next multiple of ``unit``."""
    return divide_up(size, unit) * unit


def divide_evenly(size: int, limit: int, unit: int = 1) -> int:
    """Return the length that splits ``size`` evenly into the fewest chunks within ``limit``, rounded up to ``unit``."""
    length = divide_up(size, divide_up(size, limit))
    return length if unit == 1 else minimum(size, round_up(length, unit))
