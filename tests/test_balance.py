"""Parallel test runs distribute tests by group."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from tests import balance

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
    items = [SimpleNamespace(nodeid=nodeid, get_closest_marker=nodeid.endswith) for nodeid in nodeids]
    balance.sort_by_group(items)
    expected = ["a.py::1[mpi]", "b.py::2[mpi]", "d.py::slow", "c.py::1", "c.py::2", "a.py::2", "b.py::1"]
    assert [item.nodeid for item in items] == expected


def test_one_slow_test_with_a_long_deadline_starts_before_many_others():
    slow, hour = {"slow": pytest.mark.slow}, {"timeout": pytest.mark.timeout(3600)}
    marks = {f"a.py::{number}": slow for number in range(50)} | {"b.py::quick": hour, "c.py::long": slow | hour}
    items = [SimpleNamespace(nodeid=nodeid, get_closest_marker=found.get) for nodeid, found in marks.items()]
    balance.sort_by_group(items)
    assert (items[0].nodeid, items[-1].nodeid) == ("c.py::long", "b.py::quick")


def test_every_listed_test_file_exists():
    assert all((ROOT / name).exists() for name in (*balance.MPI_FILES, balance.DEVICES))
