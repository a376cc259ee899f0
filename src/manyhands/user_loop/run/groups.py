"""Our communicators for the process groups of a script that is written for torchrun."""

from __future__ import annotations

import os
import weakref
from typing import Any

import torch

from manyhands._internal.torch_compat.distributed import default_store
from manyhands.communication.communicator import Communicator
from manyhands.communication.counting import CommContext
from manyhands.communication.transports.gloo.communicator import GlooCommunicator
from manyhands.communication.transports.shared.communicator import SharedCommunicator
from manyhands.communication.transports.torch_distributed.addresses import LOOPBACK
from manyhands.communication.transports.torch_distributed.rendezvous import dist


class ScriptGroups:
    """The communicators of one worker. ``world`` is that of all workers, unless the ranks are on several hosts."""

    def __init__(self, world: Communicator | None, timeout_s: float) -> None:
        self._world = world
        self._timeout_s = timeout_s
        self._pid = os.getpid()
        self._size = int(os.environ["WORLD_SIZE"])
        self._by_group: weakref.WeakKeyDictionary[Any, Communicator] = weakref.WeakKeyDictionary()
        self._by_members: dict[tuple[int, ...], Communicator] = {}  # a script may make groups again and again
        self._rank = int(os.environ["RANK"])
        #: Counts the traffic of all of them.
        self.context = CommContext() if world is None else world.context
        self.exchanges = 0

    @property
    def shares_memory(self) -> bool:
        """Whether the communicators do. Otherwise they use gloo."""
        return isinstance(self._world, SharedCommunicator)

    def is_of_workers(self) -> bool:
        """Return whether the script's processes are the workers, and not some that it has started itself."""
        return os.getpid() == self._pid and dist.is_initialized() and dist.get_world_size() == self._size

    def begin_exchange(self, group: Any) -> Communicator:
        """Count an exchange, and return the communicator of a process group. Collective over that."""
        self.exchanges += 1
        if (comm := self._by_group.get(group)) is None:
            ranks = [torch.zeros(1, dtype=torch.int64, device="cpu") for _ in range(group.size())]
            dist.all_gather(ranks, torch.tensor([self._rank], device="cpu"), group=group)
            if (members := tuple(map(int, ranks))) not in self._by_members:
                self._by_members[members] = self._connect(group, members)
            comm = self._by_group[group] = self._by_members[members]
        (self._world or comm).step = self.exchanges
        return comm

    def _connect(self, group: Any, members: tuple[int, ...]) -> Communicator:
        def share(number: int) -> int:
            dist.broadcast(value := torch.tensor([number], device="cpu"), dist.get_global_rank(group, 0), group=group)
            return int(value)

        if isinstance(self._world, SharedCommunicator):
            return self._world.open_group(members, share)
        store = dist.PrefixStore(f"manyhands/gradients/{members}", default_store())
        address = os.environ.get("MANYHANDS_ADDRESS", LOOPBACK) if self._world is None else LOOPBACK
        comm = GlooCommunicator(
            store, group.rank(), len(members), timeout_s=self._timeout_s, one_host=address == LOOPBACK, address=address
        )
        comm.context = self.context
        return comm

    def leave(self) -> None:
        """At the end of the script, let ranks that still wait for this one fail, as they would in gloo."""
        if isinstance(self._world, SharedCommunicator) and self._by_members:
            self._world.leave()

    def close(self) -> None:
        """Close all communicators."""
        for comm in self._by_members.values():
            comm.close()
