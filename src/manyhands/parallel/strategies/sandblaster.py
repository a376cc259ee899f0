"""Sandblaster L-BFGS: a batch is divided into many small work units, and each worker computes a slice of a quasi-Newton
step.

    ḡ = Σ_u n_u g_u / Σ_u n_u       over the units u of the global batch, each taken by a free worker
    θ ← θ − η (H ḡ + λ θ)           worker p on slice p;   H: the inverse Hessian of L-BFGS

n_u is the number of samples of unit u and g_u their mean gradient; η is the learning rate and λ the weight decay of the
user's optimizer. That has to be plain SGD, because the rule itself is L-BFGS (Dean et al. 2012, section 4.2). A batch
is divided into ``units`` parts for each worker, P · ``units`` in all, so a slower worker simply does fewer. A worker
that finds none left repeats one that is not finished (a backup task, at most ``backups`` times for each unit; 0: none).
The first result counts, later ones are dropped. Worker p keeps slice p of the last ``history`` pairs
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

import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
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
from manyhands.parallel.strategies.common.option_checks import check_integer_option
from manyhands.parallel.strategies.common.step_sync import gather_weights, sync_used_parameters

#: A pair is used if the cosine of s and y is above this. Below it rounding decides its sign, and 1 / yᵀs is huge.
MIN_COSINE = 1e-8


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


# -- lbfgs -------------------------------------------------------------------------------------------------------------
# L-BFGS: a quasi-Newton direction from the last m displacements and the changes of the gradient along them.
#
#     d = H g,   H ← (I − ρ s yᵀ) H (I − ρ y sᵀ) + ρ s sᵀ   for each pair, the oldest first,   ρ = 1 / yᵀs
#     from H = γ I,   γ = sᵀy / yᵀy of the newest pair (1 where there is none)
#
# s is a displacement θ_{t+1} − θ_t, y = ∇f(θ_{t+1}) − ∇f(θ_t), and g the gradient (Nocedal 1980; Nocedal & Wright 2006,
# Numerical Optimization, algorithm 7.4 and equation 7.20).
# `compute_coefficients` is the same in terms of dot products alone (Chen, Wang & Zhou 2014, Large-scale L-BFGS using
# MapReduce, NeurIPS): d is a linear combination of the pairs and g. So a worker that holds a slice of all of them
# computes that slice of d, and only the products are exchanged.
#
# A step is θ ← θ − η d. H is positive definite, and d points uphill, as long as yᵀs > 0 for every pair.


def has_positive_curvature(sy: float, ss: float, yy: float) -> bool:
    """Return whether an L-BFGS pair (displacement s, gradient change y) has positive curvature, from
    its dot products.
    """
    return sy > MIN_COSINE * math.sqrt(ss * yy)


def compute_coefficients(products: Tensor) -> Tensor:
    """Compute the L-BFGS direction from dot products alone, as the coefficients of the stored displacements, gradient
    changes and the gradient: b = (s_1, …, s_k, y_1, …, y_k, g), oldest first.

    ``products``: b_iᵀb_j, of shape (2k + 1, 2k + 1), float64.
    """
    k = products.shape[0] // 2
    c = products.new_zeros(2 * k + 1)
    c[2 * k] = 1.0
    alphas = [products.new_zeros(())] * k
    for i in reversed(range(k)):
        alphas[i] = products[i].dot(c) / products[i, k + i]
        c[k + i] -= alphas[i]
    if k:
        c *= products[k - 1, 2 * k - 1] / products[2 * k - 1, 2 * k - 1]
    for i in range(k):
        c[i] += alphas[i] - products[k + i].dot(c) / products[i, k + i]
    return c


class LBFGSHistory:
    """One worker's slice of the last ``most`` L-BFGS pairs (displacement, gradient change), and their dot products.

    Vectors are the rows of a matrix for each of ``widths`` (dtype and device as in ``like``): S, Y, then the newest
    displacement, the change of the gradient along it, and the gradient. Memory: 2 · most + 3 slices.
    """

    def __init__(self, most: int, widths: Sequence[int], like: Sequence[Tensor]) -> None:
        self._max_pairs = most
        self.rows = [x.new_zeros(2 * most + 3, width) for x, width in zip(like, widths, strict=True)]
        self.products = torch.zeros(2 * most, 2 * most, dtype=torch.float64)  # of the pairs, summed over all slices
        self.pair_count = 0  # number of pairs kept since the beginning

    @property
    def displacements(self) -> list[Tensor]:
        """The buffers for this worker's slice of the latest parameter change, which the caller fills
        after each step.
        """
        return [rows[2 * self._max_pairs] for rows in self.rows]

    def add_gradient(self, gradients: Sequence[Tensor]) -> Tensor:
        """Store this worker's slices of a new gradient. Return its partial dot products of the newest displacement,
        gradient change and gradient with all stored vectors.

        Shape (3, 2 · most + 3), float64. The caller adds the parts of all slices.
        """
        part = torch.zeros(3, 2 * self._max_pairs + 3, dtype=torch.float64)
        for rows, gradient in zip(self.rows, gradients, strict=True):
            torch.sub(gradient, rows[-1], out=rows[-2])
            rows[-1].copy_(gradient)
            part += (rows[-3:] @ rows.T).to(part)
        return part

    def compute_direction(self, newest: Tensor) -> list[Tensor]:
        """Return this worker's slices of the L-BFGS direction, given the dot products of `add_gradient` summed over
        workers. The newest pair enters the history if its curvature is positive.
        """
        m = self._max_pairs
        if has_positive_curvature(float(newest[0, -2]), float(newest[0, -3]), float(newest[1, -2])):
            slot = self.pair_count % m
            self.pair_count += 1
            newest[:, slot], newest[:, m + slot] = newest[:, 2 * m].clone(), newest[:, 2 * m + 1].clone()
            for row, products in ((slot, newest[0, : 2 * m]), (m + slot, newest[1, : 2 * m])):
                self.products[row] = self.products[:, row] = products
            for rows in self.rows:
                rows[slot], rows[m + slot] = rows[-3], rows[-2]
        order = [i % m for i in range(max(0, self.pair_count - m), self.pair_count)]
        chosen = [*order, *(m + i for i in order)]
        products = torch.empty(len(chosen) + 1, len(chosen) + 1, dtype=torch.float64)
        products[:-1, :-1] = self.products[chosen][:, chosen]
        products[-1, :-1] = products[:-1, -1] = newest[2, chosen]
        products[-1, -1] = newest[2, -1]
        c = torch.zeros(2 * m + 3, dtype=torch.float64)
        c[[*chosen, -1]] = compute_coefficients(products)
        return [rows.T @ c.to(rows) for rows in self.rows]

    def clear(self) -> None:
        """Discard all stored displacements, gradients and dot products."""
        self.pair_count = 0
        for x in (*self.rows, self.products):
            x.zero_()


# -- work units --------------------------------------------------------------------------------------------------------
# Work units: a job in small parts. Each free worker takes the next one, and slow ones are repeated by others.
#
# A shared list replaces the coordinator (Dean et al. 2012, section 4.2; Dean & Ghemawat 2004, MapReduce, section 3.6
# for backup tasks). It lies in memory that the caller provides, and is accessed only under a lock:
#
#     own       worker p begins with unit p
#     take      the first unit that nobody has begun; if there is none, an unfinished one that has been
#               begun least often, at most 1 + ``backups`` times
#     finish    the first result of a unit counts; a later worker drops its result
#
# Guarantee: exactly one result of each unit counts, in whatever order workers come.


class WorkUnits:
    """A shared record of which parts of a batch (work units) have been started and finished by the workers."""

    def __init__(
        self,
        most: int,
        workers: int,
        backups: int,
        *,
        allocate: Callable[[int, torch.dtype], Tensor],
        lock: AbstractContextManager[object],
    ) -> None:
        self.max_units, self._workers, self._backups, self._lock = most, workers, backups, lock
        self._begun = allocate(most, torch.int64).numpy()  # how often each was begun
        self._finished = allocate(most, torch.int64).numpy()

    def begin_own(self, rank: int) -> int:
        """Start and return the work unit reserved for this rank, which others take only when no other unit is left."""
        with self._lock:
            self._begun[rank] += 1
        return rank

    def take(self, units: int) -> int | None:
        """Claim an unstarted work unit, or else an unfinished one as a backup task; return its index, or None."""
        with self._lock:
            free = next((u for u in range(self._workers, units) if not self._begun[u]), None)
            if free is None and self._backups:
                # A unit whose owner has not come yet counts as begun, because the owner will begin it.
                late = [u for u in range(units) if not self._finished[u] and self._begun[u] <= self._backups]
                free = min(late, key=lambda u: max(1, self._begun[u]), default=None)
            if free is not None:
                self._begun[free] += 1
            return free

    def finish(self, unit: int) -> bool:
        """Mark ``unit`` as finished; return whether this is its first result, the one that counts."""
        with self._lock:
            first = not self._finished[unit]
            self._finished[unit] = 1
        return first

    def clear(self) -> None:
        """Reset all work units for the next batch. One worker calls this, once all know that no unit is left."""
        self._begun[:] = 0
        self._finished[:] = 0
