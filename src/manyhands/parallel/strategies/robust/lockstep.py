"""Synchronous SGD with a robust rule: every worker gathers all gradients and applies the rule itself.

    θ ← u(θ, A(g_p : p has samples))      A: an `Aggregation`

With coordinate-wise rules each worker could also decide a part of the coordinates, for the traffic of a reduction. But
a worker that decides for others could send them wrong results. Replicas are bit-identical because every worker does the
same arithmetic on the same bytes. Clipping and the L2 term come after the rule.

Which workers a step uses:

    no samples               The worker has no vector, and is left out.
    loss or gradient not     The worker is one of the f that the rule tolerates. It is left out, and the rule has
      finite                 f − 1 for the others. This is no veto, which would give one worker the power that the
                             rule is to take from it. If there are more than it tolerates, all workers stop in that
                             step, and nothing is applied.
    too few have samples     As in the last batch of an epoch; nothing is applied in that step. Else a single faulty
                             worker could undo in it all that the other steps have protected.

If the loss is a sum, a worker without samples enters the mean with a zero; the rule's result is scaled accordingly.

Payload per rank and step: (P−1) · n elements. Two exchanges are not robust: that of buffers (BatchNorm), which follows
the plan's policy, and that about unused parameters.
"""

import logging
import math

import torch
from torch import Tensor

from manyhands.communication.autograd_collectives import all_gather_values
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput, NonFiniteLoss
from manyhands.parallel.interfaces import Batch, Replica, Worker
from manyhands.parallel.strategies.common.clipping import clip_and_update
from manyhands.parallel.strategies.common.step_sync import compute_gradients_in_lockstep, gather_rows_, get_mean_weight
from manyhands.parallel.strategies.robust.aggregation import Aggregation, is_row_finite

log = logging.getLogger(__name__)


class RobustWorker(Worker):
    """A synchronous worker that gathers all workers' gradients and combines them by a robust aggregation rule."""

    def __init__(self, replica: Replica, comm: Communicator, rule: Aggregation) -> None:
        super().__init__(replica, comm)
        if any(comm.get_axis_group(piece.replicated_over).size != comm.size for piece in replica.pieces):
            raise BadInput(
                f"aggregate={rule} on {comm.mesh}: a rule compares workers' whole vectors, so every worker must hold "
                f"the whole model. Use mesh data={comm.size}."
            )
        self.rule = rule
        # Each row has one writer, so one copy of the matrix serves all workers where memory is shared.
        self._rows = [
            comm.allocate(comm.size * piece.flat.numel(), piece.flat.dtype, common=True).view(comm.size, -1)
            for piece in replica.pieces
        ]
        self._warned: set[int | str] = set()

    def step(self, batch: Batch) -> Tensor:
        replica, rank = self.replica, self.comm.rank
        loss, count = compute_gradients_in_lockstep(replica, self.comm, batch)
        # This returns only after all workers have called it, so all have finished reading the rows of the last step.
        samples, weights = self._gather_counts(batch.count, get_mean_weight(loss, count))
        for piece, rows in zip(replica.pieces, self._rows, strict=True):
            gather_rows_(rows, piece.grad, self.comm)
        expected = [p for p, (n, weight) in enumerate(zip(samples, weights, strict=True)) if n and weight]
        failed = [p for p in expected if not (math.isfinite(weights[p]) and is_row_finite(self._rows, p))]
        if len(expected) < self.rule.min_vectors:
            self._warn_once(
                "few",
                f"only {len(expected)} workers have samples, {self.rule} needs {self.rule.min_vectors}: nothing is "
                "applied",
            )
        elif len(failed) > self.rule.count_tolerated(len(expected)):
            raise NonFiniteLoss(self.comm.step, what="loss or the gradient")
        else:
            for p in failed:
                self._warn_once(
                    p, f"the loss or the gradient of worker {p} is not finite, so {self.rule} leaves it out"
                )
            idle = sum(1 for n, weight in zip(samples, weights, strict=True) if weight and not n)
            voters = [p for p in expected if p not in failed]
            self._aggregate(voters, self.rule.without(len(failed)), len(expected) / (len(expected) + idle))
            clip_and_update(replica, self.comm)
        if rank in failed:  # leaves its loss out of the mean, as for a worker without samples
            replica.count = 0.0
            return torch.zeros(())
        return loss

    def _gather_counts(self, samples: int, weight: float) -> tuple[list[int], list[float]]:
        """Gather each worker's number of samples, and its weight in a mean (infinite if its loss is not finite)."""
        counts = all_gather_values([samples, weight], self.comm)
        return counts[:, 0].int().tolist(), counts[:, 1].tolist()

    def _warn_once(self, key: int | str, message: str) -> None:
        if key not in self._warned and self.comm.rank == 0:
            log.warning("step %s: %s (logged only once)", self.comm.step, message)
        self._warned.add(key)

    def _aggregate(self, voters: list[int], rule: Aggregation, scale: float) -> None:
        parts = self._rows if len(voters) == self.comm.size else [rows[voters] for rows in self._rows]
        for piece, vector in zip(self.replica.pieces, rule.combine(parts), strict=True):
            piece.grad.copy_(vector)
            if scale != 1.0:
                piece.grad.mul_(scale)
