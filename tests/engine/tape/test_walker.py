"""Rows compute what the same Python would, pass errors on, and leak no reference."""

import copy
import gc
import itertools
import operator
import sys
import weakref
from types import SimpleNamespace

import pytest
import torch
from hypothesis import given, seed
from hypothesis import strategies as st

from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.table_verifier import InvalidTable, format_table
from tests.engine.tape.programs import needs_library

pytestmark = needs_library

X, Y = w.argument(0), w.local("y")
scalars = st.sampled_from([0, 1, 1000, 2**70, 0.0, -0.0, 1.0, True, False, None, "a", torch.Size([1]), torch.float32])
constants = st.recursive(
    scalars, lambda x: st.lists(x, max_size=2) | st.tuples(x) | st.builds(slice, x, x), max_leaves=3
)


def walk(*rows, x=None):
    return w.make_table("test", ["x"], *rows)(x)


@seed(0)
@given(constants, constants)
def test_constants_are_the_same_if_they_print_alike(a, b):
    assert walk(w.same(X, b), x=a) is (repr(a) == repr(b))
    assert walk(w.same(X, a), x=copy.deepcopy(a))


def test_a_slot_takes_its_very_object_or_the_same_constant():
    values = [[1], (2.0,)]
    cases = [
        ((values[0], (2.0,), 5), True),
        (([1], (2.0,), 5), False),
        ((values[0], (2,), 5), False),
        ((values[0], (2.0,)), False),
    ]
    for arguments, expected in cases:
        assert walk(w.fits(X, values, {0: 0, 1: ~1, 2: None}), x=arguments) is expected
        for names in ("abc", "abd"):
            found = walk(w.fits(X, values, {"a": 0, "b": ~1, "c": None}), x=dict(zip(names, arguments, strict=False)))
            assert found is (expected and names == "abc")


def test_a_dict_holds_its_content_until_anything_is_replaced():
    content = {"a": 1000, "b": []}
    others = [{}, {"a": content["a"]}, content | {"b": []}, content | {"c": 1}, dict(reversed(content.items()))]
    assert [walk(w.holds(X, content), x=x) for x in (dict(content), *others)] == [True] + [False] * len(others)


def test_rows_that_are_not_chosen_are_not_walked():
    fail = w.call(pytest.fail)
    rows = w.all_of(1, [], fail), w.any_of(0, "a", fail), w.choose(X, fail, -3), w.when(X, fail), X, *range(30)
    assert walk(w.list_of(*rows)) == [False, True, -3, None, None, *range(30)]
    assert walk(w.tuple_of(*rows)) == (False, True, -3, None, None, *range(30))


def test_memory_is_copied_and_compared_but_never_at_null():
    source, target = torch.arange(5), torch.zeros(5, dtype=torch.int64)
    a, b = source.data_ptr(), target.data_ptr()
    rows = w.copy(b, a, 24), w.same_bytes(a, b, 24), w.same_bytes(a, b, 25), w.copy(b, 0, 8), w.same_bytes(0, b, 8)
    assert walk(w.list_of(*rows)) == [True, True, False, False, False]
    assert target.tolist() == [0, 1, 2, 0, 0]


def test_an_interrupt_in_any_operand_leaks_no_reference():
    thing = SimpleNamespace(n=0)
    items, table = [thing], {"key": thing}
    calls = itertools.count()

    def echo(x):
        if not next(calls):
            raise KeyboardInterrupt
        return x

    one, many, mapping = (w.call(echo, x) for x in (thing, items, table))
    run = w.make_table(
        "test",
        ["x"],
        *(w.let(Y, one), w.let(Y, w.list_of(Y, one, X)), w.each(echo, Y), w.each(operator.is_, many, many)),
        *(w.yields(echo, many, many), w.apply(echo, w.tuple_of(one)), w.item(many, 0), w.get(one, "n")),
        *(
            w.set_(w.get(one, "n"), 0),
            w.add(w.get(one, "n"), w.call(echo, 1)),
            w.put(mapping, "key", one),
            w.holds(mapping, table),
        ),
        *(w.fits(many, many, {0: 0}), w.fits(mapping, many, {"key": ~0}), w.same(w.list_of(one), many)),
        w.choose(w.all_of(w.contains(many, one), w.is_(one, one), w.equal(one, one)), w.any_of(w.not_(one), one), one),
    )
    before = list(map(sys.getrefcount, (thing, items, table)))
    calls = itertools.count(1)
    assert run(thing) is True
    for failing in range(next(calls) - 1):
        calls = itertools.count(-failing)
        with pytest.raises(KeyboardInterrupt):
            run(thing)
    gc.collect()
    assert list(map(sys.getrefcount, (thing, items, table))) == before


@pytest.mark.parametrize(
    "row",
    [w.get(X, "a"), w.each(id, X), w.each(max, [1], []), w.yields(id, [1], []), w.copy(X, X, X), w.copy_blocks(X)],
)
def test_wrong_operands_raise(row):
    with pytest.raises((AttributeError, IndexError, TypeError)):
        walk(row)


def test_wrong_numbers_of_operands_and_arguments_raise():
    for wrong in (lambda: w.get(X), lambda: w.call(*range(13)), lambda: w.make_table("test", ["x"], X)()):
        with pytest.raises(TypeError):
            wrong()


def test_the_collector_sees_what_a_table_holds():
    owner = torch.nn.Identity()
    owner.table, reference = w.make_table("test", [], owner), weakref.ref(owner)
    del owner
    gc.collect()
    assert reference() is None


def test_a_class_holds_its_attributes_again_once_they_are_restored():
    kind = type("Kind", (), {"a": abs})
    holds = w.make_table("test", [], w.hold_attributes([operator, kind]))
    for value in (abs, id, id, abs, abs, id):
        kind.a = value
        assert holds() is (value is abs)


def test_each_walk_builds_a_new_dict():
    build = w.make_table("test", ["x"], w.dict_of({"a": 1, "b": X}))
    assert [build(2), build(3)] == [{"a": 1, "b": 2}, {"a": 1, "b": 3}]


@pytest.mark.parametrize(
    ("make_row", "message"),
    [
        (lambda: w.let(Y, Y), "reads y before"),
        (lambda: w.argument(1), "reads argument 1 before"),
        (lambda: w.set_(w.get(SimpleNamespace(a=1), "b"), 2), "attribute b"),
        (lambda: w.each([], X), "calls a list"),
        (lambda: w.call(w.make_table("other", []), X), "passes 1 arguments to other"),
    ],
)
def test_the_verifier_finds_a_fault_in_a_row_that_is_not_walked(make_row, message):
    with pytest.raises(InvalidTable, match=message):
        walk(w.when(False, make_row()))


def test_a_table_prints():
    values = []
    table = w.make_table("add", ["args"], w.when(w.fits(X, values, {0: None, 1: ~2}), w.item(values, 3)))
    assert format_table(table, {id(values): "slots"}) == "add(args):\n  when(fits(args, _, $2), slots[3])"


def test_fields_are_read_and_written_when_the_table_is_walked():
    owner = SimpleNamespace(count=1, owner=0)
    fields = w.fields(w.argument(0), SimpleNamespace)
    table = w.make_table("count", ["x"], w.add(fields.count, 2), w.set_(fields.owner, fields.count), fields.owner)
    assert (table(owner), table(owner), owner.count) == (3, 5, 5)
    with pytest.raises(TypeError, match="only an attribute"):
        w.set_(w.argument(0), 1)
