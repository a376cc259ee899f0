"""A gloo group whose waits end when any of its connections breaks.

Gloo fails the transfers that have not begun when a connection breaks, but one that is under way waits until its
deadline. So a rank waits for gloo's own collectives in short spells, and looks at its connections in between. A wait
for a message cannot be repeated, so for a long message a thread waits in the rank's place.
"""

import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from queue import Empty, SimpleQueue
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.transports.gloo.communicator import GlooCommunicator
from manyhands.communication.transports.torch_distributed import links
from manyhands.communication.transports.torch_distributed.communicator import LAST_RESERVED_TAG

#: How often a rank that waits looks at its connections.
CHECK_INTERVAL_S = 0.25
#: A message that fits into one packet arrives whole or not at all.
MAX_SHORT_B = 400
_Outcome = SimpleQueue[RuntimeError | None]


class _Messages(list[Any]):
    """The works of an exchange of messages."""

    is_short = False


class AbandonableGroup(GlooCommunicator):
    """A `GlooCommunicator` that a rank can leave at any time."""

    _tasks: SimpleQueue[tuple[Sequence[Any], _Outcome] | None] | None = None
    _connections: frozenset[int] = frozenset()
    _is_abandoned = False

    def _connect(self) -> Any:
        before = links.list_connections()
        backend = super()._connect()
        after = links.list_connections()
        self._connections = frozenset(x for x in after.keys() - before.keys() if after[x] in before.values())
        return backend

    def _start_messages(
        self, send: Sequence[tuple[Tensor, int, int]], receive: Sequence[tuple[Tensor, int, int]]
    ) -> list[Any]:
        works = _Messages(super()._start_messages(send, receive))
        works.is_short = all(x.nbytes <= MAX_SHORT_B for x, _, _ in (*send, *receive))
        return works

    def _await(self, works: Sequence[Any], doing: str, peer: int | None) -> None:
        if isinstance(works, _Messages) and works.is_short:
            super()._await(works, doing, peer)
        elif isinstance(works, _Messages) or doing in ("send", "recv"):
            self._await_in_thread(works, doing, peer)
        else:
            with self._guard_backend_call(doing, peer):
                for work in works:
                    while not work.is_completed():  # which it is after the backend's deadline, too
                        with suppress(RuntimeError):
                            work.wait(timedelta(seconds=CHECK_INTERVAL_S))
                        if not work.is_completed() and (broken := self.list_broken_peers()):
                            raise self._make_peer_lost_error(doing, broken[0])
                    work.wait()

    def _await_in_thread(self, works: Sequence[Any], doing: str, peer: int | None) -> None:
        if self._tasks is None:
            self._tasks = SimpleQueue()
            self._waiter = threading.Thread(
                target=self._keep_waiting, args=[self._tasks], daemon=True, name="gloo waits"
            )
            self._waiter.start()
        outcome: _Outcome = SimpleQueue()
        self._tasks.put((works, outcome))
        with self._guard_backend_call(doing, peer):
            while True:
                with suppress(Empty):
                    if (error := outcome.get(timeout=CHECK_INTERVAL_S)) is not None:
                        raise error
                    return
                if (broken := self.list_broken_peers()) and outcome.empty():
                    raise self._make_peer_lost_error(doing, broken[0])

    def _keep_waiting(self, tasks: SimpleQueue[tuple[Sequence[Any], _Outcome] | None]) -> None:
        while (task := tasks.get()) is not None:
            works, outcome = task
            outcome.put(_wait_for_all(works, self.timeout_s))
            del task, works  # they hold their tensors

    def abandon(self) -> None:
        """End all connections, so that the peers notice.

        Keep the group open until the process forks no more: a child crashes if it collects the remains of a backend.
        """
        self._is_abandoned = True
        links.shut_down(self._connections)  # closing is not enough, since a loader's processes have them too
        interfaces = os.environ.get("GLOO_SOCKET_IFNAME", "").count(",") + 1  # successive tags take them in turn
        for peer in set(range(self.size)) - {self.rank} if self._backends else ():
            for tag in range(LAST_RESERVED_TAG - interfaces, LAST_RESERVED_TAG):
                with suppress(RuntimeError):  # gloo closes all connections when a wait times out
                    self._backend.recv([torch.empty(1)], peer, tag).wait(timedelta(milliseconds=1))

    def close(self) -> None:
        """Close the group. A transfer that hangs in an abandoned one is left to a thread, until its deadline."""
        closing = threading.Thread(target=self._close_when_idle, daemon=True, name="gloo ends")
        closing.start()
        closing.join(CHECK_INTERVAL_S if self._is_abandoned else self.timeout_s)

    def _close_when_idle(self) -> None:
        tasks, self._tasks = self._tasks, None
        if tasks is not None:
            tasks.put(None)
            self._waiter.join()
        super().close()


def _wait_for_all(works: Sequence[Any], timeout_s: float) -> RuntimeError | None:
    deadline = time.monotonic() + timeout_s
    try:
        for work in works:
            work.wait(timedelta(seconds=max(deadline - time.monotonic(), 0.001)))
    except RuntimeError as e:
        return e.with_traceback(None)
    return None
