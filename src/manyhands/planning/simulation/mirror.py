"""Runs one rank of a distributed job alone, on real tensors with mocked communication, to measure its compute time.

A strategy's worker and a partitioned model run here as they would among ``size`` ranks, on real tensors and in real
time, but no collective moves anything: the peers are assumed to hold what this rank holds. Gathered tensors are filled
with copies of this rank's part, so that they are valid. Exchanges are recorded, so that their cost can be computed for
any cluster.

Guarantee: the same operators run on the same shapes as on a real rank, in the same order. The values differ from
training: a gradient stays this rank's own, and slices that others would update do not change.

Anything but a collective raises `AsymmetricRanksError`, except for messages and servers in shared memory if the
strategy declares that its ranks are symmetric in those. Work under such a server's lock has its own cost and does not
count as this rank's computing.
"""

import contextlib
import itertools
import time
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from manyhands._internal.torch_compat.tensors import storage_id
from manyhands.communication.communicator import DONE, Board, Communicator, Lock, Received, Work
from manyhands.communication.topology import Mesh
from manyhands.communication.transports.common.events import CommOperation
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.planning.simulation.sized.folded import AsymmetricRanksError, mirror_all_to_all

#: A receive looks for a tensor of the same shape among this many of the last messages sent.
MAX_REMEMBERED_SENDS = 64


@dataclass
class MirrorOverhead:
    """The time spent mocking communication, which must not count as compute time."""

    here_s: float = 0.0
    #: The operations on a server's memory under the current lock, and the different sequences under all locks so far.
    visit: list[str] = field(default_factory=list)
    visits: set[tuple[str, ...]] = field(default_factory=set)


class MirrorCommunicator(Communicator):
    """A mock communicator that acts as one of ``size`` ranks and assumes that its peers hold the same data. Operations
    complete at once, so none overlaps with computation.

    - ``shares_memory``: as on the real transport
    - ``really``: a communicator between as many mirrors, for what they broadcast before the first step
    - ``messages``: a receive returns the last similar tensor sent, for strategies with `symmetric_traffic`
    - ``served``: locks are always free, and all ranks' counters equal this one's, for strategies that push to common
      memory
    """

    def __init__(
        self,
        rank: int,
        size: int,
        *,
        transport: str,
        shares_memory: bool,
        members: tuple[int, ...] | None = None,
        really: Communicator | None = None,
        messages: bool = False,
        served: bool = False,
    ) -> None:
        super().__init__(rank, size)
        self.transport, self.shares_memory = transport, shares_memory  # type: ignore[misc]
        self._messages, self._served = messages, served
        self._sent: deque[Tensor] = deque(maxlen=MAX_REMEMBERED_SENDS)
        #: A communicator for broadcasts while a run is set up; None afterwards.
        self.really = really
        self._members = tuple(range(size)) if members is None else members
        #: Times of exchanges inside the model's forward and backward, and of a strategy's own; over all groups.
        self.spent_cut, self.spent = MirrorOverhead(), MirrorOverhead()
        #: All exchanges, and how often each occurred.
        self.exchanges: Counter[CommOperation] = Counter()
        self._common: dict[int, Tensor] = {}

    @contextlib.contextmanager
    def _exchange(self, name: str, x: Tensor | None, root: int | None = None) -> Iterator[None]:
        """Record an exchange; the time inside this context does not count as this rank's computing."""
        start = time.perf_counter()
        purpose, size_B = self.context.purpose, 0 if x is None else x.nbytes
        operation = CommOperation(name, size_B, self.size, self._members, root, None, self._is_shared_copy(x), purpose)
        spent = self.spent_cut if purpose == "cut" else self.spent
        self.exchanges[operation] += 1
        yield
        spent.here_s += time.perf_counter() - start

    def _is_shared_copy(self, x: Tensor | None) -> bool:
        """Return whether real ranks would share one copy of ``x``. Each mock has its own, so `is_common` is false."""
        return x is not None and storage_id(x) in self._common

    def _allocate(self, numel: int, dtype: torch.dtype, common: bool) -> Tensor:
        memory = torch.zeros(numel, dtype=dtype)
        if common and self.shares_memory:
            self._common[storage_id(memory)] = memory
        return memory

    def _all_reduce(self, x: Tensor, weight: float | None) -> Work:
        with self._exchange("all_reduce", x):
            if weight is None and not x.dtype.is_floating_point:
                x.mul_(self.size)
        return DONE

    def _reduce_scatter(self, x: Tensor, weight: float | None) -> None:
        with self._exchange("reduce_scatter", x):
            pass

    def _all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]]) -> Work:
        with self._exchange("all_gather", x):
            if not self._is_shared_copy(x):
                own = x[slice(*bounds[self.rank])].clone()
                for lo, hi in bounds:
                    if hi - lo <= len(own):
                        x[lo:hi] = own[: hi - lo]
        return DONE

    def _all_to_all(self, x: Tensor) -> Tensor:
        with self._exchange("all_to_all", x):
            return mirror_all_to_all(x, self.rank, self.size)

    def _broadcast(self, x: Tensor, root: int) -> Work:
        with self._exchange("broadcast", x, root):
            return DONE if self.really is None else self.really.broadcast(x, root)

    def _barrier(self) -> None:
        with self._exchange("barrier", None):
            pass

    def _send(self, x: Tensor, to: int, tag: int) -> Work:
        if not self._messages:
            raise AsymmetricRanksError("send")
        with self._exchange("send", x):
            self._sent.append(x)
        return DONE

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        if not self._messages:
            raise AsymmetricRanksError("recv")
        with self._exchange("recv", None):
            similar = (x for x in reversed(self._sent) if x.shape == like.shape and x.dtype == like.dtype)
            sent = next(similar, None)
            if sent is not None:
                like.copy_(sent)
        return Received(0 if frm is None else frm, like)

    def _access(self, operation: str, x: Tensor, at: int) -> None:
        if not self._served:
            raise AsymmetricRanksError(operation)
        self.spent.visit.append(operation)
        with self._exchange(operation, x):
            pass

    def locks(self, count: int) -> list[Lock]:
        """Return mock parameter server locks that are always free; raise `AsymmetricRanksError` unless servers are
        mocked.
        """
        if not self._served:
            raise AsymmetricRanksError("locks")
        return [_FreeLock(self.spent) for _ in range(count)]

    def board(self) -> Board:
        """Return mock progress counters on which no rank lags; raise `AsymmetricRanksError` without mock servers."""
        if not self._served:
            raise AsymmetricRanksError("board")
        return _EqualBoard(self.size)

    def window(self, size_B: int) -> object:  # type: ignore[override]
        raise AsymmetricRanksError("window")

    def _alone(self) -> Communicator:
        return SingleCommunicator()

    def _make_groups(self) -> dict[frozenset[str], Communicator]:
        """Create a mock communicator for each combination of mesh axes, with the members of the real group."""
        mesh = self.mesh
        split_axes = [a for a in mesh if mesh[a] > 1]
        groups: dict[frozenset[str], Communicator] = {frozenset(split_axes): self}
        for count in range(1, len(split_axes)):
            for axes in map(frozenset, itertools.combinations(split_axes, count)):
                own_color = mesh.color(self.rank, axes)
                ranks = [p for p in range(self.size) if mesh.color(p, axes) == own_color]
                group = groups[axes] = self._create_subgroup(ranks)
                group.mesh = Mesh((a, mesh[a]) for a in mesh if a in axes)
        return groups

    def _split(self, color: int) -> Communicator:
        return self._create_subgroup(range(self.size))  # all ranks do the same, so all have the same color

    def _create_subgroup(self, ranks: Sequence[int]) -> MirrorCommunicator:
        mirror = MirrorCommunicator(
            list(ranks).index(self.rank),
            len(ranks),
            transport=self.transport,
            shares_memory=self.shares_memory,
            messages=self._messages,
            served=self._served,
            members=tuple(self._members[p] for p in ranks),
        )
        mirror.context, mirror.exchanges, mirror._common = self.context, self.exchanges, self._common
        mirror.spent, mirror.spent_cut = self.spent, self.spent_cut
        return mirror


class _FreeLock:
    """A lock that is always free; the time while it is held does not count as this rank's computing."""

    def __init__(self, spent: MirrorOverhead) -> None:
        self._spent = spent
        self.lost: list[int] = []

    def __enter__(self) -> None:
        self._before_s, self._began = self._spent.here_s, time.perf_counter()
        self._spent.visit.clear()

    def __exit__(self, *_: object) -> None:
        spent = self._spent
        spent.here_s = self._before_s + time.perf_counter() - self._began  # includes operations recorded meanwhile
        if spent.visit:
            spent.visits.add(tuple(spent.visit))


class _EqualBoard:
    """Mock progress counters on which every rank has already reached this rank's value, or any value waited for."""

    def __init__(self, size: int) -> None:
        self._size, self._value = size, 0

    def post(self, value: int) -> None:
        self._value = value

    def read(self) -> list[int]:
        return [self._value] * self._size

    def wait(self, least: int, doing: str, *, rank: int | None = None) -> int:
        return max(self._value, least)

    def wait_for_one(self, least: int, doing: str) -> None:
        return
