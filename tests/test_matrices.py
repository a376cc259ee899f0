"""The quick part of a parameter matrix still uses every value."""

import itertools

from tests.matrices import choose_covering_cases, mark_wide_cases

MATRIX = """
import pytest
@pytest.mark.covering
@pytest.mark.parametrize("a", [1, 2, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("b", "xy")
def test_it(a, b): pass
"""


def test_few_cases_use_every_value_and_spread_the_repeated_ones():
    plans = [{"shard": 1}, {"shard": 2}]
    cases = [{"size": size, "plan": plan} for size, plan in itertools.product(range(4), plans)]
    assert choose_covering_cases(cases) == [0, 3, 4, 7]
    assert choose_covering_cases(cases, at_most=2) == [0, 3]


FEATURES = """
import pytest
@pytest.mark.parametrize("name", ["a", "b", "c(x=1)", "d", pytest.param("e", marks=pytest.mark.slow)])
class TestBoth:
    def test_one(self, name): pass
    def test_two(self, name): pass
"""


def test_one_case_of_each_test_and_of_each_feature_is_not_wide(pytester):
    pytester.makeini("[pytest]\nmarkers =\n slow\n wide")
    pytester.makepyfile(FEATURES)
    items, _ = pytester.inline_genitems()
    mark_wide_cases(items, {"b", "c", "e"})
    kept = [item.name for item in items if not any(map(item.get_closest_marker, ("slow", "wide")))]
    assert kept == ["test_one[a]", "test_one[c(x=1)]", "test_two[b]"]


def test_marker_makes_the_other_cases_slow(pytester):
    pytester.makeini("[pytest]\nmarkers =\n slow\n extra\n covering")
    pytester.makeconftest("from tests.matrices import mark_redundant_cases as pytest_collection_modifyitems")
    pytester.makepyfile(MATRIX)
    items, _ = pytester.inline_genitems()
    assert [item.name for item in items if not item.get_closest_marker("slow")] == ["test_it[x-1]", "test_it[y-2]"]
    assert len(items) == 6
