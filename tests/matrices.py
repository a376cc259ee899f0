"""Divides parameter matrices into the cases of `make test`, those of `make test-wide`, slow and extra ones."""

import collections
import itertools

import pytest

Case = type(pytest.param())

COVERING_MARKER = "covering(at_most=None): keep just enough cases quick to use each value of each parameter"
SAMPLED_MARKER = "sampled(count=1): its slow cases fail in the same way, so all but this many are extra"
#: A test with more slow cases than this is a matrix, whose cases repeat each other's values.
MAX_WHOLE_CASES = 12


def mark_redundant_cases(items):
    """Apply the marker ``covering`` to the collected tests."""
    tests = collections.defaultdict(list)
    for item in items:
        if item.get_closest_marker("covering") and not item.get_closest_marker("slow"):
            tests[item.parent, item.originalname].append(item)
    for cases in tests.values():
        options = cases[0].get_closest_marker("covering").kwargs
        quick = choose_covering_cases([case.callspec.params for case in cases], **options)
        for i, case in enumerate(cases):
            if i not in quick:
                case.add_marker(pytest.mark.slow)


def mark_extra_cases(items):
    """Mark the slow cases of a matrix or a ``sampled`` test ``extra``, apart from a few that use the values which its
    quick cases lack.
    """
    tests = collections.defaultdict(list)
    for item in items:
        if hasattr(item, "callspec") and not any(map(item.get_closest_marker, ("e2e", "extra", "gpu"))):
            tests[item.parent, item.originalname].append(item)
    for cases in tests.values():
        slow = [case for case in cases if case.get_closest_marker("slow")]
        sampled = slow and slow[0].get_closest_marker("sampled")
        if sampled or (len(slow) > MAX_WHOLE_CASES and len(slow[0].callspec.params) > 1):
            count = sampled.kwargs.get("count", 1) if sampled else None
            quick = set(cases).difference(slow)
            uses = collections.Counter(value for case in quick for value in _list_values(case.callspec.params))
            kept = set(choose_covering_cases([case.callspec.params for case in slow], count, uses))
            for case in (case for i, case in enumerate(slow) if i not in kept):
                case.add_marker(pytest.mark.extra)


def mark_wide_cases(items, features):
    """Mark all but one case of each test ``wide``, and keep one more for each of ``features`` that would be left out.

    The tests of a file take turns among the values of their parameters. A case uses a feature if a value is its name.
    """
    tests = collections.defaultdict(list)
    for item in items:
        if hasattr(item, "callspec") and not any(map(item.get_closest_marker, ("slow", "wide"))):
            tests[item.parent, item.originalname].append(item)
    uses = collections.defaultdict(collections.Counter)
    kept = set()
    for (parent, _), cases in tests.items():
        (chosen,) = choose_covering_cases([case.callspec.params for case in cases], at_most=1, uses=uses[parent])
        kept.add(cases[chosen])
    cases = [case for cases in tests.values() for case in cases]
    missing = set(features).difference(*map(_list_names, kept))
    for case in cases:
        if names := missing & _list_names(case):
            missing -= names
        elif case not in kept:
            case.add_marker(pytest.mark.wide)


def _list_names(case):
    return {value.partition("(")[0] for value in case.callspec.params.values() if isinstance(value, str)}


def choose_covering_cases(cases, at_most=None, uses=None):
    """Return the indices of a few ``cases`` that together use each value of each parameter, or of ``at_most`` of them.

    Each choice has the most unused values, and then the least used ones. ``uses`` counts them over several calls.
    """
    values = list(map(_list_values, cases))
    uses = collections.Counter() if uses is None else uses

    def rate(i):
        return sum(value not in uses for value in values[i]), -sum(uses[value] for value in values[i])

    chosen = []
    while len(chosen) != at_most:
        best = max(range(len(cases)), key=rate)
        if chosen and not rate(best)[0]:
            break
        chosen.append(best)
        uses.update(values[best])
    return chosen


def _list_values(case):
    return [(name, _identify(value)) for name, value in case.items()]


def _identify(value):
    try:
        hash(value)
    except TypeError:
        return id(value)
    return type(value), value


def pairwise(long, middle, short):
    """Return a part of all triples in which each pair of values of two axes occurs: a Latin rectangle."""
    assert len(long) >= len(middle) >= len(short)
    return [(a, b, short[(i + j) % len(short)]) for i, a in enumerate(long) for j, b in enumerate(middle)]


def halved(*axes):
    """Return all combinations, every second one marked slow. The quick half covers each value of two axes, and each
    pair of values of more axes.

    (Where each axis has two quick values or more.) A value that is a tuple is several parameters. A `pytest.param`
    keeps its marks, and if it is slow already, the others alternate without it.
    """
    cases = []
    for numbered in itertools.product(*map(_numbered, axes)):
        marks = [pytest.mark.slow] if sum(i for i, _ in numbered) % 2 else []
        marks += [mark for _, case in numbered for mark in case.marks]
        cases.append(pytest.param(*(value for _, case in numbered for value in case.values), marks=marks))
    return cases


def _numbered(axis):
    """Yield each value as a test case, with the number of quick cases before it."""
    quick = 0
    for value in axis:
        case = value if isinstance(value, Case) else pytest.param(*(value if isinstance(value, tuple) else (value,)))
        yield quick, case
        quick += all(mark.name != "slow" for mark in case.marks)
