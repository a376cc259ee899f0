"""A whole training step of manyhands as a candidate of engine.py: alone on a core, on two workers, and AdamW alone."""

from __future__ import annotations

import inspect
import itertools
import logging
import time
from collections.abc import Sequence
from typing import Any

import _measure as measure
import _rivals as rivals
import torch
from _measure import Burst
from _networks import Work
from _rivals import CandidateInfo, Step

from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.interfaces import Batch, Piece
from manyhands.launch.worker_group import WorkerGroup
from manyhands.launch.worker_process import WorkerContext
from manyhands.models import losses
from manyhands.replica.data_replica import DataReplica
from manyhands.replica.updates.slice_update import ParameterSpan
from manyhands.replica.updates.slices import SliceOptimizers
from manyhands.strategies.synchronous import Synchronous


def engines() -> list[str]:
    """List the engines that `DataReplica` can use, fastest first."""
    return ["native", "eager"] if "engine" in inspect.signature(DataReplica).parameters else ["eager"]


class NoWarnings(logging.Handler):
    """Turns warnings into errors, so that an engine that falls back to torch is not timed under its own name."""

    def emit(self, record: logging.LogRecord) -> None:
        """Raise it."""
        raise RuntimeError(record.getMessage())


def our_step(comm: Communicator, work: Work, engine: str) -> tuple[Step, CandidateInfo]:
    """Build a step as the training loop calls it."""
    logging.getLogger("manyhands").addHandler(NoWarnings(logging.WARNING))
    module = work.model(channels_last=True)
    optimizer = torch.optim.SGD(module.parameters(), lr=rivals.LR)
    options: dict[str, Any] = {"engine": engine} if "native" in engines() else {}
    replica = DataReplica(module, optimizer, losses.build("cross_entropy"), comm, common=True, **options)
    worker = Synchronous(update="sharded").start(replica, comm)
    batches = itertools.cycle([Batch(x, y, len(y)) for x, y in work.batches(comm.rank, comm.size)])
    numbers = itertools.count()

    def step() -> Any:
        comm.step = next(numbers)
        return worker.step(next(batches))

    return rivals.fastest({engine: step})


def one_worker(rank: int, work: Work, cores: Sequence[int], engine: str) -> tuple[Step, CandidateInfo]:
    """Build the step of one worker on one core."""
    rivals.pin_process(cores)
    return our_step(SingleCommunicator(), work, engine)


_steps: dict[str, Step] = {}


def prepare(member: WorkerContext, network: str, batch: int, folder: str, engine: str) -> list[Any]:
    """Build and keep the step on this worker, and return its `CandidateInfo`."""
    _steps["step"], facts = our_step(member.comm, Work(network, batch, folder), engine)
    return list(facts)


def our_burst(member: WorkerContext, steps: int, warm: int, start_at: float) -> list[float]:
    """Time one burst on this worker."""
    return list(measure.burst(_steps["step"], steps, warm, start_at))


class Ours:
    """A running worker group as a candidate."""

    def __init__(self, worker_group: WorkerGroup) -> None:
        self._crew = worker_group

    def __call__(self, steps: int, warm: int) -> list[Burst]:
        """Time one burst."""
        return [Burst(*b) for b in self._crew.run("_ours:our_burst", steps, warm, time.perf_counter() + 0.002)]


def our_update(rank: int, shapes: Sequence[tuple[int, ...]], cores: Sequence[int]) -> tuple[Step, CandidateInfo]:
    """Build an AdamW update on one flat buffer that holds all parameters."""
    rivals.pin_process(cores)
    parameters = rivals.parameters_with_gradients(shapes)
    flat = torch.cat([p.detach().flatten() for p in parameters])
    gradient = torch.cat([p.grad.flatten() for p in parameters if p.grad is not None])
    ends = list(itertools.accumulate(p.numel() for p in parameters))
    spans = [
        ParameterSpan(str(i), p, end - p.numel(), end) for i, (p, end) in enumerate(zip(parameters, ends, strict=True))
    ]
    for s in spans:
        s.parameter.data = flat[s.start : s.stop].view(s.parameter.shape)
    piece = Piece(flat, gradient, frozenset({"data"}), spans=[(s.start, s.stop) for s in spans], shapes=list(shapes))
    update, elements = SliceOptimizers(torch.optim.AdamW(parameters), [piece], [spans]), flat.numel()
    shown = flat[0]

    def step() -> Any:
        update(0, 0, elements)
        return shown

    return rivals.fastest({"one piece": step})
