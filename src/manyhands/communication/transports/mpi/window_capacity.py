"""Check that a window fits into ``/dev/shm``, where MPI keeps the windows of ranks that share a host.

MPI creates the file without reserving its pages. If they do not fit, the first write kills the rank with a bus error.
Docker gives a container 64 MB by default.
"""

from __future__ import annotations

import math
import zlib
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from manyhands._internal.host import quota
from manyhands.errors import BadInput

#: Room that a large window leaves for each rank's message buffers, which fill later. MPICH 5.0 has 4 MB for two ranks.
BUFFERS_B = 2 * 2**20


class WindowRequest(NamedTuple):
    """One rank's requested MPI window size, with the total (0: unlimited) and free space of its host's ``/dev/shm``."""

    host: int
    size_B: int
    total_B: int
    free_B: int


def make_request(host: str, size_B: int) -> WindowRequest:
    """Describe this rank's host, requested MPI window size and ``/dev/shm`` space as integers that can be gathered."""
    return WindowRequest(zlib.crc32(host.encode()), size_B, *(quota.get_shm_space() or (0, 0)))


def check_capacity(requests: Sequence[WindowRequest]) -> None:
    """Raise `BadInput` if an MPI window does not fit into some host's ``/dev/shm``. All ranks check the same requests,
    so all raise or none does.
    """
    by_host = defaultdict(list)
    for part in requests:
        by_host[part.host].append(part)
    for parts in by_host.values():
        total_B = parts[0].total_B
        free_B = min(part.free_B for part in parts)
        needed_B = sum(part.size_B for part in parts)
        needed_B += min(needed_B, BUFFERS_B * len(parts))
        if len(parts) > 1 and total_B and needed_B > free_B:
            advised_GiB = math.ceil((total_B - free_B + 4 * needed_B) / 2**30)  # more windows may follow
            raise BadInput(
                f"transport mpi needs {needed_B / 1e6:,.1f} MB for one-sided access between {len(parts)} workers of a "
                f"host: MPI keeps that memory in /dev/shm, which has {free_B / 1e6:,.1f} MB free. Enlarge it (docker "
                f"run --shm-size {advised_GiB}g), or use transport=shared on one machine."
            )
