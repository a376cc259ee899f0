"""Sandblaster L-BFGS: a batch is divided into many small work units, and each worker computes a slice of a quasi-Newton
step.

    ḡ = Σ_u n_u g_u / Σ_u n_u       over the units u of the global batch, each taken by a free worker
    θ ← θ − η (H ḡ + λ θ)           worker p on slice p;   H: see `lbfgs`

n_u is the number of samples of unit u and g_u their mean gradient; η is the learning rate and λ the weight decay of the
user's optimizer. That has to be plain SGD, because the rule itself is L-BFGS (Dean et al. 2012, section 4.2). A batch
is divided into ``units`` parts for each worker, P · ``units`` in all, so a slower worker simply does fewer. A worker
that finds none left repeats one that is not finished (a backup task, at most ``backups`` times for each unit; 0: none).
The first result counts, later ones are dropped; see `work_units`. Worker p keeps slice p of the last ``history`` pairs
of displacement and change of gradient. Dot products are computed on slices and added up, 3 · (2 · history + 3) numbers
per step, counted as ``control``.

There is no line search: the step length is η. Use large batches, ideally all data. Between small batches the gradient
changes mostly because the samples do; H is then noise, and runs diverge at learning rates that are right for SGD. The
paper's servers go on while a replica is slow; here each worker updates a slice, so a step ends when the last one has
left its unit. Units bound that wait. A backup task bounds the time until a result exists, and costs its worker up to
one unit's time, so ``backups=0`` is faster where workers are equally fast. L2 terms in the loss are part of f. A limit
on the gradient's norm (clip) applies to the direction, since clipped gradients would give no information about
curvature.

Payload per rank and step: ``units`` · n elements pulled (slice p of all units' gradients, where slices are multiples of
64 elements), and (P−1)/P · n for the all-gather of θ. Memory: P · ``units`` · n elements in shared memory for the
units' gradients, so that they are added in unit order; (2 · history + 3) · n/P for each worker's history.
Guarantee: P workers equal one up to summation order (with any number of workers it approximates the user's optimizer).
Replicas are bit-identical, and results and resume are exact bit for bit for a model that draws no random numbers.
Buffers such as BatchNorm's depend on which units a worker took, which is a race.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.reduction import compute_slice_bounds, reduce_into
from manyhands.errors import NonFiniteLoss, Problem
from manyhands.parallel.interfaces import (
    Batch,
    PlanContext,
    Reference,
    Replica,
    Strategy,
    Traffic,
    Worker,
    slice_samples,
)
from manyhands.parallel.strategies.common.clipping import clip_
from manyhands.parallel.strategies.common.lbfgs import LBFGSHistory
from manyhands.parallel.strategies.common.option_checks import check_integer_option
from manyhands.parallel.strategies.common.step_sync import gather_weights, sync_used_parameters
from manyhands.parallel.strategies.common.work_units import WorkUnits


@dataclass(frozen=True)
class Sandblaster(Strategy):
    """L-BFGS on one batch, divided into ``units`` work units for each worker; it keeps ``history`` pairs."""

    name: ClassVar[str] = "sandblaster"
    paper: ClassVar[Reference] = Reference(
        "Dean et al.", "Large scale distributed deep networks", 2012, "NeurIPS 25", survey="VI-A"
    )
    identical: ClassVar[bool] = True
    uses_whole_batch: ClassVar[bool] = True
    user_loop_unsupported_reason: ClassVar[str] = "it hands out parts of a batch to whichever worker is free."
    single_worker_matches_optimizer: ClassVar[bool] = False
    # The last slices are smaller, and a batch of few samples has fewer units.
    traffic_is_upper_bound: ClassVar[bool] = True
    divergence_hint: ClassVar[str] = "with sandblaster, larger batches or a smaller lr"
    parameters: ClassVar[Literal["common", "own"]] = "common"  # each element is written by one worker only
    no_compression_reason: ClassVar[str] = (
        "L-BFGS compares the exact gradients of one step with those of the step before."
    )

    units: int = 4
    history: int = 10
    backups: int = 1

    def __post_init__(self) -> None:
        check_integer_option("units", self.units, 1, "the work units of each worker")
        check_integer_option("history", self.history, 1, "the pairs that L-BFGS keeps")
        check_integer_option("backups", self.backups, 0, "how often a unit may be done again")

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Return the traffic of pulling a slice of each work unit's gradient and all-gathering the
        updated parameters.
        """
        if size == 1:
            return Traffic()
        lo, hi = compute_slice_bounds(numel, size)[0]
        pulled_B = size * self.units * (hi - lo) * itemsize
        gathered_B = compute_reference_bytes("all_gather", numel * itemsize, size)
        return Traffic(pulled_B + gathered_B, messages=1 + (size - 1))

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Check that workers share memory, and that the optimizer is plain SGD, since L-BFGS replaces its update."""
        problems = []
        if setting.workers > 1 and not setting.shares_memory:
            problems.append(
                Problem(
                    f"sandblaster on transport={setting.transport}",
                    "workers take work units from memory that they share, and leave their gradients there.",
                    "Use transport=shared or threads; synchronous is the scheme for workers without common memory.",
                )
            )
        if not setting.stateless:
            problems.append(
                Problem(
                    "sandblaster with an optimizer that has a rule or a momentum of its own",
                    "sandblaster brings its own update, L-BFGS.",
                    "Use optimizer=sgd(lr=…) without momentum; its lr is the step length.",
                )
            )
        return problems

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return SandblasterWorker(replica, comm, self)


class SandblasterWorker(Worker):
    """A worker that computes gradients of sub-batches (work units) until none are left, then applies its slice of the
    L-BFGS update.
    """

    def __init__(self, replica: Replica, comm: Communicator, strategy: Sandblaster) -> None:
        super().__init__(replica, comm)
        most, pieces = comm.size * strategy.units, replica.pieces
        self._units = WorkUnits(
            most,
            comm.size,
            strategy.backups,
            allocate=lambda numel, dtype: comm.allocate(numel, dtype, common=True),
            lock=comm.locks(1)[0] if comm.size > 1 else contextlib.nullcontext(),
        )
        self._losses = comm.allocate(most, torch.float64, common=True)
        self._counts = comm.allocate(most, torch.float64, common=True)
        #: For each flat buffer, one row per unit for its gradient. Only the worker whose result counts writes the row.
        self._results = [
            comm.allocate(most * p.flat.numel(), p.flat.dtype, common=True).view(most, -1).to(p.flat.device)
            for p in pieces
        ]
        self._bounds = [compute_slice_bounds(p.flat.numel(), comm.size)[comm.rank] for p in pieces]
        self._history = LBFGSHistory(strategy.history, [hi - lo for lo, hi in self._bounds], [p.flat for p in pieces])
        #: Whether the loss is a sum, which has a share even without samples; units are then added, not averaged.
        self._sums = replica.share(Batch(None, None, 0, total=1)) > 0
        #: The number of units that this worker computed, and how many of those results were dropped.
        self.done = self.dropped = 0

    def step(self, batch: Batch) -> Tensor:
        replica, comm, units = self.replica, self.comm, min(self._units.max_units, batch.count)
        finite = self._work(batch, units)
        if replica.watching:
            sync_used_parameters(replica, comm)
        # This returns only after all workers have called it, with their results written, so all units are complete now.
        gather_weights(comm, torch.zeros(()), 1.0 if finite else math.inf)
        loss = self._join(units)
        replica.add_l2(self._bounds)
        gradients = [piece.grad[lo:hi] for piece, (lo, hi) in zip(replica.pieces, self._bounds, strict=True)]
        newest = self._history.add_gradient(gradients)
        with comm.count_as("control"):
            comm.all_reduce(newest).wait()
        if not bool(newest.isfinite().all()):
            raise NonFiniteLoss(comm.step, what="gradient")
        if comm.rank == 0:
            self._units.clear()  # all workers have added up, and none begins the next batch before the all-gather
        for grad, direction in zip(gradients, self._history.compute_direction(newest), strict=True):
            grad.copy_(direction)
        clip_(replica, comm, self._bounds, sliced=True)
        for piece, change, (lo, hi) in zip(replica.pieces, self._history.displacements, self._bounds, strict=True):
            flat = piece.flat[lo:hi]
            change.copy_(flat)
            replica.apply(piece, lo, hi)
            torch.sub(flat, change, out=change)
        for piece in replica.pieces:
            comm.all_gather(piece.flat).wait()
        return loss

    def _work(self, batch: Batch, units: int) -> bool:
        """Compute the gradients of sub-batches (work units) until none are left; return whether all
        losses were finite.
        """
        rank, replica = self.comm.rank, self.replica
        if rank < units:
            unit: int | None = self._units.begin_own(rank)
        else:  # fewer samples than workers: clear the gradients of the last step
            replica.gradients(Batch(None, None, 0, batch.total))
            unit = self._units.take(units)
        while unit is not None:
            lo, hi = unit * batch.count // units, (unit + 1) * batch.count // units
            part = Batch(slice_samples(batch.inputs, lo, hi), slice_samples(batch.target, lo, hi), hi - lo, batch.total)
            loss, count = replica.gradients(part)
            self.done += 1
            if not math.isfinite(value := loss.item()):
                return False
            if self._units.finish(unit):
                self._losses[unit], self._counts[unit] = value, count
                for results, piece in zip(self._results, replica.pieces, strict=True):
                    results[unit].copy_(piece.grad)
            else:
                self.dropped += 1
            unit = self._units.take(units)
        return True

    def _join(self, units: int) -> Tensor:
        """Combine the work units' gradients, in order, into this worker's slice of ``grad``; return the
        batch's loss.
        """
        counts = self._counts[:units].tolist()
        total = 1.0 if self._sums else sum(counts)
        factors = [count / total if total else 0.0 for count in counts]
        for results, piece, (lo, hi) in zip(self._results, self.replica.pieces, self._bounds, strict=True):
            own_slices = results[:units, lo:hi]
            self.comm.record_access("pull", own_slices)
            reduce_into(piece.grad[lo:hi], list(own_slices), factors)
        self.replica.count = total
        return torch.tensor(sum(f * x for f, x in zip(factors, self._losses[:units].tolist(), strict=True)))

    def reset_derived_state(self) -> None:
        """Clear the L-BFGS history, which is invalid once the parameters have been replaced."""
        self._history.clear()

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's slice of the L-BFGS history, and the history's dot products, which all workers share."""
        history = self._history
        return {"rows": history.rows, "products": history.products, "kept": history.pair_count}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for rows, saved in zip(self._history.rows, state["rows"], strict=True):
            rows.copy_(saved)
        self._history.products.copy_(state["products"])
        self._history.pair_count = state["kept"]
