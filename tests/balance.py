"""Assign tests to pytest-xdist processes, and order them.

A file's tests stay together: they share cached worker groups and computed results. The tests that name MPI form one
more group, since every process would otherwise start its own ranks, each of which imports torch for four seconds. So
do the GPU tests, whose process with mock devices ends whenever pytest leaves their folder. These two groups start
first and the others by size, so that no long one is left for the end, when the other processes are idle.
"""

import collections
import re

import pytest
from xdist.scheduler import LoadFileScheduling

MPI = "what runs over MPI"
DEVICES = "tests/devices/"
#: Files that use the cached MPI ranks although their test ids do not contain "mpi".
MPI_FILES = (
    *("tests/communication/test_mpi.py", "tests/communication/test_windows.py"),
    "tests/parallel/strategies/test_window_store.py",
)
#: A slow test counts as so many quick ones, which take about 0.05 s each.
SLOW_WEIGHT = 100
#: A group whose slow tests set their own deadlines counts as so many more for each second of the longest one.
DEADLINE_WEIGHT = 10


def group(nodeid: str) -> str:
    """Return a test's group: its file, `MPI` or `DEVICES`."""
    file, _, name = nodeid.partition("::")
    if file.startswith(DEVICES):
        return DEVICES
    return MPI if file in MPI_FILES or re.search(r"[\[-]mpi[\]-]", name) else file


def sort_by_group(items: list[pytest.Item]) -> None:
    """Sort the selected tests group by group, the longest first."""
    weights, deadlines = collections.Counter(), collections.Counter()
    for item in items:
        name, is_slow = group(item.nodeid), item.get_closest_marker("slow")
        weights[name] += SLOW_WEIGHT if is_slow else 1
        if is_slow and (timeout := item.get_closest_marker("timeout")):
            deadlines[name] = max(deadlines[name], *timeout.args)

    def place(item: pytest.Item) -> tuple[bool, int, str]:
        name = group(item.nodeid)
        return name not in (MPI, DEVICES), -weights[name] - DEADLINE_WEIGHT * deadlines[name], name

    items.sort(key=place)


class GroupScheduling(LoadFileScheduling):
    """xdist's ``--dist loadfile`` with these groups, in the order of collection."""

    def __init__(self, config: pytest.Config, log: object) -> None:
        super().__init__(config, log)
        config.option.loadscopereorder = False

    def _split_scope(self, nodeid: str) -> str:
        return group(nodeid)
