"""Gives all workers the same gradients and options for an update when their loops have not done the same."""

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.scripts.user_loop.step.learner import OptimizerDriver
from manyhands.training.checkpoints.run_state import get_hyperparameters
from manyhands.training.json_collectives import broadcast_value


class MissedCallCounter:
    """Counts the backward passes and steps that each worker's loop has skipped, to choose the worker whose gradients
    and optimizer options the others copy.

    ``calls`` has None for each worker that only takes part in a call.
    """

    def __init__(self, size: int, lost: Sequence[int] = ()) -> None:
        self._lost = lost
        self._missed_passes = [0] * size  # since the last step
        self._own_steps = [0] * size  # of the uneven steps, those that each worker has called itself

    def count_pass(self, calls: Sequence[object]) -> None:
        """Count a backward pass that some workers have left out."""
        self._missed_passes = [n + (call is None) for n, call in zip(self._missed_passes, calls, strict=True)]

    def count_step(self, calls: Sequence[object]) -> None:
        """Count a step in which the workers' loops have differed."""
        self._own_steps = [n + (call is not None) for n, call in zip(self._own_steps, calls, strict=True)]
        self._missed_passes = [0] * len(calls)

    def choose_leader(self, calls: Sequence[object]) -> int:
        """Return the rank that has skipped the fewest backward passes and steps, among those making this call."""
        ranks = [rank for rank, call in enumerate(calls) if call is not None and rank not in self._lost]
        return min(ranks, key=lambda rank: (self._missed_passes[rank], -self._own_steps[rank]))


def hash_options(optimizer: torch.optim.Optimizer, *, all_options: bool) -> float:
    """Return a number that differs between workers if their learning rates do, or any of their options. Local."""
    groups = optimizer.param_groups
    values = [float(group.get("lr") or 0.0) for group in groups]
    for group in groups if all_options else ():
        for key in sorted(group.keys() - {"params"}):
            parts = group[key] if isinstance(group[key], tuple | list) else [group[key]]
            values += [part for part in parts if isinstance(part, int | float) and part == part]
    return float(hash(tuple(values)) % 2**53)  # the hash of numbers is the same in every process


def describe_options(changed: Sequence[str], leader: int, comm: Communicator) -> str:
    """Format the warning that optimizer options differ between workers, given this worker's ``changed``. Collective."""
    with comm.count_as("control"):
        names = sorted({name for names in all_gather_json(changed, comm) for name in names})
    what = "learning rates" if names == ["lr"] else f"optimizer options ({', '.join(names)})"
    return (
        f"the workers' {what} differ at step {comm.step}, so all use worker {leader}'s. If a scheduler looks at the "
        "loss, give it worker.mean(loss). After worker.prepare() each worker draws other random numbers, so draw "
        "options before it, or from a seeded generator"
    )


def broadcast_gradients(learner: OptimizerDriver, leader: int) -> None:
    """Give all workers the gradients of ``leader``. Collective."""
    if learner.comm.rank != leader:
        learner.gradients.clear()
    learner.gradients.collect()
    with learner.comm.count_as("control"):
        for vector in learner.gradients.vectors:
            learner.comm.broadcast(vector, leader).wait()


@contextlib.contextmanager
def use_leader_options(leader: int, learner: OptimizerDriver) -> Iterator[list[str]]:
    """Use the optimizer options of ``leader`` inside the block, then restore the local ones for schedulers. Collective.

    Yields the names of the options that have changed.
    """
    groups = learner.optimizer.param_groups
    own = [get_hyperparameters(group) for group in groups]
    changed = []
    for group, before, options in zip(groups, own, broadcast_value(learner.comm, own, first=leader), strict=True):
        for key in before.keys() & options.keys():
            if isinstance(before[key], Tensor) or before[key] != options[key]:
                group[key] = options[key]
                changed.append((group, key, before[key]))
    try:
        yield [key for _, key, _ in changed]
    finally:
        for group, key, value in changed:
            group[key] = value
