"""Coordinates workers that combine gradients in every step, so that they learn what one process would.

A plain mean is exchanged at the end of every backward pass, so the loop sees the whole gradient. Compressed, robust and
sliced exchanges cannot be repeated; they wait until the loop clips by the norm or steps. `GradientWeights` has the
weights of the workers' gradients until then.
"""

import contextlib
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils import get_total_norm

from manyhands.communication.communicator import Communicator
from manyhands.errors import OutOfStep
from manyhands.parallel.interfaces import is_finite
from manyhands.parallel.strategies.common.running_state import RunningState, create_running_state
from manyhands.parallel.strategies.common.step_sync import all_gather_rows
from manyhands.scripts.user_loop.coordination import update_sync
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.coordination.messages import (
    BackwardMessage,
    ClipMessage,
    EpochStartMessage,
    Event,
    StepMessage,
)
from manyhands.scripts.user_loop.coordination.replica_checks import is_check_step
from manyhands.scripts.user_loop.loading.batch_tracker import LoaderShare
from manyhands.scripts.user_loop.losses.reader import UNWEIGHTED, LocalLoss, LossMessage, LossWeighting, is_scaled
from manyhands.scripts.user_loop.losses.weights import LossWeights, WeightDoubt
from manyhands.scripts.user_loop.step import partitioned_model
from manyhands.scripts.user_loop.step.gradient_checks import RescalingCheck
from manyhands.scripts.user_loop.step.learner import OptimizerDriver
from manyhands.scripts.user_loop.step.replica import PausePoint
from manyhands.scripts.user_loop.step.torch_hooks import BackwardCall, BackwardFn, NormFn
from manyhands.training.plan import ResolvedPlan


@dataclass
class _SyncProgress:
    """The state of one optimizer's current step; the same on all workers."""

    buffers: RunningState | None
    pending: bool = False  # workers hold different gradients
    exchanged: bool = False
    overflowed: bool = False  # a scaled gradient is not finite
    uneven: bool = False  # some worker has missed a call, so it may not have clipped as the others have
    used: list[bool] | None = None  # before an exchange that changes the gradients
    options_differ: bool = False  # in the last update
    options: contextlib.ExitStack | None = None  # another worker's, during an update


class SyncCoordinator(Coordinator):
    """The coordinator for strategies that combine the workers' gradients in every step."""

    def __init__(self, plan: ResolvedPlan, comm: Communicator, reduction: str) -> None:
        super().__init__(plan, comm, reduction)
        strategy = plan.strategy
        self._whole = comm.size == 1 or (not self.split and strategy.parameters == "own")
        #: Whether gradients are exchanged at the end of backward.
        self.at_once = (
            strategy.averages_gradients and strategy.compressor_spec == "none" and strategy.parameters == "own"
        )
        self._progress: dict[OptimizerDriver, _SyncProgress] = {}
        self._weights = GradientWeights(
            comm.rank, comm.size, copies=comm.size // self.replicas.size, lost=comm.lost_ranks
        )
        self._rescaling = RescalingCheck(self.learners, self.warn_once)
        self._all_present = True  # in the last pass
        self._attendance = update_sync.MissedCallCounter(comm.size, comm.lost_ranks)
        self._clipped_apart = False  # the loop clips by a norm that differs between workers
        if self._whole:
            self.idle_handlers |= {
                Event.BACKWARD: self._run_idle_pass,
                Event.CLIP: self._clip,
                Event.STEP: self._run_idle_step,
            }

    @property
    def exchanges_at_once(self) -> bool:
        return self.at_once and not self.split

    def add(self, learner: OptimizerDriver) -> None:
        super().add(learner)
        self._watch_replicas()
        buffers = create_running_state(lambda: learner.inner.places, self.replicas, self.plan.buffers)
        self._progress[learner] = _SyncProgress(buffers)
        if buffers is not None:
            buffers.begin()
        if isinstance(learner.optimizer, torch.optim.LBFGS):  # it cannot step without the loop's closure
            self.idle_handlers.pop(Event.BACKWARD, None)

    def remove(self, learner: OptimizerDriver) -> None:
        super().remove(learner)
        del self._progress[learner]
        self._watch_replicas()

    def _lay_out(self, learner: OptimizerDriver) -> None:
        super()._lay_out(learner)
        self._watch_replicas()

    def _watch_replicas(self) -> None:
        if not self.split and self.comm.size > 1:
            self.checks.watch_parameters()

    def before_forward(self, learner: OptimizerDriver) -> None:
        progress = self._progress[learner]
        # The gradients of sharded parameters are out of the loop's reach from here until backward has ended.
        if not (progress.pending or progress.exchanged) or progress.overflowed:
            learner.gradients.clear()
        learner.gradients.collect()

    # -- backward --------------------------------------------------------------------------------------------------

    def _backward(self, call: BackwardCall, loss: LocalLoss | None, run: BackwardFn, share: LoaderShare | None) -> None:
        if loss is None:
            self._run_pass(run, UNWEIGHTED.weights, exchanges=not self.accumulating)
            return
        message = BackwardMessage(
            samples=math.nan if share is None else share.own,
            exchanges=not self.accumulating,
            is_last=share is not None and share.last,
            is_scaled=not (self.at_once and self._whole) and is_scaled(call),
            probe=self.checks.probe(),
            loss=loss.message,
        )
        self._weigh_and_run_pass(self.announce(Event.BACKWARD, message=message), run, loss, call)

    def _run_idle_pass(self, _: int, calls: list[BackwardMessage | None]) -> None:
        self._note_idle_step()
        self._weigh_and_run_pass(calls, lambda factor: None, None, None)

    def _weigh_and_run_pass(
        self, calls: list[BackwardMessage | None], run: BackwardFn, loss: LocalLoss | None, call: BackwardCall | None
    ) -> None:
        self._all_present = None not in calls
        if not self._all_present:
            self._copy_gradients_to_idle(calls)
        probes = []
        exchanges = is_last = scaled = False  # on any worker
        for message in filter(None, calls):
            probes.append(message.probe)
            exchanges = exchanges or message.exchanges
            is_last = is_last or message.is_last
            scaled = scaled or message.is_scaled
        self.checks.note_probes(probes)
        weighing = self._weigh(loss, calls)
        if self._pass_checks.compares_losses:
            has_loader = not any(math.isnan(message.samples) for message in filter(None, calls))
            self._pass_checks.check_same_work(call, has_loader=has_loader)
        run = self._scale_terms(run, weighing, call, loss)
        self.has_mixed_terms = bool(weighing.factors) and weighing.weights.values[self.comm.rank] != 0
        self._run_pass(run, weighing.weights, exchanges=exchanges, is_last=is_last, scaled=scaled)
        if loss is not None and weighing.weights.is_sum and self.exchanges_at_once and self.comm.rank == 0:
            self._rescaling.after_summed_pass(loss.site, self.get_batch_sizes())
        self.checks.after_pass()

    def _weigh(self, loss: LocalLoss | None, calls: list[BackwardMessage | None]) -> LossWeighting:
        """Compute the weights of the workers' losses from what each announced before backward. Collective."""
        losses: list[LossMessage | None] = []
        samples: list[float | None] = []
        for call in calls:
            losses.append(None if call is None else call.loss)
            samples.append(0.0 if call is None else None if math.isnan(call.samples) else call.samples)
        for rank in self.comm.lost_ranks:
            samples[rank] = 0.0
        return self.losses.weigh(loss, losses, samples)

    def _run_pass(
        self, run: BackwardFn, weights: LossWeights, *, exchanges: bool, is_last: bool = False, scaled: bool = False
    ) -> None:
        """Run backward, and exchange the gradients if that is due. A flag is set if any `BackwardMessage` has it."""
        factor = self._compute_loss_factor(weights)
        self.has_summed = weights.is_sum
        exchanges = self.at_once and exchanges
        first = self.learners[0]
        if exchanges and self._overlaps:
            return self._exchange(first, lambda: run(factor))
        if first.sharded is not None:
            with first.gradients.track_reached():
                first.sharded.backward_pass(lambda: run(self._weights.loss_weight))
            reached = [first]
        else:
            reached = self._run_and_find_reached(lambda: run(factor))
        complete = self._accumulate_micro_batch(sum(weights.values), sums=weights.is_sum, last=is_last)
        for learner in reached:
            progress = self._progress[learner]
            progress.pending = True
            progress.overflowed = False
            if exchanges and complete:
                self._exchange(learner)
            else:
                learner.gradients.collect()
            if scaled:
                self._share_overflow(learner)
        return None

    @property
    def _overlaps(self) -> bool:
        """Whether the gradient exchange overlaps with backward. With several optimizers it does not, since it is not
        known in advance whose parameters backward reaches.
        """
        plain = self.comm.overlaps and len(self.learners) == 1 and self.plan.micro_batches == 1 and self._whole
        return plain and self.learners[0].inner.runs > 1 and not self._shares_rows

    @property
    def _shares_rows(self) -> bool:
        """Whether a worker's loss depends on the samples of the others."""
        return self.losses.gathers or bool(self.statistics.calls)

    def _compute_loss_factor(self, weights: LossWeights) -> float:
        """Return the factor that scales this worker's loss in a backward pass, given all workers' loss weights."""
        pending = [learner for learner, progress in self._progress.items() if progress.pending]
        keeps_equal = self.plan.micro_batches > 1 or self.learners[0].sharded is not None
        return self._weights.add_pass(weights, pending, gathers=self._shares_rows, keeps_equal=keeps_equal)

    def _run_and_find_reached(self, backward: Callable[[], None]) -> list[OptimizerDriver]:
        """Run ``backward``; return the drivers of the optimizers whose parameters got gradients on any worker."""
        for learner in self.learners:
            if learner.replica.sliced and learner.paused is PausePoint.UPDATE:  # clipped, and now accumulating further
                partitioned_model.gather_gradients(learner)
                learner.finish(updates=False)
        before = [learner.gradients.stamp() for learner in self.learners] if len(self.learners) > 1 else []
        backward()
        self.statistics.end_backward()
        if not before:
            return self.learners
        changed = self._reduce_any(
            [x.gradients.stamp() != stamp for x, stamp in zip(self.learners, before, strict=True)]
        )
        return [learner for learner, is_reached in zip(self.learners, changed, strict=True) if is_reached]

    def _copy_gradients_to_idle(self, calls: list[BackwardMessage | None]) -> None:
        """Copy an active worker's gradients to workers that skip this backward pass and its ``zero_grad``."""
        if self.losses.gathers:
            raise OutOfStep(
                f"At step {self.comm.step}, worker {calls.index(None)} leaves out a backward pass of the others. With "
                "mh.gather all workers have to make the same passes: decide with `if worker.any(…):`."
            )
        self._attendance.count_pass(calls)
        for learner, progress in self._progress.items():
            progress.uneven = True
            if progress.overflowed or not progress.pending:
                update_sync.broadcast_gradients(learner, self._attendance.choose_leader(calls))

    def _share_overflow(self, learner: OptimizerDriver) -> None:
        """Spread a non-finite scaled gradient from any worker to all, so that all scalers skip the step."""
        vectors = learner.gradients.vectors
        if self._reduce_any([not all(map(is_finite, vectors))])[0]:
            self._progress[learner].overflowed = True
            for vector in vectors:
                vector.fill_(math.inf)

    def _exchange(self, learner: OptimizerDriver, backward: Callable[[], None] | None = None) -> None:
        progress, weight = self._progress[learner], self._weights.own
        learner.finish(updates=False)
        learner.gradients.is_zero = backward is not None and all(p.grad is None for p in learner.gradients.parameters)
        learner.gradients.collect()
        if not self.at_once:  # error feedback gives a gradient to parameters that have none
            progress.used = learner.gradients.used()
        learner.exchange(weight, int(weight > 0), None, backward)
        progress.pending = False
        progress.exchanged = True
        self.trained = True

    def _find_used(self, learner: OptimizerDriver) -> list[bool]:
        """Return for each parameter whether this worker's loop has a gradient for it."""
        progress = self._progress[learner]
        used = learner.gradients.used()
        if progress.used is None or not progress.exchanged or progress.pending or progress.uneven:
            return used
        return [before and now for before, now in zip(progress.used, used, strict=True)]

    def _reduce_any(self, flags: Sequence[bool]) -> list[bool]:
        with self.comm.count_as("control"):
            result: list[bool] = all_gather_rows(torch.tensor(flags, dtype=torch.int64), self.comm).any(0).tolist()
        return result

    def reduce_loss(self, loss: Any) -> Any:
        if not self._all_present:  # a worker without a pass would not come
            return loss
        part = float(loss.detach() if isinstance(loss, Tensor) else loss)
        weight = self._weights.loss_weight
        total = torch.tensor([part * weight if weight else 0.0], dtype=torch.float64)
        with self.comm.count_as("control"):
            self.replicas.all_reduce(total).wait()
        return total[0].to(loss.detach()) if isinstance(loss, Tensor) else total.item()

    # -- clipping --------------------------------------------------------------------------------------------------

    def prepare_clipping(self, gradients: Sequence[Tensor], norm: NormFn = get_total_norm) -> Sequence[Tensor]:
        start = time.perf_counter()
        owned = [learner.gradients.owns(gradients) for learner in self.learners]
        # Gradients of parameters that no optimizer has are not exchanged, so each worker clips by another norm.
        ours = owned[0] if len(owned) == 1 else list(map(any, zip(*owned, strict=True)))
        self._clipped_apart |= self._whole and any(ours) and not all(ours)
        for index, (learner, progress) in enumerate(self._progress.items()):
            if not any(owned[index]) or self._window or progress.overflowed:
                continue
            if not self._whole or self._is_incomplete(learner):
                own = learner.gradients.views_by_gradient()
                self._clip(index, self.announce(Event.CLIP, index, ClipMessage(self.local.has_losses)))
                gradients = [own.get(id(gradient), gradient) for gradient in gradients]
                if not self._whole:
                    gradients = partitioned_model.gather_shard_norms(learner, gradients, norm)
        self.times.exchange_s += time.perf_counter() - start
        return gradients

    def _is_incomplete(self, learner: OptimizerDriver) -> bool:
        """Return whether the gradients may differ between workers, after a pass or an assignment by the loop."""
        progress, gradients = self._progress[learner], learner.gradients
        if progress.pending or (self.local.has_losses and (self.at_once or not progress.exchanged)):
            return True
        return not progress.exchanged and gradients.are_assigned()

    def complete_gradients(self, learner: OptimizerDriver) -> None:
        index = self.learners.index(learner)
        if self._is_incomplete(learner) and not self._window:
            self._clip(index, self.announce(Event.CLIP, index, ClipMessage(self.local.has_losses)))

    def _clip(self, index: int, calls: list[ClipMessage | None]) -> None:
        learner, is_present = self.learners[index], calls[self.comm.rank] is not None
        self._progress[learner].uneven |= None in calls
        local = self.local.take() if is_present else None
        self._complete(learner, local, has_local=any(call.has_local for call in calls if call is not None))

    def _complete(self, learner: OptimizerDriver, local: Sequence[LocalLoss] | None, *, has_local: bool) -> None:
        """Exchange the gradients if that is still due. ``local`` has the losses that this worker differentiated alone,
        or is None if its own loop did not make the call.
        """
        progress = self._progress[learner]
        if not (progress.pending or progress.exchanged):  # the loop has set the gradients itself
            self._weigh_assigned(learner, local)
        elif not (progress.pending or (has_local and self.at_once)):  # it may have added gradients of its own
            return
        self._exchange(learner)

    def _weigh_assigned(self, learner: OptimizerDriver, local: Sequence[LocalLoss] | None) -> None:
        share = None if local is None else self.loaders.train_on_current()
        loss = None if local is None else self.local.summarize(local)
        message = None
        if loss is not None:
            samples = math.nan if share is None else share.own
            message = BackwardMessage(
                samples, exchanges=True, is_last=False, is_scaled=False, probe=0, loss=loss.message
            )
        weighing = self._weigh(loss, self._announcements.gather_messages(BackwardMessage, message))
        if loss is not None and any(factor for _, factor in weighing.factors):
            self.losses.report(
                loss.site.line, WeightDoubt("has terms that count differently, but is not given to backward")
            )
        if (factor := self._compute_loss_factor(weighing.weights)) != 1:
            learner.gradients.scale(factor)

    # -- the update ------------------------------------------------------------------------------------------------

    def _begin_update(self, learner: OptimizerDriver, local: Sequence[LocalLoss]) -> bool:
        learner.gradients.collect()
        self._rescaling.before_update()
        all_options = self._progress[learner].options_differ or is_check_step(learner.steps + 1)
        options = update_sync.hash_options(learner.optimizer, all_options=all_options)
        message = StepMessage(
            uses_all=all(self._find_used(learner)),
            options_checksum=options,
            clipped_apart=self._clipped_apart,
            has_local=bool(local),
        )
        return self._open_update(learner, self.announce(Event.STEP, self.learners.index(learner), message), local)

    def count_foreign_update(self, learner: OptimizerDriver) -> None:
        if self._progress[learner].exchanged:  # a second optimizer for other parameters of the learner finds it done
            self.announce(Event.FOREIGN_STEP, self.learners.index(learner))
            self.losses.end_step(self._passes)
            self.local.take()
            self._passes = 0
            self._end_update(learner)

    def _run_idle_step(self, index: int, calls: list[StepMessage | None]) -> None:
        learner = self.learners[index]
        learner.gradients.collect()
        if self._open_update(learner, calls, None):
            was_in_step, self.in_step = self.in_step, True  # an inner optimizer's step belongs to this one
            try:
                learner.plain_step()
            finally:
                self.in_step = was_in_step
        self._end_update(learner)

    def _open_update(
        self, learner: OptimizerDriver, calls: list[StepMessage | None], local: Sequence[LocalLoss] | None
    ) -> bool:
        progress = self._progress[learner]
        checksums = set()
        uses_all = clipped_apart = has_local = False  # on any worker
        for message in filter(None, calls):
            checksums.add(message.options_checksum)
            uses_all = uses_all or message.uses_all
            clipped_apart = clipped_apart or message.clipped_apart
            has_local = has_local or message.has_local
        self._complete(learner, local, has_local=has_local)
        uneven = progress.uneven or None in calls or clipped_apart
        if uneven:
            update_sync.broadcast_gradients(learner, self._attendance.choose_leader(calls))
        all_used = not uneven and uses_all
        learner.keep_only(
            [True] * len(learner.gradients.views) if all_used else self._reduce_any(self._find_used(learner))
        )
        progress.options_differ = len(checksums) > 1
        if progress.options_differ or uneven:
            leader = self._attendance.choose_leader(calls)
            progress.options = contextlib.ExitStack()
            changed = progress.options.enter_context(update_sync.use_leader_options(leader, learner))
            if progress.options_differ:
                self.warn_main("options", update_sync.describe_options(changed, leader, self.comm))
            self._attendance.count_step(calls)
        if not self._whole:
            learner.collect_parameters()
        return learner.paused is PausePoint.UPDATE and not learner.replica.sliced

    def _end_update(self, learner: OptimizerDriver) -> None:
        progress = self._progress[learner]
        learner.finish(updates=True)
        if progress.options is not None:
            progress.options.close()
            progress.options = None
        progress.exchanged = progress.uneven = False
        if progress.buffers is not None:
            progress.buffers.synchronize(math.ceil(self._weights.own))
        self._count_step(learner)
        self.checks.after_update(learner)
        if progress.buffers is not None:
            progress.buffers.begin()

    def _synchronize_parameters(self) -> None:
        self.checks.compare()

    def _before_epoch(self, calls: list[EpochStartMessage | None]) -> None:
        self.checks.note_probes([call.probe for call in calls if call is not None])
        if self.checks.before_epoch():
            for progress in self._progress.values():
                if progress.buffers is not None:
                    progress.buffers.begin()  # what the loop has changed is no running state


# -- gradient weights --------------------------------------------------------------------------------------------------
# Tracks how the gradients that workers hold combine to the whole batch's gradient.
#
# Until gradients are exchanged, the whole gradient is a weighted mean of what the workers hold:
#
#     G = Σ_p a_p G_p,   Σ_p a_p = 1;      a backward pass adds  (c_p / a_p) ∇L_p  to G_p
#
# c_p is the weight of worker p's loss (`losses`), and a_p is its c_p in the first pass, so the factor is usually 1.
# After an exchange all G_p equal G, and further passes may follow.


class GradientWeights:
    """The weight of each worker's local gradient in the weighted mean that gives the whole batch's gradient. ``copies``
    ranks form one replica, and have the same loss. The ``lost`` ranks have no weight.
    """

    def __init__(self, rank: int, size: int, *, copies: int, lost: Sequence[int] = ()) -> None:
        #: This worker's a_p, up to a factor that is the same on all workers.
        self.own = 1.0
        #: This worker's c_p in the last pass.
        self.loss_weight = 1.0
        self._rank = rank
        self._copies = copies
        self._lost = lost
        self._equal = [1.0] * size
        self._values = self._equal

    def add_pass(
        self, weights: LossWeights, pending: Sequence[OptimizerDriver], *, gathers: bool, keeps_equal: bool
    ) -> float:
        """Choose the workers' gradient weights a_p for a backward pass with the loss weights c_p in ``weights``. Return
        the factor c_p / a_p by which this worker scales its loss.

        - ``pending``: the learners with gradients that are not exchanged yet; these are rescaled if the a_p change.
        - ``gathers``: the script uses `mh.gather`, so a worker's rows get gradients from the others' losses even if its
          own counts nothing.
        - ``keeps_equal``: the exchange takes no weights.
        """
        equal = self._equal
        if self._lost:
            equal = self._drop_lost(equal)
            weights = weights._replace(values=self._drop_lost(weights.values))
            self._values = left if any(left := self._drop_lost(self._values)) else equal
        if keeps_equal:
            self._values = equal
        elif not pending:
            self._values = equal if gathers or weights.is_sum or not any(weights.values) else weights.values
        elif gathers or any(new and not old for new, old in zip(weights.values, self._values, strict=True)):
            for learner in pending if self._values != equal else ():
                learner.gradients.scale(self.own * sum(equal) / sum(self._values))
            self._values = equal
        self.own = self._values[self._rank]
        self.loss_weight = weights.of(self._rank, self._copies)
        return self.loss_weight and self.loss_weight / (self.own * self._copies / sum(self._values))

    def _drop_lost(self, values: list[float]) -> list[float]:
        return [0.0 if rank in self._lost else value for rank, value in enumerate(values)]
