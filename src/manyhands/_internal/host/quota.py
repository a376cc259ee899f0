"""The limits of a container or job: CPU time and memory of its control group, and the space in ``/dev/shm``.

Neither the processor affinity nor the machine's memory shows them. A limit on a group (a Kubernetes pod, a systemd
slice, a Slurm job) holds for all groups inside it, so the lowest one on the way to the root counts. Both versions of
control groups are read.
"""

import contextlib
import functools
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from manyhands._internal.host import pages

_CGROUP_ROOT = Path("/sys/fs/cgroup")
_PROC_CGROUP = Path("/proc/self/cgroup")
#: Version 1 writes "no limit" as the last page below 2**63.
_UNLIMITED_B = 2**62
_MEMORY_FILES_OF_VERSION_1 = "limit_in_bytes", "usage_in_bytes", "total_"
#: The file is missing, or holds the word "max".
_NO_LIMIT_ERRORS = (OSError, ValueError, ZeroDivisionError)


def read_cpu_quota(root: Path = _CGROUP_ROOT, own: Path = _PROC_CGROUP) -> float | None:
    """Return how many cores' worth of time the control groups allow; None if no limit is set or visible."""
    quotas = []
    for group in _iter_cgroups("cpu", root, own):
        with contextlib.suppress(*_NO_LIMIT_ERRORS):
            quota_us, period_us = (group / "cpu.max").read_text().split()
            quotas.append(int(quota_us) / int(period_us))
        with contextlib.suppress(*_NO_LIMIT_ERRORS):
            quotas.append(
                int((group / "cpu.cfs_quota_us").read_text()) / int((group / "cpu.cfs_period_us").read_text())
            )
    return min((quota for quota in quotas if quota > 0), default=None)


def read_memory_limit_B(root: Path = _CGROUP_ROOT, own: Path = _PROC_CGROUP) -> int | None:
    """Return the memory above which the control groups kill or stall a process; None if no limit is set or visible."""
    limits_B = []
    for group in _iter_cgroups("memory", root, own):
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            with contextlib.suppress(*_NO_LIMIT_ERRORS):
                limits_B.append(int((group / name).read_text()))
    return min((limit_B for limit_B in limits_B if 0 < limit_B < _UNLIMITED_B), default=None)


def read_memory_room_B(root: Path = _CGROUP_ROOT, own: Path = _PROC_CGROUP) -> int | None:
    """Return how much more memory the control groups allow, given all that runs in them; None if there is no limit.

    The cache of files does not count, since the kernel drops it first.
    """
    rooms_B = []
    for group in _iter_cgroups("memory", root, own):
        for limit, use, prefix in ("max", "current", ""), ("high", "current", ""), _MEMORY_FILES_OF_VERSION_1:
            with contextlib.suppress(*_NO_LIMIT_ERRORS):
                if 0 < (limit_B := int((group / f"memory.{limit}").read_text())) < _UNLIMITED_B:
                    counts = dict(map(str.split, (group / "memory.stat").read_text().splitlines()))
                    cache_B = sum(int(counts.get(f"{prefix}{state}_file", 0)) for state in ("active", "inactive"))
                    rooms_B.append(max(limit_B - int((group / f"memory.{use}").read_text()) + cache_B, 0))
    return min(rooms_B, default=None)


def _iter_cgroups(controller: str, root: Path, own: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroups and their ancestors; a container may see its own as the root."""
    paths = {"": "/", controller: "/"}  # version 2 names no controller
    with contextlib.suppress(OSError, ValueError):
        for line in own.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            paths |= {name: path for name in controllers.split(",") if name in paths}
    for name, path in paths.items():
        leaf = PurePosixPath(path.lstrip("/"))
        yield from (root / name / group for group in (leaf, *leaf.parents))


@functools.cache
def get_cpu_quota() -> float | None:
    """Return this process's `read_cpu_quota`, cached: it is needed often, and a container keeps its quota."""
    return read_cpu_quota()


@functools.cache
def get_usable_memory_B() -> int | None:
    """Return the machine's memory, or `read_memory_limit_B` if that is lower; None if both are unknown. Cached."""
    sizes_B = [read_memory_limit_B()]
    with contextlib.suppress(AttributeError, OSError, ValueError):
        sizes_B.append(pages.read_physical_memory_B())
    return min(filter(None, sizes_B), default=None)


class FileSystemSpace(NamedTuple):
    """The size of a file system, and how much of it is free."""

    total_B: int
    free_B: int


def get_shm_space() -> FileSystemSpace | None:
    """Return the space in ``/dev/shm``; None if there is no such folder, or it has no limit."""
    try:
        status = os.statvfs("/dev/shm")
    except AttributeError, OSError:
        return None
    return (
        FileSystemSpace(status.f_blocks * status.f_frsize, status.f_bavail * status.f_frsize)
        if status.f_blocks
        else None
    )
