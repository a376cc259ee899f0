"""Progress counters on the first server, by which a worker waits until others have advanced far enough.

It does over messages what the transport `shared` does in memory: a worker that has to wait gets a second answer later.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands.communication.communicator import FAILED_RANK_COUNTER, Communicator
from manyhands.errors import DeadlineExceeded, PeerLost
from manyhands.parallel.strategies.parameter_server.requests import REQUEST_TAG, RESPONSE_TAG, RequestKind, build_header
from manyhands.parallel.strategies.parameter_server.rounds import name_late_ranks

#: Whom a WAIT waits for, if not for a single rank.
OTHERS, ANY = -1, -2


def have_counters_reached(counters: Sequence[int], least: int, of: int, me: int) -> bool:
    """Return whether the awaited workers' progress counters have reached ``least``. ``of`` selects these workers: a
    single rank, ``ANY`` rank, or all ``OTHERS`` than ``me``.
    """
    if of == ANY:
        return any(least <= c < FAILED_RANK_COUNTER for c in counters)
    return not _find_late_ranks(counters, least, of, me)


def _find_late_ranks(counters: Sequence[int], least: int, of: int, me: int) -> list[int]:
    return [p for p, c in enumerate(counters) if c < least and (p == of if of >= 0 else p != me)]


class RemoteBoard:
    """Per-worker progress counters (a `communicator.Board`) that are stored on the first parameter server."""

    def __init__(self, comm: Communicator, number: int) -> None:
        assert comm.servers is not None
        # Workers keep these numbers also after some are lost.
        self._comm, self._world, self._number = comm, comm.servers, number

    def post(self, value: int) -> None:
        self._ask(build_header(RequestKind.POST, self._number, read=value))

    def read(self) -> list[int]:
        return self._wait(0, OTHERS, "reading a board")

    def wait(self, least: int, doing: str, *, rank: int | None = None) -> int:
        return min(self._wait(least, OTHERS if rank is None else rank, doing))

    def wait_for_one(self, least: int, doing: str) -> None:
        self._wait(least, ANY, doing)

    def _ask(self, request: Tensor) -> None:
        with self._comm.count_as("service"):
            self._world.send(request, self._comm.size, REQUEST_TAG).wait()

    def _wait(self, least: int, whom: int, doing: str) -> list[int]:
        comm = self._comm
        self._ask(build_header(RequestKind.WAIT, self._number, read=least, count=whom))
        counters = self._receive()
        if have_counters_reached(counters, least, whom, comm.rank):
            return counters
        try:
            return self._receive()
        except DeadlineExceeded as e:
            raise name_late_ranks(e, _find_late_ranks(counters, least, whom, comm.rank), doing) from e

    def _receive(self) -> list[int]:
        counters = torch.zeros(self._comm.size, dtype=torch.int64)
        result: list[int] = self._world.recv(counters, self._comm.size, RESPONSE_TAG).tensor.tolist()
        return result


class ServerBoards:
    """The server side of `RemoteBoard`: it stores the workers' progress counters and answers those waiting on them."""

    def __init__(self, world: Communicator, workers: int) -> None:
        self._world, self._workers = world, workers
        self._counters: dict[int, list[int]] = {}
        self._waiting: list[tuple[int, int, int, int]] = []
        self._lost: set[int] = set()

    def post(self, worker: int, board: int, value: int) -> None:
        """Store a worker's progress counter, and answer the workers whose wait is now over."""
        self._counters_of(board)[worker] = value
        self._answer_waiting_workers()

    def wait(self, worker: int, board: int, least: int, of: int) -> None:
        """Send a worker the progress counters now, so that a timeout can name who is late, and again once they reach
        the awaited value.
        """
        self._send_counters(worker, board)
        if not have_counters_reached(self._counters_of(board), least, of, worker):
            self._waiting.append((worker, board, least, of))

    def drop_worker(self, worker: int) -> None:
        """Stop waiting for ``worker``, and drop its own waits."""
        self._lost.add(worker)
        self._waiting = [w for w in self._waiting if w[0] != worker]
        for counters in self._counters.values():
            counters[worker] = FAILED_RANK_COUNTER
        self._answer_waiting_workers()

    def _answer_waiting_workers(self) -> None:
        for waiter in [w for w in self._waiting if have_counters_reached(self._counters_of(w[1]), w[2], w[3], w[0])]:
            self._waiting.remove(waiter)
            try:
                self._send_counters(waiter[0], waiter[1])
            except PeerLost:
                if not self._world.continues_without(waiter[0]):
                    raise
                # Continue with the others. The server notices the loss when it listens, and then calls `drop_worker`.

    def _counters_of(self, board: int) -> list[int]:
        return self._counters.setdefault(
            board, [FAILED_RANK_COUNTER if p in self._lost else 0 for p in range(self._workers)]
        )

    def _send_counters(self, worker: int, board: int) -> None:
        self._world.send(torch.tensor(self._counters_of(board)), worker, RESPONSE_TAG).wait()
