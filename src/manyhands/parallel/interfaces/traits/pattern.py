"""With whom a strategy's workers communicate, and how often."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from manyhands._internal.renamed import keep_old_names


class Partners(Enum):
    """With whom a worker communicates."""

    ALL = "all workers, together"
    NEIGHBOURS = "its neighbours in a graph"
    SERVERS = "parameter servers, by itself"
    ROUND = "a server that combines the workers' contributions to a round"
    MEMORY = "nobody: all write into one memory"
    STAGES = "other stages of the model, within forward and backward"
    NODES = "other nodes of the model, by messages that are processed as they arrive"


@dataclass(frozen=True)
class Exchange:
    """With whom workers communicate, and every how many steps; ``every=None`` means once, when training ends."""

    partners: Partners = Partners.ALL
    every: int | None = 1
    #: Parts of the parameters are exchanged at different steps or arrive later, so replicas are never all equal.
    is_streamed: bool = False
    #: The steps with which an exchange overlaps.
    delay: int = 0


@keep_old_names(
    alike="symmetric_traffic",
    by_itself="profilable_alone",
    scheduled="follows_schedule",
    updates_within="updates_during_passes",
)
class CommunicationPattern:
    """With whom and how often a strategy's workers communicate. A strategy declares `exchange` (by default all workers,
    in every step), and the other members are derived from it.
    """

    @property
    def exchange(self) -> Exchange:
        """With whom workers communicate, and how often."""
        return Exchange()

    @property
    def lockstep(self) -> bool:
        """Whether all workers communicate in every step, so that an error stops all of them in the same step."""
        return self._communicates_with(Partners.ALL, Partners.STAGES, Partners.NODES) and self.exchange.every == 1

    def period(self, workers: int, steps: int) -> int:
        """Return the number of steps between the least frequent exchanges in a run of this length; 1 if
        there is none.
        """
        every = self.exchange.every or 1
        return every if every <= steps else 1

    @property
    def profilable_alone(self) -> bool:
        """Whether a worker's step depends on the others only through waiting, so that it can be profiled alone."""
        return self._communicates_with(Partners.SERVERS)

    @property
    def symmetric_traffic(self) -> bool:
        """Whether all ranks send and receive the same amount, so that profiling one of them is enough."""
        return self._communicates_with(Partners.NEIGHBOURS)

    @property
    def updates_during_passes(self) -> bool:
        """Whether the partitioned model updates its parameters during forward and backward.

        Nothing is then left to exchange or to update afterwards. See `partitions.cut_strategies`.
        """
        return self._communicates_with(Partners.STAGES, Partners.NODES)

    @property
    def follows_schedule(self) -> bool:
        """Whether the passes of a partitioned model run in an order that is fixed in advance, as in a pipeline
        schedule.

        Otherwise messages are handled as they arrive: there are no micro-batches, and the order of a step's exchanges,
        and so its time, is known only afterwards.
        """
        return not self._communicates_with(Partners.NODES)

    def _communicates_with(self, *among: Partners) -> bool:
        return self.exchange.partners in among
