"""Clips gradients by their global norm before an update (Pascanu, Mikolov & Bengio 2013, arXiv:1211.5063).

    g ← g · min(1, c / (‖g‖ + 1e-6))

The norm is that of the *averaged* gradient, L2 term included, so clipping comes between exchange and update. Where each
worker holds a slice of the average, or a flat buffer is divided along some axis of the mesh, the squares are added over
the workers: one number each, counted separately as ``control``. On one worker, and wherever every worker holds all
gradients, the result equals ``torch.nn.utils.clip_grad_norm_`` bit for bit.

A norm that is not finite stops every worker before anything is applied.
"""

import functools
import math
from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.errors import NonFiniteLoss
from manyhands.parallel.interfaces import Replica


def clip_(replica: Replica, comm: Communicator, bounds: Sequence[tuple[int, int]], *, sliced: bool) -> None:
    """Clip ``grad[lo:hi]`` of each flat buffer in place by the global gradient norm, if the replica clips.

    ``sliced``: each worker has its own part of the flat buffers, so squares are summed over workers.
    """
    if replica.clip is None:
        return
    replica.add_l2(bounds)
    if not _scale(replica, bounds, compute_global_norm(replica, comm, bounds, sliced=sliced)):
        raise NonFiniteLoss(comm.step, what="gradient")


def clip_and_update(replica: Replica, comm: Communicator) -> None:
    """Clip gradients that have been averaged and that this worker holds whole, and update all parameters."""
    if replica.clip is not None:
        clip_(replica, comm, get_full_bounds(replica), sliced=False)
    update_all(replica)


def update_all(replica: Replica) -> None:
    """Apply the optimizer to all parameters, using the current gradients without clipping them."""
    for piece in replica.pieces:
        replica.apply(piece, 0, piece.flat.numel())


def get_full_bounds(replica: Replica) -> list[tuple[int, int]]:
    """Return the range ``(0, numel)`` of each of the replica's flat buffers."""
    return [(0, piece.flat.numel()) for piece in replica.pieces]


def clip_local_(replica: Replica) -> bool:
    """Clip this replica's gradients by their local norm if that is finite, and return whether it is."""
    if replica.clip is None:
        return True
    bounds = get_full_bounds(replica)
    replica.add_l2(bounds)
    return _scale(replica, bounds, replica.own_norm())


def compute_global_norm(
    replica: Replica, comm: Communicator, bounds: Sequence[tuple[int, int]], *, sliced: bool
) -> Tensor:
    """Compute the gradient's norm over all workers. Collective if some worker does not hold the whole gradient.

    Each worker adds the square of each of its flat buffers, divided by the number of workers that hold the same
    elements.
    """
    if comm.size == 1:
        return replica.norm(bounds)
    mesh = comm.mesh
    if not sliced and all(mesh[a] == 1 or a in piece.replicated_over for piece in replica.pieces for a in mesh):
        return replica.norm(bounds)
    bounds_by_holders: dict[int, list[tuple[int, int]]] = {}  # by number of holders: the bounds of their flat buffers
    for i, piece in enumerate(replica.pieces):
        holders = 1 if sliced else math.prod(mesh[a] for a in mesh if a in piece.replicated_over)
        bounds_by_holders.setdefault(holders, [(0, 0)] * len(bounds))[i] = bounds[i]
    norms = {holders: replica.norm(held_bounds) for holders, held_bounds in bounds_by_holders.items()}
    squares = [norm.to(torch.float64).square().reshape(1) / holders for holders, norm in norms.items()]
    square = squares[0] if len(squares) == 1 else torch.stack(squares).sum(0)
    with comm.count_as("control"):
        comm.all_reduce(square).wait()
    dtype = functools.reduce(torch.promote_types, (norm.dtype for norm in norms.values()))
    return square.sqrt().to(dtype)[0]


def _scale(replica: Replica, bounds: Sequence[tuple[int, int]], norm: Tensor) -> bool:
    assert replica.clip is not None
    value = norm.item()
    if not math.isfinite(value):
        return False
    if 1.02 * (value + 1e-6) > replica.clip:  # otherwise the factor is 1, however any dtype rounds it
        scale_to_limit_(replica, bounds, norm)
    return True


def scale_to_limit_(replica: Replica, bounds: Sequence[tuple[int, int]], norm: Tensor) -> None:
    """Scale the gradients in place so that their norm, currently ``norm``, is at most the replica's clipping limit."""
    assert replica.clip is not None
    factor = torch.clamp(replica.clip / (norm + 1e-6), max=1.0)
    for piece, (lo, hi) in zip(replica.pieces, bounds, strict=True):
        (piece.grad if piece.width else piece.grad[lo:hi]).mul_(factor)
