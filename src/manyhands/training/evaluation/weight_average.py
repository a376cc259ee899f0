"""An exponential moving average of the weights, which is evaluated and saved beside them.

    a ← d·a + (1 − d)·w      after every step; a = w after the first

This is `torch.optim.swa_utils.AveragedModel` with `get_ema_multi_avg_fn` (B. T. Polyak, A. B. Juditsky, 1992,
Acceleration of stochastic approximation by averaging, SIAM J. Control Optim. 30(4)). If all workers hold the same
parameters, each averages a slice of them, and there is one copy where memory is shared. Otherwise each worker averages
its own parameters, and the result is the mean of these averages, which equals the average of the workers' mean up to
rounding. Buffers are those of the weights. Cost: a vector as long as the parameters, and a pass over a slice of it in
each step.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from manyhands.communication.communicator import Communicator
from manyhands.communication.reduction import compute_slice_bounds
from manyhands.parallel.interfaces import Piece
from manyhands.parallel.replica.data_replica import DataReplica


@dataclass(frozen=True)
class _BufferAverage:
    """The moving average of one flat parameter buffer."""

    piece: Piece
    average: Tensor
    divided: bool  # each worker averages a slice; otherwise all of its own parameters

    def bounds(self, comm: Communicator) -> tuple[int, int]:
        """Return the buffer's index range that this worker averages; in shared memory no other worker writes it."""
        holders, numel = comm.get_axis_group(self.piece.replicated_over), self.average.numel()
        return compute_slice_bounds(numel, holders.size)[holders.rank] if self.divided else (0, numel)


class WeightAverage:
    """The exponential moving average of ``replica``'s parameters. Creating it is collective.

    ``identical`` means that all workers have the same parameters after every step.
    """

    def __init__(self, replica: DataReplica, comm: Communicator, decay: float, *, identical: bool) -> None:
        self._replica = replica
        self._decay = decay
        self._begun = False
        self._parts = []
        for piece in replica.pieces:
            flat, holders = piece.flat, comm.get_axis_group(piece.replicated_over)
            divided = identical or holders.is_common(flat)
            # Half precision would lose a change by a thousandth.
            dtype = torch.float32 if flat.dtype in (torch.float16, torch.bfloat16) else flat.dtype
            memory = replica._allocate(holders, flat.numel(), dtype, flat.device, common=divided)
            self._parts.append(_BufferAverage(piece, memory, divided))
        self.take(comm, begun=False)

    @torch.no_grad()
    def step(self, comm: Communicator, failed: Tensor | None = None) -> None:
        """Update the moving average with the current parameters, unless the device-side flag ``failed`` is 1."""
        if failed is not None and not self._begun and failed.item():
            return
        for part in self._parts:
            lo, hi = part.bounds(comm)
            average, current = part.average[lo:hi], part.piece.flat[lo:hi]
            if self._begun and failed is not None:
                average.lerp_(current.to(average.dtype), (1 - failed.to(average.dtype)) * (1 - self._decay))
            elif self._begun:
                average.lerp_(current.to(average.dtype), 1 - self._decay)
            else:
                average.copy_(current)
        self._begun = True

    def take(self, comm: Communicator, *, begun: bool) -> None:
        """Reset the average to the current parameters; unless ``begun``, the next step overwrites it again."""
        self._begun = False
        self.step(comm)
        self._begun = begun

    @contextlib.contextmanager
    def use_averaged_weights(self, comm: Communicator, buffers: Sequence[Tensor]) -> Iterator[nn.Module]:
        """Yield the model with the averaged parameters swapped in. Collective, counted as ``consensus``."""
        with comm.count_as("consensus"), torch.no_grad():
            averages = [self._gather_average(part, comm) for part in self._parts]
            changed: list[tuple[Tensor, Tensor]] = []
            for i, part in enumerate(self._parts):
                flat = part.piece.flat
                if comm.get_axis_group(part.piece.replicated_over).is_common(
                    flat
                ):  # each writes its slice, while nobody reads
                    lo, hi = part.bounds(comm)
                    changed.append((flat[lo:hi], averages[i][lo:hi]))
                    averages[i] = flat
            originals = [(flat, flat.clone()) for flat, _ in changed]
            self._copy_between_barriers(comm, changed)
        try:
            with self._replica.use_parameters(averages, buffers) as model:
                yield model
        finally:
            with comm.count_as("consensus"), torch.no_grad():
                self._copy_between_barriers(comm, originals)

    def _copy_between_barriers(self, comm: Communicator, pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
        comm.barrier()
        for flat, values in pairs:
            flat.copy_(values)
        comm.barrier()

    def _gather_average(self, part: _BufferAverage, comm: Communicator) -> Tensor:
        """Return the full moving average of one flat buffer. Collective."""
        holders = comm.get_axis_group(part.piece.replicated_over)
        if part.divided:
            holders.all_gather(part.average).wait()
            return part.average
        mean = part.average.clone()
        holders.all_reduce(mean, weight=1.0).wait()
        return mean
