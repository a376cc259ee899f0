"""PipeDream's replica: its stage updates after every backward, and keeps (stashes) old weights while they are needed.

See `strategy` for the rule and the paper. The newest weights are in the flat buffers, where the optimizer, checkpoints
and evaluation find them. If a backward comes after later updates, its forward and backward run on a copy of the
weights, made once for each version; meanwhile the model's parameters point to the copy. Gradients always go to the
flat buffers.

*Guarantee*: a micro-batch's backward uses the same version as its forward; `StashingReplica.log` records which.
"""

import contextlib
import math
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.errors import NonFiniteLoss
from manyhands.parallel.interfaces import Batch, GradientReadyHook, Piece, is_finite
from manyhands.parallel.partitions.pipeline.asynchronous.strategy import PipeDream
from manyhands.parallel.partitions.pipeline.replica import PipelineReplica
from manyhands.parallel.partitions.pipeline.scheduling.pipedream import StageVersions, compute_stage_versions
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineAction, PipelineSchedule
from manyhands.parallel.replica.flat_model import StorageTracker
from manyhands.parallel.replica.updates.slice_update import ParameterSpan, view_as_parameter


class VersionRecord(NamedTuple):
    """The weight versions that one micro-batch used at a stage. A version counts the updates since the run began."""

    stage: int
    micro_batch: int
    forward: int  # the version that its forward used
    backward: int  # the version that its backward used
    newest: int  # the stage's newest version then, to which its update was added

    @property
    def staleness(self) -> int:
        """The number of updates between the weights that the gradient was computed with and those it updates."""
        return self.newest - self.backward


class _WeightCopy(NamedTuple):
    """A copy of a stage's flat buffers, and the parameters' views into it."""

    flats: list[Tensor]
    views: list[Tensor]


class WeightStash:
    """The versions of a stage's weights, by number; the newest is in the flat buffers."""

    def __init__(self, pieces: Sequence[Piece], spans: Sequence[Sequence[ParameterSpan]]) -> None:
        self.newest = 0
        self.active_version = 0  # the version that the model uses now
        self.copies: dict[int, _WeightCopy] = {}
        self._spare: list[_WeightCopy] = []
        self._pieces = pieces
        self.spans = [(i, s) for i, of_piece in enumerate(spans) for s in of_piece]
        self._own = self._current = [s.parameter.data for _, s in self.spans]

    def stash_newest(self) -> None:
        """Save a copy of the stage's current weights, unless that version is already stashed."""
        if self.newest not in self.copies:
            copy = self.copies[self.newest] = self._spare.pop() if self._spare else self._allocate()
            for flat, piece in zip(copy.flats, self._pieces, strict=True):
                flat.copy_(piece.flat)

    def use(self, version: int) -> None:
        """Point the model's parameters to a weight version: its stashed copy, if any, else the flat buffers."""
        assert version in self.copies or version == self.newest, f"version {version} is gone"
        values = self.copies[version].views if version in self.copies else self._own
        if values is not self._current:
            for (_, span), value in zip(self.spans, values, strict=True):
                span.parameter.data = value
        self.active_version = version
        self._current = values

    def drop(self, version: int) -> None:
        """Release the stashed copy of a weight version that is no longer needed, keeping its memory for reuse."""
        self._spare.append(self.copies.pop(version))

    def _allocate(self) -> _WeightCopy:
        flats = [torch.empty_like(piece.flat) for piece in self._pieces]
        return _WeightCopy(flats, [view_as_parameter(flats[i][s.start : s.stop], s.parameter) for i, s in self.spans])


class StashingReplica(PipelineReplica):
    """A PipeDream replica: its stage updates its weights after every micro-batch, during the `gradients` call."""

    def __init__(self, *arguments: Any, strategy: PipeDream, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._stage = next(iter(self.pipeline.stages))
        self._vertical_sync = strategy.vertical_sync
        self.pipeline.hooks = self
        self._stash = WeightStash(self.pieces, self.spans)
        #: One record for each micro-batch of the last step.
        self.log: list[VersionRecord] = []
        self.staleness: Counter[int] = Counter()
        self._stage_replicas = self._comm.get_axis_group(frozenset({"data"}))  # the same stage of other replicas
        self._order: PipelineSchedule | None = None  # the schedule of the current batch
        self._versions = StageVersions({}, {})
        self._version_at_start = 0  # the newest version when the step began
        self._forward_versions: dict[int, int] = {}  # by micro-batch in flight: the version of its forward
        self._fractions: dict[int, float] = {}  # by micro-batch: this replica's fraction of it
        self._finite = True

    def get_update_state(self) -> dict[str, Any]:
        """Return the update count for a checkpoint; between steps no micro-batch or stashed weights remain."""
        return {"updates": self._stash.newest}

    def load_update_state(self, state: Mapping[str, Any]) -> None:
        self._stash.newest = state["updates"]

    def gradients(self, batch: Batch, ready: GradientReadyHook | None = None) -> tuple[Tensor, float]:
        """Run all micro-batches forward and backward, updating after each. Collective.

        Unlike `Replica.gradients` it leaves no gradient in the flat buffers. Raises `NonFiniteLoss` on all ranks if a
        loss or a gradient was not finite; such gradients have not been applied.
        """
        t0 = time.perf_counter()
        for piece in self.pieces:
            piece.grad.zero_()
        for parameter in self._unoptimized:
            parameter.grad = None
        self.log = []
        self._finite = True
        self._version_at_start = self._stash.newest
        n = self._stage_replicas.size
        others = () if n == 1 or batch.total is None else (batch.total // n, -(-batch.total // n))
        self._whole_batch.begin(batch)
        with self._whole_batch, self._track_usage() if self.watching else contextlib.nullcontext():
            loss, self.count, _ = self._run_pipeline(batch, others)
        assert not self._stash.copies, "at the end of a step nothing is in flight"
        self._stash.use(self._stash.newest)
        self.compute_s += time.perf_counter() - t0
        if not self._is_finite_on_all_ranks():
            raise NonFiniteLoss(self._comm.step)
        return torch.tensor(loss, dtype=torch.float64), self.count

    def _is_finite_on_all_ranks(self) -> bool:
        """Return whether losses and gradients were finite at all stages of all replicas. Collective."""
        bad = torch.tensor([float(not self._finite)])
        with self._comm.count_as("control"):
            self._comm.all_reduce(bad).wait()
        return not bad.item()

    # -- hooks that the pipeline calls (`runtime.MicroBatchHooks`) -----------------------------------------------------

    def begin(self, order: PipelineSchedule) -> None:
        if order is not self._order:
            self._order = order
            self._versions = compute_stage_versions(order, self._stage, vertical_sync=self._vertical_sync)
        self._fractions.clear()

    @contextlib.contextmanager
    def wrap_action(self, action: PipelineAction) -> Iterator[None]:
        """Switch to the micro-batch's weight version for a forward or backward; after a backward, update the stage."""
        i = action.micro_batch
        stash = self._stash
        version = self._versions.by_micro_batch[i]
        if action.kind == "F":
            if version in self._versions.stashed_until and self._version_at_start + version == stash.newest:
                stash.stash_newest()
            stash.use(self._version_at_start + version)
            self._forward_versions[i] = stash.active_version
            storage = StorageTracker(span.parameter for _, span in stash.spans)
            yield
            storage.restore_storage()
            if self._stage_replicas.size > 1 and self._stage == self.pipeline.schedule.stages - 1:
                # In case no sample of it was here.
                self._get_replica_fraction(i, 1.0 if self._is_loss_summed() else 0.0)
            return
        stash.use(self._version_at_start + version)
        storage = StorageTracker(span.parameter for _, span in stash.spans)  # backward may repeat the forward pass
        yield
        storage.restore_storage()
        record = VersionRecord(self._stage, i, self._forward_versions.pop(i), stash.active_version, stash.newest)
        self.log.append(record)
        self.staleness[record.staleness] += 1
        if stash.newest - self._version_at_start in self._versions.stashed_until:
            stash.stash_newest()
        self._update_stage()
        if self._versions.stashed_until.get(version) == i:
            stash.drop(self._version_at_start + version)

    def scale_loss(self, micro_batch: int, mean: Tensor, weight: float) -> Tensor:
        """Scale a micro-batch's mean loss so that the replicas' gradients sum to that of their joint mean loss."""
        if not math.isfinite(mean.item()):
            self._finite = False
            return mean * math.nan  # so that no stage applies its gradient
        return mean if self._stage_replicas.size == 1 else mean * self._get_replica_fraction(micro_batch, weight)

    def _get_replica_fraction(self, micro_batch: int, weight: float) -> float:
        """Return this replica's fraction of a micro-batch that all replicas share. Collective among the last stages."""
        if micro_batch not in self._fractions:
            t0 = time.perf_counter()
            total = torch.tensor([weight], dtype=torch.float64)
            with self._comm.count_as("control"):
                self._stage_replicas.all_reduce(total).wait()
            self._fractions[micro_batch] = weight / (total.item() or 1.0)
            self.pipeline.times.compute_s -= time.perf_counter() - t0  # a forward, which is being timed, calls this
        return self._fractions[micro_batch]

    def _update_stage(self) -> None:
        """Apply the optimizer to this micro-batch's gradient, summed over replicas; then set gradients to zero."""
        if self._stage_replicas.size > 1:
            for piece in self.pieces:
                self._stage_replicas.all_reduce(piece.grad).wait()
        if self.watching:
            reached = self.reached()
            with self._comm.count_as("control"):
                for seen in reached.values():
                    self._stage_replicas.all_reduce(seen).wait()
            self.settle(reached)
        if all(is_finite(piece.grad) for piece in self.pieces):
            for piece in self.pieces:
                self.apply(piece, 0, piece.flat.numel())
        else:
            self._finite = False
        self._stash.newest += 1
        for piece in self.pieces:
            piece.grad.zero_()
