"""The common part of `gloo` and `nccl`: communication by torch.distributed's backends, on one host or several.

The backends are used directly, one per group. No default process group is made or touched, so the user's
``torch.distributed`` is unaffected, and waiting costs no Python wrapper.

    all_reduce, broadcast, barrier            the backend's own, in the background
    reduce_scatter, all_gather, all_to_all    every rank sends every other its part: n·(P−1)/P bytes, no padding

The second line is direct exchange because gloo's own operations are slower. Medians for reduce_scatter of 28,938 and
1,000,000 floats (200 and 60 runs, 2 ranks on 2 cores, torch 2.13), in µs:

    exchange and sum in rank order    125    1142
    all_to_all and sum                138    1108
    all_reduce                        346    1690
    reduce_scatter_tensor             295    2492

Direct exchange also sums as `reduction` does, in rank order. Half precision is all-reduced by the same two steps,
summed in float32 and rounded once.

The weights of a mean are appended to the tensor, so that one collective is enough.

Every rank must start and await the operations of a group in the same order. A `Work` must be awaited; gloo forgets a
message whose `Work` is dropped. The file is long because it implements the whole `Communicator`.
"""

import math
import os
import time
import weakref
from abc import abstractmethod
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, ClassVar, Self

import torch
import torch.distributed
from torch import Tensor

from manyhands._internal.host import file_system
from manyhands._internal.torch_compat.distributed import source_rank
from manyhands.communication.communicator import (
    GatherRows,
    ProgressCounters,
    Received,
    Relay,
    Work,
    make_length_error,
)
from manyhands.communication.reduction import compute_slice_bounds, normalize_weights, reduce_into
from manyhands.communication.transports.external import ExternalCommunicator, PendingWork
from manyhands.communication.transports.torch_distributed import TorchTransport, local_rows, rendezvous
from manyhands.communication.transports.torch_distributed.links import LinkMonitor
from manyhands.communication.transports.torch_distributed.store_board import StoreCounters, StoreRelay
from manyhands.errors import BadInput, CommunicationError, Deadlock, HostUnreachable, PeerLost, Vetoed

#: Tags from here on are reserved, one for each successive exchange; the user's are lower. No message has the first.
FIRST_RESERVED_TAG = 2**30

#: The last reserved tag, which no exchange uses.
LAST_RESERVED_TAG = 2**31 - 1

#: Untyped, because its type hints leave out the stores and the backends. ``import torch`` has already imported it.
dist: Any = torch.distributed

_HALF = (torch.float16, torch.bfloat16)
_TAIL = 3


class TorchCommunicator(ExternalCommunicator):
    """Base class of the gloo and NCCL communicators; subclasses create the backend and select the tensors' device."""

    overlaps = TorchTransport.overlaps
    supports_out_of_band_gather: ClassVar[bool] = True
    _links: LinkMonitor | None = None  # only in the world's communicator, under a launcher

    def __init__(
        self,
        store: Any,
        rank: int,
        size: int,
        *,
        timeout_s: float = 60.0,
        one_host: bool = False,
        address: str = "",
        device: torch.device | None = None,
        within: tuple[TorchCommunicator, Sequence[int]] | None = None,
    ) -> None:
        super().__init__(rank, size, timeout_s=timeout_s, within=within)
        self._store = store
        self._one_host = one_host
        self._device = device or torch.device("cpu")
        self._address = address  # at which other hosts reach this one; empty: unknown
        self._exchanges = self._splits = self._gathers_aside = self._side_channels = 0
        self._to_myself: dict[int, deque[Tensor]] = defaultdict(deque)
        # A backend that still exists when the interpreter ends sometimes kills the process ("terminate called without
        # an active exception", torch 2.13), so it must be deleted before.
        self._errors: list[str] = []
        self._backends = [self._join_group()] if size > 1 else []
        self._hang_up = weakref.finalize(self, _hang_up, self._backends, self._errors)

    def lend_store(self) -> tuple[Any, str]:
        """Return a part of the store for a script's own process group, and this host's address for its connections."""
        return dist.PrefixStore("script", self._store), self._address

    @classmethod
    def join_file(cls, path: str | os.PathLike[str], rank: int, size: int, *, timeout_s: float = 60.0) -> Self:
        """Create a communicator by rendezvous through a new file that all ranks of one host see; it needs no port."""
        folder = Path(path).absolute().parent
        # Without the folder the store would try to open its file for five minutes, hold the interpreter's lock all the
        # while, and accept no deadline in its constructor (torch 2.13).
        if not folder.is_dir():
            raise BadInput(
                f"transport {cls.transport}: rank {rank} cannot reach the others through the file {os.fspath(path)}, "
                "because its folder does not exist. Create the folder; the first rank creates the file."
            )
        device = cls._select_device(rank)
        # A store's destructor counts itself as finished, then drops its reference, and removes the file if that was the
        # last reference and the first count had reached the number given here. The two steps are not atomic: with
        # ``size``, a rank that finishes early but drops its reference last leaves the file behind. With 1, the
        # references alone decide; every rank holds one before any rank is connected.
        store = dist.FileStore(file_system.encode_for_c(Path(path)), 1)
        store.set_timeout(timedelta(seconds=timeout_s))
        return cls(store, rank, size, timeout_s=timeout_s, one_host=True, device=device)

    @classmethod
    def join_launcher(cls, *, timeout_s: float = 60.0) -> Self:
        """Create a communicator from torchrun's or srun's environment, or from an initialized process group's store."""
        me = rendezvous.connect_to_launcher(cls.transport, timeout_s)
        device = cls._select_device(me.local_rank)
        store, address = rendezvous.wait_for_ranks(me, timeout_s)
        comm = cls(store, me.rank, me.size, timeout_s=timeout_s, one_host=me.one_host, address=address, device=device)
        context = comm.context
        comm._links = rendezvous.monitor_links(me, store, timeout_s, lambda: context.step)
        return comm

    @classmethod
    @abstractmethod
    def _select_device(cls, local_rank: int) -> torch.device:
        """Select the device on which the backend needs tensors; raise `BadInput` if it is missing."""

    @abstractmethod
    def _connect(self) -> Any:
        """Create and connect the backend of this group."""

    def _join_group(self) -> Any:
        t0 = time.perf_counter()
        try:
            self._store.set(f"here/{self.rank}", "")
            return self._connect()
        except RuntimeError as e:
            missing = []
            seconds = time.perf_counter() - t0
            with suppress(RuntimeError):  # the store may have ended with rank 0
                missing = [r for r in range(self.size) if not self._store.check([f"here/{r}"])]
            raise self._blame_silent_host("join") or (
                self._make_deadline_error("join", seconds, missing) if missing else self._make_connect_error(e, seconds)
            ) from e

    def _make_connect_error(self, e: RuntimeError, seconds: float) -> CommunicationError:
        """Build the error for ranks that have all arrived but could not connect."""
        return self._translate_error(e, "join", seconds)

    @property
    def _backend(self) -> Any:
        if not self._backends:
            raise CommunicationError(f"rank {self._names[self.rank]} has left this group: it was closed")
        return self._backends[0]

    # -- collectives -----------------------------------------------------------------------------------------------

    def _all_reduce(self, x: Tensor, weight: float | None) -> Work:
        on_device = x.to(self._device)
        if x.dtype in _HALF:
            works, reduce_slice = self._start_slices("all_reduce", on_device, weight)

            def second_half() -> None:
                reduce_slice()
                self._all_gather(on_device, compute_slice_bounds(on_device.numel(), self.size)).wait()
                _copy_back(on_device, x)

            return PendingWork(self, "all_reduce", works, second_half)
        if weight is None:
            with self._guard_backend_call("all_reduce"):
                works = [self._backend.allreduce([on_device])] if x.numel() else []
            return PendingWork(self, "all_reduce", works, lambda: _copy_back(on_device, x))
        framed = frame(on_device, weight, self.rank)
        with self._guard_backend_call("all_reduce"):
            works = [self._backend.allreduce([framed])]

        def mean() -> None:
            only = unframe(framed, on_device)
            if only is not None:
                self._broadcast(on_device, only).wait()
            _copy_back(on_device, x)

        return PendingWork(self, "all_reduce", works, mean)

    def _reduce_scatter(self, x: Tensor, weight: float | None) -> None:
        on_device = x.to(self._device)
        works, reduce_slice = self._start_slices("reduce_scatter", on_device, weight)
        PendingWork(self, "reduce_scatter", works, reduce_slice).wait()
        lo, hi = compute_slice_bounds(x.numel(), self.size)[self.rank]
        _copy_back(on_device[lo:hi], x[lo:hi])

    def _all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]]) -> Work:
        on_device = x.to(self._device)
        lo, hi = bounds[self.rank]
        works = self._exchange("all_gather", [on_device[lo:hi]] * self.size, [on_device[a:b] for a, b in bounds])
        return PendingWork(self, "all_gather", works, lambda: _copy_back(on_device, x))

    def _all_to_all(self, x: Tensor) -> Tensor:
        on_device = x.to(self._device).view(self.size, -1) if x.numel() else x.view(self.size, 0)
        result = torch.empty_like(on_device)
        result[self.rank].copy_(on_device[self.rank])
        PendingWork(self, "all_to_all", self._exchange("all_to_all", on_device.unbind(), result.unbind())).wait()
        return result.view(-1).to(x.device)

    def _broadcast(self, x: Tensor, root: int) -> Work:
        options = dist.BroadcastOptions()
        options.rootRank = root
        options.rootTensor = 0
        on_device = x.to(self._device)
        with self._guard_backend_call("broadcast"):
            works = [self._backend.broadcast([on_device], options)] if x.numel() else []
        return PendingWork(self, "broadcast", works, lambda: _copy_back(on_device, x))

    def _barrier(self) -> None:
        with self._guard_backend_call("barrier"):
            works = [self._backend.barrier()]
        PendingWork(self, "barrier", works).wait()

    def _start_slices(self, doing: str, x: Tensor, weight: float | None) -> tuple[list[Any], Callable[[], None]]:
        """Start a reduce-scatter of ``x``; return the pending transfers and a function to call once they complete.

        The function reduces this rank's own slice of ``x``.
        """
        bounds = compute_slice_bounds(x.numel(), self.size)
        own_slice = x[slice(*bounds[self.rank])]
        parts = [own_slice if p == self.rank else torch.empty_like(own_slice) for p in range(self.size)]
        works = self._exchange(doing, [x[lo:hi] for lo, hi in bounds], parts)
        if weight is None:
            return works, lambda: reduce_into(own_slice, parts)
        weights = torch.full((self.size,), weight, dtype=torch.float64, device=x.device)
        own = weights[:1].clone()
        works += self._exchange(doing, [own] * self.size, weights.view(-1, 1).unbind())
        return works, lambda: reduce_into(own_slice, parts, normalize_weights(weights.tolist()))

    def _exchange(self, doing: str, outgoing: Sequence[Tensor], incoming: Sequence[Tensor]) -> list[Any]:
        """Start sending ``outgoing[p]`` to every other rank p, and receiving ``incoming[p]`` from it."""
        self._exchanges += 1
        tag = FIRST_RESERVED_TAG + 1 + self._exchanges % (2**30 - 2)
        # Every rank begins with the next rank, so that not all send to rank 0 first.
        others = [(self.rank + k) % self.size for k in range(1, self.size)]
        receive = [(incoming[p], p, tag) for p in others if incoming[p].numel()]
        with self._guard_backend_call(doing):
            return self._start_messages([(outgoing[p], p, tag) for p in others if outgoing[p].numel()], receive)

    def _start_messages(
        self, send: Sequence[tuple[Tensor, int, int]], receive: Sequence[tuple[Tensor, int, int]]
    ) -> list[Any]:
        works = [self._backend.recv([x], frm, tag) for x, frm, tag in receive]
        return works + [self._backend.send([x], to, tag) for x, to, tag in send]

    # -- messages --------------------------------------------------------------------------------------------------

    def _send(self, x: Tensor, to: int, tag: int) -> Work:
        _check_tag(tag)
        if to == self.rank:  # the backends have no connection to the rank itself
            self._to_myself[tag].append(x.clone())
            return PendingWork(self, "send", [])
        with self._guard_backend_call("send", to):
            works = [self._backend.send([x.to(self._device)], to, tag)]
        return PendingWork(self, "send", works, peer=to)

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        _check_tag(tag)
        if frm == self.rank or (frm is None and (self.size == 1 or self._to_myself[tag])):
            if not self._to_myself[tag]:
                raise Deadlock(f"rank {self._names[self.rank]} waits for a message from itself that it never sent")
            message = self._to_myself[tag].popleft()
            if message.nbytes != like.nbytes:
                me = self._names[self.rank]
                raise make_length_error(me, me, tag, message.nbytes, like)
            like.copy_(message)
            return Received(self.rank, like)
        on_device = like.to(self._device)
        with self._guard_backend_call("recv", frm):
            backend = self._backend
            work = backend.recv_anysource([on_device], tag) if frm is None else backend.recv([on_device], frm, tag)
        PendingWork(self, "recv", [work], lambda: _copy_back(on_device, like), peer=frm).wait()
        return Received(source_rank(work) if frm is None else frm, like)

    def gather_out_of_band(self, value: int, within_s: float) -> list[int]:
        """Gather an integer from every rank through torch.distributed's key-value store, bypassing the collectives."""
        self._gathers_aside += 1
        names = [f"aside/{self._gathers_aside}/{rank}" for rank in range(self.size)]
        self._store.set(names[self.rank], str(value))
        self._store.wait(names, timedelta(seconds=within_s))
        return [int(self._store.get(name)) for name in names]

    @contextmanager
    def open_progress_counters(self) -> Iterator[ProgressCounters]:
        self._side_channels += 1
        store = dist.PrefixStore(f"bulletin/{self._side_channels}", self._store)
        with closing(StoreCounters(store, self.rank, self.size, self._check_peers)) as bulletin:
            yield bulletin

    def open_relay(self) -> Relay | None:
        self._side_channels += 1
        store = dist.PrefixStore(f"relay/{self._side_channels}", self._store)
        links = self._world_links
        return StoreRelay(store, self.rank, self.size, lambda: links is not None and links.has_lost_host)

    def _check_peers(self) -> None:
        """Raise `PeerLost` if a connection is broken, where the backend can tell without waiting."""

    def open_small_gather(self) -> AbstractContextManager[GatherRows | None]:
        def translate(error: OSError, peer: int) -> Exception:
            self.usable = False
            known = peer or self.size == 2  # rank 0 may only be waiting for another rank
            if isinstance(error, TimeoutError):
                return self._make_deadline_error("a roll call", self.timeout_s, [peer] if known else None)
            return self._make_peer_lost_error("a roll call", peer if known else None)

        self._side_channels += 1
        store = dist.PrefixStore(f"rows/{self._side_channels}", self._store)
        self.barrier()  # which notices a rank that has died, as the store would not
        return local_rows.open_socket_gather(store, self.rank, self.size, self.timeout_s, translate)

    # -- groups and ends -------------------------------------------------------------------------------------------

    def _split(self, color: int) -> TorchCommunicator:
        colors = torch.full((self.size,), color, dtype=torch.int64)
        if self.size > 1:
            self._all_gather(colors, [(r, r + 1) for r in range(self.size)]).wait()
        members = [r for r, c in enumerate(colors.tolist()) if c == color]
        self._splits += 1
        return self._group(dist.PrefixStore(f"{self._splits}/{color}", self._store), members)

    def _alone(self) -> TorchCommunicator:
        return self._group(self._store, [self.rank])  # a group of one never uses the store

    def _group(
        self,
        store: Any,
        members: list[int],
        *,
        timeout_s: float | None = None,
        kind: type[TorchCommunicator] | None = None,
    ) -> TorchCommunicator:
        return (kind or type(self))(
            store,
            members.index(self.rank),
            len(members),
            timeout_s=timeout_s or self.timeout_s,
            one_host=self._one_host,
            address=self._address,
            device=self._device,
            within=(self, members),
        )

    def fail(self) -> None:
        """Signal this rank's failure by aborting its connections, which the peers notice at once."""
        for group in self._open_groups:
            group.fail()
        self._errors.append("fail")
        self.close()

    def close(self) -> None:
        """Close the connections. Messages and collectives in progress are lost, so call `barrier` first."""
        super().close()
        self._hang_up()  # which may wait for an operation that only the monitor ends
        if self._links is not None:
            self._links.close()

    # -- waiting ---------------------------------------------------------------------------------------------------

    def _await(self, works: Sequence[Any], doing: str, peer: int | None) -> None:
        deadline = time.perf_counter() + self.timeout_s
        with self._guard_backend_call(doing, peer):
            for work in works:
                left_s = deadline - time.perf_counter()
                work.wait(timedelta(seconds=max(left_s, 0.001)))  # 0 would mean forever

    @contextmanager
    def _guard_backend_call(self, doing: str, peer: int | None = None) -> Iterator[None]:
        """Time a call into gloo or NCCL, and re-raise its RuntimeError as a `CommunicationError`."""
        t0 = time.perf_counter()
        try:
            with self._count_time(doing):
                yield
        except RuntimeError as e:
            self._errors.append(doing)
            self.usable = False
            raise self._translate_error(e, doing, time.perf_counter() - t0, peer) from e

    @property
    def _world_links(self) -> LinkMonitor | None:
        return self._world._links if isinstance(self._world, TorchCommunicator) else None

    def _blame_silent_host(self, doing: str) -> HostUnreachable | None:
        """Return the error for an operation that has failed, if another host has stopped answering."""
        links = self._world_links
        return None if links is None else links.explain_failure(doing)

    def _make_peer_lost_error(self, doing: str, peer: int | None = None) -> PeerLost:
        return self._blame_silent_host(doing) or super()._make_peer_lost_error(doing, peer)

    def _translate_error(
        self, e: RuntimeError, doing: str, seconds: float, peer: int | None = None
    ) -> CommunicationError:
        """Map a backend error to `CommunicationError` by its text (see gloo/transport/tcp, c10d/ProcessGroup*.cpp)."""
        if unreachable := self._blame_silent_host(doing):
            return unreachable
        text = str(e).lower()
        me = f"rank {self._names[self.rank]}"
        if "pair closure" in text and len(self._errors) > 1:
            return CommunicationError(f"{me} cannot {doing}: this group ended when its {self._errors[0]} failed")
        # "Connection timed out" is the kernel's verdict on a silent host, and no deadline of ours.
        if any(phrase in text.replace("connection timed out", "") for phrase in ("timed out", "timeout")):
            return self._make_deadline_error(doing, seconds, None if peer is None else [peer])
        if any(phrase in text for phrase in ("peer", "broken pipe", "connection", "socket", "aborted")):
            return self._make_peer_lost_error(doing, peer)
        return CommunicationError(f"{me} failed in {doing}: {str(e).splitlines()[0]}")


def _hang_up(backends: list[Any], errors: list[str]) -> None:
    """Close a group's connections; after an error abort them, or operations would run to their deadline."""
    for backend in backends:
        if errors:
            backend.abort()
    backends.clear()


def _copy_back(on_device: Tensor, x: Tensor) -> None:
    """Copy the result to the device of the caller's tensor, if the backend worked on another one."""
    if on_device.device != x.device:
        x.copy_(on_device)


def _check_tag(tag: int) -> None:
    if not 0 <= tag < FIRST_RESERVED_TAG:
        raise BadInput(f"tag {tag}: a tag is an integer from 0 to {FIRST_RESERVED_TAG - 1}.")


# -- framing -----------------------------------------------------------------------------------------------------------
# Compute a weighted mean with one all-reduce, on backends that can only sum, by appending the weight to the tensor.
#
#     frame_p = (w_p·x_p, w_p, n_p, n_p·p)    n_p = 1 if w_p ≠ 0 else 0
#     Σ_p frame_p = (Σ w·x, Σ w, n, …)        mean = Σ w·x / Σ w
#
# If only one rank has weight (a last batch smaller than the number of workers), its x is the mean, bit for bit, while
# (7·x)/7 need not equal x. In that case n = 1, Σ n_p·p is that rank, and its x must be broadcast.


def frame(x: Tensor, weight: float, rank: int) -> Tensor:
    """Build this rank's all-reduce input for a weighted mean: ``weight * x``, followed by the weight and two values
    that identify contributing ranks. ``x`` is float32 or wider, and is ignored if the weight is 0.
    """
    framed = torch.empty(x.numel() + _TAIL, dtype=x.dtype, device=x.device)
    if weight:
        torch.mul(x, weight, out=framed[:-_TAIL])
    else:
        framed[:-_TAIL].zero_()
    framed[-_TAIL:] = torch.tensor([weight, bool(weight), rank * bool(weight)], dtype=x.dtype)
    return framed


def unframe(framed: Tensor, x: Tensor) -> int | None:
    """Write the weighted mean from an all-reduced `frame` buffer into ``x``. If only one rank had a non-zero weight,
    return that rank instead and leave ``x`` unchanged.
    """
    total, count, only = framed[-_TAIL:].tolist()
    if not math.isfinite(total):
        raise Vetoed
    if count == 1:
        return int(only)
    if total:
        torch.div(framed[:-_TAIL], total, out=x)
    else:
        x.zero_()
    return None
