"""Per-worker memory that all other workers can access: shared memory, or a one-sided MPI window.

The caller holds the lock. Transfers through windows are counted as ``service``; shared memory needs none.
"""

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator, WindowOffset


class ServiceWindow:
    """A `communicator.OneSidedWindow` of ``size_B`` bytes on this rank; transfers count as ``service``. Collective."""

    def __init__(self, comm: Communicator, size_B: int) -> None:
        self._comm, self._window = comm, comm.window(size_B)

    def get(self, frm: int, *parts: tuple[WindowOffset, Tensor]) -> None:
        with self._comm.count_as("service"):
            self._window.get(frm, *parts)

    def put(self, to: int, *parts: tuple[WindowOffset, Tensor]) -> None:
        with self._comm.count_as("service"):
            self._window.put(to, *parts)


class PeerRows:
    """One vector (row) per worker, initially zero, that all workers can read and write. Collective; needs shared memory
    or one-sided access.
    """

    def __init__(self, comm: Communicator, numel: int, dtype: torch.dtype) -> None:
        self._window: ServiceWindow | None = None
        if comm.one_sided:  # the rows are copies: one of this worker's, and one that serves for all others
            own, other = torch.zeros(numel, dtype=dtype), torch.zeros(numel, dtype=dtype)
            self._rows: list[Tensor] | Tensor = [own if p == comm.rank else other for p in range(comm.size)]
            self._window = ServiceWindow(comm, own.nbytes)
        else:
            self._rows = comm.allocate(comm.size * numel, dtype, common=True).view(comm.size, -1)

    def get(self, rank: int) -> Tensor:
        """Return a worker's vector, to read or to modify and `put` back; valid until another worker's is fetched."""
        if self._window is not None:
            self._window.get(rank, (0, self._rows[rank]))
        return self._rows[rank]

    def put(self, rank: int) -> None:
        """Write back the row of ``rank`` that `get` returned and the caller has changed."""
        if self._window is not None:
            self._window.put(rank, (0, self._rows[rank]))
