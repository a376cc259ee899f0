"""A pytest plugin for what CI runs: the marker ``e2e``, and failures in place of skips for a missing dependency.

With ``CI=true``, `pytest.importorskip` fails, and so does any skip of an end-to-end test but one for data outside the
repository. `tests/test_ci.py` requires the programs that quick tests need.
"""

import os

import pytest

#: End-to-end tests import large libraries in several processes, on a machine that may be busy.
E2E_TIMEOUT_S = 900
#: Parts of skip reasons: that of `pytest.importorskip`, and that of tests on real data sets.
MISSING_MODULE = "could not import"
MISSING_DATA = "../shared/data"


def is_ci() -> bool:
    return os.environ.get("CI") == "true"


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("e2e"):
        item.add_marker(pytest.mark.slow)
        item.add_marker(pytest.mark.timeout(E2E_TIMEOUT_S), append=False)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _reject_skip((yield), is_e2e=False)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item):
    return _reject_skip((yield), is_e2e=item.get_closest_marker("e2e") is not None)


def _reject_skip(report, *, is_e2e):
    if is_ci() and report.skipped and not hasattr(report, "wasxfail"):
        *_, reason = report.longrepr
        if MISSING_MODULE in reason or (is_e2e and MISSING_DATA not in reason):
            report.outcome = "failed"
            report.longrepr = f"CI must install what this test needs. {reason}"
    return report
