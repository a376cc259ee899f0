"""Shared memory for processes of one machine that another launcher has started, and so no descriptor was passed to.

The first makes the memory file, and the others open it through ``/proc``. That also tells them when one has died.
"""

import contextlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from manyhands.communication.transports.shared import Shared
from manyhands.communication.transports.shared.communicator import SharedCommunicator
from manyhands.communication.transports.shared.segment import FIRST_REGION_B, Segment


def identify_machine() -> str:
    """Return a text that is equal in processes that can share memory. Each container counts as a machine."""
    if Shared.get_unavailable_reason() is None:
        with contextlib.suppress(OSError):
            if os.readlink("/proc/self") == str(os.getpid()):
                spaces = [os.readlink(f"/proc/self/ns/{name}") for name in ("pid", "net")]
                return f"{Path('/proc/sys/kernel/random/boot_id').read_bytes().hex()} {spaces} {os.geteuid()}"
    return os.urandom(16).hex()


class _WatchedSegment(Segment):
    """A segment whose ranks no launcher reports dead."""

    pids: Sequence[int] = ()

    def is_dead(self, rank: int) -> bool:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            state = Path(f"/proc/{self.pids[rank]}/stat").read_bytes().rpartition(b")")[2].split()[0]
            return state == b"Z" or super().is_dead(rank)
        return True


class NeighborCommunicator(SharedCommunicator):
    """A `SharedCommunicator` whose timeout may change, and whose ranks can wait for each other's end."""

    def set_timeout(self, timeout_s: float) -> None:
        """Set the deadline of the later waits."""
        self.timeout_s = self._enter.timeout_s = timeout_s

    def have_all_left(self) -> bool:
        """Return whether each rank has called `leave`, or has died."""
        return all(map(self._segment.is_dead, self._names))


def connect_neighbors(
    rank: int, neighbors: Sequence[int], gather: Callable[[Any], list[Any]]
) -> NeighborCommunicator | None:
    """Connect a rank to the ``neighbors`` on its machine, which include it. None: it is alone, or some rank cannot.

    ``gather`` returns a value of each rank of all machines. Collective over those.
    """
    descriptor = -1
    if rank == neighbors[0] and len(neighbors) > 1:
        with contextlib.suppress(OSError), contextlib.closing(Shared.rendezvous(len(neighbors))) as memory:
            descriptor = os.dup(memory.memory_fd)
    places = gather([os.getpid(), descriptor])
    if rank != neighbors[0]:
        with contextlib.suppress(OSError):  # a sandbox may forbid it
            descriptor = os.open("/proc/{}/fd/{}".format(*places[neighbors[0]]), os.O_RDWR)
    if all(gather(descriptor >= 0 or len(neighbors) == 1)) and descriptor >= 0:
        segment = _WatchedSegment(descriptor)
        segment.pids = [places[neighbor][0] for neighbor in neighbors]
        return NeighborCommunicator(segment, FIRST_REGION_B, neighbors.index(rank), len(neighbors))
    if descriptor >= 0:
        os.close(descriptor)
    return None
