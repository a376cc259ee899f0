"""After a failure, rank 0 finds out which ranks are left and can reach each other, and tells them.

They talk over a group that carries nothing else. A broken connection there means that its other end has died or is cut
off, so a rank that is only slow is never left out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import torch

from manyhands.communication.transports.gloo.communicator import GlooCommunicator
from manyhands.errors import PeerLost

#: A key in the store. A rank sets it before it ends with an error, which the others must not outlast.
_FAILED = "failed"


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
