"""A mock communicator with which one process tries out a partitioned model, before any worker starts."""

import contextlib
import threading
from collections.abc import Iterator, Sequence

from torch import Tensor

from manyhands.communication.communicator import DONE, Communicator, Received, Work
from manyhands.communication.topology import Mesh

_PROBE_LOCK = threading.Lock()


class MockCommunicator(Communicator):
    """A mock communicator without peers: every operation returns at once, with no data from other ranks."""

    transport = "dry run"

    @classmethod
    def from_mesh(cls, mesh: Mesh, rank: int) -> MockCommunicator:
        """Create the communicator of one ``rank`` of a ``mesh``."""
        comm = cls(rank, mesh.size)
        comm.mesh = mesh
        return comm

    def get_axis_group(self, axes: frozenset[str]) -> Communicator:
        """Return the subgroup along ``axes``, which shares this communicator's traffic counters."""
        submesh = Mesh((axis, self.mesh[axis]) for axis in self.mesh if axis in axes)
        index = 0
        for axis, position in self.mesh.coordinates(self.rank).items():
            if axis in axes:
                index = index * self.mesh[axis] + position
        group = MockCommunicator(index, submesh.size)
        group.context = self.context
        group.mesh = submesh
        return group

    def _all_reduce(self, x: Tensor, weight: float | None) -> Work:
        return DONE

    def _reduce_scatter(self, x: Tensor, weight: float | None) -> None:
        return

    def _all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]]) -> Work:
        return DONE

    def _all_to_all(self, x: Tensor) -> Tensor:
        return x.clone()

    def _broadcast(self, x: Tensor, root: int) -> Work:
        return DONE

    def _barrier(self) -> None:
        return

    def _send(self, x: Tensor, to: int, tag: int) -> Work:
        return DONE

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        return Received(self.rank if frm is None else frm, like)

    def _split(self, color: int) -> Communicator:
        return MockCommunicator(self.rank, self.size)

    def _alone(self) -> Communicator:
        return MockCommunicator(0, 1)


@contextlib.contextmanager
def use_process_alone(comm: Communicator) -> Iterator[None]:
    """Keep workers that are threads from computing meanwhile, since a probe resets their generator. Collective."""
    with comm.count_as("control"):
        comm.barrier()
    with _PROBE_LOCK:
        yield
    with comm.count_as("control"):
        comm.barrier()
