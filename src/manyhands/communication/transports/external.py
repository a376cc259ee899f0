"""Code shared by the gloo, NCCL and MPI transports, which turns backend errors into errors naming the rank and step.

A library numbers the ranks of each group from 0 and knows no training steps. The errors made here name ranks of the
whole world, also inside groups of groups.
"""

import time
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import format_ranks
from manyhands.errors import DeadlineExceeded, PeerLost


class ExternalCommunicator(Communicator):
    """Base class of communicators that wrap a native communication library: gloo, NCCL or MPI."""

    def __init__(
        self,
        rank: int,
        size: int,
        *,
        timeout_s: float,
        within: tuple[ExternalCommunicator, Sequence[int]] | None = None,
    ) -> None:
        super().__init__(rank, size, timeout_s=timeout_s)
        self._world: ExternalCommunicator = self if within is None else within[0]._world
        #: The world's rank of each rank of this group.
        self._names: list[int] = list(range(size)) if within is None else [within[0]._names[r] for r in within[1]]

    @abstractmethod
    def _await(self, request: Any, doing: str, peer: int | None) -> None:
        """Wait for an asynchronous gloo, NCCL or MPI request, and raise `CommunicationError` if it fails."""

    def _step(self) -> int | None:
        return self._world.step if self.step is None else self.step

    def _make_deadline_error(self, doing: str, seconds: float, whom: Sequence[int] | None = None) -> DeadlineExceeded:
        """Build the error for a timeout while waiting for the group ranks ``whom`` (None: unknown)."""
        ranks = [r for r in range(self.size) if r != self.rank] if whom is None else whom
        names = format_ranks([self._names[r] for r in ranks])
        if whom is None and len(ranks) > 1:
            names = f"one or more of {names}"
        return DeadlineExceeded(self._names[self.rank], names, self._step(), seconds, doing)

    def _make_peer_lost_error(self, doing: str, peer: int | None = None) -> PeerLost:
        """Build the error for the death of the group rank ``peer`` (None: unknown)."""
        name = None if peer is None else self._names[peer]
        return PeerLost(self._names[self.rank], name, self._step(), doing)

    @contextmanager
    def _count_time(self, doing: str) -> Iterator[None]:
        """Record the block's duration as waiting time for barriers and receives, else as communication time. The native
        libraries do not report the two separately.
        """
        t0 = time.perf_counter()
        try:
            yield
        finally:
            spent_s = time.perf_counter() - t0
            if doing in ("barrier", "recv", "agree_on_lost"):
                self.counters.wait_s += spent_s
            else:
                self.counters.communicate_s += spent_s


@dataclass(eq=False)
class PendingWork:
    """The `Work` of an asynchronous gloo, NCCL or MPI operation; `wait` calls ``then`` once, after it completes."""

    comm: ExternalCommunicator
    doing: str
    request: Any
    then: Callable[[], object] | None = None
    peer: int | None = None

    def wait(self) -> None:
        request = self.request
        then = self.then
        self.request = self.then = None
        if request is not None:
            self.comm._await(request, self.doing, self.peer)
        if then is not None:
            then()
