"""Backup workers: in each round the first n gradients count and late ones are dropped.

    round r:   every worker computes g at θ_r;   the first n = P − b to arrive make ḡ = Σ n_p g_p / Σ n_p;
               θ_{r+1} ← u(θ_r, ḡ);   a gradient that was computed at an older θ is dropped

b = ``backups``. The computation is synchronous, with no stale gradients, but nobody waits for the b slowest workers,
whose samples of that round are lost. Abadi et al. (2016) found 3 of 53 workers best; each additional one also computes
in vain.

``aggregate`` replaces the mean by a rule of `robust`: ``backup_workers(backups=1, aggregate=krum(f=1))`` tolerates one
worker that sends arbitrary values, among the n that are in time. The server receives all gradients anyway, so unlike in
`synchronous` this costs no payload, only memory on the server for n gradients, but the server itself must be trusted.
Each worker has one vote. A gradient that is not finite is left out as one of the f; if there are more than the rule
tolerates, all workers stop. A round with fewer votes than the rule needs (a last small batch) changes nothing.
Strategies that apply each gradient as it arrives (`asynchronous`, `downpour`) have nothing to compare it with, so they
lack this option.

A round is decided as a whole, so there is one server: memory under a lock (a window over MPI), or one rank over gloo.

Payload per rank and step: n elements pushed (also if they arrive late, which is only known on arrival) and n pulled.
Approximation with a robust rule, and for b > 0, where a race decides which samples count. b = 0 equals one worker on
the combined batch up to summation order. Rounds do not wait for workers that have finished; they use the remaining
ones.
"""

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.errors import Problem
from manyhands.parallel.interfaces import Batch, Exchange, Partners, PlanContext, Reference, Replica, Worker
from manyhands.parallel.strategies.common.option_checks import check_integer_option
from manyhands.parallel.strategies.parameter_server.rounds import RoundOutcome
from manyhands.parallel.strategies.parameter_server.strategy import ParameterServerWorker, ServerStrategy
from manyhands.parallel.strategies.robust.aggregation import (
    Aggregation,
    check_enough_vectors,
    is_row_finite,
    parse_aggregation,
)
from manyhands.parallel.strategies.synchronous import Synchronous

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class BackupWorkers(ServerStrategy):
    """Synchronous rounds without the ``backups`` slowest workers; ``aggregate`` is the rule that combines gradients."""

    name: ClassVar[str] = "backup_workers"
    paper: ClassVar[Reference] = Synchronous.paper
    exchange: ClassVar[Exchange] = Exchange(Partners.ROUND)
    no_compression_reason: ClassVar[str] = (
        "late gradients are dropped, and what compression left out of earlier ones would be lost with them."
    )

    backups: int = 1
    aggregate: str = "mean"

    def __post_init__(self) -> None:
        check_integer_option("backups", self.backups, 0, "the workers that a round does not wait for")
        if self.aggregate != "mean":
            object.__setattr__(self, "aggregate", str(self.rule))  # equal rules, equal text

    @property
    def supports_uneven_shares(self) -> bool:
        """Whether workers may take unequal shares of a batch; false with a robust aggregation rule."""
        return self.aggregate == "mean"

    @property
    def rule(self) -> Aggregation:
        """The gradient aggregation rule, parsed from the option ``aggregate``."""
        return parse_aggregation(self.aggregate)

    def count_awaited_workers(self, workers: int) -> int:
        """Return how many workers' gradients the server waits for before each update."""
        return max(1, workers - self.backups)

    def exact(self, setting: PlanContext) -> bool:
        """Return whether training equals one worker on the combined batch: with no backups, the mean
        and no clipping.
        """
        return setting.workers == 1 or (self.backups == 0 and self.aggregate == "mean" and not setting.clip)

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Check that each update waits for at least one gradient, and for as many as a robust
        aggregation rule needs.
        """
        problems = super().problems(setting)
        if setting.workers > 1 and self.backups >= setting.workers:
            problems.append(
                Problem(
                    f"{self} with {setting.workers} workers",
                    "a round must wait for at least one gradient.",
                    f"Use backups={setting.workers - 1} or less; the paper's best was 3 of 53.",
                )
            )
        elif self.aggregate != "mean":
            n, rule = self.count_awaited_workers(setting.workers), self.rule
            whose = f"rounds that wait for {n} of {setting.workers} worker{'s' if setting.workers > 1 else ''}"
            problems += check_enough_vectors(
                rule, n, whose, f"workers={rule.min_vectors + self.backups} or more, or fewer backups"
            )
        return problems

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return BackupWorkersWorker(replica, comm, self)


class BackupWorkersWorker(ParameterServerWorker):
    """A worker that submits its gradient to the server and, unless it was late, waits for the combined update."""

    def __init__(self, replica: Replica, comm: Communicator, strategy: BackupWorkers) -> None:
        super().__init__(replica, comm, strategy.open_store(replica, comm, replica.optimizer))
        self.rule = strategy.rule
        self.rounds = self.store.start_rounds(strategy.count_awaited_workers(comm.size), self.rule)
        self._robust = strategy.aggregate != "mean"
        self._warned: set[str] = set()
        #: The number of this worker's gradients that were in time, and that were late.
        self.in_time = self.late = 0

    def step(self, batch: Batch) -> Tensor:
        loss, usable, nonfinite = self.compute_local_gradient(batch)
        replica = self.replica
        gradients = [piece.grad for piece in replica.pieces]
        if usable and self._robust and not nonfinite and not is_row_finite([g[None] for g in gradients], 0):
            nonfinite = "gradient"
        if nonfinite and not self._robust:
            self.stop_on_divergence(nonfinite)
        if nonfinite == "loss":  # then its gradient means nothing, even if it is finite
            for gradient in gradients:
                gradient.fill_(math.nan)
        if not usable and replica.count:  # a sum over no samples is 0 and enters the mean
            replica.add_l2([(0, g.numel()) for g in gradients])
        late, outcome = self.rounds.submit(gradients, replica.count, votes=usable)
        self.late += bool(late)
        self.in_time += not late
        if nonfinite:
            if outcome is RoundOutcome.SPOILT:
                self.stop_on_divergence(nonfinite)
            self._warn_once(
                nonfinite, f"the {nonfinite} of worker {self.comm.rank} is not finite, so {self.rule} leaves it out"
            )
            replica.count = 0.0  # leaves its loss out of the mean, as for a worker without samples
            return torch.zeros(())
        if outcome is RoundOutcome.FEW and self.comm.rank == 0:
            self._warn_once(
                "few",
                f"a round had too few gradients for {self.rule}, because workers had finished or had no samples; it "
                "changed nothing",
            )
        return loss

    def _warn_once(self, key: str, message: str) -> None:
        if key not in self._warned:
            log.warning("step %s: %s (logged only once)", self.comm.step, message)
        self._warned.add(key)

    def synchronize(self) -> None:
        """Synchronize with the other workers. The server stops waiting for this one meanwhile, as it
        may finish early.
        """
        self.rounds.excuse(1)
        super().synchronize()
        self.rounds.excuse(-1)
        with self.comm.count_as("control"):
            self.comm.barrier()  # no round may begin while another worker is still excused from rounds

    def state_dict(self) -> dict[str, Any]:
        """Return the server's state and the counts of timely and late gradients. An unfinished aggregation round is not
        saved.
        """
        return super().state_dict() | {"in_time": self.in_time, "late": self.late}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self.in_time, self.late = state["in_time"], state["late"]
