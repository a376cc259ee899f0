"""The gloo communicator: connection setup, receiving as a parameter server, and recovery from dead workers."""

import os
import socket
import threading
import time
import weakref
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any, ClassVar, Literal, Self

import torch
from torch import Tensor

from manyhands._internal.host import system
from manyhands._internal.torch_compat.distributed import gloo_options, set_backend_timeout, set_options_timeout
from manyhands.communication.background import BackgroundRunner, ThreadWork
from manyhands.communication.communicator import Communicator, Received, Work
from manyhands.communication.counting import CommContext
from manyhands.communication.transports.external import PendingWork
from manyhands.communication.transports.gloo import Gloo
from manyhands.communication.transports.gloo.libuv import LibuvBackend
from manyhands.communication.transports.gloo.notices import FailureNotices
from manyhands.communication.transports.torch_distributed.addresses import LOOPBACK
from manyhands.communication.transports.torch_distributed.communicator import (
    FIRST_RESERVED_TAG,
    LAST_RESERVED_TAG,
    TorchCommunicator,
    dist,
)
from manyhands.errors import BadInput, CommunicationError, PeerLost

#: Time allowed per member to connect a group. Connecting takes 10 ms for 2 ranks on one host that have a core each.
#: Every member connects to every other, and where there are more members than cores they share them, beside other work
#: of the host; so this is a hundred times what two ranks need. The others wait that long only if a member dies between
#: arriving and connecting.
CONNECT_TIMEOUT_PER_MEMBER_S = 1.5
#: Added for the first connections between hosts: TCP repeats a lost request after 1, 3 and 7 s. The run's own deadline
#: may be half an hour, and a rank that nobody can reach waits five times as long as gloo's timeout (torch 2.13).
NETWORK_TIMEOUT_S = 10.0
#: In effect no deadline: longer than any run, and gloo can still count it in nanoseconds.
NO_TIMEOUT = timedelta(days=10_000)


class GlooCommunicator(TorchCommunicator, BackgroundRunner):
    """A communicator that sends tensors over TCP with gloo, copying GPU tensors through host memory. On a single host
    it listens on loopback only.

    - A message shorter than the tensor it is received into fills the beginning of the tensor without an error. A longer
      one ends the receiving process (gloo's own check, torch 2.13). Sending the length first would double every
      message's latency.
    - A rank that waits for a dead peer notices in about 15 ms. A receive from any rank has no such peer and ends at its
      deadline. On macOS and Windows it takes half a second, and a launcher that reports the death (`libuv`).
    - A dead rank breaks its own connections and every collective of its groups. Messages between the others still work.
      So do collectives in a group `exclude_ranks` the dead, if a launcher that started them here reports the death.
    """

    transport: ClassVar[str] = Gloo.name
    _notices: FailureNotices | None = None  # of the whole world
    _listener: Listener | None = None
    _newest_job: ThreadWork | None = None

    @classmethod
    def join_file(cls, path: str | os.PathLike[str], rank: int, size: int, *, timeout_s: float = 60.0) -> Self:
        """Join as `TorchCommunicator.join_file` does; a launcher may report dead workers in the file's folder."""
        comm = super().join_file(path, rank, size, timeout_s=timeout_s)
        comm._notices = FailureNotices(path)
        return comm

    @classmethod
    def _select_device(cls, local_rank: int) -> torch.device:
        return torch.device("cpu")

    def start_recv(self, like: Tensor, frm: int, tag: int = 0) -> Work:
        if not like.is_cpu or frm == self.rank or not 0 <= tag < FIRST_RESERVED_TAG:
            return super().start_recv(like, frm, tag)
        self._check_rank(frm)
        with self._guard_backend_call("recv", frm):
            return PendingWork(self, "recv", [self._backend.recv([like.view(-1)], frm, tag)], peer=frm)

    def _listen(self, like: Tensor, frm: Collection[int], tag: int) -> Received:
        listener = self._listener = self._listener or Listener()
        for peer in set(frm) - listener.busy:
            buffer = torch.empty_like(like)
            with self._guard_backend_call("listen", peer):
                listener.wait_for(peer, self._backend.recv([buffer], peer, tag), buffer)
        with self._count_time("recv"):
            peer, buffer, error = listener.next()
        if error is not None:
            self._errors.append("listen")
            raise self._make_peer_lost_error("listen", peer) from error
        like.copy_(buffer)
        return Received(peer, like)

    def _check_peers(self) -> None:
        for peer in self.list_broken_peers():
            self._errors.append("a meeting")
            self.usable = False
            raise self._make_peer_lost_error("a meeting", peer)

    def list_broken_peers(self) -> list[int]:
        """Return the ranks to which the connection has ended, without waiting."""
        if system.GLOO_USES_LIBUV:
            notices = self._launchers_notices
            return [p for p, name in enumerate(self._names) if p != self.rank and notices and notices.has_ended(name)]
        broken = []
        for peer in sorted(set(range(self.size)) - {self.rank}):
            try:
                self._backend.recv([torch.empty(1)], peer, FIRST_RESERVED_TAG)
            except RuntimeError:
                broken.append(peer)
        return broken

    def split_for_background(self) -> Communicator:
        group = self.split_with_mesh(self.mesh)
        group.context = CommContext()  # the thread must not change what the rank is counting
        return group

    def run_in_background(self, job: Callable[[], None], waiter: Communicator) -> Work:
        self._newest_job = ThreadWork(job, self._newest_job, waiter)
        return self._newest_job

    def _interrupt_waits(self, peer: int) -> None:
        """End the waits of all threads in this group with an error.

        Gloo ends the other waits only when one times out. A thread that still waits when the interpreter ends would
        kill the process ("terminate called without an active exception", torch 2.13).
        """
        with suppress(RuntimeError):
            self._backend.recv([torch.empty(1)], peer, FIRST_RESERVED_TAG).wait(timedelta(milliseconds=1))

    def _end_background_jobs(self) -> None:
        job, self._newest_job = self._newest_job, None
        if job is not None and job.thread.is_alive():
            for group in (self, *self._open_groups):
                if isinstance(group, GlooCommunicator) and group._backends:
                    group._interrupt_waits((group.rank + 1) % group.size)
            job.thread.join()

    def fail(self) -> None:
        if system.GLOO_USES_LIBUV and self._backends and (notices := self._launchers_notices):
            with suppress(OSError):  # the launcher has removed the folder
                notices.post("failed", self._names[self.rank])
        self._end_background_jobs()
        super().fail()

    def close(self) -> None:
        self._end_background_jobs()
        if self._listener is not None:
            if self._listener.busy:
                self._interrupt_waits(min(self._listener.busy))
            self._listener.end()
            self._listener = None
        super().close()

    # -- continuing without dead ranks -----------------------------------------------------------------------------

    @property
    def _launchers_notices(self) -> FailureNotices | None:
        return self._world._notices if isinstance(self._world, GlooCommunicator) else None

    def get_failed_ranks(self) -> list[int]:
        """Return the ranks that the launcher has reported dead."""
        notices = self._launchers_notices
        return [] if notices is None else [p for p in range(self.size) if notices.is_dead(self._names[p])]

    def continues_without(self, rank: int) -> bool:
        if self._launchers_notices is None or not self._launchers_notices.wait_for(self._names[rank]):
            return False
        self._errors.clear()  # the group itself still works
        return True

    def sync_failed_ranks(self) -> list[int]:
        """Return the same list of failed ranks on all survivors: each reports to rank 0, which sends back the list."""
        if self.size == 1 or self._launchers_notices is None:
            return []
        missing = torch.zeros(self.size, dtype=torch.int64)
        if self.rank != 0:
            self._message("send", missing, 0, whom=0)
            self._message("recv", missing, 0, whom=None)  # if it is late, the cause may be another rank
            return [p for p, is_missing in enumerate(missing.tolist()) if is_missing]
        for p in range(1, self.size):
            try:
                self._message("recv", torch.zeros_like(missing), p, whom=p)
            except PeerLost:
                if not self.continues_without(p):
                    raise
        lost = self.get_failed_ranks()
        missing.copy_(torch.tensor([p in lost for p in range(self.size)]))
        for p in range(1, self.size):
            if p not in lost:
                self._message("send", missing, p, whom=p)
        return lost

    def _message(self, doing: Literal["send", "recv"], x: Tensor, peer: int, *, whom: int | None) -> None:
        with self._guard_backend_call("agree_on_lost", whom):
            work = getattr(self._backend, doing)([x], peer, LAST_RESERVED_TAG)
        PendingWork(self, "agree_on_lost", [work], peer=whom).wait()

    def exclude_ranks(self, lost: Sequence[int]) -> Communicator:
        """Create a group of the remaining ranks, with its own connections.

        If a member dies before it is connected, this raises `PeerLost`, or ends after `CONNECT_TIMEOUT_PER_MEMBER_S`
        times the number of members.
        """
        members = [p for p in range(self.size) if p not in lost]
        store = dist.PrefixStore("without", self._store)
        self._wait_for_members(store, members)
        group = self.connect_members(store, members, type(self))
        self._open_groups.append(group)
        return group

    def connect_members(
        self, store: Any, members: list[int], kind: type[GlooCommunicator], *, extra_s: float = 0.0
    ) -> TorchCommunicator:
        """Create a group of ranks that have all just been heard from, so that connecting gets a short deadline."""
        connect_s = min(self.timeout_s, extra_s + CONNECT_TIMEOUT_PER_MEMBER_S * len(members))
        group = self._group(store, members, timeout_s=connect_s, kind=kind)
        for backend in group._backends:
            set_backend_timeout(backend, timedelta(seconds=self.timeout_s))
        group.timeout_s = self.timeout_s
        group.context = self.context
        group.servers = self.servers
        return group

    def _wait_for_members(self, store: Any, members: Sequence[int]) -> None:
        """Wait until all members of a new group have registered in the store, since gloo misses deaths while
        connecting.
        """
        t0 = time.perf_counter()
        store.set(f"came/{self.rank}", "")
        missing = list(members)
        while missing := [p for p in missing if not store.check([f"came/{p}"])]:
            for p in set(missing) & set(self.get_failed_ranks()):
                raise self._make_peer_lost_error("without", p)
            if time.perf_counter() - t0 > self.timeout_s:
                raise self._make_deadline_error("without", time.perf_counter() - t0, missing)
            time.sleep(0.001)

    def _connect(self) -> Any:
        gloo = dist.ProcessGroupGloo
        options = gloo_options(self._network_devices())
        connect_s = self.timeout_s
        if self._address and not self._one_host and self._world is self:  # all ranks have just finished the rendezvous
            connect_s = min(connect_s, NETWORK_TIMEOUT_S + CONNECT_TIMEOUT_PER_MEMBER_S * self.size)
        set_options_timeout(options, timedelta(seconds=connect_s))
        connect = partial(gloo, self._store, self.rank, self.size, options)
        if system.GLOO_USES_LIBUV:
            # A strong reference would keep the finalizer, which holds the backend, from ever running.
            list_ended = partial(GlooCommunicator.list_broken_peers, weakref.proxy(self))
            backend = LibuvBackend(connect, connect_s, list_ended)
        else:
            backend = connect()
        set_backend_timeout(backend, timedelta(seconds=self.timeout_s))
        stop_loop_preemption()
        return backend

    def _network_devices(self) -> list[Any]:
        """Return the network devices to listen on, honoring GLOO_SOCKET_IFNAME, which gloo would otherwise ignore."""
        gloo = dist.ProcessGroupGloo
        if self._one_host:
            return [gloo.create_device(hostname=LOOPBACK)]
        if not (interfaces := os.environ.get("GLOO_SOCKET_IFNAME")):
            return [gloo.create_device(hostname=self._address) if self._address else gloo.create_default_device()]
        try:
            return [gloo.create_device(interface=name) for name in interfaces.split(",")]
        except RuntimeError, ValueError:
            raise BadInput(
                f"GLOO_SOCKET_IFNAME={interfaces}: it lists full names of network interfaces that have an address. "
                f"Leave it out, or choose from {_list_interfaces()}."
            ) from None

    def _make_connect_error(self, e: RuntimeError, seconds: float) -> CommunicationError:
        if self._one_host or self._world is not self:  # the network is known to work
            return super()._make_connect_error(e, seconds)
        where = os.environ.get("GLOO_SOCKET_IFNAME") or self._address or "the address of its host's name"
        return CommunicationError(
            f"rank {self.rank}, which listens on {where}, met the other ranks but could not connect to them. Unless "
            "one has failed, set GLOO_SOCKET_IFNAME on each host to the network interface that leads to the others "
            f"(here: {_list_interfaces()}), and check that no firewall closes TCP ports between them."
        )


def _list_interfaces() -> str:
    return ", ".join(name for _, name in socket.if_nameindex())


def stop_loop_preemption() -> None:
    """Keep gloo's socket threads from preempting others when they wake up.

    Such a thread spins until it gets its connection's lock. If it has preempted the holder, that takes a time slice.
    """
    threads = Path("/proc/self/task")
    for thread in map(int, os.listdir(threads) if threads.is_dir() else []):  # none without Linux
        with suppress(OSError):  # the thread has ended
            is_loop = (threads / f"{thread}/comm").read_bytes() == b"gloo_tcp_loop\n"
            if is_loop and os.sched_getscheduler(thread) == os.SCHED_OTHER:
                os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))


class Listener:
    """Waits for messages of many peers at once, and detects broken connections.

    Gloo does not report a dead peer to a rank that receives from any rank, and cannot say whether a message has
    arrived. So each peer has a thread, which waits for the next message of that peer alone.
    """

    def __init__(self) -> None:
        self.busy: set[int] = set()  # peers whose message a thread waits for
        self._tasks: dict[int, SimpleQueue[tuple[Any, Tensor] | None]] = {}  # by peer: what its thread must wait for
        self._received: SimpleQueue[tuple[int, Tensor, RuntimeError | None]] = SimpleQueue()
        self._threads: list[threading.Thread] = []

    def wait_for(self, peer: int, work: Any, buffer: Tensor) -> None:
        """Wait in the background for ``work``, which ends when the peer's next message is in ``buffer``."""
        self.busy.add(peer)
        if peer not in self._tasks:
            self._tasks[peer] = SimpleQueue()
            self._threads.append(threading.Thread(target=self._listen, args=(peer,), daemon=True))
            self._threads[-1].start()
        self._tasks[peer].put((work, buffer))

    def next(self) -> tuple[int, Tensor, RuntimeError | None]:
        """Wait for the next message from any peer, or for the error that ends that peer's messages."""
        peer, buffer, error = self._received.get()
        self.busy.discard(peer)
        return peer, buffer, error

    def end(self) -> None:
        """Stop the receiver threads, each of which exits once its pending receive has ended."""
        for tasks in self._tasks.values():
            tasks.put(None)
        for thread in self._threads:
            thread.join(1.0)

    def _listen(self, peer: int) -> None:
        while (task := self._tasks[peer].get()) is not None:
            work, buffer = task
            error = None
            try:
                work.wait(NO_TIMEOUT)
            except RuntimeError as e:
                error = e
            del work, task  # they would keep the group's connections open
            self._received.put((peer, buffer, error))
