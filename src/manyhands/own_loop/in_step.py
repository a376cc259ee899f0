"""Coordinates workers that join their gradients in every step, so that they learn what one process would.

Until gradients are exchanged, the whole gradient is a weighted mean of what the workers hold:

    G = Σ_p a_p G_p,   Σ_p a_p = 1;      a backward pass adds  (c_p / a_p) ∇L_p  to G_p

c_p is the weight of worker p's loss (`loss_weight`), and a_p is its c_p in the first pass, so the factor is usually 1.
After an exchange all G_p equal G, and further passes may follow.

A plain mean is exchanged at the end of every backward pass, so the loop sees the whole gradient. Compressed, robust and
sliced exchanges cannot be repeated; they wait until the loop clips by the norm or steps.
"""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.consistency.agreement import rows_of_all, values_of_all
from manyhands.consistency.running_state import RunningState, running_state
from manyhands.contract import is_finite
from manyhands.own_loop import loss_weight, same_update, split_model
from manyhands.own_loop.coordinator import Calls, Coordinator, Update
from manyhands.own_loop.learner import Learner
from manyhands.own_loop.loader import Share
from manyhands.own_loop.loss_weight import MIXED, SUM, UNKNOWN, Terms
from manyhands.own_loop.replica import Pause
from manyhands.own_loop.roll_call import Event
from manyhands.own_loop.torch_hooks import Backward
from manyhands.plan import Decided


class Pass(NamedTuple):
    """What a worker tells the others of its backward pass."""

    counted: float  # see `Terms.counted`
    samples: float  # or `UNKNOWN`
    exchanges: float  # it is outside `LoopWorker.accumulate`
    last: float  # of its loader's batches
    scaled: float


def weights_of(passes: Sequence[Pass | None]) -> tuple[list[float], bool]:
    """The weight of each worker's loss, and whether losses are sums; None stands for a worker without a pass.

    >>> weights_of([Pass(7, 2, 1, 0, 0), Pass(3, 2, 1, 0, 0), Pass(5, 0, 1, 0, 0), None])
    ([7, 3, 0.0, 0.0], False)
    """
    real = [p if p is not None and p.samples else None for p in passes]
    if all(p is None or p.counted >= 0 for p in real):
        return [0.0 if p is None else p.counted for p in real], False
    sums = all(p is None or p.counted == SUM for p in real)
    equal = sums or any(p is not None and p.samples == UNKNOWN for p in real)
    return [0.0 if p is None else 1.0 if equal else p.samples for p in real], sums


@dataclass
class _Progress:
    """How far a learner's current step has come; the same on all workers."""

    buffers: RunningState | None
    pending: bool = False  # workers hold different gradients
    exchanged: bool = False
    overflowed: bool = False  # a scaled gradient is not finite
    uneven: bool = False  # some worker has missed a call, so it may not have clipped as the others have


class InStep(Coordinator):
    """The coordinator for strategies that join gradients."""

    def __init__(self, plan: Decided, comm: Communicator, reduction: str) -> None:
        super().__init__(plan, comm, reduction)
        strategy = plan.strategy
        self._whole = comm.size == 1 or (not self.split and strategy.parameters == "own")
        #: Whether gradients are exchanged at the end of backward.
        self.at_once = strategy.averages_gradients and strategy.compressed_by == "none" and strategy.parameters == "own"
        self._progress: dict[Learner, _Progress] = {}
        self._weights = [1.0] * comm.size  # a_p, up to a common factor
        self._share = 1.0  # this worker's c_p in the last pass
        self._missed = [0] * comm.size  # backward passes of each worker, since the last step
        self._own_steps = [0] * comm.size  # of the uneven steps, those that each worker has called itself
        self._clipped_apart = False  # the loop clips by a norm that differs between workers
        if self._whole:
            self.stand_ins |= {Event.BACKWARD: self._idle_pass, Event.CLIP: self._clip, Event.STEP: self._idle_step}

    def add(self, learner: Learner) -> None:
        super().add(learner)
        buffers = running_state(lambda: learner.inner.places, self.replicas, self.plan.buffers)
        self._progress[learner] = _Progress(buffers)
        if buffers is not None:
            buffers.begin()
        if isinstance(learner.optimizer, torch.optim.LBFGS):  # it cannot step without the loop's closure
            self.stand_ins.pop(Event.BACKWARD, None)

    def before_forward(self, learner: Learner) -> None:
        progress = self._progress[learner]
        # The gradients of sharded parameters are out of the loop's reach from here until backward has ended.
        if not (progress.pending or progress.exchanged) or progress.overflowed:
            learner.gradients.clear()
        learner.gradients.collect()

    # -- backward --------------------------------------------------------------------------------------------------

    def _backward(self, loss: Tensor | None, run: Backward, share: Share | None) -> None:
        samples, last = (UNKNOWN, False) if share is None else (share.own, share.last)
        scaled = not (self.at_once and self._whole) and loss is not None and loss_weight.is_scaled(loss)
        terms = self._terms(loss, share)
        self._pass(
            self.meet(Event.BACKWARD, 0, terms.counted, samples, not self.accumulating, last, scaled), run, terms
        )

    def _idle_pass(self, _: int, calls: Calls) -> None:
        self._note_idle_step()
        self._pass(calls, lambda factor: None, Terms([UNKNOWN]))

    def _pass(self, calls: Calls, run: Backward, terms: Terms) -> None:
        passes = [None if call is None else Pass(*call[:5]) for call in calls]
        present = [p for p in passes if p is not None]
        if len(present) < len(passes):
            self._level_gradients(calls)
        weights, sums = weights_of(passes)
        factor = self._factor(weights, sums=sums)
        if any(p.counted == MIXED for p in present):
            run = terms.scaled(self._term_factors(passes, terms))(run)
        exchanges = self.at_once and any(p.exchanges for p in present)
        first = self.learners[0]
        if exchanges and self._overlaps:
            return self._exchange(first, lambda: run(factor))
        if first.sharded is not None:
            with first.gradients.watching():
                first.sharded.backward_pass(lambda: run(self._share))
            reached = [first]
        else:
            reached = self._reached_by(lambda: run(factor))
        complete = self._ends_window(sum(weights), sums=sums, last=any(p.last for p in present))
        for learner in reached:
            progress = self._progress[learner]
            progress.pending, progress.overflowed = True, False
            learner.gradients.collect()
            if exchanges and complete:
                self._exchange(learner)
            if any(p.scaled for p in present):
                self._share_overflow(learner)
        return None

    @property
    def _overlaps(self) -> bool:
        """Whether gradients are sent while backward runs; with several optimizers nobody knows whose it will reach."""
        plain = self.comm.overlaps and len(self.learners) == 1 and self.plan.micro_batches == 1 and self._whole
        return plain and self.learners[0].inner.runs > 1

    def _factor(self, weights: list[float], *, sums: bool) -> float:
        """Choose the a_p of the file's head, and return this worker's c_p / a_p."""
        rank, total = self.comm.rank, sum(weights)
        self._share = self._own_part(weights, sums)
        pending = [learner for learner, progress in self._progress.items() if progress.pending]
        if self.plan.micro_batches > 1 or self.learners[0].sharded is not None:
            self._weights = [1.0] * len(weights)
        elif not pending:
            self._weights = weights if total and not sums else [1.0] * len(weights)
        elif any(new and not old for new, old in zip(weights, self._weights, strict=True)):
            for learner in pending:
                learner.gradients.scale(self._weights[rank] * len(weights) / sum(self._weights))
            self._weights = [1.0] * len(weights)
        return self._share and self._share / self._own_part(self._weights)

    def _term_factors(self, passes: Sequence[Pass | None], terms: Terms) -> list[float]:
        """For each term of this worker's loss, its own c_p over that of the loss; none if workers have other terms."""
        with self.comm.counting("control"):
            pairs = list(zip(passes, values_of_all(terms.counts, self.comm), strict=True))
        if not self._share or any(p is not None and len(counts) != len(terms.counts) for p, counts in pairs):
            return []
        of_terms = ([p and p._replace(counted=counts[k]) for p, counts in pairs] for k in range(len(terms.counts)))
        return [self._own_part(*weights_of(of_term)) / self._share for of_term in of_terms]

    def _own_part(self, weights: Sequence[float], sums: bool = False) -> float:
        """This worker's c_p; ranks of one replica report the same loss."""
        own, copies = weights[self.comm.rank], self.comm.size // self.replicas.size
        return own if sums else own * copies / (sum(weights) or 1.0)

    def _reached_by(self, backward: Callable[[], None]) -> list[Learner]:
        """Run ``backward``; return the learners whose parameters it has reached on any worker."""
        for learner in self.learners:
            if learner.replica.sliced and learner.paused is Pause.UPDATE:  # clipped, and now accumulating further
                split_model.gather_gradients(learner)
                learner.finish(updates=False)
        if len(self.learners) == 1:
            backward()
            return self.learners
        before = [learner.gradients.stamp() for learner in self.learners]
        backward()
        changed = self._on_any([x.gradients.stamp() != stamp for x, stamp in zip(self.learners, before, strict=True)])
        return [learner for learner, is_reached in zip(self.learners, changed, strict=True) if is_reached]

    def _level_gradients(self, calls: Calls) -> None:
        """Some workers miss this pass, and so the ``zero_grad`` before it: give them another worker's gradients."""
        self._missed = [missed + (call is None) for missed, call in zip(self._missed, calls, strict=True)]
        for learner, progress in self._progress.items():
            progress.uneven = True
            if progress.overflowed or not progress.pending:
                same_update.copy_gradients(learner, self._leader(calls))

    def _share_overflow(self, learner: Learner) -> None:
        """If a scaled gradient is not finite on one worker, make it so on all, so that all scalers skip the step."""
        vectors = learner.gradients.vectors
        if self._on_any([not all(map(is_finite, vectors))])[0]:
            self._progress[learner].overflowed = True
            for vector in vectors:
                vector.fill_(math.inf)

    def _exchange(self, learner: Learner, backward: Callable[[], None] | None = None) -> None:
        progress, weight = self._progress[learner], self._weights[self.comm.rank]
        learner.finish(updates=False)
        learner.gradients.collect()
        learner.exchange(weight, int(weight > 0), None, backward)
        progress.pending, progress.exchanged = False, True

    def _on_any(self, flags: Sequence[bool]) -> list[bool]:
        with self.comm.counting("control"):
            result: list[bool] = rows_of_all(torch.tensor(flags, dtype=torch.int64), self.comm).any(0).tolist()
        return result

    def whole_loss(self, loss: Any) -> Any:
        part = float(loss.detach() if isinstance(loss, Tensor) else loss)
        total = torch.tensor([part * self._share if self._share else 0.0], dtype=torch.float64)
        with self.comm.counting("control"):
            self.replicas.all_reduce(total).wait()
        return total[0].to(loss.detach()) if isinstance(loss, Tensor) else total.item()

    # -- clipping --------------------------------------------------------------------------------------------------

    def norm_of(self, gradients: Sequence[Tensor], order: float) -> Sequence[Tensor]:
        began = time.perf_counter()
        # Gradients of parameters that no optimizer has are not exchanged, so each worker clips by another norm.
        ours = [any(id(gradient) in x.gradients.index for x in self.learners) for gradient in gradients]
        self._clipped_apart |= self._whole and any(ours) and not all(ours)
        for index, (learner, progress) in enumerate(self._progress.items()):
            ready = self._whole and not progress.pending
            if ready or self._window or progress.overflowed:
                continue
            if any(id(gradient) in learner.gradients.index for gradient in gradients):
                self._clip(index, self.meet(Event.CLIP, index))
                if not self._whole:
                    gradients = split_model.with_global_norm(learner, gradients, order)
        self.times.exchange_s += time.perf_counter() - began
        return gradients

    def _clip(self, index: int, calls: Calls) -> None:
        learner = self.learners[index]
        self._progress[learner].uneven |= None in calls
        if self._progress[learner].pending:
            self._exchange(learner)

    # -- the update ------------------------------------------------------------------------------------------------

    def _step(self, learner: Learner, update: Update) -> None:
        learner.gradients.collect()
        index, options = self.learners.index(learner), same_update.checksum(learner.optimizer)
        calls = self.meet(Event.STEP, index, all(learner.gradients.used()), options, self._clipped_apart)
        self._update(learner, calls, update)

    def _idle_step(self, index: int, calls: Calls) -> None:
        learner = self.learners[index]
        learner.gradients.collect()
        self._update(learner, calls, learner.plain_step)

    def _update(self, learner: Learner, calls: Calls, update: Callable[[], object]) -> None:
        progress, present = self._progress[learner], [call for call in calls if call is not None]
        if not (progress.pending or progress.exchanged):  # the loop has set the gradients itself
            self._weigh_by_samples(present=calls[self.comm.rank] is not None)
        if progress.pending or not progress.exchanged:
            self._exchange(learner)
        uneven = progress.uneven or len(present) < len(calls) or any(call[2] for call in present)
        if uneven:
            same_update.copy_gradients(learner, self._leader(calls))
        all_used = not uneven and any(call[0] for call in present)
        learner.keep_only([True] * len(learner.gradients.views) if all_used else self._on_any(learner.gradients.used()))
        apply = functools.partial(self._apply, learner, update)
        differ = any(call[1] != present[0][1] for call in present)
        if differ and self.comm.rank == 0:
            self.warn_once("options", same_update.OPTIONS_DIFFER.format(self.comm.step, self._leader(calls)))
        if differ or uneven:
            with same_update.options_of(self._leader(calls), learner):
                apply()
            self._own_steps = [n + (call is not None) for n, call in zip(self._own_steps, calls, strict=True)]
            self._missed = [0] * len(calls)
        else:
            apply()
        progress.exchanged = progress.uneven = False
        if progress.buffers is not None:
            progress.buffers.join(math.ceil(self._weights[self.comm.rank]))
            progress.buffers.begin()
        self._count_step(learner)

    def _apply(self, learner: Learner, update: Callable[[], object]) -> None:
        if not self._whole:
            learner.collect_parameters()
        if learner.paused is Pause.UPDATE and not learner.replica.sliced:
            update()
        learner.finish(updates=True)

    def _weigh_by_samples(self, *, present: bool) -> None:
        share = self.loaders.train_on_current() if present else None
        rows = self._roll_call([float(present) if share is None else share.own])
        self._factor([row[0] for row in rows], sums=False)

    def _leader(self, calls: Calls) -> int:
        """Among the workers that have made a call, the one whose loop has left out least."""
        ranks = [rank for rank, call in enumerate(calls) if call is not None]
        return min(ranks, key=lambda rank: (self._missed[rank], -self._own_steps[rank]))

    def _agree_on_parameters(self) -> None:
        for learner in () if self.split else self.learners:
            if same_update.mend_parameters(learner) and self.comm.rank == 0:
                self.warn_once("parameters", same_update.PARAMETERS_DIFFER.format(self.comm.step))
