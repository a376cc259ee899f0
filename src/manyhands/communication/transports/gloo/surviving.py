"""A communicator that outlasts every rank but the first: the others form a new gloo group, and finish the operation.

Ranks keep their numbers, and the size stays. A lost rank adds nothing to a sum, and its part of an all-gather repeats
rank 0's. All survivors get the same result from each collective, and see `lost_ranks` change in the same one.

A collective may succeed on some ranks and fail on others. So it works on a copy, and its result is kept until a later
one shows that all ranks have it. After a failure, the rank that has come furthest hands out the results that others
lack, and the remaining collectives are repeated. Unlike a vote after each step, as in torchft, that costs no message
while all is well, but one copy of what is exchanged.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import ClassVar, NamedTuple, NoReturn

import torch
from torch import Tensor

from manyhands.communication.communicator import (
    DONE,
    FAILED_RANK_COUNTER,
    Communicator,
    ProgressCounters,
    Received,
    Relay,
    Work,
)
from manyhands.communication.transports.external import ExternalCommunicator, PendingWork
from manyhands.communication.transports.gloo import Gloo
from manyhands.communication.transports.gloo.abandonable import AbandonableGroup
from manyhands.communication.transports.gloo.communicator import NETWORK_TIMEOUT_S, GlooCommunicator
from manyhands.communication.transports.torch_distributed.communicator import dist
from manyhands.communication.transports.torch_distributed.store_board import StoreCounters
from manyhands.errors import CommunicationError, PeerLost

#: New groups in a row that have neither lost a rank nor finished an operation.
MAX_FRUITLESS_GROUPS = 4
#: A key in the store. A rank sets it before it ends with an error, which the others must not outlast.
_FAILED = "failed"


class _KeptResult(NamedTuple):
    """The bytes of a collective's result, and the number of the group that has computed it."""

    data: Tensor
    generation: int


@dataclass
class _Collective:
    """A collective on ``x``. ``start`` begins it on a copy in the present group; ``complete`` amends that copy."""

    x: Tensor
    start: Callable[[Tensor], Work]
    complete: Callable[[Tensor], None] | None
    #: If it ends only after all ranks have begun it, the results that they all had by then; otherwise 0.
    confirms: int
    copy: Tensor | None = None
    work: Work | None = None
    generation: int = 0


class SurvivingCommunicator(ExternalCommunicator):
    """Continues over the ranks of ``world`` that are left. Creating it is collective; ``world`` must then lie idle.

    Other operations than all-reduce, all-gather, broadcast and barrier need `run_on_survivors` to outlast a loss.
    """

    transport: ClassVar[str] = Gloo.name
    overlaps = True
    outlasts_losses: ClassVar[bool] = True

    def __init__(self, world: GlooCommunicator) -> None:
        super().__init__(world.rank, world.size, timeout_s=world.timeout_s)
        self.context = world.context
        #: Asked at each failure. If one rank says no, all raise.
        self.may_continue: Callable[[], bool] = lambda: True
        #: Called with the ranks that have just been added to `lost_ranks`.
        self.on_loss: Callable[[list[int]], None] = lambda _: None
        self._all = world
        self._memberships = [list(range(self.size))]  # of each generation of the group
        self._seen_generation = 0  # of the last result
        self._started = self._awaited = self._fruitless = self._boards = 0
        #: Collectives below this number were begun by some rank in an earlier group. They begin anew when awaited.
        self._first_eager = 0
        self._results: dict[int, _KeptResult] = {}  # by their order of being awaited
        self._end: CommunicationError | None = None
        self._all_groups: list[AbandonableGroup] = []
        world.barrier()
        self._group = self._connect(NETWORK_TIMEOUT_S)
        if world._links is not None:
            world._links.outlasts_hosts = True

    @property
    def _generation(self) -> int:
        return len(self._memberships) - 1

    @property
    def _members(self) -> list[int]:
        return self._memberships[-1]

    def _connect(self, extra_s: float = 0.0) -> AbandonableGroup:
        store = dist.PrefixStore(f"survivors/{self._generation}", self._all._store)
        group = self._all.connect_members(store, self._members, AbandonableGroup, extra_s=extra_s)
        assert isinstance(group, AbandonableGroup)
        self._all_groups.append(group)
        return group

    # -- collectives -----------------------------------------------------------------------------------------------

    def _all_reduce(self, x: Tensor, weight: float | None) -> Work:
        return self._begin("all_reduce", x, lambda copy: self._group._all_reduce(copy, weight), meets=bool(x.numel()))

    def _all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]]) -> Work:
        def start(copy: Tensor) -> Work:
            return self._group._all_gather(copy, [bounds[rank] for rank in self._members])

        def complete(copy: Tensor) -> None:
            first = copy[slice(*bounds[0])]
            for rank in set(range(self.size)).difference(self._members):
                if len(part := copy[slice(*bounds[rank])]) != len(first):
                    self.give_up(self._make_peer_lost_error("all_gather", rank))
                part.copy_(first)

        return self._begin("all_gather", x, start, complete, meets=all(lo < hi for lo, hi in bounds))

    def _broadcast(self, x: Tensor, root: int) -> Work:
        def start(copy: Tensor) -> Work:
            return self._group._broadcast(copy, self._members.index(root)) if root in self._members else DONE

        def complete(_: Tensor) -> None:
            if root not in self._members:
                self.give_up(self._make_peer_lost_error("broadcast", root))

        return self._begin("broadcast", x, start, complete, meets=False)

    def _barrier(self) -> None:
        self._begin("barrier", torch.zeros(1), lambda copy: self._group._all_reduce(copy, None), meets=True).wait()

    def _begin(
        self,
        doing: str,
        x: Tensor,
        start: Callable[[Tensor], Work],
        complete: Callable[[Tensor], None] | None = None,
        *,
        meets: bool,
    ) -> Work:
        if self._end is not None:
            raise self._end
        collective = _Collective(x, start, complete, confirms=self._awaited * meets)
        self._started += 1
        if self._started > self._first_eager:
            with self._outlast_failure():
                self._start_in_group(collective)
        return PendingWork(self, doing, collective)

    def _start_in_group(self, collective: _Collective) -> None:
        collective.copy = collective.x.detach().to("cpu", copy=True)
        collective.work = DONE if self._group.size == 1 else collective.start(collective.copy)
        collective.generation = self._generation

    def _await(self, request: _Collective, doing: str, peer: int | None) -> None:
        while self._awaited not in self._results:
            with self._outlast_failure():
                if request.work is None or request.generation != self._generation:
                    self._start_in_group(request)
                assert request.work is not None
                assert request.copy is not None
                request.work.wait()
                if request.complete is not None:
                    request.complete(request.copy)
                data = request.copy.view(torch.uint8) if len(request.copy) else torch.empty(0, dtype=torch.uint8)
                self._results[self._awaited] = _KeptResult(data, self._generation)
                self._fruitless = 0
        data, generation = self._results[self._awaited]
        self._awaited += 1
        if len(data):
            request.x.data.copy_(data.view(request.x.dtype))
        for position in [position for position in self._results if position < request.confirms]:
            del self._results[position]
        if generation != self._seen_generation:
            self._seen_generation = generation
            if new := sorted(set(range(self.size)).difference(self._memberships[generation], self.lost_ranks)):
                self.lost_ranks += new
                self.on_loss(new)

    def run_on_survivors[T](self, function: Callable[[Communicator], T]) -> T:
        while True:
            if (generation := self._seen_generation) == self._generation:  # otherwise others have tried it and failed
                with self._outlast_failure():
                    result = function(self._group)
            self._barrier()
            if generation == self._seen_generation:
                return result

    # -- failures --------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _outlast_failure(self) -> Iterator[None]:
        """Form a new group if the block fails for a lost rank."""
        try:
            yield
        except CommunicationError as e:
            if self._end is not None or not (isinstance(e, PeerLost) or type(e) is CommunicationError):
                raise
            self._regroup(e)

    def _regroup(self, error: CommunicationError) -> None:
        while self._fruitless < MAX_FRUITLESS_GROUPS and self.may_continue():
            self._group.abandon()
            known = max(self._awaited, max(self._results, default=-1) + 1)
            own = RankPosition(max(self._started, self._first_eager), known)
            positions = {}
            with contextlib.suppress(PeerLost), self.count_as("control"):
                positions = call_roll(self._all, self._members, own)
            if self.rank not in positions:
                self._end = error
                raise error
            self._fruitless = self._fruitless + 1 if len(positions) == len(self._members) else 0
            self._memberships.append(list(positions))
            self._first_eager = max(position.started for position in positions.values())
            with contextlib.suppress(CommunicationError), self.count_as("control"):
                self._group = self._connect()
                self._share_results([position.known for position in positions.values()])
                return
        self.give_up(error)

    def _share_results(self, known: Sequence[int]) -> None:
        """Give all members the results that the one with the most has."""
        group, source = self._group, known.index(max(known))
        for position in range(min(known), max(known)):
            own = self._results[position] if group.rank == source else None
            header = torch.tensor([0, 0] if own is None else [len(own.data), own.generation])
            group.broadcast(header, source).wait()
            size_B, generation = header.tolist()
            data = torch.empty(size_B, dtype=torch.uint8) if own is None else own.data
            group.broadcast(data, source).wait()
            self._results[position] = _KeptResult(data, generation)

    def give_up(self, error: CommunicationError) -> NoReturn:
        """End all ranks, and raise ``error`` here, also from any later call."""
        self.fail()
        self._end = error
        raise error

    def fail(self) -> None:
        """End this rank's part, and that of all others, unless they have left this one out."""
        if self._end is None:
            report_error(self._all)
        self.leave()

    def leave(self) -> None:
        """End this rank's part as if it had died."""
        self._end = self._end or CommunicationError(f"rank {self.rank} has left this group: it was closed")
        self._group.abandon()
        self._all.fail()

    def close(self) -> None:
        super().close()
        while self._all_groups:
            self._all_groups.pop().close()

    # -- beside the collectives ------------------------------------------------------------------------------------

    def open_relay(self) -> Relay | None:
        return self._all.open_relay()

    @contextlib.contextmanager
    def open_progress_counters(self) -> Iterator[ProgressCounters]:
        def check_peers() -> None:
            with self._outlast_failure():
                self._group._check_peers()

        self._boards += 1
        store = dist.PrefixStore(f"survivors/counters/{self._boards}", self._all._store)
        for rank in range(self.size):  # reading would wait for a lost rank's first write
            store.compare_set(str(rank), "", "0")
        with contextlib.closing(StoreCounters(store, self.rank, self.size, check_peers)) as counters:
            yield _SurvivorCounters(counters, lambda: self._members)

    # -- only while all ranks are there ----------------------------------------------------------------------------

    def _get_whole_group(self, doing: str) -> AbandonableGroup:
        if self._generation:
            self.give_up(self._make_peer_lost_error(doing))
        return self._group

    def _reduce_scatter(self, x: Tensor, weight: float | None) -> None:
        self._get_whole_group("reduce_scatter")._reduce_scatter(x, weight)

    def _all_to_all(self, x: Tensor) -> Tensor:
        return self._get_whole_group("all_to_all")._all_to_all(x)

    def _send(self, x: Tensor, to: int, tag: int) -> Work:
        return self._get_whole_group("send")._send(x, to, tag)

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        return self._get_whole_group("recv")._recv(like, frm, tag)

    def _split(self, color: int) -> Communicator:
        return self._get_whole_group("split")._split(color)

    def _alone(self) -> Communicator:
        return self._all._alone()


class _SurvivorCounters:
    """Progress counters in which a lost rank keeps pace with rank 0. A rank that fails only closes its connections."""

    def __init__(self, counters: StoreCounters, list_members: Callable[[], list[int]]) -> None:
        self._counters = counters
        self._list_members = list_members
        self._has_failed = False

    def post(self, value: int) -> None:
        self._has_failed = value == FAILED_RANK_COUNTER
        if not self._has_failed:
            self._counters.post(value)

    def read(self) -> list[int]:
        values = [] if self._has_failed else self._counters.read()
        return [value if rank in self._list_members() else values[0] for rank, value in enumerate(values)]


# -- roll call ---------------------------------------------------------------------------------------------------------
# After a failure, rank 0 finds out which ranks are left and can reach each other, and tells them.
#
# They talk over a group that carries nothing else. A broken connection there means that its other end has died or is
# cut off, so a rank that is only slow is never left out.


class RankPosition(NamedTuple):
    """How many collectives a rank has started, and of how many it has the result."""

    started: int
    known: int


def call_roll(world: GlooCommunicator, members: Sequence[int], own: RankPosition) -> dict[int, RankPosition]:
    """Return the position of each of the ``members`` that goes on; none if a rank has ended with an error.

    Raises `PeerLost` if rank 0 cannot be reached.
    """
    width = len(own)
    report = torch.tensor([*own, *[0] * world.size])  # and a flag for each rank that this one has lost
    verdict = torch.zeros(world.size, 1 + width, dtype=torch.int64)  # whether each goes on, and its position
    if world.rank:
        report[[width + peer for peer in world.list_broken_peers()]] = 1
        world.send(report, 0).wait()
        world.recv(verdict, 0)
    else:
        reports = {0: report}
        for rank in members[1:]:
            with suppress(PeerLost):
                reports[rank] = world.recv(torch.zeros_like(report), rank).tensor
        cuts = [(rank, peer) for rank, row in reports.items() for peer in reports if row[width + peer]]
        for rank in () if world._store.check([_FAILED]) else reports.keys() - choose_ranks_to_drop(cuts):
            verdict[rank] = torch.tensor([1, *reports[rank][:width].tolist()])
        for rank in reports.keys() - {0}:
            with suppress(PeerLost):  # the others then fail to connect, and come again
                world.send(verdict, rank).wait()
    return {rank: RankPosition(*position) for rank, (goes_on, *position) in enumerate(verdict.tolist()) if goes_on}


def report_error(world: GlooCommunicator) -> None:
    """Make the next roll call end all ranks."""
    if world.rank and world._backends and 0 not in world.list_broken_peers():
        with suppress(RuntimeError):
            world._store.add(_FAILED, 1)


def choose_ranks_to_drop(cuts: Iterable[tuple[int, int]]) -> list[int]:
    """Return ranks without which no broken link is left: first those with the most, and the highest.

    >>> choose_ranks_to_drop([(1, 3), (1, 4), (2, 3), (4, 2)])
    [4, 3]
    """
    links, dropped = set(map(frozenset, cuts)), []
    while links:
        counts = Counter(rank for link in links for rank in link if rank)
        dropped.append(max(counts, key=lambda rank: (counts[rank], rank)))
        links = {link for link in links if dropped[-1] not in link}
    return dropped
