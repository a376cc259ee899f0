"""Measures how many copies of the parameters strategies and optimizers keep, by trying them on a small model.

Their own code runs on real values, with as many workers as there will be (threads in virtual time, at most `WORKERS`),
and the tensors it allocates are recorded. Since these grow with the parameters, a small model is enough. Approximation:
memory allocated by NumPy, in which compressors compute, and by the transport is not recorded.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.communication.topology import Mesh
from manyhands.communication.transports.common.events import Group
from manyhands.communication.transports.simulated import SimulatedCommunicator, SimulatedWorld
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.interfaces import Batch, Ready, Strategy
from manyhands.optim import optimizers
from manyhands.prediction.memory.liveness import Watch, left_B, peak_B, unwatched
from manyhands.replica.data_replica import DataReplica

#: Width of the square matrix that is tried: large compared with counters and the weights of means, small compared with
#: everything else.
_STRATEGY_WIDTH = 128
#: Width of the matrix for optimizers: large enough to show whether an update of many elements is done in parts.
_OPTIMIZER_WIDTH = 512
#: Maximum number of workers to simulate; for more of them, copies that depend on their number are extrapolated.
WORKERS = 8


@dataclass(frozen=True)
class Copies:
    """The extra memory that a strategy needs, as a multiple of the parameters' size."""

    kept: float = 0.0  # held for the whole run
    taken: float = 0.0  # allocated temporarily, at the peak of a step
    agreed: float = 0.0  # while consensus parameters are computed, for an evaluation or at the end


@dataclass(frozen=True)
class Update:
    """An optimizer's state (``kept``) and temporary memory, as multiples of the size of the parameters it updates."""

    kept: float
    taken: float
    #: Whether it allocates for one part after the other (a parameter, or less) instead of all at once.
    one_by_one: bool


class _IdleReplica(DataReplica):
    """A replica that computes nothing."""

    supports_collected_gradients = False

    def gradients(self, batch: Batch, ready: Ready | None = None) -> tuple[Tensor, float]:
        loss = torch.zeros(())
        self.count = float(batch.count)
        self.watching = False
        for i, piece in enumerate(self.pieces):
            if ready is not None:
                ready(i, 0, piece.grad.numel(), loss, self.count)
        return loss, self.count


class _UnwatchedCommunicator(SimulatedCommunicator):
    """A simulated communicator whose collectives' allocations are not tracked: they belong to the transport."""

    _all_reduce = unwatched(SimulatedCommunicator._all_reduce)
    _reduce_scatter = unwatched(SimulatedCommunicator._reduce_scatter)
    _all_gather = unwatched(SimulatedCommunicator._all_gather)
    _all_to_all = unwatched(SimulatedCommunicator._all_to_all)
    _broadcast = unwatched(SimulatedCommunicator._broadcast)


class _UnwatchedWorld(SimulatedWorld):
    def join(self, group: Group, index: int) -> SimulatedCommunicator:
        whole = len(group.members) == self.size
        return _UnwatchedCommunicator(self, group, index) if whole else super().join(group, index)


@functools.lru_cache(maxsize=64)
def copies(strategy: Strategy, workers: int) -> Copies:
    """Measure the copies of the worker that needs most; report none if the strategy cannot run on a single layer."""
    size = min(workers, WORKERS)
    steps_per_exchange = min(strategy.exchange.every or 1, 16)

    def rank(comm: Any) -> list[float]:
        comm.mesh = Mesh(data=size)
        replica = _replica(nn.Linear(_STRATEGY_WIDTH, _STRATEGY_WIDTH, bias=False), "sgd(lr=0.1)", comm, strategy)
        own_B = replica.pieces[0].flat.nbytes
        with Watch([*(p.flat for p in replica.pieces), *(p.grad for p in replica.pieces)]) as watch:
            worker = strategy.start(replica, comm)
            at_start_B = left_B(watch.events)
            for _ in range(2 * steps_per_exchange):
                worker.step(Batch(torch.zeros(1), None, 1, size))
            step_peak_B = peak_B(watch.events)
            at_end_B = left_B(watch.events)
            watch.cut()
            agreed = worker.consensus()
            others = sum(x.nbytes for x, p in zip(agreed, replica.pieces, strict=True) if x is not p.flat)
            consensus_B = peak_B(watch.events) + others  # the current parameters are kept meanwhile
        kept_B = max(at_start_B, at_end_B)
        return [round(size_B / own_B, 2) for size_B in (kept_B, step_peak_B - kept_B, consensus_B)]

    try:
        by_rank = _UnwatchedWorld(size).run(rank)
    except Exception:
        return Copies()
    kept, taken, agreed = map(max, zip(*by_rank, strict=True))
    return Copies(kept * (workers / size) if kept > 3 else kept, taken, agreed)


def _replica(model: nn.Module, optimizer: str, comm: Any, strategy: Strategy | None) -> DataReplica:
    common = strategy is not None and strategy.parameters == "common"
    return _IdleReplica(model, optimizers.build(optimizer, model.parameters()), nn.MSELoss(), comm, common=common)


def update(optimizer: Any) -> Update:
    """Measure an optimizer's state and temporary memory, by updating one matrix and then two."""
    return _cached_update(optimizer) if isinstance(optimizer, str) else _measure_update(optimizer)


def _measure_update(optimizer: Any) -> Update:
    sizes = []
    for n in (1, 2):
        model = nn.Sequential(*(nn.Linear(_OPTIMIZER_WIDTH, _OPTIMIZER_WIDTH, bias=False) for _ in range(n)))
        replica = _replica(model, optimizer, SingleCommunicator(), None)
        piece = replica.pieces[0]
        with Watch([piece.flat, piece.grad]) as watch:
            replica.apply(piece, 0, piece.flat.numel())
            kept_B = left_B(watch.events)
            watch.cut()
            replica.apply(piece, 0, piece.flat.numel())
            taken_B = peak_B(watch.events)
        sizes.append((kept_B / piece.flat.nbytes, taken_B / piece.flat.nbytes))
    (_, one_matrix), (kept, two_matrices) = sizes
    return Update(round(kept, 2), round(one_matrix, 2), one_by_one=two_matrices < 0.75 * one_matrix)


_cached_update = functools.lru_cache(maxsize=64)(_measure_update)
