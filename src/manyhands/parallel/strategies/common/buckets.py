"""Hands a replica's buckets of gradients to `communication.gradients` while its backward pass runs."""

from collections.abc import Mapping, Sequence
from typing import Protocol

from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.gradients.compressed import CompressedBuckets
from manyhands.communication.gradients.exchange import GradientExchange
from manyhands.errors import Vetoed
from manyhands.parallel.interfaces import Batch, GradientReadyHook, Replica
from manyhands.parallel.strategies.common.step_sync import get_mean_weight, sync_used_parameters


class BucketedReplica(Replica, Protocol):
    """A replica that can send its buckets early. One without these members sends its flat buffers afterwards."""

    @property
    def buckets(self) -> Mapping[tuple[int, int, int], Sequence[Tensor]]:
        """The parameters of each bucket ``(i, lo, hi)``, in the order in which `gradients` reports them."""

    def open_exchange(self, comm: Communicator, *, factors: bool) -> GradientExchange:
        """Return an exchange among the ranks of ``comm`` that knows this model, and may send ``factors``."""


def can_overlap(replica: Replica, comm: Communicator) -> bool:
    """Return whether buckets can travel during the backward pass."""
    groups = [comm.get_axis_group(piece.replicated_over) for piece in replica.pieces]
    is_useful = all(group.overlaps and group.size > 1 for group in groups)
    return is_useful and replica.runs > 1 and hasattr(replica, "open_exchange")


def compute_and_send(
    replica: Replica, comm: Communicator, batch: Batch, send: GradientReadyHook
) -> tuple[Tensor, float]:
    """Compute the gradients, and call ``send`` for each bucket as soon as it is final."""
    with comm.count_as("buckets"):
        result = replica.gradients(batch, ready=send)
    if replica.watching:
        sync_used_parameters(replica, comm)
    return result


def average_buckets(
    replica: BucketedReplica,
    comm: Communicator,
    batch: Batch,
    exchanges: Sequence[GradientExchange | CompressedBuckets],
) -> Tensor:
    """Compute and average the gradients through each flat buffer's exchange; return the loss. Raises `Vetoed`."""
    begun: list[GradientExchange | CompressedBuckets] = []

    def send(i: int, lo: int, hi: int, loss: Tensor, count: float) -> None:
        if exchanges[i] not in begun:
            begun.append(exchanges[i])
            exchanges[i].begin(get_mean_weight(loss, count))
        exchanges[i].start(replica.pieces[i].grad[lo:hi], replica.buckets[i, lo, hi])

    loss, _ = compute_and_send(replica, comm, batch, send)
    with comm.count_as("buckets"):
        are_finite = [exchange.finish() for exchange in begun]
    if not all(are_finite):
        raise Vetoed
    return loss


def count_flat_buffers(replica: Replica, comm: Communicator, *, sent_B: int | None = None) -> None:
    """Count one all-reduce for each flat buffer, as the plan declares, with ``sent_B`` in all if that differs."""
    tally = comm.counters.tallies[comm.context.purpose]["all_reduce"]
    tally.sent_B += sent_B or 0
    for piece in replica.pieces:
        size = comm.get_axis_group(piece.replicated_over).size
        tally.calls += 1
        tally.messages += 2 * (size - 1)
        tally.sent_B += compute_reference_bytes("all_reduce", piece.grad.nbytes, size) * (sent_B is None)
