"""Coordinates workers that each update with their own gradient, and communicate as their strategy prescribes.

Steps are not announced, since that would make workers wait for each other; each only posts its progress. A worker
that waits in a collective call reads that, and takes steps without samples until it has caught up. So the strategy
never lacks a participant.

From the end of an epoch until the next training forward pass, the model holds the consensus parameters. The loop
evaluates and saves those, and training continues from each worker's local ones.

Weights that the loop loads are no progress. The strategy starts anew from them, or `diloco` would extrapolate the jump.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Tensor, nn

from manyhands._internal.torch_patches import intercept_torch
from manyhands.communication.communicator import FAILED_RANK_COUNTER, Communicator, ProgressCounters
from manyhands.errors import BadInput, DeadlineExceeded, PeerLost
from manyhands.parallel.interfaces import Partners
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.coordination.replica_checks import compute_fingerprint
from manyhands.scripts.user_loop.loading.batch_tracker import LoaderShare
from manyhands.scripts.user_loop.losses.reader import UNWEIGHTED, LocalLoss, LossWeighting
from manyhands.scripts.user_loop.step.learner import OptimizerDriver
from manyhands.scripts.user_loop.step.replica import PausePoint
from manyhands.scripts.user_loop.step.torch_hooks import BackwardCall, BackwardFn
from manyhands.training.plan import ResolvedPlan

#: A waiting worker sleeps for this fraction of the time that it has waited so far, up to `MAX_SLEEP_S`.
SLEEP_FRACTION = 0.05
MAX_SLEEP_S = 0.02


class _LocalPass(NamedTuple):
    """A backward pass of this worker since its last update."""

    weight: float
    samples: int
    total_samples: int | None  # of all workers; None if unknown, or if the loss is a sum


@dataclass
class _AsyncProgress:
    """This worker's step progress and saved local parameters for one optimizer."""

    board: ProgressCounters
    half_steps: int = 0  # beginnings and ends of steps
    passes: list[_LocalPass] = field(default_factory=list)
    consensus_fingerprint: int | None = None  # the fingerprint of the consensus, while the model holds that
    own: list[Tensor] = field(default_factory=list)  # this worker's parameters in that time
    before_load: int | None = None  # the fingerprint before `load_state_dict`, until the training goes on


class AsyncCoordinator(Coordinator):
    """The coordinator for strategies in which workers do not combine their gradients in every step."""

    def __init__(self, plan: ResolvedPlan, comm: Communicator, reduction: str) -> None:
        super().__init__(plan, comm, reduction)
        self._paces: dict[OptimizerDriver, _AsyncProgress] = {}
        self._arrivals = self._channels.enter_context(comm.open_progress_counters())
        self._arrival_count = 0
        self._partners = plan.strategy.exchange.partners
        if self._partners is not Partners.MEMORY:  # there a load reaches all workers, and nothing is derived
            self._channels.enter_context(intercept_torch(nn.Module, "load_state_dict", self._load))

    def add(self, learner: OptimizerDriver) -> None:
        super().add(learner)
        self._paces[learner] = _AsyncProgress(
            self._channels.enter_context(self.comm.open_progress_counters()),
            consensus_fingerprint=compute_fingerprint(learner),
        )

    def before_forward(self, learner: OptimizerDriver) -> None:
        if self._paces[learner].before_load is not None and not self.alone:
            if self._has_loaded(learner):
                self.synchronize()
            self._paces[learner].before_load = None
        if learner.paused is PausePoint.BETWEEN_STEPS and not self.alone:
            if learner.is_outdated:
                self.lay_out(learner)
            start = time.perf_counter()
            self._begin(learner)
            self.times.exchange_s += time.perf_counter() - start

    def _backward(self, call: BackwardCall, loss: LocalLoss | None, run: BackwardFn, share: LoaderShare | None) -> None:
        weighing = UNWEIGHTED if loss is None else self.losses.weigh_alone(loss, None if share is None else share.own)
        weights, rank = weighing.weights, self.comm.rank
        self._scale_terms(run, weighing, call, loss)(self._compute_loss_factor(weighing))
        samples, total = (1, None) if share is None else (share.own, share.total)
        self.has_summed = weights.is_sum
        weight = 1.0 if weights.is_sum else weights.values[rank]
        for progress in self._paces.values():
            progress.passes.append(_LocalPass(weight, samples, None if weights.is_sum else total))
        self._accumulate_micro_batch(weight, sums=weights.is_sum, last=share is not None and share.last)

    def _compute_loss_factor(self, weighing: LossWeighting) -> float:
        """Return the factor that scales the gradient of this worker's share to an estimate of the whole batch's."""
        weights, shares = weighing.weights, self.divider.count_active()
        own = weights.values[self.comm.rank]
        return own * shares if weights.is_sum else weights.scale * bool(own)

    def _begin_update(self, learner: OptimizerDriver, local: Sequence[LocalLoss]) -> bool:
        progress, gradients = self._paces[learner], learner.gradients
        if learner.paused is PausePoint.BETWEEN_STEPS:  # no forward pass was seen
            self._begin(learner)
        self._use_own(learner)
        if not progress.passes:  # the loop has set the gradients itself
            share = self.loaders.train_on_current()
            progress.passes.append(
                _LocalPass(1.0, 1, None) if share is None else _LocalPass(share.own, share.own, share.total)
            )
            weighing = self.losses.weigh_alone(self.local.summarize(local), None if share is None else share.own)
            if weighing.weights.is_sum:
                gradients.scale(self._compute_loss_factor(weighing))
        weights, samples, totals = zip(*progress.passes, strict=True)
        gradients.collect()
        return self._exchange(learner, sum(weights), sum(samples), None if None in totals else sum(totals))

    def _begin(self, learner: OptimizerDriver) -> None:
        self._advance(learner)
        learner.begin()

    def _exchange(self, learner: OptimizerDriver, weight: float, samples: int, total: int | None) -> bool:
        """Give the gradients to the strategy; return whether the loop's optimizer has to update."""
        self._advance(learner)
        learner.exchange(weight, samples, total)
        if updates := learner.paused is PausePoint.UPDATE and not learner.replica.sliced:
            learner.gradients.keep_only(learner.gradients.used())
        return updates

    def _end_update(self, learner: OptimizerDriver) -> None:
        self._paces[learner].passes.clear()
        self._finish(learner)

    def _finish(self, learner: OptimizerDriver) -> None:
        if learner.paused is PausePoint.UPDATE and not learner.replica.sliced:
            learner.collect_parameters()
        learner.finish(updates=True)
        self._count_step(learner)

    def _advance(self, learner: OptimizerDriver) -> None:
        progress = self._paces[learner]
        self._use_own(learner)
        progress.half_steps += 1
        progress.board.post(progress.half_steps)

    def _finish_idle_step(self, learner: OptimizerDriver) -> None:
        """Finish a strategy step with zero gradients and no samples, keeping the loop's accumulated gradients."""
        gradients = learner.gradients
        accumulated = [None if p.grad is None else p.grad.clone() for p in gradients.parameters]
        gradients.clear()
        gradients.collect()
        if self._exchange(learner, 0.0, 0, 1):
            learner.plain_step()
        self._finish(learner)
        for parameter, grad in zip(gradients.parameters, accumulated, strict=True):
            parameter.grad = grad

    # -- loaded weights --------------------------------------------------------------------------------------------

    def _load(self, load: Callable[..., Any], module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        parameters = set(module.parameters())
        for learner, progress in list(self._paces.items()):
            if learner.steps and progress.before_load is None and parameters.intersection(learner.gradients.parameters):
                progress.before_load = compute_fingerprint(learner)
        return load(module, *args, **kwargs)

    def _has_loaded(self, learner: OptimizerDriver) -> bool:
        """Return whether a load has left other weights. A loop may evaluate those, and then restore its own."""
        if (before := self._paces[learner].before_load) is None:
            return False
        learner.collect_parameters()
        return before != compute_fingerprint(learner)

    def _start_from_loaded(self, learner: OptimizerDriver) -> None:
        """Let the strategy start anew, if all workers have loaded weights. Collective."""
        if not all(self._announcements.gather_values(self._has_loaded(learner))):
            return
        self._reject_change_under_servers()
        self._paces[learner].before_load = None
        loaded = [(piece.flat, piece.flat.clone()) for piece in learner.inner.pieces]
        self.end_open_steps()
        for flat, values in loaded:
            flat.copy_(values)
        learner.worker.reset_derived_state()

    def _reject_change_under_servers(self) -> None:
        if self._partners in (Partners.SERVERS, Partners.ROUND):
            raise BadInput(
                f"The loop has changed parameters under {self.plan.strategy}: parameter servers hold them, and would "
                "not learn of it. Load weights before worker.prepare(), or with worker.load()."
            )

    @contextlib.contextmanager
    def local_state(self) -> Iterator[None]:
        with super().local_state():
            yield
            for progress in self._paces.values():  # a checkpoint brings the strategy's state with it
                progress.before_load = None

    # -- synchronization -------------------------------------------------------------------------------------------

    def _before_announcement(self) -> None:
        comm = self.comm
        if comm.size == 1 or not self.learners:
            return
        if self._partners is Partners.ROUND:  # rounds go on without a worker that waits here
            self.learners[0].worker.synchronize()
            steps = max(self._announcements.gather_values(self.learners[0].steps))
            if steps > self.learners[0].steps:
                self._note_idle_step()
                self.learners[0].steps, self.trained = int(steps), True
            return
        for progress in self._paces.values():
            progress.board.read()  # so that others see this worker's steps no later than its arrival
        self._arrival_count += 1
        self._arrivals.post(self._arrival_count)
        since = time.monotonic()
        while True:
            arrivals = self._arrivals.read()
            if FAILED_RANK_COUNTER in arrivals:
                raise PeerLost(comm.rank, arrivals.index(FAILED_RANK_COUNTER), comm.step, "a meeting")
            if self._catch_up():
                since = time.monotonic()
            if min(arrivals) >= self._arrival_count:
                return
            waited_s = time.monotonic() - since
            if waited_s > comm.timeout_s:
                late = f"rank {arrivals.index(min(arrivals))}"
                raise DeadlineExceeded(comm.rank, late, comm.step, waited_s, f"a meeting (it {self._pending_event!s})")
            comm.sleep(min(SLEEP_FRACTION * waited_s, MAX_SLEEP_S))

    def _catch_up(self) -> bool:
        """Take steps without samples until this worker has caught up with the others; return whether it took any."""
        goals = {learner: max(progress.board.read()) for learner, progress in self._paces.items()}
        moved = False
        while behind := [
            learner for learner, goal in goals.items() if self._paces[learner].half_steps < goal < FAILED_RANK_COUNTER
        ]:
            learner, moved = min(behind, key=lambda x: self._paces[x].half_steps), True
            if learner.paused is PausePoint.BETWEEN_STEPS:
                self._begin(learner)
            else:
                self._note_idle_step()
                self._finish_idle_step(learner)
        return moved

    def end_open_steps(self) -> None:
        for learner in self.learners:
            if learner.paused is PausePoint.GRADIENTS and self._partners is not Partners.ROUND:
                self._finish_idle_step(learner)

    def synchronize_now(self, *, at_end: bool = False) -> None:
        for learner in self.learners:
            self._start_from_loaded(learner)
        self.trained = any(
            self._announcements.gather_values(
                any(progress.consensus_fingerprint is None for progress in self._paces.values())
            )
        )
        super().synchronize_now(at_end=at_end)

    def _synchronize_parameters(self) -> None:
        for learner, progress in self._paces.items():
            self._use_own(learner)
            flats = [piece.flat for piece in learner.inner.pieces]
            learner.worker.synchronize()
            within_step = [flat.clone() for flat in flats if learner.paused is PausePoint.GRADIENTS]
            consensus = learner.worker.consensus()
            if any(agreed is not flat for agreed, flat in zip(consensus, flats, strict=True)):
                progress.own = within_step or [flat.clone() for flat in flats]
                for flat, agreed in zip(flats, consensus, strict=True):
                    flat.copy_(agreed)
            progress.consensus_fingerprint = compute_fingerprint(learner)

    def use_own_parameters(self) -> None:
        for learner in self.learners:
            self._use_own(learner)

    def _use_own(self, learner: OptimizerDriver) -> None:
        """Restore this worker's local parameters, unless the loop has loaded or changed the synchronized ones."""
        progress = self._paces[learner]
        learner.collect_parameters()
        if progress.consensus_fingerprint is None:
            return
        if progress.consensus_fingerprint == compute_fingerprint(learner):
            for piece, own in zip(learner.inner.pieces, progress.own, strict=False):
                piece.flat.copy_(own)
        else:
            self._reject_change_under_servers()
        progress.consensus_fingerprint, progress.own = None, []

    def _lay_out(self, learner: OptimizerDriver) -> None:
        learner.lay_out()
        self._paces[learner].consensus_fingerprint, self._paces[learner].own = None, []

    def leave(self, *, failed: bool) -> None:
        if failed:
            with contextlib.suppress(Exception):  # the error that ended the loop matters more
                self._arrivals.post(FAILED_RANK_COUNTER)
                self._arrivals.read()
        super().leave(failed=failed)
