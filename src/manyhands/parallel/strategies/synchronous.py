"""Synchronous data-parallel SGD: all gradients are averaged before any worker updates.

    θ ← u(θ, ḡ),   ḡ = Σ_p n_p g_p / Σ_p n_p

θ are the parameters, u is the optimizer, and g_p the mean gradient of worker p over its n_p samples. The update is one
of:

    sharded      reduce-scatter ḡ; worker p updates slice p and keeps optimizer state for it alone; all-gather θ
                 (ZeRO stage 1, Rajbhandari et al. 2020, arXiv:1910.02054; U3 of the 2018 course project's family).
                 On shared memory θ exists once and the all-gather is a barrier.
    replicated   all-reduce ḡ; every worker updates everything. Where exchanges can overlap with backward, gradients of
                 several buckets are sent as they become final (Li et al. 2020, arXiv:2006.15704). They count as one
                 all-reduce for each flat buffer, and bucket by bucket under the purpose ``buckets``. A large table
                 then travels as rows (`communication.gradients`), and counts with those bytes.

``factors=True`` lets two workers send a large layer's inputs and output gradients instead of its gradient, where that
is less. The result is the same, but each then receives the other's samples or activations, so it is never a default.

``aggregate`` replaces the mean by a rule of `robust`: ``synchronous(aggregate=krum(f=1))`` tolerates one worker that
sends arbitrary values. Every worker then gathers all gradients and updates everything; see `robust.lockstep`.

``compress`` sends compressed gradients: ``synchronous(compress=top_k(ratio=0.01))``. A plan's ``compress`` sets the
same option; see `compressed`. For a table with sparse gradients (`replica.sparse_tables`), the rows that were looked
up are sent uncompressed, see `common.sparse_entries`.

Micro-batches (gradient accumulation, *bunch mode* in Färber & Asanović 1997) are handled by the replica: there is one
exchange per step, however many there are.

Payload per rank and step: 2(P−1)/P · n elements for both kinds of update; (P−1) · n with a robust rule; with
compression what the compressor declares, which is an upper bound where it depends on the values.
Guarantee: N workers equal one worker on the combined batch up to summation order, and replicas are bit-identical. With
a robust rule it is an approximation, since all workers have the same weight, as it is with lossy compression.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Literal, cast

from torch import Tensor

from manyhands.communication.communicator import Communicator, Work
from manyhands.communication.compression.common.state import Shape
from manyhands.communication.counting import compute_reference_bytes
from manyhands.errors import NonFiniteLoss, Problem, Vetoed
from manyhands.parallel.interfaces import Batch, PlanContext, Reference, Replica, Strategy, Traffic, Worker
from manyhands.parallel.strategies.common.buckets import (
    BucketedReplica,
    average_buckets,
    can_overlap,
    count_flat_buffers,
)
from manyhands.parallel.strategies.common.clipping import clip_, clip_and_update
from manyhands.parallel.strategies.common.compressed import CompressedWorker, CompressibleStrategy, check_compressor
from manyhands.parallel.strategies.common.option_checks import check_choice
from manyhands.parallel.strategies.common.step_sync import compute_gradients_in_lockstep, get_mean_weight
from manyhands.parallel.strategies.robust.aggregation import Aggregation, check_enough_vectors, parse_aggregation
from manyhands.parallel.strategies.robust.lockstep import RobustWorker


@dataclass(frozen=True)
class Synchronous(CompressibleStrategy, Strategy):
    """All workers average their gradients in every step; options: ``update`` (who applies the mean), ``aggregate`` (the
    rule that combines gradients), ``compress`` (what is sent instead of gradients), ``factors`` (whether layers' inputs
    may be sent, which reveals samples).
    """

    name: ClassVar[str] = "synchronous"
    paper: ClassVar[Reference] = Reference(
        "Chen, Pan, Monga, Bengio & Jozefowicz",
        "Revisiting distributed synchronous SGD",
        2016,
        "arXiv:1604.00981",
        survey="VI-A",
    )
    identical: ClassVar[bool] = True
    aggregates_gradients: ClassVar[bool] = True

    update: Literal["auto", "sharded", "replicated"] = "auto"
    aggregate: str = "mean"
    compress: str = "none"
    factors: bool = False

    def __post_init__(self) -> None:
        check_choice("update", self.update, ("auto", "sharded", "replicated"))
        if not isinstance(self.factors, bool):
            raise ValueError(f"factors={self.factors!r}: it must be True or False")
        if self.aggregate != "mean":
            object.__setattr__(self, "aggregate", str(self.rule))  # equal rules, equal text
        self._normalize_compress()

    @property
    def supports_model_parallel(self) -> bool:
        """Whether the model may be partitioned: true for the mean, false for robust rules, which need whole vectors."""
        return self.aggregate == "mean"

    @property
    def averages_gradients(self) -> bool:
        """Whether gradients are averaged, rather than combined by a robust aggregation rule."""
        return self.aggregate == "mean"

    @property
    def supports_uneven_shares(self) -> bool:
        """Whether workers may take unequal shares of a batch; false with robust aggregation or a majority sign vote."""
        return self.aggregate == "mean" and not self.compressor.is_sign_vote

    @property
    def rule(self) -> Aggregation:
        """The gradient aggregation rule, parsed from the option ``aggregate``."""
        return parse_aggregation(self.aggregate)

    @property
    def supports_sparse_gradients(self) -> bool:
        """Whether gradients may be row-sparse: only with compression, and not if its momentum has to reach all rows."""
        return self.compresses and not self.compressor.replaces_optimizer

    @property
    def single_worker_matches_optimizer(self) -> bool:
        """Whether one worker equals the plain optimizer; false only if the compressor applies its own momentum."""
        return not self.compressor.replaces_optimizer

    @property
    def parameters(self) -> Literal["common", "own"]:
        """Whether workers can share one copy of the parameters: ``common`` if each element has one writer, else
        ``own``.
        """
        alone = self.update == "replicated" or self.aggregate != "mean" or self.compresses
        return "own" if alone else "common"

    def traffic_for_shapes(self, shapes: Sequence[Shape], size: int, itemsize: int = 4) -> Traffic:
        """Return one rank's traffic per step for gradients of these shapes, after compression if there is any."""
        if not self.compresses:
            return super().traffic_for_shapes(shapes, size, itemsize)
        return Traffic(*self.compute_mean_traffic(shapes, size, itemsize))

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Return one rank's traffic per step: 2(P−1)/P · n elements for P workers and n parameters, whether the update
        is sharded or replicated, and (P−1) · n with robust aggregation.
        """
        if self.compresses:
            return self.traffic_for_shapes(((numel,),), size, itemsize)
        n_B = numel * itemsize
        if self.aggregate != "mean":
            return Traffic(compute_reference_bytes("all_gather", size * n_B, size), size - 1)
        if self.update == "replicated":
            return Traffic(compute_reference_bytes("all_reduce", n_B, size), 2 * (size - 1))
        return Traffic(
            compute_reference_bytes("reduce_scatter", n_B, size) + compute_reference_bytes("all_gather", n_B, size),
            2 * (size - 1),
        )

    def exact(self, setting: PlanContext) -> bool:
        """Return whether training equals one worker on the combined batch. Several workers need the plain mean and
        lossless compression; a single worker may also use a robust rule.
        """
        if setting.workers == 1:
            return self.single_worker_matches_optimizer
        return self.aggregate == "mean" and self.compressor.lossless

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Check that the optimizer can update slices, a robust rule has enough workers, and options are compatible."""
        if self.compresses:
            return list(self._find_compression_problems(setting))
        if self.aggregate != "mean":
            return list(self._find_aggregation_problems(setting))
        if self.update == "sharded" and not setting.elementwise and setting.workers > 1:
            return [
                Problem(
                    "synchronous(update='sharded') with an optimizer that looks at whole tensors",
                    "a slice can be updated alone only if the optimizer works element by element.",
                    "Use update='replicated', or an optimizer such as sgd, adam, adamw, adagrad or rmsprop.",
                )
            ]
        return []

    def _find_compression_problems(self, setting: PlanContext) -> Iterator[Problem]:
        asked = f"compress={self.compress}"
        if self.aggregate != "mean":
            yield Problem(
                f"{asked} with aggregate={self.aggregate}",
                "the rule compares whole gradients, and compressed workers send less than that.",
                "Leave one of them out.",
            )
        if self.update == "sharded":
            yield Problem(
                f"{asked} with update='sharded'",
                "every worker decodes the whole gradient, and so updates all parameters.",
                "Leave out either compress, or update (and shard).",
            )
        if self.compressor.replaces_optimizer and not setting.stateless:
            yield Problem(
                f"{asked} with an optimizer that keeps state",
                "the scheme applies momentum itself, so the optimizer must not.",
                "Use plain SGD, e.g. optimizer=sgd(lr=0.1), and the scheme's momentum=.",
            )
        yield from check_compressor(self.compressor, asked, setting)

    def _find_aggregation_problems(self, setting: PlanContext) -> Iterator[Problem]:
        rule, workers = self.rule, setting.workers
        yield from check_enough_vectors(
            rule, workers, f"{workers} worker{'s' if workers > 1 else ''}", f"workers={rule.min_vectors} or more"
        )
        if self.update == "sharded":
            yield Problem(
                f"update='sharded' with aggregate={rule}",
                "a worker that updates a slice for all others could send them anything, so every worker applies "
                "the rule itself.",
                "Leave update (and shard) out, or use aggregate=mean.",
            )

    def resolve(self, setting: PlanContext) -> Synchronous:
        """Resolve ``update="auto"``: to ``sharded`` where memory is shared and the optimizer allows it, else to
        ``replicated``, whose all-reduce can overlap with the backward pass.
        """
        if self.update != "auto":
            return self
        plain = self.aggregate == "mean" and not self.compresses
        sharded = setting.elementwise and setting.shares_memory and plain
        return replace(self, update="sharded" if sharded else "replicated")

    def with_sharded_state(self, shared: bool) -> Synchronous:
        """Return this strategy with ``update`` set to sharded or replicated."""
        return replace(self, update="sharded" if shared else "replicated")

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        if self.aggregate != "mean":
            return RobustWorker(replica, comm, self.rule)
        if self.compresses:
            return CompressedWorker(replica, comm, self.compressor)
        if self.update == "sharded":
            return ShardedWorker(replica, comm)
        return ReplicatedWorker(replica, comm, factors=self.factors)


class ShardedWorker(Worker):
    """A ZeRO-1 worker: it reduce-scatters gradients, updates its slice of the parameters, and all-gathers them."""

    def __init__(self, replica: Replica, comm: Communicator) -> None:
        super().__init__(replica, comm)
        self._pieces = [(piece, comm.get_axis_group(piece.replicated_over)) for piece in replica.pieces]

    def step(self, batch: Batch) -> Tensor:
        replica = self.replica
        loss, count = compute_gradients_in_lockstep(replica, self.comm, batch)
        weight = get_mean_weight(loss, count)
        try:
            bounds = [group.reduce_scatter(piece.grad, weight=weight) for piece, group in self._pieces]
        except Vetoed:
            raise NonFiniteLoss(self.comm.step) from None
        if replica.clip is not None:
            clip_(replica, self.comm, bounds, sliced=True)
        for (piece, _), (lo, hi) in zip(self._pieces, bounds, strict=True):
            replica.apply(piece, lo, hi)
        for piece, group in self._pieces:
            group.all_gather(piece.flat).wait()
        return loss


class ReplicatedWorker(Worker):
    """All-reduces gradients, in buckets during backward where that is possible, and updates all parameters."""

    def __init__(self, replica: Replica, comm: Communicator, *, factors: bool = False) -> None:
        super().__init__(replica, comm)
        self._groups = [comm.get_axis_group(piece.replicated_over) for piece in replica.pieces]
        self._overlap = can_overlap(replica, comm)
        overlapped = dict.fromkeys(self._groups if self._overlap else ())
        by_group = {group: cast(BucketedReplica, replica).open_exchange(group, factors=factors) for group in overlapped}
        self._exchanges = [by_group[group] for group in self._groups if by_group]

    def step(self, batch: Batch) -> Tensor:
        try:
            loss = self._average_buckets(batch) if self._overlap else self._average_buffers(batch)
        except Vetoed:
            raise NonFiniteLoss(self.comm.step) from None
        clip_and_update(self.replica, self.comm)
        return loss

    def _average_buckets(self, batch: Batch) -> Tensor:
        replica, comm = cast(BucketedReplica, self.replica), self.comm
        before_B = comm.counters.sent_B("buckets")
        loss = average_buckets(replica, comm, batch, self._exchanges)
        is_dense = all(exchange.is_dense for exchange in self._exchanges)
        count_flat_buffers(replica, comm, sent_B=None if is_dense else comm.counters.sent_B("buckets") - before_B)
        return loss

    def _average_buffers(self, batch: Batch) -> Tensor:
        loss, count = compute_gradients_in_lockstep(self.replica, self.comm, batch)
        weight, works = get_mean_weight(loss, count), list[Work]()
        try:
            for piece, group in zip(self.replica.pieces, self._groups, strict=True):
                works.append(group.all_reduce(piece.grad, weight=weight))
            for work in works:
                work.wait()
        except Vetoed:
            for work in works:  # otherwise this worker would write where the others still read
                with contextlib.suppress(Vetoed):
                    work.wait()
            raise
        return loss
