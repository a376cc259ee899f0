"""Assign tests to pytest-xdist processes, and order them.

A file's tests stay together: they share cached worker groups and computed results. The tests that name MPI form one
more group, since every process would otherwise start its own ranks, each of which imports torch for four seconds. So
do the GPU tests, whose process with mock devices ends whenever pytest leaves their folder. Groups start in the order
of `SLOWEST_GROUPS`, so that no long one is left for the end, when the other processes are idle.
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
    "tests/strategies/test_window_store.py",
)
#: Groups that take longer than their number of tests suggests, the longest first; the rest are sorted by that number.
SLOWEST_GROUPS = (
    *("tests/strategies/test_contract.py", MPI, DEVICES),
    # A few slow tests that take minutes together.
    *("tests/engines/tape/test_other_builds.py", "tests/test_documentation.py", "tests/test_examples.py"),
    "tests/test_readme.py",
    *("tests/user_loop/test_accidents.py", "tests/hosts/test_two_hosts.py", "tests/training/test_launched.py"),
    *("tests/integrations/test_ray.py", "tests/integrations/test_lightning.py", "tests/operators/test_gpu.py"),
    *("tests/operators/test_chain.py", "tests/api/test_add_worker.py", "tests/studies/test_speedup.py"),
    # Long also without the slow tests.
    *("tests/communication/test_contract.py", "tests/training/test_resume.py", "tests/user_loop/test_loops.py"),
    *("tests/strategies/test_averaging.py", "tests/user_loop/test_losses.py", "tests/training/test_killed_workers.py"),
    *("tests/training/test_partitioned_models.py", "tests/projects/test_projects.py", "tests/launch/test_starting.py"),
    *("tests/strategies/test_robust.py", "tests/strategies/test_remote_store.py", "tests/training/test_failures.py"),
    *("tests/api/test_train.py", "tests/strategies/test_rounds.py", "tests/training/test_schemes.py"),
    *("tests/reports/test_browser.py", "tests/literature/test_ampnet_runtime.py", "tests/cli/test_from_outside.py"),
    *("tests/literature/test_one_weird_trick.py", "tests/cli/test_commands.py", "tests/studies/test_report_page.py"),
    *("tests/training/test_user_code.py", "tests/training/test_buffers.py", "tests/models/test_sparse_models.py"),
    *("tests/launch/test_interruption.py", "tests/replica/test_group_state.py", "tests/communication/test_gloo.py"),
    *("tests/parallelism/test_custom_cut.py", "tests/test_type_checks.py"),
)


def group(nodeid: str) -> str:
    """Return a test's group: its file, `MPI` or `DEVICES`."""
    file, _, name = nodeid.partition("::")
    if file.startswith(DEVICES):
        return DEVICES
    return MPI if file in MPI_FILES or re.search(r"[\[-]mpi[\]-]", name) else file


def sort_by_group(items: list[pytest.Item]) -> None:
    """Sort tests group by group, those of `SLOWEST_GROUPS` first."""
    counts = collections.Counter(group(item.nodeid) for item in items)
    first = {name: place for place, name in enumerate(SLOWEST_GROUPS)}

    def place(item: pytest.Item) -> tuple[int, int, str]:
        name = group(item.nodeid)
        return first.get(name, len(SLOWEST_GROUPS)), -counts[name], name

    items.sort(key=place)


class GroupScheduling(LoadFileScheduling):
    """xdist's ``--dist loadfile`` with these groups, in the order of collection."""

    def __init__(self, config: pytest.Config, log: object) -> None:
        super().__init__(config, log)
        config.option.loadscopereorder = False

    def _split_scope(self, nodeid: str) -> str:
        return group(nodeid)
