"""Keeps replicas identical when the workers' loops have not done the same. Everything here is collective."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn

from manyhands.communication.communicator import Communicator
from manyhands.consistency.agreement import values_of_all
from manyhands.contract import carried
from manyhands.errors import BadInput
from manyhands.own_loop.learner import Learner
from manyhands.training.checkpoints.run_state import hyperparameters
from manyhands.training.gather import from_first

OPTIONS_DIFFER = (
    "the workers' learning rates differ at step {}, so all use worker {}'s. If a scheduler looks at the loss, give it "
    "worker.mean(loss)"
)
PARAMETERS_DIFFER = (
    "the workers' parameters differ at step {}, so all take worker 0's. Load or change weights on all workers, "
    "not under `if worker.main:`"
)


def checksum(optimizer: torch.optim.Optimizer) -> float:
    """A number that differs between workers if their learning rates do. Local."""
    return sum(k * float(group.get("lr") or 0.0) for k, group in enumerate(optimizer.param_groups, 1))


def copy_gradients(learner: Learner, leader: int) -> None:
    """Give all workers the gradients of ``leader``."""
    if learner.comm.rank != leader:
        learner.gradients.clear()
    learner.gradients.collect()
    with learner.comm.counting("control"):
        for vector in learner.gradients.vectors:
            learner.comm.broadcast(vector, leader).wait()


@contextlib.contextmanager
def options_of(leader: int, learner: Learner) -> Iterator[None]:
    """Inside, the optimizer has the options of ``leader``'s; afterwards a scheduler finds its own again."""
    groups = learner.optimizer.param_groups
    own = [hyperparameters(group) for group in groups]
    changed = []
    for group, before, options in zip(groups, own, from_first(learner.comm, own, first=leader), strict=True):
        for key in before.keys() & options.keys():
            if isinstance(before[key], Tensor) or before[key] != options[key]:
                group[key] = options[key]
                changed.append((group, key, before[key]))
    try:
        yield
    finally:
        for group, key, value in changed:
            group[key] = value


def mend_parameters(learner: Learner) -> bool:
    """Copy worker 0's parameters to all workers if they differ; return whether they did."""
    comm = learner.comm
    if comm.size == 1:
        return False
    learner.collect_parameters()
    with comm.counting("consensus"):
        if len(set(values_of_all(fingerprint(learner), comm))) == 1:
            return False
        for piece in learner.inner.pieces:
            comm.broadcast(piece.flat).wait()
    return True


def check_unprepared(models: Sequence[nn.Module], learners: Sequence[Learner], replicas: Communicator) -> None:
    """Raise if workers have trained parameters of ``models`` each for itself."""
    prepared = {p for learner in learners for p in learner.gradients.parameters}
    together = not learners or learners[0].strategy.identical  # otherwise averages of the weights differ, too
    others = {
        f"{type(model).__name__}'s {name}": _bits(carried(p))
        for model in models
        for name, p in model.named_parameters()
        if p.requires_grad and p not in prepared and replicas.size > 1 and (together or p.grad is not None)
    }
    first, *rest = values_of_all(others, replicas)
    for name, bits in first.items():
        if any(other.get(name, bits) != bits for other in rest):
            raise BadInput(
                f"{name} differs between workers: no prepared optimizer has it, so each worker has trained it alone. "
                "Give every optimizer to worker.prepare(), also one that is made later."
            )


def fingerprint(learner: Learner) -> int:
    """A number that changes with the bits of the parameters, whatever the order of summation. Local."""
    return sum(_bits(piece.flat) for piece in learner.inner.pieces)


def _bits(x: Tensor) -> int:
    return int(x.reshape(-1).view(torch.int32 if x.element_size() > 2 else torch.int16).sum(dtype=torch.int32))
