"""What workers do together when the user's loop calls backward or a step, ends an epoch, or asks them to meet.

Every meeting begins with a roll call. A worker that waits for one thing takes part in what others still have to do,
without samples of its own. So workers may have different numbers of batches, and worker 0 may evaluate alone.
"""

from __future__ import annotations

import contextlib
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor, nn

from manyhands.communication.communicator import Communicator
from manyhands.consistency import buffers as buffer_policy
from manyhands.consistency.agreement import values_of_all
from manyhands.contract import buffers_of
from manyhands.errors import BadInput, OutOfStep
from manyhands.own_loop import loss_weight, same_update
from manyhands.own_loop.learner import Learner
from manyhands.own_loop.loader import Loaders, Passes, Share, is_divided
from manyhands.own_loop.loss_weight import SUM, UNKNOWN, Terms
from manyhands.own_loop.roll_call import Event, RollCall, who_does_what
from manyhands.own_loop.step_times import StepTimes
from manyhands.own_loop.torch_hooks import Backward
from manyhands.plan import Decided
from manyhands.plan.cuts import cut_of
from manyhands.training.gather import from_first
from manyhands.training.run import replicas

log = logging.getLogger(__name__)

#: For each worker the arguments of its call; None for a worker that only takes part.
Calls = list[list[float] | None]
#: Calls the optimizer's own step.
Update = Callable[[], None]


class Coordinator(ABC):
    """One worker's side of everything collective in a loop. Creating it is collective."""

    def __init__(self, plan: Decided, comm: Communicator, reduction: str) -> None:
        self.plan, self.comm, self.replicas = plan, comm, replicas(comm)
        self.models: list[nn.Module] = []
        self.learners: list[Learner] = []
        self.times = StepTimes()
        self.loaders = Loaders(self, self.times)
        #: Whether each worker has only a part of the model.
        self.split = cut_of(plan).divides
        #: Whether the loop is inside `LoopWorker.accumulate`.
        self.accumulating = False
        #: Whether the loop is inside `LoopWorker.first`.
        self.alone = False
        #: Whether there were steps since workers last agreed.
        self.trained = False
        #: The samples of all workers in the first update, if prepared loaders have given them.
        self.global_batch: int | None = None
        #: How this worker takes part in an event that only others have called.
        self.stand_ins: dict[Event, Callable[[int, Calls], object]] = {
            Event.AGREE: lambda *_: self.agree_now(),
            Event.SHUFFLE: lambda index, _: self._shuffle(index),
            Event.ORDER: self._reorder,
        }
        #: Closed when the first optimizer is prepared.
        self.until_prepared = contextlib.ExitStack()
        self._channels = contextlib.ExitStack()
        self._roll_call = RollCall(comm, self._channels.enter_context(comm.short_rows()))
        self._reduction = reduction
        self._window: list[float] = []  # the weights of the micro-batches so far
        self._passes = 0  # backward passes since the loop last called a step
        self._warned: set[str] = set()
        self._waits_in, self._missed_an_epoch = Event.END, False

    # -- the loop's calls ------------------------------------------------------------------------------------------

    def add(self, learner: Learner) -> None:
        """Add an optimizer. Collective."""
        self.learners.append(learner)

    def before_forward(self, learner: Learner) -> None:
        """A training forward pass is about to use the learner's parameters."""
        return

    def backward(self, loss: Tensor | None, run: Backward) -> None:
        """The loop has called backward."""
        if not self.learners:
            self.loaders.train_on_current()  # so that the end of the epoch finds an optimizer that is not prepared
            return run(1.0)
        began = time.perf_counter()
        self._passes += 1
        if self._passes > 1 and self.plan.micro_batches > 1 and not (loss is not None and loss_weight.is_scaled(loss)):
            raise BadInput(
                f"micro_batches={self.plan.micro_batches} with two backward passes before optimizer.step(): it "
                "accumulates for a loop that steps after every batch. Leave it out; a loop that accumulates by itself "
                "works as it is, and is faster with `with worker.accumulate():`."
            )
        for learner in self.learners:
            if learner.has_thawed:
                self.lay_out(learner)

        def timed(factor: float) -> None:
            started = time.perf_counter()
            run(factor)
            self.times.exchange_s -= time.perf_counter() - started

        self._backward(loss, timed, self.loaders.train_on_current())
        self.times.exchange_s += time.perf_counter() - began
        return None

    def norm_of(self, gradients: Sequence[Tensor], order: float) -> Sequence[Tensor]:
        """The loop clips ``gradients``; return tensors whose norm is the one to clip by."""
        return gradients

    def step(self, learner: Learner, update: Update) -> None:
        """The loop has called the optimizer's step."""
        self._passes = 0
        if self._window:
            return
        began, times = time.perf_counter(), self.times
        update_before_s, slices_before_s = times.update_s, learner.inner.update_s

        def timed() -> None:
            started = time.perf_counter()
            update()
            times.update_s += time.perf_counter() - started

        self._step(learner, timed)
        times.update_s += learner.inner.update_s - slices_before_s
        times.exchange_s += time.perf_counter() - began - (times.update_s - update_before_s)
        if learner is self.learners[0]:
            times.end_step()

    def whole_loss(self, loss: Any) -> Any:
        """The loss that belongs to the gradients of the last backward pass, given this worker's. May be collective."""
        return loss

    @abstractmethod
    def _backward(self, loss: Tensor | None, run: Backward, share: Share | None) -> None: ...

    @abstractmethod
    def _step(self, learner: Learner, update: Update) -> None: ...

    def _terms(self, loss: Tensor | None, share: Share | None) -> Terms:
        """The terms of ``loss``; the user's ``reduction`` goes first. A guess about them is logged."""
        if self._reduction != "auto" or loss is None:
            return Terms([SUM if self._reduction == "sum" else UNKNOWN])
        terms, guess = loss_weight.terms_of(loss), ""
        if SUM in terms.counts:
            guess = "has a sum over samples, so the workers' gradients of that are added"
        elif UNKNOWN in terms.counts:
            guess = "is no plain mean or sum, and is taken for a mean over samples"
        elif share is not None and share.total in terms.divisors and self.global_batch is None:
            guess = f"is a sum divided by {share.total}, and is taken for a mean over this worker's samples"
        if guess and self.comm.rank == 0 and self.replicas.size > 1:
            self.warn_once("loss", f"the loss {guess}; mh.join(reduction='mean' or 'sum') decides that instead")
        return terms

    def _ends_window(self, weight: float, *, sums: bool, last: bool) -> bool:
        """Add a micro-batch's gradients to those before it; return whether the next step applies them."""
        if self.plan.micro_batches == 1:
            return True
        gradients = self.learners[0].gradients
        self._window.append(1.0 if sums else weight)
        gradients.collect()
        gradients.hold(self._window[-1])
        if len(self._window) < self.plan.micro_batches and not last:
            return False
        gradients.release(1.0 if sums else sum(self._window))
        self._window.clear()
        return True

    def _count_step(self, learner: Learner) -> None:
        learner.steps += 1
        self.trained, self.comm.step = True, self.learners[0].steps
        if self.global_batch is None and self.loaders.samples:
            workers, own_batches = self.replicas.size, any(is_divided(p.loader) for p in self.loaders if p.trained)
            self.global_batch = self.loaders.samples * (workers if own_batches else 1)
            if self.comm.rank == 0 and self.comm.size * self.plan.micro_batches > 1:
                among = f"{self.comm.size} worker{'s' * (self.comm.size > 1)}"
                log.warning("%s on %s; a step has %d samples in all", self.plan.strategy.name, among, self.global_batch)

    # -- meetings --------------------------------------------------------------------------------------------------

    def meet(self, event: Event, index: int = 0, *arguments: float) -> Calls:
        """Return when all workers are ready for ``event``; until then take part in what they do."""
        if self.alone:
            raise BadInput(
                f"The script {event!s} inside `with worker.first():`, where workers take turns and cannot meet. Move "
                "that call behind the block."
            )
        self._waits_in, self._missed_an_epoch = event, False
        own = [event, index]
        while True:
            self._before_roll_call()
            rows = self._roll_call([*own, *arguments])
            first = min(rows)[:2]
            calls = [row[2:] if row[:2] == first else None for row in rows]
            if None not in calls:
                return calls
            going_first = Event(int(first[0]))
            if going_first not in self.stand_ins:
                raise self._out_of_step(rows)
            if first == own:
                return calls
            self._missed_an_epoch |= going_first is Event.SHUFFLE
            self.stand_ins[going_first](int(first[1]), calls)

    def _before_roll_call(self) -> None:
        return

    def _out_of_step(self, rows: list[list[float]]) -> OutOfStep:
        rule = "All workers have to make these calls, equally often and in the same order"
        if min(rows)[0] <= Event.FORWARD:
            rule = "Each worker holds a part of the model or its update, so all have to make the same calls"
        return OutOfStep(
            f"At step {self.comm.step}, {who_does_what(rows)}. {rule}. Move the call out of `if worker.main:`, and "
            "decide together with `if worker.any(…):`."
        )

    def _note_idle_step(self) -> None:
        """This worker is about to take part in others' training without samples."""
        where = f"worker {self.comm.rank} {self._waits_in!s} at step {self.comm.step}"
        if self._missed_an_epoch and self._waits_in > Event.SHUFFLE:
            raise OutOfStep(
                f"{where.capitalize()}, but the others train another epoch. All workers have to make that call, and to "
                "stop together: move it out of `if worker.main:`, and leave a loop by `if worker.any(…): break`."
            )
        self.warn_once("idle", f"{where} while others still train; they go on without samples from it")

    def warn_once(self, kind: str, message: str) -> None:
        """Log a warning, unless one of its kind was logged before."""
        if kind not in self._warned:
            self._warned.add(kind)
            log.warning("%s", message)

    def agree(self) -> None:
        """Give every worker's models the parameters and buffers that all agree on."""
        self.meet(Event.AGREE)
        self.agree_now()

    def agree_now(self) -> None:
        """`agree` for workers that have just met."""
        with self.comm.counting("consensus"):
            self.loaders.check_same_order(values_of_all(self.loaders.orders(), self.comm))
            same_update.check_unprepared(self.models, self.learners, self.replicas)
        if not self.trained:
            return
        self._agree_on_parameters()
        self.trained = False
        for model in self.models if self.replicas.size > 1 and self.plan.buffers != "local" else ():
            places = buffers_of(model)
            agreed = buffer_policy.agree(places, self.replicas, self.plan.buffers)  # type: ignore[arg-type]
            for place, value in zip([b for b in places if b.tensor is not None], agreed, strict=True):
                place.put(value)

    @abstractmethod
    def _agree_on_parameters(self) -> None: ...

    def shuffle(self, index: int) -> None:
        """Agree on the order of the next pass over loader ``index``."""
        self.meet(Event.SHUFFLE, index)
        self._shuffle(index)

    def _shuffle(self, index: int) -> None:
        self.loaders[index].next_epoch()
        self.agree_on_order(self.loaders[index])

    def reorder(self, index: int) -> bool:
        """Get the order of a pass that other workers may not begin; return False if they cannot be asked."""
        if self.comm.size == 1:
            self.agree_on_order(self.loaders[index])
        elif self.alone or (self.learners and not self.plan.strategy.joins_gradients):
            return False
        else:
            self._reorder(index, self.meet(Event.ORDER, index))
        return True

    def _reorder(self, index: int, calls: Calls) -> None:
        """Renew the order, unless an absent worker has begun a pass with it that the callers may be about to join."""
        passes = self.loaders[index]
        is_ahead = calls[self.comm.rank] is None and passes.order.in_use
        with self.comm.counting("control"):
            keeps_order = None in calls and any(values_of_all(is_ahead, self.comm))
        if not keeps_order:
            self.agree_on_order(passes)

    def agree_on_order(self, passes: Passes) -> None:
        """Let the next pass draw from worker 0's generators as they are now. Collective."""
        others = [other.order for other in self.loaders if other is not passes]
        passes.order.renew(from_first(self.comm, passes.order.current()), others)

    def lay_out(self, learner: Learner) -> None:
        """The learner's optimizer has more parameters to train than before: start its strategy anew."""
        if self.split or learner.replica.sliced or self.comm.servers is not None:
            raise BadInput(
                f"An optimizer got more parameters to train after worker.prepare(): with {self.plan.strategy} on "
                f"{self.plan.mesh} and transport={self.plan.transport}, its state is divided already. Prepare all "
                "parameters as trainable, and freeze those that begin later afterwards."
            )
        self.meet(Event.PREPARE, 1)
        self.end_open_steps()
        self.agree_now()
        self._lay_out(learner)

    def _lay_out(self, learner: Learner) -> None:
        learner.lay_out()

    def end_open_steps(self) -> None:
        """End steps that have begun but that the loop has not finished; for workers that have just met."""
        return

    def use_own_parameters(self) -> None:
        """Go back from the parameters that workers agree on to this worker's own, where these differ."""
        return

    def leave(self, *, failed: bool) -> None:
        """Free what the coordinator holds."""
        self._channels.close()
        for learner in self.learners:
            learner.close()
        for passes in self.loaders:
            passes.close()
