"""Parallel test runs distribute tests by group."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests import balance, durations

ROOT = Path(__file__).parent.parent


@pytest.mark.parametrize(
    ("nodeid", "group"),
    [
        ("tests/a.py::test_x[elastic(every=2)-mpi-3]", balance.MPI),
        ("tests/a.py::test_x[mpi]", balance.MPI),
        ("tests/devices/test_waits.py::test_x[stand-in]", balance.DEVICES),
        ("tests/communication/test_windows.py::test_x", balance.MPI),
        ("tests/a.py::test_mpi_is_said[gloo]", "tests/a.py"),
        ("tests/a.py::test_x[impi]", "tests/a.py"),
    ],
)
def test_tests_are_grouped_by_file_or_by_mpi(nodeid, group):
    assert balance.group(nodeid) == group


def test_sorting_keeps_groups_together_and_long_ones_first():
    nodeids = ["b.py::1", "a.py::1[mpi]", "a.py::2", "c.py::1", "d.py::slow", "c.py::2", "b.py::2[mpi]"]
    items = [SimpleNamespace(nodeid=nodeid, keywords=nodeid.split("::")) for nodeid in nodeids]
    balance.sort_by_group(items, {})
    expected = ["a.py::1[mpi]", "b.py::2[mpi]", "d.py::slow", "c.py::1", "c.py::2", "a.py::2", "b.py::1"]
    assert [item.nodeid for item in items] == expected


def test_only_the_stored_durations_of_selected_kinds_count():
    stored = {"a.py": {"quick": 1, "slow": 900}, "b.py": {"quick": 2}, "c.py": {"quick": 0.1, "wide": 3}}
    kinds = [("a.py::1", []), ("b.py::1", []), ("c.py::1", ["wide"])]
    items = [SimpleNamespace(nodeid=nodeid, keywords=markers) for nodeid, markers in kinds]
    balance.sort_by_group(items, stored)
    assert [item.nodeid for item in items] == ["c.py::1", "b.py::1", "a.py::1"]


@given(st.lists(st.floats(0, 100), max_size=40))
def test_shards_have_each_file_once_and_differ_by_at_most_the_longest(times_s):
    stored = {f"{number}.py": {"slow": s, "extra": 1000 * number} for number, s in enumerate(times_s)}
    shards = durations.divide(list(stored), stored)
    assert sorted(file for shard in shards for file in shard) == sorted(stored)
    totals_s = [sum(stored[file]["slow"] for file in shard) for shard in shards]
    assert len(totals_s) == 8
    assert max(totals_s) - min(totals_s) <= max(times_s, default=0) + 1e-9


def test_a_run_replaces_only_the_durations_that_it_has_measured(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers = slow")
    pytester.makepyfile(test_a="import pytest\ndef test_1(): pass\n@pytest.mark.slow\ndef test_2(): pass")
    path = pytester.makefile(".json", '{"test_a.py": {"quick": 999, "slow": 999}, "test_gone.py": {"quick": 1}}')
    plugin = durations.DurationStore(pytester.parseconfig(), path)
    pytester.inline_run("-m", "slow", "-p", "no:faulthandler", plugins=[plugin]).assertoutcome(passed=1)
    ((file, times_s),) = durations.read(path).items()
    assert (file, times_s["quick"], times_s["slow"] == 999) == ("test_a.py", 999, False)
    with pytest.raises(pytest.UsageError, match="needs whole files"):
        durations.DurationStore(pytester.parseconfig("-k", "test_1"), path)


def test_every_listed_test_file_exists():
    assert all((ROOT / name).exists() for name in (*balance.MPI_FILES, balance.DEVICES))
