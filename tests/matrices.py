"""Parameter matrices of which half runs on every commit."""

import itertools

import pytest

Case = type(pytest.param())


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
