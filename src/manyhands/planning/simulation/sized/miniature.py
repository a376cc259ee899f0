"""Approximates many workers by running the strategy on only `MINIATURE_RANKS` ranks, with full-scale costs.

Each rank is one of the P workers, evenly spaced, and stands for k of them.

- Servers. One stands for all S shards. A visit takes a rank as long as visiting all shards, v, and gives each server
  k·v/S of work; it cannot end before the servers have done the work that came earlier.
- Messages. One that a rank passes on has gone through all the workers that the rank stands for.
- Stragglers. The slowest of many is slower than the slowest of few. So the last rank follows max T, the clock of
  whichever worker is last, with T_p(c) = max(T_p(c − 1), gate(c − 1 − s)) + compute_p(c) + h for all P workers. The
  gate opens when all but the backups have done a step, s is the staleness bound, h the rest of that rank's mean step.

A strategy's options ``servers``, ``backups``, ``degree`` and ``staleness`` are taken to mean what they do in the
built-in ones. ``python -m validation.scale`` measures the error; it is largest with many servers at several sites.
"""

import dataclasses
import functools
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any, cast

import numpy as np
from torch import Tensor

from manyhands.communication.communicator import Lock, Received
from manyhands.communication.counting import OFF_STEP_PURPOSES
from manyhands.communication.transports.common.events import CommOperation, LockState, RankGroup
from manyhands.parallel.interfaces import Partners, Strategy
from manyhands.parallel.strategies.parameter_server.shards import compute_shard_bounds
from manyhands.planning.simulation.costs.exchange import SERVER_OPERATIONS, ExchangeCosts
from manyhands.planning.simulation.ranks import SizedCommunicator, SizedWorld
from manyhands.planning.simulation.result import SimulationOutcome
from manyhands.planning.simulation.sized import run as sized_run
from manyhands.planning.simulation.sized.folded import AllRanks, AsymmetricRanksError

#: Even and a square, so that every graph exists. Queues are off by about one rank's fraction of a step.
MINIATURE_RANKS = 64


def count_servers(strategy: Strategy) -> int:
    """Return the number of parameter servers; 1 if the strategy has no such option."""
    return getattr(strategy, "servers", None) or 1


class _MiniatureCommunicator(SizedCommunicator):
    world: MiniatureWorld

    def _lock(self, turns: LockState) -> Lock:
        # One lock for all shards would let only one worker at a time visit them.
        return cast(Lock, nullcontext()) if self.world.sharded else super()._lock(turns)

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        self.world.to_pass_on[self.world_rank] += 1
        return super()._recv(like, frm, tag)


class MiniatureWorld(SizedWorld):
    """A small simulated group of ranks whose communication costs what it would among all workers of the full run."""

    def __init__(self, sized: sized_run.SizedRun, prices: ExchangeCosts) -> None:
        super().__init__(min(MINIATURE_RANKS, sized.workers), self._estimate_operation, queue=prices.queue)
        self._sized, self._prices, self._everyone = sized, prices, AllRanks(range(sized.workers))
        #: The worker that each rank is.
        self.workers: list[int] = np.linspace(0, sized.workers - 1, self.size).round().astype(int).tolist()
        #: Messages that each rank has received, less those that it has sent.
        self.to_pass_on = [0] * self.size
        self._served = sized.strategy.exchange.partners in (Partners.SERVERS, Partners.ROUND)
        #: By the bytes of a flat buffer: small buffers have fewer shards than there are servers.
        self._shards = {
            piece.numel * piece.dtype.itemsize: len(compute_shard_bounds(piece.numel, count_servers(sized.strategy)))
            for piece in sized.pieces
        }
        self.sharded = max(self._shards.values()) > 1
        self._visit = functools.cache(self._estimate_server_visit)
        self._busy_until = 0.0
        #: Whether the last rank stands for whichever worker is last.
        self.tracks_slowest_worker = bool(self.size < sized.workers and sized.delays.kinds and sized.cost.compute_s)

    def join(self, group: RankGroup, index: int) -> SizedCommunicator:
        return _MiniatureCommunicator(self, group, index)

    def _estimate_operation(self, operation: CommOperation) -> float:
        source, destination, workers = operation.source, operation.destination, self.workers
        if source is None or destination is None:
            if operation.size < self.size:
                raise AsymmetricRanksError("a collective of some ranks")
            return self._prices(operation._replace(size=len(self._everyone), ranks=self._everyone))
        a, b = workers[source], workers[destination]
        if operation.name in SERVER_OPERATIONS:
            return self._prices(operation._replace(source=a, destination=b))
        if destination != (source + 1) % self.size:
            raise AsymmetricRanksError("a message to another rank than the next")
        self.to_pass_on[source] -= 1
        passed_on = source > 0 and self.to_pass_on[source] >= 0
        senders = np.arange(workers[source - 1] + 1 if passed_on else a, a + 1)
        return float(self._prices.sends_s(operation.payload_B, senders, (senders + 1) % len(self._everyone)).sum())

    def _estimate_server_visit(self, operation: CommOperation) -> tuple[float, int]:
        """Return the seconds to pull or push all shards of a buffer without queueing, and the number of shards."""
        shards = self._shards.get(operation.payload_B) or max(self._shards.values())
        one = operation._replace(payload_B=-(-operation.payload_B // shards), source=self.workers[operation.ranks[0]])
        per_site = self._prices.per_site
        counts = np.bincount(np.arange(shards) % len(self._everyone) // per_site).tolist()
        return sum(n * self._prices(one._replace(destination=i * per_site)) for i, n in enumerate(counts)), shards

    def _begin(self, operation: CommOperation, begins: float) -> tuple[float, float]:
        if not self._served or operation.name not in SERVER_OPERATIONS or operation.purpose in OFF_STEP_PURPOSES:
            return super()._begin(operation, begins)
        visit_s, shards = self._visit(operation)
        work_s = visit_s / min(shards, self._sized.workers) * self._sized.workers / self.size
        served_from = max(begins, self._busy_until)
        self._busy_until = served_from + work_s
        return max(begins + visit_s, served_from + min(visit_s, work_s)), visit_s

    def factors(self, rank: int) -> Iterator[float]:
        """Iterate over the slowdown factors of a rank."""
        if rank == self.size - 1 and self.tracks_slowest_worker:
            return self._iter_slowest_factors()
        return self._sized.delays.of(self.workers[rank])

    def _iter_slowest_factors(self) -> Iterator[float]:
        """Yield slowdown factors that make a rank with the largest batch share keep pace with the slowest of all
        workers.
        """
        sized, slack = self._sized, _get_staleness_bound(self._sized.strategy)
        waited_for = sized.workers - 1 - getattr(sized.strategy, "backups", 0)
        clocks, gates = np.zeros(sized.workers), deque[float]()
        last = computed = 0.0
        usual_s = functools.cache(lambda total: sized.cost.compute(sized_run.compute_share_sizes(sized.workers, total)))
        for (step, total), factors in zip(sized.iter_steps(), sized.delays.rows(), strict=False):
            rest = max(self.clocks[-1] - computed, 0.0) / max(step, 1)
            if slack is not None and len(gates) > slack:
                np.maximum(clocks, gates.popleft(), out=clocks)
            clocks += usual_s(total) * factors + rest
            before, last = last, float(clocks.max())
            gates.append(last if waited_for == sized.workers - 1 else np.partition(clocks, waited_for)[waited_for])
            compute_s = max(last - before - rest, 0.0)
            computed += compute_s
            yield compute_s / float(usual_s(total)[0])


def _get_staleness_bound(strategy: Strategy) -> int | None:
    """Return how many steps a worker may be ahead of those it waits for; None if it never waits for a step."""
    exchange = strategy.exchange
    if exchange.partners in (Partners.ALL, Partners.ROUND) and exchange.every is not None:
        return exchange.every - 1
    return getattr(strategy, "staleness", None)


def _shrink_strategy(strategy: Strategy, workers: int, ranks: int) -> Strategy:
    """Return a copy of the strategy with its servers, backups and graph degree reduced to suit fewer ranks."""
    options: dict[str, Any] = {}
    if count_servers(strategy) > 1:
        options["servers"] = 1
    if backups := getattr(strategy, "backups", 0):
        options["backups"] = min(-(-backups * ranks // workers), ranks - 1)
    if degree := getattr(strategy, "degree", None):
        options["degree"] = min(degree, ranks - 1)
    return dataclasses.replace(strategy, **options)


def run(sized: sized_run.SizedRun, prices: ExchangeCosts) -> SimulationOutcome:
    """Approximate a run of two or more workers on a few ranks; raise `AsymmetricRanksError` for communication that
    cannot be scaled down.
    """
    world, workers = MiniatureWorld(sized, prices), sized.workers
    small = dataclasses.replace(sized, strategy=_shrink_strategy(sized.strategy, workers, world.size))
    shares_as = [*world.workers[:-1], 0] if world.tracks_slowest_worker else world.workers
    outcome = sized_run.run_in_world(small, world, prices, shares_as, world.factors)
    clocks = outcome.clocks
    # The last rank stands only for the last worker.
    ranks = np.searchsorted(world.workers, np.arange(workers), side="right") - 1
    clocks.last, clocks.wait_s = np.take(clocks.last, ranks).tolist(), np.take(clocks.wait_s, ranks).tolist()
    if sized.strategy.servers_apply_optimizer:  # staleness counts the updates of other workers
        others = (workers - 1) / (world.size - 1)
        clocks.staleness = Counter({round(late * others): n for late, n in clocks.staleness.items()})
    outcome.how = "miniature"
    if world.size < workers:
        outcome.approximations.append(f"{world.size} ranks stand for all workers")
    if world.sharded:
        outcome.approximations.append("one queue stands for all servers, which understates waiting for a single one")
    return outcome
