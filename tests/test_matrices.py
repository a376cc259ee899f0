"""The quick part of a parameter matrix still uses every value."""

import collections
import itertools

from tests.matrices import choose_covering_cases, mark_extra_cases, mark_wide_cases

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
    pytester.makeini("[pytest]\nmarkers =\n slow\n covering")
    pytester.makeconftest("from tests.matrices import mark_redundant_cases as pytest_collection_modifyitems")
    pytester.makepyfile(MATRIX)
    items, _ = pytester.inline_genitems()
    assert [item.name for item in items if not item.get_closest_marker("slow")] == ["test_it[x-1]", "test_it[y-2]"]
    assert len(items) == 6


LARGE = """
import pytest
@pytest.mark.parametrize("a", [0, *(pytest.param(a, marks=pytest.mark.slow) for a in range(1, 8))])
@pytest.mark.parametrize("b", "xyz")
def test_matrix(a, b): pass
@pytest.mark.slow
@pytest.mark.parametrize("a", range(20))
def test_list(a): pass
@pytest.mark.slow
@pytest.mark.sampled(count=2)
@pytest.mark.parametrize("a", range(5))
def test_sample(a): pass
"""


def test_slow_cases_that_only_repeat_values_are_extra(pytester):
    pytester.makeini("[pytest]\nmarkers =\n slow\n extra\n sampled")
    pytester.makepyfile(LARGE)
    items, _ = pytester.inline_genitems()
    mark_extra_cases(items)
    kept = collections.defaultdict(list)
    for item in items:
        if not item.get_closest_marker("extra"):
            kept[item.originalname].append(item.callspec.params["a"])
    assert sorted(kept["test_matrix"]) == [0, 0, *range(8)]
    assert kept["test_list"] == list(range(20))
    assert kept["test_sample"] == [0, 1]
