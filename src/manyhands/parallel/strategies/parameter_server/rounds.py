"""Aggregation rounds: a server combines gradients of the same parameter version into one update.

    ḡ = Σ_p n_p g_p / Σ_p n_p   over the first n to come,   or A(g_1, …, g_n) by a rule of `robust`

Rounds do not wait for workers that are *excused* (evaluating or finished): a round ends with min(n, all remaining
workers). The mean is accumulated, which takes one vector; a rule needs all n vectors. A rule treats vectors that are
not finite, and too few vectors, as in `robust.lockstep`. A round is decided as a whole: which gradients are in time
and, by Krum's rule, which of them counts, is the same for all shards. So they lie on one server.

`AggregationRound` has the state and the arithmetic. It lies in memory that the caller provides: shared memory under a
lock (`shared_store`), a window (`window_store`), or a server rank's own memory (`server`).
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from enum import IntEnum

import torch
from torch import Tensor

from manyhands.communication.topology import format_ranks
from manyhands.errors import DeadlineExceeded
from manyhands.parallel.interfaces import Piece
from manyhands.parallel.strategies.robust.aggregation import Aggregation, is_row_finite

#: Indices in ``counts``: how many workers have come, how many of them with a vote, how many with a vector but no vote;
#: how many workers are excused; and, for the outcomes FEW and SPOILT, the number of the last such round plus 1.
ARRIVED, VOTES, IDLE, EXCUSED, FEW, SPOILT = range(6)

#: What a waiting worker is doing, for error messages.
END_OF_A_ROUND = "backup_workers (until the end of the round)"


class RoundOutcome(IntEnum):
    """How an aggregation round ended: APPLIED, or dropped for too FEW gradients or as SPOILT by non-finite values."""

    APPLIED, FEW, SPOILT = range(3)


class RoundClient(ABC):
    """A worker's interface to a server's gradient aggregation rounds; created by `ParameterStore.start_rounds`."""

    @abstractmethod
    def submit(self, vectors: Sequence[Tensor], weight: float, *, votes: bool) -> tuple[int, RoundOutcome]:
        """Submit gradients to the aggregation round of this worker's parameter version, then pull all parameters.

        Returns how many rounds it was late, and if it was in time (0), the outcome of the round once that has ended.
        For ``weight`` and ``votes`` see `AggregationRound.add_vectors`.
        """

    @abstractmethod
    def excuse(self, by: int) -> None:
        """Tell the server to aggregate without waiting for this worker (``by=1``), or to wait again (``by=-1``)."""


class AggregationRound:
    """The gradients collected for a server's next update, which is due once ``needed`` of the workers have submitted.
    The caller must have exclusive access to this object's memory.
    """

    def __init__(
        self,
        pieces: Sequence[Piece],
        needed: int,
        workers: int,
        rule: Aggregation,
        *,
        allocate: Callable[[int, torch.dtype], Tensor],
    ) -> None:
        self._needed, self._workers, self._rule = needed, workers, rule
        self._averages = rule.name == "mean"
        rows = 1 if self._averages else needed
        self.vectors = [allocate(rows * p.flat.numel(), p.flat.dtype).view(rows, -1) for p in pieces]
        self.weight = allocate(1, torch.float64)
        self.counts = allocate(6, torch.int64).numpy()

    def add_vectors(self, vectors: Sequence[Tensor], weight: float, *, votes: bool) -> None:
        """Record a worker's submission and add its gradients, unless ``weight`` is 0. ``votes`` is false for the
        gradient of a summed loss over no samples, which robust rules do not compare.
        """
        self.counts[ARRIVED] += 1
        if not weight:
            return
        so_far, row = float(self.weight), self.row(votes=votes)
        for accumulated, vector in zip(self.vectors, vectors, strict=True):
            if self._averages and so_far:
                accumulated[row].lerp_(vector, weight / (so_far + weight))
            else:
                accumulated[row].copy_(vector)
        self.weight += weight
        self.counts[VOTES if votes else IDLE] += 1

    def row(self, *, votes: bool) -> int:
        """Return the matrix row for the next gradient: always 0 for a running mean. Otherwise gradients that vote fill
        the rows from the top, and the others from the bottom.
        """
        if self._averages:
            return 0
        return int(self.counts[VOTES]) if votes else self._needed - 1 - int(self.counts[IDLE])

    @property
    def rows(self) -> set[int]:
        """The indices of the matrix rows that hold submitted gradients."""
        if self._averages:
            return {0} if self.weight else set()
        return {*range(self.counts[VOTES]), *range(self._needed - self.counts[IDLE], self._needed)}

    def excuse(self, by: int) -> None:
        """Add ``by`` to the number of workers whose gradients the round does not wait for."""
        self.counts[EXCUSED] += by

    @property
    def is_complete(self) -> bool:
        """Whether enough workers have submitted gradients to end the round."""
        arrived = int(self.counts[ARRIVED])
        return arrived > 0 and arrived >= min(self._needed, self._workers - int(self.counts[EXCUSED]))

    def end(self, number: int) -> list[Tensor] | None:
        """End the round and begin the next; return the combined gradients, or None if there is no update. The result
        may be a view of the round's memory.
        """
        votes, idle, weight = int(self.counts[VOTES]), int(self.counts[IDLE]), float(self.weight)
        arrived = int(self.counts[ARRIVED])
        self.counts[: IDLE + 1] = 0
        self.weight.zero_()
        if not weight:
            return None
        if self._averages:
            return [mean[0] for mean in self.vectors]
        finite = [p for p in range(votes) if is_row_finite(self.vectors, p)]
        failed = votes - len(finite)
        # Once other workers have finished, faulty ones may be the majority of the rest, and no rule can help.
        if votes < self._rule.min_vectors or arrived < self._needed:
            self.counts[FEW] = number + 1
            return None
        if failed > self._rule.count_tolerated(votes):
            self.counts[SPOILT] = number + 1
            return None
        parts = [rows[finite] if failed else rows[:votes] for rows in self.vectors]
        combined = self._rule.without(failed).combine(parts)
        if idle:  # sums over no samples: they contain only the L2 term, and are averaged with the others
            empty = [rows[self._needed - idle :].sum(dim=0) for rows in self.vectors]
            combined = [(x * votes + other) / (votes + idle) for x, other in zip(combined, empty, strict=True)]
        return combined

    def outcome(self, number: int) -> RoundOutcome:
        """Return the outcome of round ``number``, which has ended; valid until a later round has the same outcome."""
        for outcome, index in ((RoundOutcome.FEW, FEW), (RoundOutcome.SPOILT, SPOILT)):
            if self.counts[index] == number + 1:
                return outcome
        return RoundOutcome.APPLIED


def name_late_ranks(e: DeadlineExceeded, ranks: Sequence[int], doing: str) -> DeadlineExceeded:
    """Return a copy of a timeout error that names the ranks for which the server was waiting."""
    return DeadlineExceeded(e.rank, format_ranks(ranks), e.step, e.seconds, doing)


def explain_round_timeout(e: DeadlineExceeded, number: int, last_rounds: Sequence[int]) -> DeadlineExceeded:
    """Return a copy of a timeout error that names the workers that have not submitted to an aggregation round.

    ``last_rounds`` has each worker's last round plus 1, or `FAILED_RANK_COUNTER` if it is excused.
    """
    return name_late_ranks(e, [p for p, last in enumerate(last_rounds) if last <= number], END_OF_A_ROUND)
