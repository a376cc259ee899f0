"""Which hosts of a run can take part: reconnect to those that are lost, and keep unreliable ones waiting."""

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field

from manyhands.errors import ManyhandsError
from manyhands.launch.hosts.connection import HostConnection
from manyhands.launch.hosts.spec import HostSpec
from manyhands.launch.hosts.supervisor import HostSupervisor

log = logging.getLogger(__name__)

#: The pause between two tries to reach a lost host.
RECONNECT_INTERVAL_S = 3.0
#: How long a returning host has to stay connected before the run is restarted for it: after its first loss, after its
#: second, and so on. Each return and loss costs the others a restart, so a host that comes and goes soon stays out.
PROBATIONS_S = (3.0, 15.0, 60.0, 240.0, 900.0)
#: Earlier losses are forgotten once a host has been connected for this long.
STABLE_AFTER_S = 3600.0


@dataclass
class _HostRecord:
    spec: HostSpec
    ranks: range  # its ranks when all hosts take part
    connection: HostConnection | None
    connected_at: float
    losses: int = 0  # during attempts
    ready_at: float = -math.inf  # the end of its probation
    retry_at: float = -math.inf
    reconnecting: Future[HostConnection] | None = None
    problems: set[str] = field(default_factory=set)  # that the user has been told


class HostPool:
    """The state of every host of a supervisor. Hosts are given by name."""

    def __init__(self, supervisor: HostSupervisor, clock: Callable[[], float]) -> None:
        self._supervisor = supervisor
        self._clock = clock
        self._records: dict[str, _HostRecord] = {}
        #: The number of ranks on all hosts.
        self.full_size = 0
        for host, count in supervisor.list_slots():
            ranks = range(self.full_size, self.full_size + count)
            self._records[host.name] = _HostRecord(host.spec, ranks, host, connected_at=clock())
            self.full_size = ranks.stop

    def poll(self) -> None:
        """Notice ended connections, start the reconnections that are due, and collect those that have finished."""
        now = self._clock()
        for record in self._records.values():
            if record.connection is not None and record.connection.loss is not None:
                self._disconnect(record)
            if record.reconnecting is not None and record.reconnecting.done():
                self._collect(record, record.reconnecting)
            if record.connection is None and record.reconnecting is None and now >= record.retry_at:
                record.reconnecting = self._supervisor.reconnect(record.spec)

    def _collect(self, record: _HostRecord, reconnecting: Future[HostConnection]) -> None:
        now = self._clock()
        record.reconnecting = None
        try:
            record.connection = reconnecting.result()
        except ManyhandsError as e:
            record.retry_at = now + RECONNECT_INTERVAL_S
            log.log(logging.INFO if str(e) in record.problems else logging.WARNING, "still left out: %s", e)
            record.problems.add(str(e))
        else:
            record.connected_at = now
            record.ready_at = now + PROBATIONS_S[min(max(record.losses, 1), len(PROBATIONS_S)) - 1]

    def _disconnect(self, record: _HostRecord) -> None:
        if record.connection is not None:
            record.connection.close()
        record.connection = None
        record.retry_at = self._clock() + RECONNECT_INTERVAL_S

    def drop(self, name: str) -> None:
        """Leave out a host that has ended an attempt, until it has passed the checks and its probation again."""
        record = self._records[name]
        is_stable = self._clock() - record.connected_at >= STABLE_AFTER_S
        record.losses = 1 if is_stable else record.losses + 1
        self._disconnect(record)

    def list_connected(self, *, after_probation: bool = False) -> list[str]:
        """Return the hosts whose connection is open, in the user's order."""
        now = self._clock() if after_probation else math.inf
        return [
            name
            for name, record in self._records.items()
            if record.connection is not None and record.connection.loss is None and record.ready_at <= now
        ]

    def assign_ranks(self, names: Sequence[str], sizes: Iterable[int]) -> dict[str, range]:
        """Return each host's ranks for the largest of ``sizes`` that the hosts can start; empty if there is none."""
        available = sum(len(self._records[name].ranks) for name in names)
        left = max((size for size in sizes if size <= available), default=0)
        assigned = {}
        for name in names:
            if ranks := self._records[name].ranks[:left]:
                assigned[name] = ranks
                left -= len(ranks)
        return assigned

    def get_ranks(self, counts: Mapping[str, int]) -> dict[str, range]:
        """Return the ranks of an attempt with ``counts`` ranks by host."""
        return {name: self._records[name].ranks[:count] for name, count in counts.items()}

    def prepare_connections(self, assigned: Mapping[str, range]) -> list[HostConnection]:
        """Return the connections of the hosts in ``assigned``, each set to start its ranks."""
        connections = []
        for name, ranks in assigned.items():
            self._records[name].ready_at = -math.inf  # it may be needed before the end of its probation
            connection = self._records[name].connection
            assert connection is not None
            connection.workers = len(ranks)
            connections.append(connection)
        return connections


def choose_hosts_to_drop(assigned: Mapping[str, range], broken: Iterable[tuple[str, str]]) -> list[str]:
    """Return hosts without which no broken link is left: first those with the most, then small and late ones.

    >>> choose_hosts_to_drop({"a": range(1), "b": range(1, 2), "c": range(2, 3)}, [("a", "b"), ("a", "c")])
    ['a']
    """
    links = {frozenset(link) for link in broken}
    dropped = []
    while links:
        counts = Counter(name for link in links for name in link)
        dropped.append(max(counts, key=lambda name: (counts[name], -len(assigned[name]), assigned[name].start)))
        links = {link for link in links if dropped[-1] not in link}
    return dropped
