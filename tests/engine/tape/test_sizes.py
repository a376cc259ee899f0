"""Sizes compute like Python's integers wherever their guards hold."""

import itertools
import math
import operator

import hypothesis
from hypothesis import strategies as st

from manyhands.engine.tape.ir.sizes import (
    SizeSpace,
    decide_equal,
    find_last_symbol,
    get_hint,
    get_lowest,
    maximum,
    minimum,
)
from manyhands.engine.tape.ir.tables import compile_table

#: Each operation on integers, and on sizes.
OPERATIONS = [(min, minimum), (max, maximum), (operator.eq, decide_equal)] + [
    (function, function)
    for function in (
        *(operator.add, operator.sub, operator.mul, operator.lt, operator.le),
        lambda a, b: a // (b or 2),
        lambda a, b: a % (b or 2),
        lambda a, b: a // 2 * 2,
        lambda a, b: a == 1,
        lambda a, b: math.floor(a * 0.75 - b),
        lambda a, b: a + 0.5 > b,
        lambda a, b: a / 3 >= b,
    )
]
GRID = list(itertools.product(range(2, 7), repeat=3))


def run(program, symbols, *, is_symbolic):
    values = [-3, 1, 2, 4, *symbols]
    for functions, a, b in program:
        values.append(functions[is_symbolic](values[-a], values[-b]) + 0)
    return values


@hypothesis.seed(0)
@hypothesis.settings(max_examples=150, deadline=None, database=None)
@hypothesis.given(st.randoms(use_true_random=True))
def test_sizes_equal_integers_where_their_guards_hold(random):
    program = [(random.choice(OPERATIONS), random.randint(1, n), random.randint(1, n)) for n in range(7, 17)]
    recorded = random.choice(GRID)
    space = SizeSpace()
    sizes = run(program, map(space.add_symbol, recorded), is_symbolic=True)
    ties = [(a, b) for a, b in itertools.combinations(sizes, 2) if get_hint(a) == get_hint(b)]
    assert all(decide_equal(a, b) for a, b in random.sample(ties, min(len(ties), 3)))
    simplified = [space.simplify(x) for x in sizes]
    assert all(find_last_symbol(a) <= find_last_symbol(b) for a, b in zip(simplified, sizes, strict=True))
    guards = [compile_table([guard]) for guard in space.guards]
    accepted = [point for point in GRID if all(guard(point)[0] for guard in guards)]
    assert recorded in accepted
    table = compile_table(sizes + simplified)
    for point in accepted:
        expected = run(program, point, is_symbolic=False) * 2
        assert list(table(point)) == expected
        assert all(map(operator.le, map(get_lowest, sizes + simplified), expected))
    for size in reversed(sizes):
        space.pin(size)
        assert space.simplify(size) == get_hint(size)


def test_equal_expressions_are_identical_without_a_guard():
    space = SizeSpace()
    a, b = map(space.add_symbol, (4, 4))
    assert (a * b - a) // (b - 1) is a
    assert (a - 1) // 2 + 1 is (2 * a + 2) // 4
    assert a != b
    assert a * b > a
    assert not space.guards


def test_guarded_equality_makes_sizes_identical():
    space = SizeSpace()
    a, b = map(space.add_symbol, (8, 4))
    assert decide_equal(a, 2 * b)
    assert space.simplify(a) is space.simplify(2 * b)
