"""Our communicators for the process groups of a script that uses torch.distributed by itself."""

import contextlib
import json
import os
import sys
import time
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from manyhands._internal.torch_compat.distributed import default_store, get_group_timeout_s
from manyhands.communication.communicator import Communicator
from manyhands.communication.counting import CommContext
from manyhands.communication.payoff import PayoffMeter, RunShape
from manyhands.communication.transports.gloo.two_level import TwoLevelCommunicator
from manyhands.communication.transports.shared.neighbors import (
    NeighborCommunicator,
    connect_neighbors,
    identify_machine,
)
from manyhands.communication.transports.torch_distributed.rendezvous import dist
from manyhands.errors import CommunicationError, DeadlineExceeded
from manyhands.launch.script.hook.report import ProcessReport

#: How long the process that prints the report waits for the other ranks' parts of it.
REPORT_WAIT_S = 2.0


class ScriptGroups:
    """The communicators of one rank. ``timeout_s`` replaces that of the script's groups, unless it is 0."""

    def __init__(self, report: ProcessReport, *, timeout_s: float, shares_memory: bool) -> None:
        self._report = report
        self._timeout_s = timeout_s
        self._name = os.urandom(8).hex()
        self._machine = identify_machine() if shares_memory else self._name
        self._by_group: weakref.WeakKeyDictionary[Any, Communicator] = weakref.WeakKeyDictionary()
        self._by_members: dict[str, Communicator] = {}  # a script may make groups again and again
        self._shared: list[NeighborCommunicator] = []
        self._broken: set[Communicator | None] = set()
        #: Counts the traffic of all of them.
        self.context = CommContext()
        self.clock = ScriptClock()
        self.route = ""
        self.exchanges = 0
        #: Under a strategy, the steps since the last exchange.
        self.own_steps = 0

    def announce(self, settings: str) -> None:
        """Tell the other ranks that this one takes part. A user may start some of them without manyhands."""
        store = _open_store()
        store.set(key := f"rank/{dist.get_rank()}", json.dumps([self._machine, settings]))
        store.check([key])  # `set` does not wait for the server

    def find_members(self, group: Any) -> list[list[str]]:
        """Return the machine and the settings of each rank; nothing unless all have announced themselves.

        The first rank that asks decides for all, so this is no collective call.
        """
        store, ranks = _open_store(), dist.get_process_group_ranks(group)
        keys = [f"rank/{rank}" for rank in ranks]
        members = [json.loads(store.get(key)) for key in keys] if store.check(keys) else []
        return list(json.loads(store.compare_set(f"members/{ranks}", "", json.dumps(members))))

    def get_timeout_s(self, group: Any) -> float:
        """Return the longest wait for another rank of a process group."""
        return self._timeout_s or get_group_timeout_s(group)

    def open_new_store(self, group: Any) -> Any:
        """Return an empty part of the store. The n-th call for the same ranks returns the same part on each of them."""
        store, ranks = _open_store(), dist.get_process_group_ranks(group)
        return dist.PrefixStore(f"{ranks}/{store.add(f'parts/{ranks}/{dist.get_rank()}', 1)}", store)

    @contextlib.contextmanager
    def communicate(self, group: Any, step: int) -> Iterator[Communicator]:
        """Yield the communicator of a process group. Collective over that. Errors have the class of gloo's own."""
        timeout_s, began_s = self.get_timeout_s(group), time.perf_counter()
        if (comm := self._by_group.get(group)) is not None and comm in self._broken:
            raise RuntimeError("An earlier exchange of this process group has failed. Create a new group.")
        try:
            if comm is None:
                comm = self._by_group[group] = self._find_communicator(group, timeout_s)
            for shared in self._shared:
                shared.set_timeout(timeout_s)
            comm.step = step
            yield comm
            self.clock.exchange_s += time.perf_counter() - began_s
        except BaseException as e:
            # The ranks may now be in different exchanges. Under a new name, a new group gets a new communicator.
            self._name = os.urandom(8).hex()
            self._broken.add(comm)
            if isinstance(e, CommunicationError):
                raise RuntimeError(f"{'Timed out: ' * isinstance(e, DeadlineExceeded)}{e}") from None
            raise

    def _find_communicator(self, group: Any, timeout_s: float) -> Communicator:
        own = [self._name, self._machine, self._report.folder, os.urandom(8).hex()]
        names, machines, folders, tokens = zip(*_gather(own, group), strict=True)
        if group.size() == dist.get_world_size():
            self._report.leave_to(folders[machines.index(self._machine)])
        if (key := f"{names}") not in self._by_members:
            self._by_members[key] = self._connect(group, machines, tokens[0], timeout_s)
            self._by_members[key].context = self.context
        return self._by_members[key]

    def _connect(self, group: Any, machines: Sequence[str], token: str, timeout_s: float) -> Communicator:
        def connect_gloo(level: str, ranks: Sequence[int]) -> TwoLevelCommunicator:
            store = dist.PrefixStore(f"manyhands/{token}/{level}", default_store())
            address = os.environ.get("MANYHANDS_ADDRESS", "")
            return TwoLevelCommunicator(
                store, ranks.index(group.rank()), len(ranks), timeout_s=timeout_s, address=address
            )

        neighbors = [rank for rank, machine in enumerate(machines) if machine == self._machine]
        if (shared := connect_neighbors(group.rank(), neighbors, lambda value: _gather(value, group))) is not None:
            self._shared.append(shared)
            if len(neighbors) == len(machines):
                self.route = self.route or "shared memory"
                return shared
        comm, self.route = connect_gloo("all", range(len(machines))), "gloo"
        if any(_gather(shared is not None, group)):
            comm.neighbors, self.route = shared, "shared memory and gloo"
            if group.rank() == neighbors[0]:
                comm.leaders = connect_gloo("leaders", sorted(set(map(machines.index, machines))))
        return comm

    def close(self) -> None:
        """At the end of the script, let ranks that still wait for this one fail, as they would in gloo."""
        for shared in self._shared:
            shared.leave()
        for comm in self._by_members.values():
            comm.close()
        deadline = time.monotonic() + REPORT_WAIT_S * self._report.is_first
        while time.monotonic() < deadline and not all(shared.have_all_left() for shared in self._shared):
            time.sleep(0.01)


def _open_store() -> Any:
    return dist.PrefixStore("manyhands/ddp", default_store())


def _gather(value: Any, group: Any) -> list[Any]:
    """Return each rank's value. torch's function for objects would pickle them."""
    text = json.dumps(value).encode()
    dist.all_reduce(longest := torch.tensor(len(text), device="cpu"), dist.ReduceOp.MAX, group)
    own = torch.tensor(list(text.ljust(int(longest))), dtype=torch.uint8, device="cpu")
    dist.all_gather(rows := [torch.zeros_like(own) for _ in range(group.size())], own, group)
    return [json.loads(bytes(row.tolist())) for row in rows]


class ScriptClock:
    """A step lasts from one exchange of the script's first model to the next. Those of other models are part of it."""

    def __init__(self) -> None:
        self.meter: PayoffMeter | None = None
        #: In the present step.
        self.exchange_s = self._update_s = 0.0
        self._owner = 0
        self._began_s = 0.0

    def end_step(self, owner: object, comm: Communicator, period: int = 1) -> None:
        """Note that a model's hook has ended a step. Its ranks exchange once in a ``period`` of steps."""
        if self.meter is None and comm.overlaps:
            self._owner = id(owner)
            self.meter = PayoffMeter(comm, RunShape(period), lambda text: sys.stderr.write(f"manyhands: {text}\n"))
            register_optimizer_step_pre_hook(lambda *_: self._add_update(-1))
            register_optimizer_step_post_hook(lambda *_: self._add_update(1))
        elif self.meter is not None and id(owner) == self._owner:
            step_s = time.perf_counter() - self._began_s
            is_whole = 0 <= self._update_s <= step_s - self.exchange_s  # not if the pass is an optimizer's closure
            self.meter.add_step(step_s, step_s - self.exchange_s, self._update_s * is_whole)
        else:
            return
        self._began_s, self.exchange_s, self._update_s = time.perf_counter(), 0.0, 0.0

    def _add_update(self, sign: int) -> None:
        self._update_s += sign * time.perf_counter()
