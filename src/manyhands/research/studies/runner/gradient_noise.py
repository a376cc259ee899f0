"""Measures the noise of a plan's update: how much it varies from batch to batch with the same parameters.

    u = θ_before − θ_after      with plain SGD of learning rate 1: the gradient that the strategy applies
    E|u|²                       its mean square over draws of the batch
    tr Cov u                    its variance, summed over all parameters
    |E u|²                      the square of the true gradient: |mean u|² − tr Cov u / draws

Each draw restores the parameters and runs the strategy's own code on the simulated transport, with the next batch of
the task, so that it works for every strategy. If workers average, tr Cov u = tr Σ / B, with the covariance Σ of one
sample's gradient and the global batch B (McCandlish et al. 2018, arXiv:1812.06162, appendix A.1).

The parameters are those after the task's own steps or epochs of plain training on one worker, with the task's optimizer
and schedule. That training always uses batches of `PRETRAIN_BATCH_SIZE`, so that cells of every batch and number of
workers are measured with the same parameters.

Approximations:

- An epoch's batches are drawn without replacement, which lowers the variance by at most one batch's share of the data.
- θ is rounded, in float32 to some 6e-8 |θ|. This adds about 4e-15 |θ|² to the variance, negligible unless |u| is a
  millionth of |θ|.
- A strategy that keeps state from earlier steps keeps that of earlier draws.
"""

import dataclasses
import functools
import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from manyhands import api
from manyhands._internal.number_checks import is_int_at_least
from manyhands._internal.records import JsonRecord
from manyhands.communication.transports import SIMULATED, SINGLE_WORKER
from manyhands.errors import BadInput
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Batch, BufferSnapshot, load_state
from manyhands.tasks import data, models
from manyhands.tasks.models.pretrained import attach_sample
from manyhands.training.evaluation.evaluator import to_device
from manyhands.training.plan import Plan
from manyhands.training.run import RunOptions, RunState, get_device
from manyhands.training.setup import prepare_run
from manyhands.training.task import Task

#: Number of batches. The variance then has a standard error of 18 % if it lies in one direction, and less if it is
#: spread over several.
NUM_DRAWS = 64
#: Batch size of the training that precedes the measurement.
PRETRAIN_BATCH_SIZE = 100

JOB = f"{__name__}:job"


@dataclass(frozen=True)
class UpdateNoise(JsonRecord):
    """The batch-to-batch variance and the squared norm of a plan's parameter update, summed over all parameters."""

    batch: int  # samples of one step, over all workers
    workers: int
    draws: int
    parameters: int
    mean_square: float
    square_of_mean: float  # unbiased, so that it can be negative if noise exceeds the gradient
    variance: float  # unbiased


def measure(
    task: Task, plan: Plan, *, draws: int = NUM_DRAWS, data_dir: str | os.PathLike[str] | None = None
) -> UpdateNoise:
    """Measure the noise of ``plan``'s update after the training that ``task`` describes.

    Raises `BadInput` if the plan is not valid, and for a live model, which all ranks would share.
    """
    if not is_int_at_least(draws, 2):
        raise BadInput(f"draws={draws!r}: a variance needs an integer of at least 2 draws. E.g. draws={NUM_DRAWS}.")
    if isinstance(task.model, torch.nn.Module):
        raise BadInput(
            "the noise of a live model cannot be measured, as every worker builds its own. Name a factory, e.g. "
            "my_pkg.module:factory."
        )
    decided = api.resolve_for_machine(task, plan).plan
    folder = None if data_dir is None else os.fspath(data_dir)
    splits = data.load(task.data, folder=None if folder is None else Path(folder), seed=task.seed)
    task = task.with_default_loss(splits.loss)
    spec = attach_sample(task.model, splits, loss=task.loss)
    parameters = _get_pretrained_state(task, folder)

    def model(inputs: tuple[int, ...] | None = None, classes: int | None = None) -> torch.nn.Module:
        module = models.build(spec, inputs=inputs, classes=classes)
        load_state(module, parameters)
        return module

    measured = dataclasses.replace(
        task, model=model, optimizer="sgd(lr=1.0)", schedule=None, clip=None, seconds=None, target_accuracy=None
    )
    simulated = dataclasses.replace(decided, transport=SIMULATED, device="cpu")
    with start_worker_group(SIMULATED, decided.workers, threads=decided.threads, live=(measured, simulated)) as group:
        noise = group.run(JOB, draws, folder)[0]
    assert isinstance(noise, UpdateNoise)
    return noise


def _get_pretrained_state(task: Task, data_dir: str | None) -> Mapping[str, Tensor]:
    training = dataclasses.replace(task, batch_size=PRETRAIN_BATCH_SIZE, seconds=None, target_accuracy=None)
    fields = tuple((f.name, getattr(training, f.name)) for f in dataclasses.fields(training))
    hashable = all(value is None or isinstance(value, str | int | float) for _, value in fields)
    return (_pretrain if hashable else _pretrain.__wrapped__)(fields, data_dir)


@functools.lru_cache(maxsize=1)  # consecutive cells of a grid differ only in the plan
def _pretrain(fields: tuple[tuple[str, Any], ...], data_dir: str | None) -> Mapping[str, Tensor]:
    # One thread gives the same parameters everywhere.
    alone = Plan(workers=1, threads=1, transport=SINGLE_WORKER, device="cpu")
    return api.train(Task(**dict(fields)), alone, data_dir=data_dir, evaluate="never", progress=False).state


def job(member: WorkerContext, draws: int, data_dir: str | None) -> UpdateNoise | None:
    """Measure the update noise on one rank; only rank 0 returns the result."""
    task, plan = member.live
    run = prepare_run(member, task, plan, RunOptions(data_dir=data_dir, evaluate="never", progress=False))
    comm, full = run.comm, min(run.sampler.batch_size, run.sampler.n)
    parameters = [piece.flat.clone() for piece in run.replica.pieces]
    buffers = BufferSnapshot()
    buffers.capture(run.replica.places)
    moments = RunningMoments(sum(flat.numel() for flat in parameters))
    for share in run.sampler.batches(steps=sys.maxsize):
        if share.global_count != full:  # a short last batch of an epoch
            continue
        _restore(run, parameters, buffers)
        comm.step = share.before.step
        inputs, target = to_device(run.splits.train.rows(share.indices), get_device(plan, comm))
        run.worker.step(Batch(inputs, target, len(share.indices)))
        with comm.count_as("consensus"):
            updated = run.worker.consensus()
        moments.add(torch.cat([a.double() - b.double() for a, b in zip(parameters, updated, strict=True)]).cpu())
        if moments.count == draws:
            break
    comm.step = None
    if comm.rank != 0:
        return None
    variance = moments.variance
    return UpdateNoise(
        batch=full,
        workers=comm.size,
        draws=draws,
        parameters=moments.mean.numel(),
        mean_square=moments.mean_square,
        square_of_mean=float(moments.mean.dot(moments.mean)) - variance / draws,
        variance=variance,
    )


def _restore(run: RunState, parameters: list[Tensor], buffers: BufferSnapshot) -> None:
    """Reset all ranks to the saved parameters. Shared memory is written once, while no rank computes."""
    comm = run.comm
    with comm.count_as("control"):
        comm.barrier()
        for piece, flat in zip(run.replica.pieces, parameters, strict=True):
            if comm.rank == 0 or not comm.is_common(piece.flat):
                piece.flat.copy_(flat)
        buffers.restore()
        comm.barrier()
        run.worker.reset_derived_state()


class RunningMoments:
    """Mean and total variance of a stream of vectors, in float64 (Welford 1962, Technometrics 4(3))."""

    def __init__(self, numel: int) -> None:
        self.count = 0
        self.mean = torch.zeros(numel, dtype=torch.float64)
        self._around_mean = self._square = 0.0

    def add(self, vector: Tensor) -> None:
        """Update the running mean and variance with one vector."""
        self.count += 1
        offset = vector - self.mean
        self.mean += offset / self.count
        self._around_mean += float(offset.dot(vector - self.mean))
        self._square += float(vector.dot(vector))

    @property
    def variance(self) -> float:
        """The unbiased variance, summed over the elements."""
        return self._around_mean / (self.count - 1)

    @property
    def mean_square(self) -> float:
        """The mean squared length of the vectors."""
        return self._square / self.count
