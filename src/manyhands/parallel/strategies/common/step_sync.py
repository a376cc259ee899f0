"""Small exchanges between workers that step together: which parameters are in use, each worker's weight in a mean, and
whether the step may go on.

A worker whose loss is not finite enters the exchange with infinite weight. That is a veto: every worker raises in the
same step, before any of them has updated anything.
"""

import hashlib
import json
import math
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.autograd_collectives import all_gather_values
from manyhands.communication.communicator import Communicator
from manyhands.errors import NonFiniteLoss
from manyhands.parallel.interfaces import Batch, Replica


def compute_gradients_in_lockstep(replica: Replica, comm: Communicator, batch: Batch) -> tuple[Tensor, float]:
    """Call `Replica.gradients`, then synchronize which parameters are in use, for workers in lockstep. Collective."""
    loss, count = replica.gradients(batch)
    if replica.watching:
        sync_used_parameters(replica, comm)
    return loss, count


def sync_used_parameters(replica: Replica, comm: Communicator) -> None:
    """Synchronize which parameters are in use among all workers. Collective, counted as ``control``.

    Workers that step together call it after `Replica.gradients` while ``replica.watching``: normally only in the first
    step, but in every step of a model that may use other parameters each time. Call it after everything that backward
    announces has been sent, because collectives match by order.
    """
    replica.watch_every_step()
    reached = replica.reached()
    with comm.count_as("control"):
        for i, in_use in reached.items():
            comm.get_axis_group(replica.pieces[i].replicated_over).all_reduce(in_use).wait()
    replica.settle(reached)


def get_mean_weight(loss: Tensor, count: float) -> float:
    """Return this worker's averaging weight: ``count``, or for a non-finite loss infinity, which stops all workers."""
    return count if math.isfinite(loss.item()) else math.inf


def gather_weights(comm: Communicator, loss: Tensor, count: float, *, what: str = "loss") -> list[float]:
    """Gather all workers' averaging weights in rank order, and raise `NonFiniteLoss` if any loss is not finite. For
    strategies without a weighted collective; counted as ``control``.

    An infinite ``count`` is a veto, too; ``what`` names what was not finite. It returns only after all workers have
    called it, so by then all have finished reading the parameters for this step.
    """
    weights = all_gather_weights(comm, get_mean_weight(loss, count))
    if not all(map(math.isfinite, weights)):
        raise NonFiniteLoss(comm.step, what=what)
    return weights


def all_gather_weights(comm: Communicator, weight: float) -> list[float]:
    """Return the ``weight`` of each worker, in rank order. Collective, counted as ``control``."""
    if comm.size == 1:
        return [weight]
    return all_gather_values([weight], comm).flatten().tolist()


def get_group_ranks(comm: Communicator, axes: frozenset[str]) -> list[int]:
    """Return the ranks in this worker's group along the given mesh axes, in that group's order."""
    return next(ranks for ranks in comm.mesh.groups(axes) if comm.rank in ranks)


def all_gather_rows(row: Tensor, comm: Communicator) -> Tensor:
    """All-gather one int64 or float64 vector per rank, of equal length, into a matrix in rank order. Collective."""
    return gather_rows_(torch.zeros(comm.size, row.numel(), dtype=row.dtype), row, comm)


def gather_rows_(rows: Tensor, row: Tensor, comm: Communicator) -> Tensor:
    """Fill the matrix ``rows`` with the ``row`` of each rank, and return it. Collective."""
    n = row.numel()
    rows[comm.rank] = row
    comm.all_gather(rows, [(p * n, (p + 1) * n) for p in range(comm.size)]).wait()
    return rows


def all_gather_json(value: Any, comm: Communicator) -> list[Any]:
    """All-gather one JSON-serializable value per rank, in rank order. Collective; sends only a hash if
    all are equal.
    """
    text = json.dumps(value).encode()
    digest = int.from_bytes(hashlib.sha256(text).digest()[:8], "little") >> 1
    if len(set(all_gather_rows(torch.tensor([digest]), comm).flatten().tolist())) == 1:
        return [value] * comm.size
    lengths = all_gather_rows(torch.tensor([len(text)]), comm).flatten().tolist()
    words = text.ljust(-(-max(lengths) // 8) * 8, b"\0")
    rows = all_gather_rows(torch.frombuffer(bytearray(words), dtype=torch.int64), comm)
    return [json.loads(row.numpy().tobytes().rstrip(b"\0")) for row in rows]
