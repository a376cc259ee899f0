"""Measures how many copies of the parameters strategies and optimizers keep, by trying them on a small model.

Their own code runs on real values, with as many workers as there will be (threads in virtual time, at most
`MAX_SIMULATED_WORKERS`), and the tensors it allocates are recorded. Since these grow with the parameters, a small model
is enough. Approximation: memory allocated by NumPy, in which compressors compute, and by the transport is not recorded.
"""

import functools
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.communication.topology import Mesh
from manyhands.communication.transports.common.events import RankGroup
from manyhands.communication.transports.simulated import SimulatedCommunicator, SimulatedWorld
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.parallel.interfaces import Batch, GradientReadyHook, Strategy
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.planning.prediction.memory.liveness import (
    AllocationTracker,
    compute_peak_B,
    compute_remaining_B,
    exclude_from_tracking,
)
from manyhands.tasks.optim import optimizers

#: Width of the square matrix that is tried: large compared with counters and the weights of means, small compared with
#: everything else.
_STRATEGY_WIDTH = 128
#: Width of the matrix for optimizers: large enough to show whether an update of many elements is done in parts.
_OPTIMIZER_WIDTH = 512
#: Maximum number of workers to simulate; for more of them, copies that depend on their number are extrapolated.
MAX_SIMULATED_WORKERS = 8


@dataclass(frozen=True)
class ParameterCopies:
    """The extra memory that a strategy needs, as a multiple of the parameters' size."""

    kept: float = 0.0  # held for the whole run
    transient: float = 0.0  # allocated temporarily, at the peak of a step
    consensus: float = 0.0  # while consensus parameters are computed, for an evaluation or at the end


@dataclass(frozen=True)
class OptimizerMemory:
    """An optimizer's state (``kept``) and temporary memory, as multiples of the size of the parameters it updates."""

    kept: float
    transient: float
    #: Whether it allocates for one part after the other (a parameter, or less) instead of all at once.
    one_by_one: bool


class _IdleReplica(DataReplica):
    """A model replica that reports its gradients as ready without running forward or backward."""

    def gradients(self, batch: Batch, ready: GradientReadyHook | None = None) -> tuple[Tensor, float]:
        loss = torch.zeros(())
        self.count = float(batch.count)
        self.watching = False
        for i, piece in enumerate(self.pieces):
            if ready is not None:
                ready(i, 0, piece.grad.numel(), loss, self.count)
        return loss, self.count


class _UnwatchedCommunicator(SimulatedCommunicator):
    """A simulated communicator whose collectives' allocations are not tracked: they belong to the transport."""

    _all_reduce = exclude_from_tracking(SimulatedCommunicator._all_reduce)
    _reduce_scatter = exclude_from_tracking(SimulatedCommunicator._reduce_scatter)
    _all_gather = exclude_from_tracking(SimulatedCommunicator._all_gather)
    _all_to_all = exclude_from_tracking(SimulatedCommunicator._all_to_all)
    _broadcast = exclude_from_tracking(SimulatedCommunicator._broadcast)


class _UnwatchedWorld(SimulatedWorld):
    def join(self, group: RankGroup, index: int) -> SimulatedCommunicator:
        whole = len(group.members) == self.size
        return _UnwatchedCommunicator(self, group, index) if whole else super().join(group, index)


@functools.lru_cache(maxsize=64)
def measure_strategy_copies(strategy: Strategy, workers: int) -> ParameterCopies:
    """Measure a strategy's extra memory in parameter copies, on the worker that needs most; report zeros if the
    strategy cannot run on a one-layer model.
    """
    size = min(workers, MAX_SIMULATED_WORKERS)
    steps_per_exchange = min(strategy.exchange.every or 1, 16)

    def rank(comm: Any) -> list[float]:
        comm.mesh = Mesh(data=size)
        replica = _build_idle_replica(
            nn.Linear(_STRATEGY_WIDTH, _STRATEGY_WIDTH, bias=False), "sgd(lr=0.1)", comm, strategy
        )
        own_B = replica.pieces[0].flat.nbytes
        with AllocationTracker([*(p.flat for p in replica.pieces), *(p.grad for p in replica.pieces)]) as watch:
            worker = strategy.start(replica, comm)
            at_start_B = compute_remaining_B(watch.events)
            for _ in range(2 * steps_per_exchange):
                worker.step(Batch(torch.zeros(1), None, 1, size))
            step_peak_B = compute_peak_B(watch.events)
            at_end_B = compute_remaining_B(watch.events)
            watch.pop_events()
            agreed = worker.consensus()
            others = sum(x.nbytes for x, p in zip(agreed, replica.pieces, strict=True) if x is not p.flat)
            consensus_B = compute_peak_B(watch.events) + others  # the current parameters are kept meanwhile
        kept_B = max(at_start_B, at_end_B)
        return [round(size_B / own_B, 2) for size_B in (kept_B, step_peak_B - kept_B, consensus_B)]

    try:
        by_rank = _UnwatchedWorld(size).run(rank)
    except Exception:
        return ParameterCopies()
    kept, taken, agreed = map(max, zip(*by_rank, strict=True))
    return ParameterCopies(kept * (workers / size) if kept > 3 else kept, taken, agreed)


def _build_idle_replica(model: nn.Module, optimizer: str, comm: Any, strategy: Strategy | None) -> DataReplica:
    common = strategy is not None and strategy.parameters == "common"
    return _IdleReplica(model, optimizers.build(optimizer, model.parameters()), nn.MSELoss(), comm, common=common)


def measure_optimizer_memory(optimizer: Any) -> OptimizerMemory:
    """Measure an optimizer's state and temporary memory, by updating one matrix and then two."""
    return _cached_update(optimizer) if isinstance(optimizer, str) else _measure_update(optimizer)


def _measure_update(optimizer: Any) -> OptimizerMemory:
    sizes = []
    for n in (1, 2):
        model = nn.Sequential(*(nn.Linear(_OPTIMIZER_WIDTH, _OPTIMIZER_WIDTH, bias=False) for _ in range(n)))
        replica = _build_idle_replica(model, optimizer, SingleCommunicator(), None)
        piece = replica.pieces[0]
        with AllocationTracker([piece.flat, piece.grad]) as watch:
            replica.apply(piece, 0, piece.flat.numel())
            kept_B = compute_remaining_B(watch.events)
            watch.pop_events()
            replica.apply(piece, 0, piece.flat.numel())
            taken_B = compute_peak_B(watch.events)
        sizes.append((kept_B / piece.flat.nbytes, taken_B / piece.flat.nbytes))
    (_, one_matrix), (kept, two_matrices) = sizes
    return OptimizerMemory(round(kept, 2), round(one_matrix, 2), one_by_one=two_matrices < 0.75 * one_matrix)


_cached_update = functools.lru_cache(maxsize=64)(_measure_update)
