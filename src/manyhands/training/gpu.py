"""Train on a GPU without waiting for it in every step."""

import copy
import math
import time
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.torch_compat.kernels import foreach_copy_
from manyhands.errors import BadInput, NonFiniteLoss
from manyhands.parallel.interfaces import BufferSnapshot, can_copy_into
from manyhands.parallel.interfaces.guard import StepGuard
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies.common.gpu_step import GuardedWorker, can_guard
from manyhands.training import nonfinite
from manyhands.training.json_collectives import broadcast_numbers
from manyhands.training.logging.progress import BAR_EVERY_S
from manyhands.training.logging.run_log import MetricsLog
from manyhands.training.logging.step_log import MAX_INTERVAL_GROWTH
from manyhands.training.logging.step_timer import MAX_STEP_TIMES, StepTimer
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.run import RunState
from manyhands.training.sampling.batches import is_tensor_backed
from manyhands.training.sampling.sampler import BatchShare

#: The target time between two reads, and the maximum number of steps between them.
READ_INTERVAL_S, MAX_UNREAD_STEPS = BAR_EVERY_S, 1024


# -- deferred losses ---------------------------------------------------------------------------------------------------
# Track the steps that are queued on a GPU and whose losses the host has not read yet.
#
# Losses and flags stay on the device. One copy brings them to the host about twice a second, and before anything that
# depends on them. A fatal step is thus detected late, but the `StepGuard` has left the model unchanged, and cursor and
# schedule are rolled back, so the error and the checkpoint are those of that step.


class StepOutcome(NamedTuple):
    """The result of a step, as reported to the progress bar, the log and callbacks."""

    share: BatchShare
    loss: float  # this worker's; NaN if the step was skipped
    counted: float
    step_s: float


class _UnreadStep(NamedTuple):
    share: BatchShare
    counted: float
    report: Tensor
    place: Any  # of a stream, before the step
    suspects: Tensor | None  # only of samples that cannot be fetched again


def create_backlog(run: RunState, metrics: MetricsLog, cost: StepTimer) -> LossBacklog | None:
    """Wrap the run's worker in a guard and return a backlog; None if the host has to check the loss of each step."""
    plan, replica = run.plan, run.replica
    if plan.device != "cuda" or plan.precision == "flexpoint" or not can_guard(plan.strategy, run.comm.size):
        return None
    whole = type(replica) is DataReplica and not build_cut(plan).is_partitioned
    if not whole or any(piece.flat.dtype not in (torch.float32, torch.float64) for piece in replica.pieces):
        if replica.loss_scale is not None:
            raise BadInput(
                "precision='float16' with this model: scaled gradients need a whole model with parameters in float32. "
                "Use model.float(), or precision=bfloat16."
            )
        return None
    skips = nonfinite.MAX_CONSECUTIVE_SKIPS if run.task.nonfinite == "skip" else 0
    guard = StepGuard(replica.pieces[0].flat.device, skips, replica.loss_scale)
    run.worker = GuardedWorker(replica, run.worker.comm, guard, fused=replica.attach_guard(guard))
    return LossBacklog(run, guard, metrics, cost)


class LossBacklog:
    """The steps of one rank whose losses are still on the GPU; all ranks read them after the same steps."""

    def __init__(self, run: RunState, guard: StepGuard, metrics: MetricsLog, cost: StepTimer) -> None:
        self._run = run
        self._guard = guard
        self._metrics = metrics
        self._cost = cost
        self.failed = guard.failed
        self.buffers = DeviceBufferSnapshot()
        self._unread: list[_UnreadStep] = []
        self._length = 1  # at which the next reading is due
        self._refetches = is_tensor_backed(run.splits.train)
        self._snapshot_state()

    @property
    def due(self) -> bool:
        """Whether enough steps have accumulated that their losses should be read from the GPU (`read`)."""
        return len(self._unread) >= self._length

    def add(self, share: BatchShare, inputs: Any, target: Any) -> None:
        """Queue the step just taken, to read its loss later; roll back the model's buffers if the step failed."""
        self.buffers.put_back_if(self.failed)
        suspects = None if self._refetches else nonfinite.find_nonfinite_samples(share, inputs, target)
        place = self._run.sampler.get_position(share.before)
        self._unread.append(_UnreadStep(share, self._run.get_loss_weight(share), self._guard.report, place, suspects))

    def read(self) -> StepOutcome | None:
        """Wait for the GPU, add the unread steps to the run's metrics, and return the last one, if any. Collective.

        Raises `NonFiniteLoss` for a step that ends the run.
        """
        if not self._unread:
            return None
        run, start = self._run, time.perf_counter()
        steps, self._unread = self._unread, []
        reports = torch.stack([step.report for step in steps]).tolist()
        step_s = self._average_step_times(time.perf_counter() - start, len(steps))
        for k, (step, (loss, all_losses, failed)) in enumerate(zip(steps, reports, strict=True)):
            if failed:
                self._skip_or_stop(step, k, what="gradient" if math.isfinite(all_losses) else "loss")
            else:
                run.progress.running_loss.add(loss, step.counted)
                run.progress.skipped_in_a_row = 0
        if len(steps) >= self._length:
            self._choose_length(step_s)
        self._snapshot_state()
        return StepOutcome(step.share, math.nan if failed else loss, 0.0 if failed else step.counted, step_s)

    def _average_step_times(self, waited_s: float, steps: int) -> float:
        """Record and return the unread steps' mean time including the GPU wait; the host timed only their launch."""
        run, times = self._run, self._cost.times
        run.timing.trained_s += waited_s
        run.replica.compute_s += waited_s
        step_s = (run.timing.trained_s - self._trained_s) / steps
        if len(times) < MAX_STEP_TIMES:
            times[-steps:] = [step_s] * steps
        return step_s

    def _choose_length(self, step_s: float) -> None:
        """Choose, from rank 0's step time, how many steps to queue before losses are next read from the GPU."""
        length = max(1, int(min(READ_INTERVAL_S / step_s, MAX_INTERVAL_GROWTH * self._length, MAX_UNREAD_STEPS)))
        (self._length,) = broadcast_numbers(self._run.comm, [length])

    def _skip_or_stop(self, step: _UnreadStep, earlier: int, *, what: str) -> None:
        """Record a non-finite step as skipped, or rewind data and schedule to it and raise
        `NonFiniteLoss`.

        ``earlier`` is the number of unread steps that precede it.
        """
        run, share, suspects = self._run, step.share, step.suspects
        if self._refetches:
            suspects = nonfinite.find_nonfinite_samples(share, *run.splits.train.rows(share.indices))
        samples = nonfinite.gather_nonfinite_indices(run, share, suspects)
        error = NonFiniteLoss(share.before.step, what=what)
        if nonfinite.may_skip(run, error):
            nonfinite.record_skipped_step(run, share.before.step, samples, self._metrics)
            return
        run.progress.cursor, run.comm.step = share.before, share.before.step
        run.sampler.restore_position(step.place)
        if run.schedule is not None:
            state, groups = self._schedule
            run.schedule.load_state_dict(state)
            for group, options in zip(run.schedule.optimizer.param_groups, groups, strict=True):
                group.update(options)
            for _ in range(earlier):
                run.schedule.step()
        error.samples = nonfinite.format_nonfinite_samples(samples)
        raise error

    def _snapshot_state(self) -> None:
        """Save the training time and the schedule's state before the first unread step."""
        self._trained_s, schedule = self._run.timing.trained_s, self._run.schedule
        if schedule is not None:
            groups = [{k: v for k, v in group.items() if k != "params"} for group in schedule.optimizer.param_groups]
            self._schedule: tuple[Any, list[dict[str, Any]]] = copy.deepcopy((schedule.state_dict(), groups))


# -- buffer rollback ---------------------------------------------------------------------------------------------------


class DeviceBufferSnapshot(BufferSnapshot):
    """A snapshot of buffers in one flat tensor per dtype, so that the kernel count does not grow with the model."""

    def __init__(self) -> None:
        super().__init__()
        self._packed: list[Tensor] | None = None  # the copies that `_vectors` was made for
        #: For each dtype: which buffers have it, their copies, room for their present values, and its views.
        self._vectors: list[tuple[list[int], Tensor, Tensor, list[Tensor]]] = []

    def put_back_if(self, failed: Tensor) -> None:
        """Restore the buffers if the device flag ``failed`` is not 0.

        The host reads the flag only if a buffer no longer matches its copy, or is not a plain dense CUDA tensor.
        """
        if not self._buffers:
            return
        tensors = [b.holder.get(b.key) for b in self._buffers]
        checked = self._statistics and self._packed is self._values
        if not checked and not all(map(_can_restore_on_device, tensors, self._values)):
            if failed.item():
                self.restore()
            return
        with torch.no_grad():
            if self._packed is not self._values:
                self._pack()
            condition = failed.bool()
            for members, before, after, views in self._vectors:
                present = [x for i in members if (x := tensors[i]) is not None]
                foreach_copy_(views, present)
                torch.where(condition, before, after, out=after)
                foreach_copy_(present, views)

    def _pack(self) -> None:
        self._packed, self._vectors = self._values, []
        for dtype in {x.dtype for x in self._values}:
            members = [i for i, x in enumerate(self._values) if x.dtype == dtype]
            values = [self._values[i] for i in members]
            before = torch.cat([x.reshape(-1) for x in values])
            after = torch.empty_like(before)
            for i, view in zip(members, _split_into_views(before, values), strict=True):
                self._values[i] = view
            self._vectors.append((members, before, after, _split_into_views(after, values)))


def _can_restore_on_device(x: Tensor | None, copy: Tensor) -> bool:
    if x is None or x.requires_grad or x.layout is not torch.strided or x.is_quantized:
        return False
    return x.is_cuda and copy.is_cuda and can_copy_into(x, copy)


def _split_into_views(vector: Tensor, templates: list[Tensor]) -> list[Tensor]:
    parts = vector.split_with_sizes([x.numel() for x in templates])
    return [part.view(x.shape).detach() for part, x in zip(parts, templates, strict=True)]
