"""Simulate a run with real gradients: many virtual workers in one process, in virtual time.

Every worker has a replica, a strategy's worker and a share of every batch, as in training. They run in one thread, one
at a time, in the order of virtual time (`ranks`, `communication.transports.simulated`). So every gradient is computed
at, and added to, the parameters of that moment, including races, staleness and bounds. Evaluation takes no virtual
time, and records have the time of rank 0, as in training.

Strategies that share one copy of the parameters have one for all workers. Activations exist once, since one worker
computes at a time. Every worker has its own gradient.

Guarantee: with one worker, and with strategies that work in lock-step on equal shares, the parameters equal those of
training on shared memory with the same engine, bit for bit (with `batched` gradients, from
`batched.MIN_BATCHED_WORKERS` workers, up to summation order).
"""

import functools
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor

from manyhands._internal.probe import copy_model
from manyhands.communication.transports.simulated import SimulatedCommunicator
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.parallel.interfaces import Batch, Strategy
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies.common import buffers as buffer_policy
from manyhands.parallel.strategies.common.running_state import create_running_state
from manyhands.planning.simulation.batched import MIN_BATCHED_WORKERS, BatchedGradients
from manyhands.planning.simulation.costs.compute import ComputeClock, ComputeCost, measure_step
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.faults.stragglers import Delays
from manyhands.planning.simulation.ranks import GreenletWorld
from manyhands.planning.simulation.replica import TimedReplica
from manyhands.planning.simulation.result import SimulationOutcome, VirtualTimes, VirtualTrace
from manyhands.planning.simulation.unequal_workers import UnequalWorkers
from manyhands.tasks.data import Splits
from manyhands.tasks.models import losses, metrics
from manyhands.tasks.optim import optimizers, schedules
from manyhands.training.callbacks import compute_stop_check_interval
from manyhands.training.evaluation.evaluator import MetricAccumulator, evaluate
from manyhands.training.loop import advance_schedule
from manyhands.training.partitioning import get_engine_kwargs
from manyhands.training.plan import ResolvedPlan
from manyhands.training.run import RunningLoss
from manyhands.training.sampling import batchnorm_min_batch
from manyhands.training.sampling.proportions import Proportions
from manyhands.training.sampling.sampler import BatchShare, Sampler, make_permutation
from manyhands.training.setup import build_model, count_total_steps
from manyhands.training.task import Task

#: The order of an epoch, cached, since it is the same for all workers, possibly thousands.
_order = functools.lru_cache(maxsize=2)(make_permutation)


class SharedSampler(Sampler):
    """A sampler whose workers, all in one process, share one order of samples."""

    def _get_epoch_order(self, epoch: int) -> Tensor:
        return _order(self.n, self.seed, epoch)


class EvaluationWatcher(Protocol):
    """A callback that chooses when a simulated run is evaluated and receives each result. It may end the run by raising
    a `ManyhandsError`.
    """

    def is_due(self, step: int) -> bool:
        """Return whether to evaluate after ``step``; every worker asks, and all must get the same answer."""

    def see(self, record: Mapping[str, Any]) -> None:
        """Receive the results of one evaluation: the step, samples, losses and test metrics."""


@dataclass(frozen=True)
class GradientRun:
    """The settings of a simulation that computes real gradients."""

    task: Task
    plan: ResolvedPlan
    splits: Splits
    cost: ComputeCost
    delays: Delays
    shares_memory: bool
    evaluate: str | int
    model: torch.nn.Module | None = None  # as the caller has built it from the task
    watcher: EvaluationWatcher | None = None  # replaces ``evaluate``
    unequal: UnequalWorkers | None = None


def _copy_if_live(model: torch.nn.Module, built_before: torch.nn.Module | None) -> torch.nn.Module:
    """Return the model, or a copy if it is the user's own module instance (``built_before``), which must not be
    changed.
    """
    return copy_model(model) if model is built_before else model


def build_sampler(task: Task, splits: Splits, strategy: Strategy, workers: int, rank: int, fewest: int = 1) -> Sampler:
    """Build the sampler that divides batches among workers, or gives each the whole batch if the strategy needs it."""
    if strategy.uses_whole_batch:
        workers, rank = 1, 0
    return SharedSampler(
        len(splits.train), batch_size=task.batch_size, workers=workers, rank=rank, seed=task.seed, fewest=fewest
    )


def _find_min_batch_size(task: Task, model: torch.nn.Module, splits: Splits, plan: ResolvedPlan) -> int:
    workers = 1 if plan.strategy.uses_whole_batch else plan.workers
    return batchnorm_min_batch.find_min_samples(task, model, splits, workers, plan.micro_batches)


@dataclass
class _SharedRunState:
    """State shared between the virtual ranks; only one runs at a time."""

    outcome: SimulationOutcome
    sums: list[tuple[float, float]]  # loss and count since the last record, by rank
    ends: bool = False
    fewest: int = 0  # samples of a pass; 0: not known yet
    batched: BatchedGradients | None = None


def run(settings: GradientRun, prices: ExchangeCosts, spans: VirtualTrace | None = None) -> SimulationOutcome:
    """Simulate training with real gradients on virtual workers; return the timings, history and final state."""
    workers = settings.plan.workers
    world = GreenletWorld(workers, prices, queue=prices.queue, observe=None if spans is None else spans.observe)
    world.lock_wakeup_s = prices.woken_s
    outcome = SimulationOutcome(VirtualTimes(last=[0.0] * workers, wait_s=[0.0] * workers), 0, 0, 0.0, "values")
    shared = _SharedRunState(outcome, [(0.0, 0.0)] * workers)
    with torch.random.fork_rng(devices=[]):
        world.run(lambda comm: _VirtualWorker(settings, prices, shared, comm).run())
    if shared.batched is not None and shared.batched.disabled_reason:
        outcome.notes.append(
            f"workers compute their gradients one after the other, which takes longer: {shared.batched.disabled_reason}"
        )
    outcome.epochs = outcome.samples / len(settings.splits.train)
    return outcome


class _VirtualWorker:
    """One simulated rank's training loop, with its own model replica, optimizer and sampler."""

    def __init__(
        self, settings: GradientRun, prices: ExchangeCosts, shared: _SharedRunState, comm: SimulatedCommunicator
    ) -> None:
        self._settings, self._prices, self._shared, self.comm = settings, prices, shared, comm
        comm.shares_memory = settings.shares_memory  # type: ignore[misc]
        task, strategy = settings.task, settings.plan.strategy
        self._model = _copy_if_live(
            build_model(task, settings.splits, comm, alike=strategy.uses_whole_batch), settings.model
        )
        self._loss = losses.build(task.loss)
        optimizer = optimizers.build(task.optimizer, self._model)
        shared.fewest = shared.fewest or _find_min_batch_size(task, self._model, settings.splits, settings.plan)
        self._sampler = build_sampler(task, settings.splits, strategy, comm.size, comm.rank, shared.fewest)
        unequal = settings.unequal
        if unequal is not None and unequal.weights:
            least = unequal.least * (2 if batchnorm_min_batch.has_batchnorm(self._model) else 1)  # as in training
            self._sampler.proportions = Proportions(unequal.weights, least)
        self._schedule = schedules.build(task.schedule, optimizer, steps=count_total_steps(task, self._sampler))
        self.replica = TimedReplica(
            self._model,
            optimizer,
            self._loss,
            comm,
            common=strategy.parameters == "common",
            clip=task.clip,
            precision=settings.plan.precision,
            micro_batches=settings.plan.micro_batches,
            shares=self._sampler.workers,
            sparse=strategy.supports_sparse_gradients,
            **get_engine_kwargs(settings.plan),
        )
        self.replica.min_micro_batch_size = shared.fewest
        cost = settings.cost if unequal is None else unequal.get_cost(settings.cost, comm.rank)
        self.replica.pace = ComputeClock(cost, settings.delays.of(comm.rank), comm.elapse)
        with comm.count_as("control"):
            self._worker = strategy.start(self.replica, comm)
        self._since = RunningLoss(sums=losses.get_reduction(self._loss) == "sum")
        policy = settings.plan.buffers if strategy.identical else "local"
        self._state = create_running_state(lambda: self.replica.places, comm, policy)
        if self._can_batch():
            if shared.batched is None:
                rows = functools.lru_cache(maxsize=1)(self._load_global_batch)
                assert self._loss is not None
                shared.batched = BatchedGradients(self._model, self._loss, settings.plan.workers, rows)
                undivided = build_sampler(task, settings.splits, strategy, 1, 0)
                self._whole_batches = undivided.batches(epochs=task.length["epochs"], steps=task.length["steps"])
            self.replica.batched = shared.batched

    def _can_batch(self) -> bool:
        plan, strategy = self._settings.plan, self._settings.plan.strategy
        plain = self._loss is not None and plan.micro_batches == 1 and plan.precision == "float32"
        plain = plain and not get_engine_kwargs(plan) and self._sampler.proportions is None
        return plain and strategy.identical and not strategy.uses_whole_batch and plan.workers >= MIN_BATCHED_WORKERS

    def _load_global_batch(self, step: int) -> tuple[Any, Any, int]:
        """Load the samples of all workers in a step, in the order of ranks."""
        share = next(s for s in self._whole_batches if s.before.step == step)
        inputs, target = self._settings.splits.train.rows(share.indices)
        return inputs, target, len(share.indices)

    def run(self) -> None:
        """Run this rank's training steps and evaluations, then store the final state in the shared outcome."""
        comm, worker, task = self.comm, self._worker, self._settings.task
        with comm.count_as("consensus"):
            comm.barrier()
        self._prices.begin()
        comm.context.counters = type(comm.counters)()
        self.replica.compute_s = self.replica.update_s = 0.0
        recorded = -1
        check_interval = compute_stop_check_interval(self._settings.plan.strategy.exchange.delay)
        for share in self._sampler.batches(epochs=task.length["epochs"], steps=task.length["steps"]):
            self._step(share)
            cursor = share.after
            if self._is_due(share):
                worker.synchronize()
                self._record(share.before.epoch, cursor)
                recorded = cursor.step
            elif task.seconds is not None and cursor.step % check_interval == 0:
                worker.synchronize()
                self._broadcast_stop(self.comm.now >= task.seconds)
            if self._shared.ends:
                break
        self._shared.outcome.clocks.store(comm, self.replica, worker)
        if comm.rank == 0:
            self._shared.outcome.clocks.compression = comm.counters.compression
        if recorded != cursor.step:
            worker.synchronize()
            self._record(share.before.epoch, cursor)
        self._finish()

    def _step(self, share: BatchShare) -> None:
        comm, shared, count = self.comm, self._shared, len(share.indices)
        comm.step = share.before.step
        inputs, target = self._settings.splits.train.rows(share.indices)
        if self._state is not None:
            self._state.begin()
        loss = self._worker.step(Batch(inputs, target, count, share.global_count))
        if self._state is not None:
            self._state.synchronize(count)
        if self._schedule is not None:
            advance_schedule(self._schedule)
        self._since.add(float(loss), count if self._since.sums else self.replica.count)
        if comm.rank == 0:
            shared.outcome.clocks.ends.append(comm.now)
            shared.outcome.steps += 1
            shared.outcome.samples += share.global_count

    def _is_due(self, share: BatchShare) -> bool:
        every, watcher = self._settings.evaluate, self._settings.watcher
        if watcher is not None:
            return watcher.is_due(share.after.step)
        return share.after.epoch != share.before.epoch if isinstance(every, str) else share.after.step % every == 0

    def _broadcast_stop(self, ends: bool) -> None:
        """Adopt rank 0's decision on whether to stop. Collective."""
        if self.comm.rank == 0:
            self._shared.ends = ends
        with self.comm.count_as("consensus"):
            self.comm.barrier()

    def _record(self, epoch: int, cursor: Any) -> None:
        """Record the mean loss since the last record and the test results, as real training does. Collective."""
        comm, shared, settings = self.comm, self._shared, self._settings
        shared.sums[comm.rank] = self._since.get_totals()
        self._since.begin()
        now = comm.now
        parameters = self._worker.consensus()
        synced_buffers = buffer_policy.synchronize_buffers(self.replica.places, comm, settings.plan.buffers)  # type: ignore[arg-type]
        with comm.count_as("consensus"):
            comm.barrier()
        target = settings.task.target_accuracy
        if comm.rank == 0:
            total, count = (sum(column) for column in zip(*shared.sums, strict=True))
            accuracy = test_loss = None
            figures = MetricAccumulator(metrics.build(settings.task.metrics))
            if settings.splits.test is not None and settings.evaluate != "never":
                with self.replica.use_parameters(parameters, synced_buffers):
                    accuracy, test_loss = evaluate(
                        self.replica.inference_model,
                        self._loss,
                        settings.splits.test,
                        SingleCommunicator(),
                        figures=figures,
                    )
            shared.outcome.history.append(
                {
                    "epoch": epoch,
                    "step": cursor.step,
                    "samples": shared.outcome.samples,
                    "train_s": now,
                    "train_loss": total / count if count else None,
                    "test_accuracy": accuracy,
                    "test_loss": test_loss,
                    **({"metrics": figures.results} if figures.results else {}),
                }
            )
            if settings.watcher is not None:
                settings.watcher.see(shared.outcome.history[-1])
        reached = target is not None and comm.rank == 0 and (shared.outcome.history[-1]["test_accuracy"] or 0) >= target
        out_of_time = settings.task.seconds is not None and now >= settings.task.seconds
        self._broadcast_stop(reached or out_of_time)

    def _finish(self) -> None:
        comm, replica = self.comm, self.replica
        self._worker.finish()
        synced_buffers = buffer_policy.synchronize_buffers(replica.places, comm, self._settings.plan.buffers)  # type: ignore[arg-type]
        if comm.rank == 0:
            replica.set_buffers(synced_buffers)
            self._shared.outcome.state = {name: x.detach().clone() for name, x in self._model.state_dict().items()}


def measure_compute_cost(
    task: Task, plan: ResolvedPlan, splits: Splits, model: torch.nn.Module | None = None
) -> ComputeCost:
    """Time one worker's training step on its share of each batch, in this process; ``model`` is as in `GradientRun`."""
    comm = SingleCommunicator()
    with torch.random.fork_rng(devices=[]):
        model = _copy_if_live(build_model(task, splits, comm), model)
        optimizer = optimizers.build(task.optimizer, model)
        replica = DataReplica(
            model,
            optimizer,
            losses.build(task.loss),
            comm,
            common=False,
            precision=plan.precision,
            micro_batches=plan.micro_batches,
            **get_engine_kwargs(plan),
        )
        replica.min_micro_batch_size = _find_min_batch_size(task, replica.model, splits, plan)
        sampler = build_sampler(task, splits, plan.strategy, plan.workers, 0, replica.min_micro_batch_size)
        shares = sampler.batches(epochs=10**9)
        batches = (Batch(*splits.train.rows(s.indices), len(s.indices), s.global_count) for s in shares)
        return measure_step(replica, batches)
