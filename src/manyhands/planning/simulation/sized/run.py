"""Simulates training by running the strategy's own code on replicas whose tensors have sizes but no values.

The first of these that is possible is used, with the same strategy object:

    folded    every worker costs the same: one rank with one clock
    vectors   workers differ at random: one rank with a clock for each; only for strategies of pure collectives
    ranks     every rank by itself, in the order of virtual time; always for `UnequalWorkers`

If a batch is larger than the data set, the set is assumed to have as many samples.
"""

import contextlib
import functools
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import torch

from manyhands._internal.number_checks import MAX_WORKERS_ONE_BY_ONE
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Batch, Strategy
from manyhands.planning.simulation.costs.compute import ComputeClock, ComputeCost
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.faults.stragglers import Delays, RecordedDelays
from manyhands.planning.simulation.ranks import SizedWorld
from manyhands.planning.simulation.replica import FlatBufferSpec, SizeOnlyReplica
from manyhands.planning.simulation.result import SimulationOutcome, VirtualTimes, VirtualTrace
from manyhands.planning.simulation.sized.folded import AsymmetricRanksError, FoldedCommunicator, Vector
from manyhands.planning.simulation.sized.tensors import MissingValuesError
from manyhands.planning.simulation.unequal_workers import UnequalWorkers, split_batch
from manyhands.tasks.optim import optimizers


class GlobalStep(NamedTuple):
    """One step of all workers: its number, and its total samples."""

    number: int
    total: int


def iter_global_steps(samples: int, batch_size: int, *, epochs: int | None, steps: int | None) -> Iterator[GlobalStep]:
    """Yield each training step's number and global batch size, as `training.sampling.sampler` forms batches."""
    number = epoch = position = 0
    size = min(batch_size, samples)
    while (epochs is None or epoch < epochs) and (steps is None or number < steps):
        total = min(size, samples - position)
        yield GlobalStep(number, total)
        number, position = number + 1, position + total
        if position == samples:
            epoch, position = epoch + 1, 0


@dataclass(frozen=True)
class SizedRun:
    """The settings of a simulation that tracks only tensor sizes, not values."""

    strategy: Strategy
    workers: int
    pieces: list[FlatBufferSpec]
    optimizer: torch.optim.Optimizer
    samples: int
    batch_size: int
    length: dict[str, int | None]
    cost: ComputeCost
    delays: Delays | RecordedDelays
    shares_memory: bool
    clip: float | None = None
    unequal: UnequalWorkers | None = None

    def iter_steps(self) -> Iterator[GlobalStep]:
        """Iterate over the steps of the run."""
        return iter_global_steps(self.samples, self.batch_size, **self.length)

    def count_steps_and_samples(self) -> tuple[int, int]:
        """Count the steps and samples of the run without iterating over them."""
        size = min(self.batch_size, self.samples)
        per_epoch, epochs = -(-self.samples // size), self.length["epochs"]
        steps = min(n for n in (self.length["steps"], None if epochs is None else epochs * per_epoch) if n is not None)
        return steps, steps // per_epoch * self.samples + steps % per_epoch * size

    def truncate(self, steps: int) -> SizedRun:
        """Return this run limited to its first ``steps`` steps."""
        return replace(self, length={"epochs": None, "steps": steps})

    def replica(self, comm: Communicator, pace: ComputeClock) -> SizeOnlyReplica:
        """Build one rank's `SizeOnlyReplica`, which advances the virtual clock instead of computing."""
        common = self.strategy.parameters == "common"
        share_count = 1 if self.strategy.uses_whole_batch else self.workers
        return SizeOnlyReplica(
            self.pieces, self.optimizer, comm, pace=pace, common=common, clip=self.clip, shares=share_count
        )


def build_probe_run(strategy: Strategy, workers: int, piece: FlatBufferSpec, steps: int, cost: ComputeCost) -> SizedRun:
    """Build a short size-only simulation on one flat buffer, to find out what a strategy computes and communicates."""
    optimizer = optimizers.build("sgd(lr=0.1)", [torch.nn.Parameter(torch.zeros(1))])
    length = {"epochs": None, "steps": steps}
    delays = Delays((), workers, 0)
    return SizedRun(strategy, workers, [piece], optimizer, workers * steps, workers, length, cost, delays, True)


def run(sized: SizedRun, prices: Callable[[], ExchangeCosts], spans: VirtualTrace | None = None) -> SimulationOutcome:
    """Simulate a run from tensor sizes alone: with one rank standing for all if possible, otherwise rank by rank."""
    if spans is not None:
        _check_one_by_one(sized)
    with reject_value_reads(sized.strategy):
        if sized.unequal is None:
            with contextlib.suppress(AsymmetricRanksError):
                return _run_folded(sized, prices(), spans)
        _check_one_by_one(sized)
        if spans is not None:
            spans.clear()
        return _run_rank_by_rank(sized, prices(), spans)


def _check_one_by_one(sized: SizedRun) -> None:
    if sized.workers > MAX_WORKERS_ONE_BY_ONE:
        raise BadInput(
            f"{sized.strategy} with {sized.workers:,} workers, simulated or traced one by one: the limit is "
            f"{MAX_WORKERS_ONE_BY_ONE:,}. Use fewer, or simulate --sizes without --exact and --trace."
        )


@contextlib.contextmanager
def reject_value_reads(strategy: Strategy) -> Iterator[None]:
    """Raise `BadInput` if the strategy reads the value of a size-only tensor inside this context."""
    try:
        yield
    except MissingValuesError as e:
        raise BadInput(
            f"a simulation of {strategy} with sizes only: what it does next depends on numbers in parameters or "
            f"gradients ({e}), which do not exist there. Simulate it with values."
        ) from e


def _run_folded(sized: SizedRun, costs: ExchangeCosts, spans: VirtualTrace | None) -> SimulationOutcome:
    alike = not sized.delays.kinds
    observe = None if spans is None else spans.make_folded_observer(sized.workers)
    comm = FoldedCommunicator(sized.workers, costs, alike=alike, shares_memory=sized.shares_memory, observe=observe)
    return run_on_one_rank(sized, comm, ComputeClock(sized.cost, sized.delays.rows(), comm.elapse), costs, spans)


def run_on_one_rank(
    sized: SizedRun, comm: FoldedCommunicator, pace: ComputeClock, costs: ExchangeCosts, spans: VirtualTrace | None
) -> SimulationOutcome:
    """Simulate a run by executing the strategy on a single rank whose communicator tracks the clocks of all workers."""
    alike = len(comm.clocks) == 1 and not sized.delays.kinds
    replica = sized.replica(comm, pace)
    if not alike and not sized.strategy.uses_whole_batch:
        replica.samples_of_all = functools.lru_cache(maxsize=4)(functools.partial(compute_share_sizes, sized.workers))
    with comm.count_as("control"):
        worker = sized.strategy.start(replica, comm)
    comm.clocks[:] = 0.0
    comm.wait_s[:] = 0.0
    comm.context.counters = type(comm.counters)()
    costs.begin()
    clocks = VirtualTimes()
    steps = samples = 0
    for step in sized.iter_steps():
        comm.step = step.number
        if spans is not None:
            spans.step = step.number
        # Rank 0 has the largest share.
        count = step.total if sized.strategy.uses_whole_batch else -(-step.total // sized.workers)
        worker.step(Batch(None, None, count, step.total))
        clocks.ends.append(comm.now)
        steps, samples = steps + 1, samples + step.total
    workers = sized.workers
    clocks.last = np.broadcast_to(comm.clocks, workers).tolist()
    clocks.wait_s = np.broadcast_to(comm.wait_s, workers).tolist()
    clocks.compute_s = float(np.ravel(replica.compute_s)[0])
    clocks.update_s = replica.update_s
    clocks.communicate_s = comm.counters.communicate_s
    clocks.sent_B = comm.counters.sent_B()
    clocks.staleness = Counter(worker.staleness)
    comm.step = None
    worker.synchronize()
    return SimulationOutcome(clocks, steps, samples, samples / sized.samples, "folded" if alike else "vectors")


def compute_share_sizes(workers: int, total: int) -> Vector:
    """Compute each worker's share of ``total`` samples."""
    return np.array(split_batch(total, workers), dtype=np.float64)


def _run_rank_by_rank(sized: SizedRun, costs: ExchangeCosts, spans: VirtualTrace | None) -> SimulationOutcome:
    world = SizedWorld(sized.workers, costs, queue=costs.queue, observe=None if spans is None else spans.observe)
    return run_in_world(sized, world, costs, range(sized.workers), sized.delays.of)


def run_in_world(
    sized: SizedRun,
    world: SizedWorld,
    costs: ExchangeCosts,
    workers: Sequence[int],
    factors: Callable[[int], Iterator[float]],
) -> SimulationOutcome:
    """Run the strategy on every simulated rank; rank p gets the batch share of worker ``workers[p]`` and the slowdown
    factors ``factors(p)``.
    """
    world.lock_wakeup_s = costs.woken_s
    clocks = VirtualTimes(last=[0.0] * world.size, wait_s=[0.0] * world.size)
    steps = list(sized.iter_steps())
    totals = {step.total for step in steps}
    unequal = sized.unequal
    split = functools.partial(split_batch, workers=sized.workers) if unequal is None else unequal.split
    shares_of = {total: split(total) for total in totals}

    def rank(comm: Any) -> None:
        comm.shares_memory = sized.shares_memory
        me = comm.rank
        cost = sized.cost if unequal is None else unequal.get_cost(sized.cost, workers[me])
        replica = sized.replica(comm, ComputeClock(cost, factors(me), comm.elapse))
        with comm.count_as("control"):
            worker = sized.strategy.start(replica, comm)
            comm.barrier()
        costs.begin()
        comm.context.counters = type(comm.counters)()
        for step in steps:
            comm.step = step.number
            count = step.total if sized.strategy.uses_whole_batch else shares_of[step.total][workers[me]]
            worker.step(Batch(None, None, count, step.total))
            if me == 0:
                clocks.ends.append(comm.now)
        clocks.store(comm, replica, worker)
        worker.synchronize()

    world.run(rank)
    samples = sum(step.total for step in steps)
    return SimulationOutcome(clocks, len(steps), samples, samples / sized.samples, "ranks")
