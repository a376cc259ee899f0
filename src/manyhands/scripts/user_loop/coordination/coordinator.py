"""The collective work behind the loop's backward passes, optimizer steps, epoch ends and synchronization calls.

`CallArbiter` decides which call goes first if the workers' loops differ.
"""

import contextlib
import itertools
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import Tensor, nn
from torch.nn.utils import get_total_norm

from manyhands._internal.host.identity import has_default_workers, is_launched_by_hosts
from manyhands.communication.communicator import Communicator
from manyhands.engine.tape import Reason
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import find_buffer_refs
from manyhands.parallel.strategies.common import buffers as buffer_policy
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.scripts.user_loop.coordination.batch_statistics import SharedStatistics
from manyhands.scripts.user_loop.coordination.collective_check import CallArbiter
from manyhands.scripts.user_loop.coordination.messages import EpochEndMessage, EpochStartMessage, Event
from manyhands.scripts.user_loop.coordination.random_streams import RandomStreams
from manyhands.scripts.user_loop.coordination.replica_checks import ReplicaChecks
from manyhands.scripts.user_loop.coordination.unequal_shares import start_loop_shares
from manyhands.scripts.user_loop.held_interrupt import held_interrupt
from manyhands.scripts.user_loop.loading.batch_tracker import (
    BatchTracker,
    Divider,
    LoaderPasses,
    LoaderShare,
    is_divided,
)
from manyhands.scripts.user_loop.losses.reader import LocalLoss, LossReader, LossWeighting, is_scaled
from manyhands.scripts.user_loop.losses.terms import LossTerm
from manyhands.scripts.user_loop.step.gradient_checks import GradientHookCheck
from manyhands.scripts.user_loop.step.learner import OptimizerDriver
from manyhands.scripts.user_loop.step.local_passes import LocalPasses
from manyhands.scripts.user_loop.step.torch_hooks import BackwardCall, BackwardFn, NormFn
from manyhands.scripts.user_loop.step_times import StepTimes
from manyhands.training.json_collectives import broadcast_value
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.plan.placement import MIN_SAMPLES_PER_WORKER
from manyhands.training.run import get_device, get_replica_group
from manyhands.training.sampling.sample_mixing import find_mixing_layer, format_mixing_warning

log = logging.getLogger(__name__)

NO_LOADER_WARNING = (
    "no prepared loader divides the batches, so a step has the samples of all {0} workers, {0} times those of one "
    "process. Give the loader to worker.prepare() and loop over the result, unless the script divides the batches"
)
PARTIAL_BATCH_WARNING = (
    "backward() at {} runs on several parts of one batch. Workers average their gradients in each such pass, so a sum "
    "over the parts comes out too small, and clipping a part sees other workers' samples. Compute one loss for the "
    "batch, or take the parts' gradients with torch.autograd.grad"
)
ZIPPED_SUM_WARNING = (
    "the loss at {} has a sum over samples, but every worker has all of a zipped batch of {}. A sum over that one "
    "counts once for each worker; take its mean instead"
)
SECOND_ORDER_WARNING = (
    "backward(create_graph=True) at {}: .grad has the whole batch's gradient, but its derivative covers only this "
    "worker's samples. Average what is computed from it with worker.mean(…)"
)
#: Workers without a prepared loader are warned of duplicated work after this many passes with equal losses.
MAX_EQUAL_PASSES = 3
SAME_WORK_WARNING = (
    "all workers compute the same loss and gradient, so further workers add nothing. Give the loader to "
    "worker.prepare() and loop over the result, or divide each batch by worker.rank"
)


class Coordinator(CallArbiter, ABC):
    """Runs one worker's side of all collective operations of a user's loop. Creating it is collective."""

    def __init__(self, plan: ResolvedPlan, comm: Communicator, reduction: str) -> None:
        super().__init__(comm)
        self.plan = plan
        self.replicas = get_replica_group(comm)
        self.models: list[nn.Module] = []
        self.learners: list[OptimizerDriver] = []
        self.times = StepTimes()
        self.loaders = BatchTracker(self, self.times)
        self.statistics = SharedStatistics(self, self.loaders)
        #: Whether each worker has only a part of the model.
        self.split = build_cut(plan).is_partitioned
        #: Whether the loop is inside `LoopWorker.accumulate`.
        self.accumulating = False
        #: Whether Ctrl-C waits for the end of an update, in order to save the loop between two batches.
        self.holds_interrupts = False
        #: Whether the loop is inside the step of a prepared optimizer.
        self.in_step = False
        #: The number of backward passes that the workers have made together.
        self.passes = 0
        #: Whether the loss of the last pass was a sum over samples.
        self.has_summed = False
        #: Whether its terms had different weights, so that `reduce_loss` is not exact.
        self.has_mixed_terms = False
        #: Whether there were steps since workers last synchronized.
        self.trained = False
        #: The samples of all workers in the first update, if prepared loaders have given them.
        self.global_batch: int | None = None
        self.idle_handlers |= {
            Event.SYNCHRONIZE: lambda *_: self.synchronize_now(),
            Event.EPOCH_END: lambda *_: self.synchronize_now(),
            Event.ORDER: self._reorder,
            Event.SHUFFLE: self._shuffle,
        }
        #: Called when a backward pass finds prepared models, but no prepared optimizer.
        self.adopt_models: Callable[[], None] | None = None
        #: Called before the first backward pass that the workers make together.
        self.on_first_pass: Callable[[], None] | None = None
        self.random = RandomStreams(
            comm, 0 if plan.strategy.uses_whole_batch else self.replicas.rank, get_device(plan, comm)
        )
        self.losses = LossReader(comm, self.replicas.size, reduction, self.warn_once)
        self.checks = ReplicaChecks(self.models, self.learners, self.replicas, plan.buffers, self.warn_main)
        self.local = LocalPasses(self.models, self.learners, self.losses, self.checks)
        self._hooks = GradientHookCheck(self.learners, self.warn_once)
        self._pass_checks = BackwardChecks(self, self.loaders, self.replicas.size)
        #: Selects this worker's samples of each batch, for all prepared loaders.
        self.divider = (
            Divider(0, 1)
            if plan.strategy.uses_whole_batch
            else Divider(self.replicas.rank, self.replicas.size, lost=comm.lost_ranks)
        )
        #: None if batches are always divided equally.
        self.shares = start_loop_shares(self)
        self._in_backward = False
        self._has_begun = False  # there was a backward pass since an optimizer was prepared
        self._update_began_s = 0.0
        self._slices_before_s = 0.0  # the time that the updates of slices had taken by then
        self._window: list[float] = []  # the weights of the micro-batches so far
        self._passes = 0  # backward passes since the loop last called a step

    @property
    def step(self) -> int:
        """The number of steps of the first prepared optimizer."""
        return self.learners[0].steps if self.learners else 0

    # -- the loop's calls ------------------------------------------------------------------------------------------

    def add(self, learner: OptimizerDriver) -> None:
        """Register a prepared optimizer's driver with the coordinator. Collective."""
        self.learners.append(learner)
        self._has_begun = False

    def remove(self, learner: OptimizerDriver) -> None:
        """Unregister and close a prepared optimizer's driver. Collective."""
        self.learners.remove(learner)
        learner.close()

    def before_forward(self, learner: OptimizerDriver) -> None:
        """Make an optimizer's parameters ready for a training forward pass; does nothing by default."""
        return

    def backward(self, call: BackwardCall, run: BackwardFn, given: LossTerm | None = None) -> None:
        """Handle the loop's call of backward; ``given`` is the user's declaration of the loss, if any."""
        if self._in_backward:  # `LoopWorker.backward` has called torch's
            return run(1.0)
        start = time.perf_counter()
        is_parallel = self.comm.size > 1
        if not self.learners and self.adopt_models is not None and not self.alone and self.local.are_training():
            self.adopt_models()
        if not self.learners:
            self.loaders.train_on_current()  # so that the end of the epoch finds an optimizer that is not prepared
            return run(1.0)
        for learner in self.learners:
            if learner.is_outdated:
                self.lay_out(learner)

        def run_timed(factor: float) -> None:
            started, self._in_backward = time.perf_counter(), True
            try:
                self._hooks.run(run, factor)
            finally:
                self._in_backward = False
            self.times.exchange_s -= time.perf_counter() - started

        loss = None  # with one worker and one batch for each update, its weight is 1 in any case
        if is_parallel or self.plan.micro_batches > 1:
            self.loaders.identify_batch()
            loss = self.losses.read(self.losses.visit(), call, self.get_batch_sizes(), given)
            is_joint = self.in_step or (self.statistics.awaits_backward and self.local.are_training())
            if is_parallel and not self.split and self.local.is_local(call, loss, may_be=not is_joint):
                return run(1.0)
        begins_update = not (self._passes or self._window or self.loaders.is_batch_used)
        if held_interrupt.is_waiting and begins_update:
            held_interrupt.release()
        self._count_pass(call)
        share = self.loaders.train_on_current()
        held_interrupt.is_allowed = self.holds_interrupts and share is not None and not self.loaders.has_trainer
        if loss is not None and self.replicas.size > 1:
            if self.shares is not None:
                self.shares.check_pass(share, loss)
            if loss.site.is_due:
                self._hooks.watch()
            self._pass_checks.check_loss(call, loss, share, is_first=self._passes == 1)
            if self._passes > 1 and not self.exchanges_at_once:
                self.checks.check_without_step(self._passes)
        self._backward(call, loss, run_timed, share)
        if held_interrupt.is_waiting and self.has_missed_worker:  # Ctrl-C has stopped that one before this pass
            held_interrupt.release()
        if call.create_graph:
            for learner in self.learners:
                learner.gradients.attach_graphs()
        self.times.exchange_s += time.perf_counter() - start
        return None

    def get_batch_sizes(self) -> tuple[int, ...]:
        """Return the number of rows that each prepared loader has given for the present step."""
        return tuple([share.hi - share.lo for share in self.loaders.get_training_shares()])

    def _scale_terms(
        self, run: BackwardFn, weighing: LossWeighting, call: BackwardCall | None, loss: LocalLoss | None
    ) -> BackwardFn:
        """Wrap a backward function to scale individual loss terms, which only torch's autograd can do."""
        if not weighing.factors:
            return run
        if call is not None and loss is not None and call.recorded is not None:
            root = call.recorded.leave_to_torch(
                Reason("the terms of the loss have different weights among the workers")
            )
            real = self.losses.read(loss.site, BackwardCall((root,), (None,)), self.get_batch_sizes()).reading
            nodes = dict(zip(itertools.chain(*loss.reading.nodes), itertools.chain(*real.nodes), strict=True))
            weighing = weighing._replace(factors=[(nodes[node], factor) for node, factor in weighing.factors])
        return weighing.scale_terms()(run)

    def _count_pass(self, call: BackwardCall) -> None:
        if not self.passes and self.on_first_pass is not None:
            self.on_first_pass()
        self.passes += 1
        self._passes += 1
        self._has_begun = True
        self._resume_training()
        if self._passes > 1 and self.plan.micro_batches > 1 and not is_scaled(call):
            raise BadInput(
                f"micro_batches={self.plan.micro_batches} with two backward passes before optimizer.step(): it "
                "accumulates for a loop that steps after every batch. Leave it out; a loop that accumulates by itself "
                "works as it is, and is faster with `with worker.accumulate():`."
            )

    @property
    def exchanges_at_once(self) -> bool:
        """Whether gradients are averaged as backward ends, so that any update made from ``.grad`` is correct."""
        return False

    def prepare_clipping(self, gradients: Sequence[Tensor], norm: NormFn = get_total_norm) -> Sequence[Tensor]:
        """Return the tensors whose norm the loop should use to clip ``gradients``."""
        return gradients

    def begin_update(self, learner: OptimizerDriver) -> bool:
        """Prepare an optimizer step, and return whether it should update. `end_update` has to follow in either case."""
        self._report_losses(self._passes)
        self._passes = 0
        self._resume_training()
        if self._window:
            return False
        start = time.perf_counter()
        self._slices_before_s = learner.inner.update_s
        updates = self._begin_update(learner, self.local.take())
        if updates:
            learner.gradients.attach_graphs()
        self._update_began_s = time.perf_counter()
        self.times.exchange_s += self._update_began_s - start
        return updates

    def _report_losses(self, passes: int) -> None:
        """Log the warnings about a step's losses; one cause gets only one."""
        self.losses.end_step(passes)
        if not self.step:
            self.loaders.statistics_check.finish()  # a loop with `torch.autograd.grad` has not ended it yet
        if not self.losses.has_warned:
            self.loaders.statistics_check.report()

    def end_update(self, learner: OptimizerDriver) -> None:
        """Finish the step after the optimizer has updated or was skipped."""
        if self._window:
            return
        updated, times = time.perf_counter(), self.times
        self._passes = 0
        self._end_update(learner)
        slices_s = learner.inner.update_s - self._slices_before_s
        times.update_s += updated - self._update_began_s + slices_s
        times.exchange_s += time.perf_counter() - updated - slices_s
        if learner is self.learners[0]:
            times.end_step()
            if self.shares is not None:
                self.shares.end_step()

    def count_foreign_update(self, learner: OptimizerDriver) -> None:
        """Count a step in which an unprepared optimizer has updated a prepared one's parameters. May be collective."""
        return

    def complete_gradients(self, learner: OptimizerDriver) -> None:
        """Exchange the gradients if that is still due, before an optimizer reads them. May be collective."""
        return

    def reduce_loss(self, loss: Any) -> Any:
        """Return the whole batch's loss for the last backward pass, given this worker's. May be collective."""
        return loss

    @abstractmethod
    def _backward(
        self, call: BackwardCall, loss: LocalLoss | None, run: BackwardFn, share: LoaderShare | None
    ) -> None: ...

    @abstractmethod
    def _begin_update(self, learner: OptimizerDriver, local: Sequence[LocalLoss]) -> bool:
        """Do the strategy-specific part of `begin_update`. ``local`` has the losses that this worker has differentiated
        alone since the last joint backward pass or update.
        """

    @abstractmethod
    def _end_update(self, learner: OptimizerDriver) -> None: ...

    def _accumulate_micro_batch(self, weight: float, *, sums: bool, last: bool) -> bool:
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

    def _count_step(self, learner: OptimizerDriver) -> None:
        learner.steps += 1
        self.loaders.note_update()
        self.trained = True
        self.comm.step = self.learners[0].steps
        if learner.steps == 1 and not self.loaders.samples and not self.plan.strategy.uses_whole_batch:
            if self.replicas.size > 1:
                self.warn_main("no loader", NO_LOADER_WARNING.format(self.replicas.size))
        elif self.global_batch is None and self.loaders.samples:
            workers, own_batches = self.replicas.size, any(is_divided(p.loader) for p in self.loaders if p.trained)
            self.global_batch = self.loaders.samples * (workers if own_batches else 1)
            if self.comm.rank == 0 and self.comm.size * self.plan.micro_batches > 1:
                among = f"{self.comm.size} worker{'s' * (self.comm.size > 1)}"
                log.warning("%s on %s; a step has %d samples in all", self.plan.strategy.name, among, self.global_batch)
            if workers > 1 and not self.plan.strategy.uses_whole_batch:
                self._warn_of_small_shares(self.global_batch, workers)

    def _warn_of_small_shares(self, batch_size: int, workers: int) -> None:
        if batch_size < workers:
            self.warn_main("idle", f"a batch of {batch_size} leaves {workers - batch_size} of {workers} workers idle")
        is_small = batch_size < MIN_SAMPLES_PER_WORKER * workers
        causes = (find_mixing_layer(model, shares_statistics=bool(self.statistics.calls)) for model in self.models)
        if (is_small or is_launched_by_hosts() or has_default_workers()) and (cause := max(causes, default="")):
            self.warn_main("mixing", format_mixing_warning(cause, batch_size, workers))

    # -- synchronization -------------------------------------------------------------------------------------------

    def synchronize(self) -> None:
        """Set every worker's model parameters and buffers to the values that the strategy combines from all workers."""
        self.announce(Event.SYNCHRONIZE)
        self.synchronize_now()

    def end_epoch(self) -> None:
        """Synchronize the models after a training epoch; until the next, workers draw the same random numbers."""
        calls = self.announce(Event.EPOCH_END, message=EpochEndMessage(seed=self.random.get_user_seed()))
        self.synchronize_now()
        if self.replicas.size > 1 and None not in calls and len({call.seed for call in calls if call}) == 1:
            self.random.align()

    def _resume_training(self) -> None:
        if self.random.are_identical:
            self.random.separate(self.comm.step or 0)

    def synchronize_now(self, *, at_end: bool = False) -> None:
        """Synchronize the models right after `announce`; ``at_end`` means that the script has ended."""
        with self.comm.count_as("consensus"):
            self.loaders.check_same_order(all_gather_json(self.loaders.get_order_checksums(), self.comm))
        self.checks.check_unprepared()
        if not any(learner.steps for learner in self.learners) and self.trained:  # the loop updates by hand
            self._report_losses(1)
        if self.trained:
            self._synchronize_parameters()
        elif self.split or not self.checks.has_diverged_statistics(warn=at_end):
            return
        self.trained = False
        for model in self.models if self.replicas.size > 1 and self.plan.buffers != "local" else ():
            places = find_buffer_refs(model)
            agreed = buffer_policy.synchronize_buffers(places, self.replicas, self.plan.buffers)  # type: ignore[arg-type]
            for place, value in zip([b for b in places if b.tensor is not None], agreed, strict=True):
                place.put(value)

    @abstractmethod
    def _synchronize_parameters(self) -> None: ...

    def shuffle(self, index: int) -> None:
        """Start the next epoch of loader ``index``, in the same order on all workers."""
        self._shuffle(index, self.announce(Event.SHUFFLE, index, EpochStartMessage(self.checks.probe())))

    def _shuffle(self, index: int, calls: list[EpochStartMessage | None]) -> None:
        self._before_epoch(calls)
        self._resume_training()
        self.loaders[index].next_epoch()
        self.broadcast_order(self.loaders[index])

    def reorder(self, index: int) -> bool:
        """Fetch worker 0's shuffle state for a loader iteration that other workers may not start. Return False if the
        other workers cannot be asked.
        """
        if self.comm.size == 1:
            self.broadcast_order(self.loaders[index])
        elif self.alone or (self.learners and not self.plan.strategy.aggregates_gradients):
            return False
        else:
            self._reorder(index, self.announce(Event.ORDER, index, EpochStartMessage(self.checks.probe())))
        return True

    def _reorder(self, index: int, calls: list[EpochStartMessage | None]) -> None:
        """Broadcast a new shuffle state for a loader, unless a worker that did not ask for one is already iterating
        with the current state, and the others may be about to follow.
        """
        if None not in calls and not self._has_begun:  # the loop may have drawn weights or masks since `prepare`
            self._before_epoch(calls)
        passes = self.loaders[index]
        is_ahead = calls[self.comm.rank] is None and passes.order.in_use
        with self.comm.count_as("control"):
            keeps_order = None in calls and any(all_gather_json(is_ahead, self.comm))
        if not keeps_order:
            self.broadcast_order(passes)

    def _before_epoch(self, calls: list[EpochStartMessage | None]) -> None:
        return

    def broadcast_order(self, passes: LoaderPasses) -> None:
        """Broadcast worker 0's current random state, to shuffle a loader's next iteration. Collective."""
        others = [other.order for other in self.loaders if other is not passes]
        passes.order.renew(broadcast_value(self.comm, passes.order.capture_state()), others)

    def lay_out(self, learner: OptimizerDriver) -> None:
        """Rebuild the flat buffers and restart the strategy after the trainable parameters have changed."""
        if self.split or learner.replica.sliced or self.comm.servers is not None:
            raise BadInput(
                "An optimizer got more parameters to train after worker.prepare(), or their dtype, device or shape "
                f"has changed: with {self.plan.strategy} on {self.plan.mesh} and transport={self.plan.transport}, its "
                "state is divided already. Convert the model first, prepare all parameters as trainable, and freeze "
                "those that begin later afterwards."
            )
        self.announce(Event.LAY_OUT)
        self.end_open_steps()
        self.synchronize_now()
        self._lay_out(learner)

    def _lay_out(self, learner: OptimizerDriver) -> None:
        learner.lay_out()

    @contextlib.contextmanager
    def local_state(self) -> Iterator[None]:
        """Expose this worker's local training state, between two steps, to save or replace it. Collective.

        Call it right after `announce`. Inside, no step is open and the models hold this worker's parameters; afterwards
        they hold the consensus. An exception skips that last collective, which other workers may never reach.
        """
        self.end_open_steps()
        self.synchronize_now()
        self.use_own_parameters()
        yield
        self.synchronize_now()

    @contextlib.contextmanager
    def replace_weights(self, learners: Sequence[OptimizerDriver]) -> Iterator[None]:
        """Let the block load weights, and reset what the strategy derives from those of ``learners``. Collective."""
        if self.plan.strategy.aggregates_gradients or not learners:
            yield
            return
        self.announce(Event.BARRIER)
        with self.local_state():
            yield
            self.comm.barrier()
            for learner in learners:
                learner.worker.reset_derived_state()

    def end_open_steps(self) -> None:
        """End steps that have begun but that the loop has not finished. Call it right after `announce`."""
        return

    def use_own_parameters(self) -> None:
        """Switch the models from the synchronized parameters back to this worker's local ones, where they differ."""
        return

    def leave(self, *, failed: bool) -> None:
        """Release the coordinator's channels, hooks, optimizers and loaders."""
        held_interrupt.is_allowed = False
        self.loaders.statistics_check.finish()
        self._channels.close()
        self._hooks.close()
        for learner in self.learners:
            learner.close()
        for passes in self.loaders:
            passes.close()


class BackwardChecks:
    """Warns of backward passes that differ from a single process's or duplicate work across workers. ``replicas`` is
    the number of data-parallel replicas.
    """

    def __init__(self, arbiter: CallArbiter, loaders: BatchTracker, replicas: int) -> None:
        #: Whether `check_same_work` is still undecided; the same on all workers.
        self.compares_losses = True
        self._arbiter = arbiter
        self._loaders = loaders
        self._replicas = replicas
        self._partial_share: LoaderShare | None = None  # the batch of which the last pass had a part
        self._equal_passes = 0

    def check_loss(self, call: BackwardCall, loss: LocalLoss, share: LoaderShare | None, *, is_first: bool) -> None:
        """Warn of problems with a loss that this worker can detect without communication. ``is_first`` means that no
        other backward pass has run since the last step.
        """
        site, terms = loss.site, loss.reading.terms
        if call.create_graph:
            self._arbiter.warn_main("create_graph", SECOND_ORDER_WARNING.format(site.line))
        if terms and terms[0].partial and terms[0].reduction == "mean" and share is not None:
            is_mean_of_parts = terms[0].factors and not share.total % self._replicas
            if not is_first and share is self._partial_share and not is_mean_of_parts:
                self._arbiter.warn_once("parts", PARTIAL_BATCH_WARNING.format(site.line))
            self._partial_share = share
        if site.is_due and len(shares := self._loaders.get_training_shares()) > 1:
            whole = [share.total for share in shares if share.hi - share.lo == share.total]
            if whole and any(term.reduction == "sum" and not term.factors for term in terms):
                self._arbiter.warn_main(site.line, ZIPPED_SUM_WARNING.format(site.line, whole[0]))

    def check_same_work(self, call: BackwardCall | None, *, has_loader: bool) -> None:
        """Warn if workers without a prepared loader compute identical losses in their first passes. Collective."""
        self.compares_losses = False
        if has_loader or self._replicas == 1:
            return
        comm = self._arbiter.comm
        own = call and [float(root.detach().abs().sum()) for root in call.roots if isinstance(root, Tensor)]
        with comm.count_as("control"):
            if not all(other and other == own for other in all_gather_json(own, comm)):
                return
        self._equal_passes += 1
        self.compares_losses = self._equal_passes < MAX_EQUAL_PASSES
        if not self.compares_losses:
            self._arbiter.warn_main("same work", SAME_WORK_WARNING)
