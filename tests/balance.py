"""Assign tests to pytest-xdist processes, and order them.

A file's tests stay together: they share cached worker groups and computed results. The tests that name MPI form one
more group, since every process would otherwise start its own ranks, each of which imports torch for four seconds. So
do the GPU tests, whose process with mock devices ends whenever pytest leaves their folder. These two groups start
first and the others by duration, so that no long one is left for the end, when the other processes are idle.
"""

import collections
import re

import pytest
from xdist.scheduler import LoadFileScheduling

from tests.durations import get_kind

MPI = "what runs over MPI"
DEVICES = "tests/devices/"
#: Files that use the cached MPI ranks although their test ids do not contain "mpi".
MPI_FILES = (
    *("tests/communication/test_mpi.py", "tests/communication/test_windows.py"),
    "tests/parallel/strategies/test_window_store.py",
)
#: What a test of each kind counts until its file is measured.
NEW_TEST_S = collections.defaultdict(lambda: 5.0, quick=0.05, wide=0.05)


def group(nodeid: str) -> str:
    """Return a test's group: its file, `MPI` or `DEVICES`."""
    file, _, name = nodeid.partition("::")
    if file.startswith(DEVICES):
        return DEVICES
    return MPI if file in MPI_FILES or re.search(r"[\[-]mpi[\]-]", name) else file


def sort_by_group(items: list[pytest.Item], stored: dict[str, dict[str, float]]) -> None:
    """Sort the selected tests group by group, the longest first by the ``stored`` durations."""
    times_s = collections.Counter()
    parts = collections.Counter((group(item.nodeid), get_kind(item.keywords)) for item in items)
    for (name, kind), count in parts.items():
        times_s[name] += stored.get(name, {}).get(kind, count * NEW_TEST_S[kind])

    def place(item: pytest.Item) -> tuple[bool, float, str]:
        name = group(item.nodeid)
        return name not in (MPI, DEVICES), -times_s[name], name

    items.sort(key=place)


class GroupScheduling(LoadFileScheduling):
    """xdist's ``--dist loadfile`` with these groups, in the order of collection."""

    def __init__(self, config: pytest.Config, log: object) -> None:
        super().__init__(config, log)
        config.option.loadscopereorder = False

    def _split_scope(self, nodeid: str) -> str:
        return group(nodeid)
